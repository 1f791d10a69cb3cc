"""Tests of protocols: runs a test in many `World` objects, and explains the first failure."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from math import inf
from typing import Any

from coterie._base.durations import in_seconds
from coterie._base.inspection.objects import stored_attributes
from coterie.raft import Node
from coterie.sim import Fault, Faults, Process, Random, Row, Swarm, World
from coterie.sim._failures import text_of_failure
from coterie.sim._faults import aimed, horizon_of
from coterie.sim._player.attributes import shown
from coterie.sim._shrink import OUTSIDE, Goal, TimeIsUp, ended_after, failure_of, kind_of, smallest, source
from coterie.sim._time import to_nanoseconds
from coterie.sim._world import can_play, goal_of, script_of
from coterie.testing import _options
from coterie.testing._runner import SHRINK, Case, Reason, decorator, is_failure
from coterie.testing._saving import Files, save

# How many of the most recent events a report shows.
EVENTS = 16
# How many nodes a report shows, and how many attributes of each.
NODES = 16
ATTRIBUTES = 24
# The kinds of events that a report leaves out; the saved trace has them.
MINOR = frozenset({"set", "cancel", "synced", "link"})
# The fraction of simulations in which messages are lost, duplicated and delayed from the start. In the
# others, faults begin later, so that they hit a protocol that is already running.
EARLY = 0.5
# A simulation with at most this many steps is run a second time, with a fault that targets one of its steps.
# Longer simulations get enough faults by chance, and would take too long to repeat.
SHORT = 1000
# The greatest offset of a clock, in seconds. Offsets expose protocols that compare the clocks of two processes.
SKEW = 3600.0


def worlds(
    factory: Callable[[int], Node | Process] | type[Process] = Node,
    *,
    seeds: int | Iterable[int] = 200,
    members: int = 3,
    seconds: float | timedelta = 60.0,
    faults: Faults | Swarm | Iterable[Fault] | None = None,
    shrink: float | timedelta = SHRINK,
    accept: Collection[Reason] = (),
    **settings: object,
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Run a test in many simulations, and shrink the first simulation that fails.

    The test has a parameter ``world``, a new :class:`coterie.sim.World`, in which it lets simulated time
    pass, sends requests and checks the results. If the test lets no time pass, the simulation runs for ``seconds``
    afterwards. In the end :meth:`World.check` is called. All other parameters are pytest's fixtures and
    parameters, as in any test.

    Parameters
    ----------
    factory : callable, default coterie.raft.Node
        Returns the member with a given id, as for :class:`coterie.sim.World`. A class whose constructor takes
        no id is allowed, too.
    seeds : int or iterable of int, default 200
        The number of simulations, which get the seeds 0, 1, …; or the seeds themselves.
    members : int, default 3
        The number of members in each simulation.
    seconds : float or timedelta, default 60.0
        The simulated time that the test is expected to take, in seconds. A swarm of faults spreads over the
        first five sixths of this time.
    faults : Faults, Swarm or iterable of Fault, optional
        The faults in each simulation. By default they are drawn at random for each seed, and a minority of the
        members may stay broken. If the test expects all members to recover, pass ``sim.Faults.swarm(heals="all")``.
    shrink : float or timedelta, default 30.0
        The time limit for shrinking a failure, in seconds. 0 turns shrinking off.
    accept : collection of str, optional
        Reasons for which the test may prove nothing and still pass: ``"nothing-ran"`` (it looks at nodes or answers,
        lets no time pass and has no invariant), ``"no-messages"``, ``"runs-differ"`` (the first seed's events have
        other times or processes when it runs again) or ``"empty-history"``.
    **settings
        Further settings of :class:`coterie.sim.World`: ``clients``, ``fidelity``, ``latency``, … Here, ``skew``
        is 3600 by default, so the clocks of the processes differ by up to an hour.

    Returns
    -------
    callable
        A decorator.

    Raises
    ------
    ConfigError
        The test has no parameter ``world``, or `seeds` is empty.

    Notes
    -----
    The test may run a few times for a seed, and many times while a failure is shrunk, so its result must not depend
    on changes that it makes outside of the simulation. Its fixtures are set up once for all simulations. A test that
    lets time pass in a loop should stop at :attr:`coterie.sim.World.end`, so that shrinking can end it early.

    :doc:`/testing-protocols` describes the default faults, the report of a failure, and the files in which it is saved.

    Examples
    --------
    >>> import coterie.testing
    >>> from coterie import sim
    >>> class Counter(sim.Process):
    ...     def start(self, now, random, records, out):
    ...         self.value = records[-1] if records else 0
    ...
    ...     def request(self, now, id, request, out):
    ...         self.value += 1
    ...         out.answer(id, self.value)
    >>> @coterie.testing.worlds(Counter, seeds=50, members=1)
    ... def test_no_number_is_given_twice(world):
    ...     numbers = []
    ...     for _ in range(20):
    ...         asked = world.request(1, "next")
    ...         world.run(1)
    ...         if answer := world.answer(asked):
    ...             numbers.append(answer.value)
    ...     assert len(numbers) == len(set(numbers))
    >>> try:
    ...     test_no_number_is_given_twice()
    ... except AssertionError as failure:
    ...     print(failure.__notes__[0].splitlines()[0])
    seed ..., simulation ... of 50, step ...
    """
    if inspect.isfunction(factory) and (
        factory.__name__.startswith("test") or "world" in inspect.signature(factory).parameters
    ):
        # `@worlds` without parentheses: the only argument is the test.
        return worlds()(factory)  # type: ignore[return-value]
    seconds = in_seconds(seconds)
    shrink = in_seconds(shrink)
    plan = Swarm() if faults is None else faults
    if isinstance(plan, Swarm):
        early = EARLY if plan.early is None else plan.early
        # Set `horizon` (when new faults stop) now, because the simulation would otherwise assume a 60-second run.
        plan = replace(plan, horizon=horizon_of(plan, seconds), early=early)
    elif isinstance(plan, Iterator):
        plan = list(plan)  # the first simulation would exhaust the iterator
    # Keep enough trace rows for all steps of a short simulation, because `aimed` picks one step as a fault's target.
    options = {"members": members, "faults": plan, "trace_rows": 2 * SHORT, **settings}
    if options.get("skew") is None:
        options["skew"] = SKEW

    return decorator(functools.partial(_WorldTest, factory, options, float(seconds)), seeds, shrink, accept)


