"""Runs a test in many simulations, shrinks the first failure, and reports it."""

from __future__ import annotations

import functools
import hashlib
import inspect
import logging
import os
import re
import shlex
import sys
import traceback
from collections import OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator, Iterable, Iterator
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.exceptions import ConfigError
from coterie.raft import Node
from coterie.sim import Fault, Faults, Process, Row, Swarm, World
from coterie.sim._faults import aimed, horizon_of
from coterie.sim._shrink import OUTSIDE, TimeIsUp, failure_of, kind_of, seconds_above, smallest, source
from coterie.sim._world import script_of
from coterie.testing import _options

if TYPE_CHECKING:
    import pytest

# The default time for shrinking a failure, in seconds.
SHRINK = 30.0
# How many of the most recent events a report shows.
EVENTS = 16
# The kinds of events that a report leaves out; the saved trace has them.
MINOR = frozenset({"set", "cancel", "synced", "link"})
# The fraction of simulations in which messages are lost, duplicated and delayed from the start. In the
# others, faults begin later, so that they hit a protocol that is already running.
EARLY = 0.5
# A simulation with at most this many steps is run a second time, with a fault that targets one of its steps.
# Longer simulations get enough faults by chance, and would take too long to repeat.
SHORT = 1000


def worlds(
    factory: Callable[[int], Node | Process] | type[Process] = Node,
    *,
    seeds: int | Iterable[int] = 200,
    members: int = 3,
    seconds: float = 60.0,
    faults: Faults | Swarm | Iterable[Fault] | None = None,
    shrink: float = SHRINK,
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
    seconds : float, default 60.0
        The simulated time that the test is expected to take, in seconds. A swarm of faults spreads over the
        first five sixths of this time.
    faults : Faults, Swarm or iterable of Fault, optional
        The faults in each simulation. By default they are drawn at random for each seed.
    shrink : float, default 30.0
        The time limit for shrinking a failure, in seconds. 0 turns shrinking off.
    **settings
        Further settings of :class:`coterie.sim.World`: ``clients``, ``fidelity``, ``latency``, …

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
    The test may run twice for a seed, and many times while a failure is shrunk, so its result must not depend
    on changes that it makes outside of the simulation. Its fixtures are set up once for all simulations. A test that
    lets time pass in a loop should stop at :attr:`coterie.sim.World.end`, so that its failures can be shrunk to shorter
    runs.

    :doc:`/testing` describes the default faults, the report of a failure, and the files in which it is saved.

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
    chosen = range(seeds) if isinstance(seeds, int) else tuple(seeds)
    if not chosen:
        raise ConfigError(f"seeds is {seeds!r}; a test needs at least one seed")
    plan = Swarm() if faults is None else faults
    if isinstance(plan, Swarm):
        early = EARLY if plan.early is None else plan.early
        # Set `horizon` (when new faults stop) now, because the simulation would otherwise assume a 60-second run.
        plan = replace(plan, horizon=horizon_of(plan, seconds), early=early)
    elif isinstance(plan, Iterator):
        plan = list(plan)  # the first simulation would exhaust the iterator
    # Keep enough trace rows for all steps of a short simulation, because `aimed` picks one step as a fault's target.
    options = {"members": members, "faults": plan, "trace_rows": 2 * SHORT, **settings}

    def decorate(test: Callable[..., object]) -> Callable[..., None]:
        signature = inspect.signature(test)
        if "world" not in signature.parameters:
            raise ConfigError(f"{test.__qualname__} needs a parameter `world`, which receives the simulation")

        others = [it for name, it in signature.parameters.items() if name != "world"]
        shown = signature.replace(parameters=others)

        @functools.wraps(test)
        def run(*arguments: object, **keywords: object) -> Any:
            given = shown.bind(*arguments, **keywords).arguments

            def body(world: World) -> object:
                # Bind the arguments by name, so that `world` may be at any position, such as after `self`.
                call = inspect.BoundArguments(signature, OrderedDict(given, world=world))
                return test(*call.args, **call.kwargs)

            name = getattr(test, "__qualname__", repr(test))
            called = _Test(name, factory, options, float(seconds), shrink, body)
            called.run(chosen)
            return called.returned

        # Pytest treats the parameters in a signature as fixtures, so `world` must not be among them.
        run.__signature__ = shown  # type: ignore[attr-defined]
        return run

    return decorate


def replay(
    test: str | Callable[..., None],
    *,
    seed: int,
    faults: Faults | Iterable[Fault] | None = None,
    seconds: float = inf,
) -> None:
    """Run one simulation of a test again. The report of a failure shows how to call this function.

    Parameters
    ----------
    test : str or callable
        Pytest's id of the test ("tests/test_bank.py::test_transfer"), which pytest then runs with its
        fixtures and with the project's settings; or the decorated function itself. The path is relative to the
        current directory.
    seed : int
        The seed of the simulation.
    faults : Faults or iterable of Fault, optional
        The faults, instead of those that the seed would draw.
    seconds : float, default inf
        The simulated time at which the simulation ends.

    Raises
    ------
    BaseException
        Any exception that the test raises in this simulation.
    ConfigError
        No simulation was run, because the test does not exist or was skipped; or pytest failed for another reason
        than the simulation.

    Examples
    --------
    >>> import coterie.testing
    >>> @coterie.testing.worlds(seeds=1, members=3)
    ... def test_there_is_a_leader(world):
    ...     assert world.run_until(lambda world: world.leader, seconds=5)
    >>> coterie.testing.replay(test_there_is_a_leader, seed=7, faults=[])
    """
    plan = None if faults is None else Faults(faults)
    wanted = _options.Replay(seed, plan, seconds)
    before = _options.current
    _options.current = replace(before, replay=wanted)
    try:
        if callable(test):
            test()
            status = 0
        else:
            import pytest  # noqa: PLC0415 - the rest of this module works without pytest

            # Suppress pytest's warning that Coterie was imported before pytest started.
            known = "ignore::pytest.PytestAssertRewriteWarning"
            status = int(pytest.main([test, "-q", "-W", known], plugins=[_SingleTest()]))
    finally:
        _options.current = before
    # Pytest catches the test's exception, so the exception is passed back through the options.
    if wanted.failure is not None:
        raise wanted.failure
    if status != 0:
        whether = "the simulation passed" if wanted.ran else "no simulation was run"
        raise ConfigError(
            f"{whether}, and pytest finished {test!r} with exit status {status}; see pytest's output"
        )
    if not wanted.ran:
        raise ConfigError(
            f"no simulation was run: {test!r} was skipped, or is not decorated with coterie.testing.worlds"
        )


class _SingleTest:
    """A pytest plugin that runs one test in this process, whatever the project's `addopts` select."""

    def pytest_cmdline_main(self, config: pytest.Config) -> None:
        # Turn off the options of pytest that choose tests, and those of pytest-xdist that start other processes.
        filters = {"keyword": "", "markexpr": "", "deselect": None}
        modes = dict.fromkeys(["lf", "failedfirst", "stepwise", "collectonly"], False)
        xdist: dict[str, object] = {"numprocesses": None, "dist": "no", "tx": []}
        for name, value in {**filters, **modes, **xdist}.items():
            if hasattr(config.option, name):
                setattr(config.option, name, value)


class _NotRunError(ConfigError):
    """The test is a coroutine or a generator function, whose body a call does not run."""


# Calling an async or generator function returns one of these types without running the function's body.
_LAZY: dict[type, str] = {
    Awaitable: "a coroutine",
    AsyncGenerator: "an asynchronous generator",
    Generator: "a generator",
}


@dataclass
class _Test:
    """One call of a decorated test."""

    name: str
    factory: Callable[[int], Node | Process] | type[Process]
    settings: dict[str, Any]
    seconds: float
    shrink: float
    body: Callable[[World], object]
    # The test's first return value other than None. It is passed on to pytest, which warns about such values.
    returned: object = None

    def run(self, seeds: range | tuple[int, ...]) -> None:
        options = _options.current
        if options.replay is not None:
            self.replay(options.replay)
            return
        if options.seed is not None:
            seeds = (options.seed,)
        elif options.seeds is not None:
            seeds = range(options.seeds) if isinstance(seeds, range) else seeds[: options.seeds]
        sent = disturbed = 0
        plan = self.settings["faults"]
        aims = isinstance(plan, Swarm) and plan.early
        for number, seed in enumerate(seeds, 1):
            world, raised = self.attempt(seed)
            if aims and raised is None and world.steps <= SHORT and (fault := aimed(world.trace, seed)):
                world, raised = self.attempt(seed, Faults([*world.faults, fault]))
            sent += world.statistics["sent"]
            disturbed += world.statistics["disturbed"]
            if raised is not None:
                self.explain(seed, world, raised, f"simulation {number} of {len(seeds)}")
        if sent and not disturbed and self.settings["faults"]:
            self.remark(f"no fault affected any of the {sent:,} messages in {len(seeds)} simulations")
        elif not sent and self.settings["members"] > 1:
            self.remark(f"no member sent a message to another in {len(seeds)} simulations")

    def remark(self, text: str) -> None:
        """Warn that a passed test has proved little, in pytest's summary and in the log."""
        remark = f"{_options.shown(_options.current.test) or self.name}: {text}"
        _options.current.remarks.append(remark)
        logging.getLogger("coterie.testing").warning("%s", remark)

    def replay(self, wanted: _options.Replay) -> None:
        _, raised = self.attempt(wanted.seed, wanted.faults, wanted.seconds, record=True)
        wanted.ran = True
        if raised is not None:
            # A test with pytest parameters runs several times: report the first failure.
            wanted.failure = wanted.failure or raised
            raise raised

    def attempt(
        self, seed: int, faults: Faults | None = None, until: float = inf, *, record: bool = False
    ) -> tuple[World, BaseException | None]:
        settings = self.settings if faults is None else {**self.settings, "faults": faults}
        world = World(self.factory, seed=seed, record=record, **settings)
        script = script_of(world)
        script.end, script.until = self.seconds, until
        try:
            returned = self.body(world)
            self.check_that_it_ran(returned)
            self.returned = returned if self.returned is None else self.returned
            if world.now == 0:
                world.run(self.seconds)
            world.check()
        except TimeIsUp:
            # Shrinking cut the run short before any failure occurred.
            return world, None
        except _NotRunError:
            # The test's definition is wrong for every seed, so there is no failure to shrink.
            raise
        except BaseException as error:
            # Also catch `pytest.fail`, whose error does not derive from `Exception`. Let skips and Ctrl-C propagate.
            outcomes = sys.modules.get("_pytest.outcomes")
            if isinstance(error, Exception) or (outcomes and isinstance(error, outcomes.fail.Exception)):
                return world, error
            raise
        return world, None

    def check_that_it_ran(self, returned: object) -> None:
        """Raise an error if the test returned a coroutine or a generator, because its body has not run."""
        for kind, description in _LAZY.items():
            if isinstance(returned, kind):
                if isinstance(returned, Coroutine):
                    returned.close()  # suppresses Python's less helpful warning that it was never awaited
                raise _NotRunError(
                    f"{self.name} returned {description}, so nothing of it has run: a test of coterie.testing.worlds is a"
                    " plain `def` without `yield`. Time is simulated: world.run() lets it pass, and there is"
                    " nothing to await"
                )

    def explain(self, seed: int, world: World, raised: BaseException, whole: str) -> None:
        """Shrink a failure, save it, and raise it with a note that explains it."""
        frames = traceback.walk_tb(raised.__traceback__)
        if any(frame.f_globals.get("__name__") == "pytest_timeout" for frame, _ in frames):
            # The timer of pytest-timeout fires only once, so running this simulation again might never end.
            raised.add_note(f"seed {seed}, step {world.steps}; not run again, because it took too long")
            raise raised
        timeout = self.shrink if _options.current.shrink is None else _options.current.shrink
        plan, length, kind = script_of(world).plan, world.now, kind_of(raised)
        minimal = None
        if timeout > 0:
            minimal = smallest(functools.partial(self.attempt, seed), plan, length, kind, timeout)
            if minimal is None:
                raised.add_note(
                    f"seed {seed}: this failure did not occur again with the same seed, because {OUTSIDE};"
                    " coterie.sim.replay shows where the runs differ"
                )
                raise raised
        least, until = (minimal.faults, minimal.seconds) if minimal else (plan, length)
        # Recording is slow, so only the smallest run is recorded.
        small, again = self.attempt(seed, least, until, record=True)
        # Prefer the smallest run's exception, because it matches the events in the report. Keep the original exception
        # if the smallest run did not fail in the same way.
        failure = raised if again is None or kind_of(again) != kind else again
        counts = small.statistics
        lines = [f"seed {seed}, {whole}, step {small.steps}"]
        if minimal:
            lines.append(
                f"shrunk (faults: {len(plan)} -> {len(least)}; seconds: {length:.3f} -> {until:.6g})"
                f" in {minimal.trials} runs{'' if minimal.exhausted else ', until it was stopped'}"
            )
        if counts["sent"]:
            lines.append(f"{counts['disturbed']} of {counts['sent']} messages were affected by a fault")
        lines += _events(small)
        rest = f"seed={seed}, faults={source(least)}"
        # Limit the replay's time only if an invariant was violated. An assertion of the test could keep failing after
        # the bug is fixed, merely because the replay ends early.
        if failure_of(small) is not None:
            rest += f", seconds={seconds_above(until)!r}"
        here = _options.shown(_options.current.test)
        line = f"coterie.testing.replay({repr(here) if here else self.name}, {rest})"
        lines += ["replay, after `import coterie.testing; from coterie import sim`:", f"  {line}"]
        if here:
            lines.append(f"without shrinking: pytest {shlex.quote(here)} --coterie-seed {seed}")
        # The saved script runs in pytest's root directory, while the printed line runs in the current directory.
        lines += _save(small, lines, f"coterie.testing.replay({_from_root()!r}, {rest})")
        failure.add_note("\n".join(lines))
        raise failure


def _from_root() -> str:
    """Return the id of the running test with a path from pytest's root directory; empty outside of pytest."""
    path, separator, rest = _options.current.test.partition("::")
    return f"{os.path.relpath(path, _options.current.root)}{separator}{rest}" if path else ""


def _events(world: World) -> list[str]:
    """Return the lines of a report that list the last events of a failed simulation."""
    rows = [row for row in world.trace if row.verb not in MINOR]
    last = rows[-EVENTS:]
    before = [row for row in rows[:-EVENTS] if row.verb in {"lost", "crash"}][-EVENTS:]
    lines = ["the last lost messages and crashes before:", *(f"  {row}" for row in before)] if before else []
    return [*lines, f"the last {len(last)} events:", *(f"  {row}" for row in last), *_sent_early(world)]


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


def _save(world: World, report: list[str], replay_line: str) -> list[str]:
    """Save a report, a replay script, the trace and a picture. Return a line that says where, if pytest runs."""
    root = _options.current.artefacts
    if root is None or not _options.current.test:
        return []
    directory = root / _directory_name(_from_root())
    try:
        directory.mkdir(parents=True, exist_ok=True)
        if not (root / ".gitignore").exists():
            (root / ".gitignore").write_text("*\n", encoding="utf-8")
        (directory / "story.txt").write_text("\n".join(report) + "\n", encoding="utf-8")
        (directory / "replay.py").write_text(_script(replay_line, directory), encoding="utf-8")
        (directory / "trace.jsonl").write_text(world.trace.to_json(), encoding="utf-8")
        world.plot().save(directory / "picture.svg")
    except Exception as error:  # noqa: BLE001 - no error may hide the test's failure
        return [f"not all files could be saved: {type(error).__name__}: {error}"]
    _options.current.saved.append(directory)
    return [f"saved: {_options.shown(directory)}"]


def _directory_name(name: str) -> str:
    """Return a directory name for a pytest test id. Different tests get different names."""
    directory = re.sub(r"[^\w.]+", "-", name).strip("-.")
    if len(directory) <= 100 and re.fullmatch(r"\w[\w./:]*(\[[\w.]+\])?", name):
        return directory
    # Append a hash, because truncating the id and replacing special characters with "-" could give similar tests the
    # same name.
    return f"{directory[:100]}-{hashlib.sha256(name.encode(errors='surrogatepass')).hexdigest()[:8]}"


def _script(line: str, directory: Path) -> str:
    """Return a program that replays a failure from any directory."""
    root = os.path.relpath(_options.current.root or Path.cwd(), directory)
    return f"""import os
from pathlib import Path

import coterie.testing
from coterie import raft, sim

os.chdir(Path(__file__).parent / {root!r})
{line}
"""


def story_of(world: World) -> str | None:
    """Return the report of a simulation from the fixture `coterie_world`; None if the simulation has not failed."""
    failure = failure_of(world)
    if failure is None:
        return None
    timeout = SHRINK if _options.current.shrink is None else _options.current.shrink
    if timeout == 0:
        line, lines = script_of(world).line(world.faults, world.now), [str(failure)]
    else:
        shrunk = world.shrink(timeout=timeout)
        world, line, lines = shrunk.world, shrunk.line, [repr(shrunk), str(shrunk.failure)]
    lines += [*_events(world), "replay, after `from coterie import raft, sim`:", f"  {line}"]
    return "\n".join(lines + _save(world, lines, line))