@dataclass
class _WorldTest:
    """The simulations of one call of a test."""

    factory: Callable[[int], Node | Process] | type[Process]
    settings: dict[str, Any]
    seconds: float
    case: Case
    # Whether the test has seen anything of a simulation, or has left the checks to it.
    has_checked: bool = False

    def search(self, seeds: Sequence[int]) -> None:
        sent = disturbed = 0
        first = None
        plan = self.settings["faults"]
        aims = isinstance(plan, Swarm) and plan.early
        for number, seed in enumerate(seeds, 1):
            world, raised = self.attempt(seed)
            if number == 1:
                first = _outline(world)
            fault = aimed(world.trace, seed) if aims and raised is None and world.steps <= SHORT else None
            # The time after the horizon is for recovery.
            if fault and fault.start < plan.horizon:
                world, raised = self.attempt(seed, Faults([*world.faults, fault]))
            sent += world.statistics["sent"]
            disturbed += world.statistics["disturbed"]
            if raised is not None:
                self.explain(seed, world, raised, f"simulation {number} of {len(seeds)}")
        again, raised = self.attempt(seeds[0])
        # With real bytes, the length of a value decides what a fault damages, so numbered values change the events.
        if raised is not None or (self.settings.get("fidelity") != "bytes" and _outline(again) != first):
            self.case.flaws["runs-differ"] = (
                f"two runs of seed {seeds[0]} differ{f' (the second raised {raised!r})' if raised else ''}, so {OUTSIDE}:"
                " use the `now` and `random` that a process is given, and sim.Random(world.seed) in the test"
            )
        if not self.has_checked:
            self.case.flaws["nothing-ran"] = (
                "it has looked at the simulation before any time had passed: call world.run before the assertions"
            )
        if not sent and self.settings["members"] > 1:
            self.case.flaws["no-messages"] = (
                f"no member sent a message to another in {len(seeds)} simulations: send a request that makes them "
                "talk, or pass members=1"
            )
        if sent and not disturbed and plan:
            self.case.summary = f"no fault affected any of the {sent:,} messages in {len(seeds)} simulations"

    def repeat(self, wanted: _options.Replay) -> BaseException | None:
        faults = None if wanted.faults is None else Faults(wanted.faults)
        return self.attempt(wanted.seed, faults, wanted.seconds, record=True)[1]

    def attempt(
        self, seed: int, faults: Faults | None = None, until: float = inf, *, record: bool = False
    ) -> tuple[World, BaseException | None]:
        settings = self.settings if faults is None else {**self.settings, "faults": faults}
        world = World(self.factory, seed=seed, record=record, **settings)
        script = script_of(world)
        # The simulation counts whole nanoseconds, so a loop that waits for a time between two would never end.
        script.end = round(self.seconds, 9)
        script.until = to_nanoseconds(until)
        try:
            self.case.call(world)
            self.has_checked |= bool(world.now or script.invariants or not script.is_observed)
            if world.now == 0:
                world.run(self.seconds)
            world.check()
        except TimeIsUp:
            # Shrinking cut the run short before any failure occurred.
            return world, None
        except BaseException as error:
            if not is_failure(error):
                raise
            return world, error
        return world, None

    def explain(self, seed: int, world: World, raised: BaseException, whole: str) -> None:
        """Shrink a failure, save it, and raise it with a note that explains it."""
        timeout = self.case.time_for_shrinking(raised, f"seed {seed}, step {world.steps}")
        plan = script_of(world).plan
        length = world.now
        goal = goal_of(world, raised)
        minimal = None
        if timeout > 0:
            minimal = smallest(functools.partial(self.attempt, seed), plan, length, goal, timeout)
            if minimal is None:
                raised.add_note(
                    f"seed {seed}: this failure did not occur again with the same seed, because {OUTSIDE};"
                    " coterie.sim.replay shows where the runs differ"
                )
                raise raised
        least = minimal.faults if minimal else plan
        until = minimal.seconds if minimal else length
        replayed = self.faults_to_replay(seed, least, until, goal) if minimal else None
        restore_log = _options.current.discard_output()
        # Recording is slow, so only the smallest run is recorded.
        small, again = self.attempt(seed, least, goal.limit if goal.needs_whole_run else until, record=True)
        # Prefer the smallest run's exception, because it matches the events in the report. Keep the original exception
        # if the smallest run did not fail in the same way.
        failure = raised if again is None or kind_of(again) != goal.kind else again
        if failure is raised:
            restore_log()
        counts = small.statistics
        lines = [f"seed {seed}, {whole}, step {small.steps}"]
        if minimal:
            lines.append(
                f"shrunk (faults: {len(plan)} -> {len(least)}; seconds: {length:.3f} -> {until:.6g})"
                f" in {minimal.trials} runs{'' if minimal.exhausted else ', until it was stopped'}"
            )
        if counts["sent"]:
            lines.append(f"{counts['disturbed']} of {counts['sent']} messages were affected by a fault")
        decided = minimal.decided if minimal else until
        lines += _events(small, decided if decided < until else inf)
        if decided < until:
            lines.append(f"the test went on until {until:.6g} s, and then failed")
        lines += _nodes(world if failure is raised else small)
        rest = f"seed={seed}, faults={source(plan if replayed is None else replayed)}"
        self.case.fail(failure, lines, seed=seed, arguments=rest, imports="sim", files=_files(small, decided))

    def faults_to_replay(self, seed: int, least: Faults, until: float, goal: Goal) -> Faults | None:
        """Return shrunk faults with which the whole test fails in the same way; None if only a part of it does.

        A replay runs the whole test, because a test that is cut short could fail even after the bug is fixed.
        """
        if goal.needs_whole_run:
            return least
        # Unless the failure depends on recovery, shrinking may have removed the end of a fault. The rest of the test
        # may need that end.
        candidates = [least] if goal.may_need_time else [ended_after(least, until), least]
        for faults in candidates:
            _, raised = self.attempt(seed, faults, goal.limit)
            if raised is not None and kind_of(raised) == goal.kind:
                return faults
        return None


def _outline(world: World) -> list[object]:
    """Return the last events without their contents, because a correct test may number its values across runs."""
    return [(row.step, row.at, row.node, row.verb, row.peer) for row in world.trace]


def _files(world: World, end: float | None = None) -> Files:
    files = {"trace.jsonl": world.trace.to_json, "picture.svg": lambda: world.plot(end=end).svg}
    return files | {"player.html": lambda: world.play(end=end).page} if can_play(world) else files


def _events(world: World, end: float = inf) -> list[str]:
    """Return the lines of a report that list the last events of a failed simulation, up to the time `end`."""
    rows = [row for row in world.trace if row.verb not in MINOR and row.at <= end]
    last = rows[-EVENTS:]
    earlier = rows[:-EVENTS]
    # Choose the faults separately, so that many lost messages do not displace them.
    faults = [at for at, row in enumerate(earlier) if row.verb in {"begin", "end", "crash"}][-EVENTS:]
    lost = [at for at, row in enumerate(earlier) if row.verb == "lost"][-EVENTS // 2 :]
    before = [earlier[at] for at in sorted(faults + lost)]
    lines = ["the last faults and lost messages before:", *(f"  {row}" for row in before)] if before else []
    # The bug may lie later: a correct protocol, too, can fail a test that leaves it no time to recover.
    title = "the last" if end == inf else "the test also fails if it is cut short after these"
    return [*lines, f"{title} {len(last)} events:", *(f"  {row}" for row in last), *_sent_early(world)]


def _nodes(world: World) -> list[str]:
    """Return the lines of a report that show the state in which a simulation has left its nodes."""
    lines = [f"n{id}: {_state(node)}" for id, node in world.nodes.items()]
    return ["the nodes at the failure:", *(f"  {line}" for line in _first(lines, NODES))]


def _state(node: object) -> str:
    if node is None:
        return "down"
    attributes = [
        f"{name}={shown(value)}"
        for name, value in stored_attributes(node).items()
        if not (name in {"id", "peers"} or isinstance(value, Random) or callable(value))
    ]
    return ", ".join(_first(attributes, ATTRIBUTES)) or "no attributes"


def _first(texts: list[str], count: int) -> list[str]:
    return texts if len(texts) <= count else [*texts[:count], f"… {len(texts) - count} more"]


def _sent_early(world: World) -> list[str]:
    """Describe the last message or answer that a Python process sent before a sync, if it then crashed."""
    unsaved: set[int | None] = set()
    early: dict[int | None, Row] = {}
    lines = []
    for row in world.trace:
        if row.verb in {"persist", "checkpoint"}:
            unsaved.add(row.node)
        elif row.verb == "synced":
            unsaved.discard(row.node)
            early.pop(row.node, None)
        elif row.verb in {"answer", "send"} and row.node in unsaved:
            early[row.node] = row
        elif row.verb == "crash" and row.node in early:
            lines = ["the process sent this before its records were on disk, and then crashed:"]
            lines += [f"  {early.pop(row.node)}", "  `out.promise` waits for the records"]
    # Omit this hint if all members are built-in Raft nodes, which send before a sync only when that is safe.
    return lines if any(isinstance(node, Process) for node in world.nodes.values()) else []


def story_of(world: World) -> str | None:
    """Return the report of a simulation from the fixture `coterie_world`; None if the simulation has not failed."""
    failure = failure_of(world)
    if failure is None:
        return None
    timeout = SHRINK if _options.current.shrink is None else _options.current.shrink
    if timeout == 0:
        line = script_of(world).line(world.faults, world.now)
        lines = [str(failure)]
    else:
        shrunk = world.shrink(timeout=timeout)
        world = shrunk.world
        line = shrunk.line
        lines = [repr(shrunk), text_of_failure(shrunk.failure)]
    lines += [*_events(world), *_nodes(world), "replay, after `from coterie import raft, sim`:", f"  {line}"]
    return "\n".join(lines + save(lines, line, "raft, sim", _files(world)))
