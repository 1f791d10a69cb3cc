"""Runs a test of an application with many seeds, and explains the first failure."""

from __future__ import annotations

import contextlib
import functools
import gc
import inspect
import logging
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any, overload

from coterie._base.borrowed import stdlib
from coterie._cluster.client.arguments import refused, seconds as checked_seconds
from coterie.sim._shrink import kind_of
from coterie.testing import _options
from coterie.testing._actors import report
from coterie.testing._actors.clients import ClientProcess, forwarding_real_clients
from coterie.testing._actors.escapes import Escapes
from coterie.testing._actors.events import site_of
from coterie.testing._actors.patches import patched
from coterie.testing._actors.plans import KINDS, ActorFault, FaultKind, FixedPlan, Plan, RandomPlan
from coterie.testing._actors.playing import player_of
from coterie.testing._actors.scheduler import StuckError
from coterie.testing._actors.shrinking import Failed, Shrinker
from coterie.testing._actors.simulation import Simulation, become, current, lines
from coterie.testing._actors.world import ActorWorld
from coterie.testing._runner import SHRINK, Case, UnfitTestError, decorator, is_failure

_Test = Callable[..., object]
_SEEDS = 500
_OUTSIDE = (
    "the test or its actors use a real clock, unseeded random numbers, or state that an earlier run has left"
)


@overload
def actors(test: _Test, /) -> Callable[..., None]: ...
@overload
def actors(
    *,
    seeds: int | Iterable[int] = ...,
    faults: Collection[FaultKind] = ...,
    seconds: float = ...,
    shrink: float = ...,
) -> Callable[[_Test], Callable[..., None]]: ...
def actors(
    test: _Test | None = None,
    /,
    *,
    seeds: int | Iterable[int] = _SEEDS,
    faults: Collection[FaultKind] = KINDS,
    seconds: float = 600.0,
    shrink: float = SHRINK,
) -> object:
    """Run a test of an application with many orders and faults, and shrink the first run that fails.

    The test has a parameter ``world``, a new `ActorWorld`, in which it starts the application's functions. All other
    parameters are pytest's fixtures, which are set up once for all runs. :doc:`/testing` has the rules.

    Parameters
    ----------
    test
        The test, if the decorator is used without parentheses.
    seeds
        The number of runs, which get the seeds 0, 1, …; or the seeds themselves.
    faults
        The kinds of faults: any of ``"crash"``, ``"pause"``, ``"outage"`` and ``"unknown"``. With none, only the order of
        the actors varies.
    seconds
        The simulated time after which a test that is still waiting fails. It counts from the end of the last fault,
        or of the last span of time that the test has asked for.
    shrink
        The time limit for shrinking a failure, in seconds. 0 turns shrinking off.

    Examples
    --------
    >>> import coterie.testing
    >>> def visit(client):
    ...     client.kv["visits"] = str(int(client.kv["visits"]) + 1)
    >>> @coterie.testing.actors(faults=[])
    ... def test_each_visit_counts(world):
    ...     world.client.kv["visits"] = "0"
    ...     world.start(visit, world.client)
    ...     world.start(visit, world.client)
    ...     world.run()
    ...     assert world.client.kv["visits"] == b"2"
    >>> try:
    ...     test_each_visit_counts()
    ... except AssertionError as failure:
    ...     print("LETS THE OTHERS RUN" in failure.__notes__[0])
    True
    """
    if (
        isinstance(faults, str)
        or not isinstance(faults, Collection)
        or not all(kind in KINDS for kind in faults)
    ):
        raise refused("faults", faults, f"a list of some of {[*KINDS]}")
    if test is not None and not inspect.isroutine(test):
        raise refused("test", test, "the test function; give the other arguments by name")
    search = functools.partial(_ActorTest, tuple(faults), checked_seconds("seconds", seconds))
    decorate = decorator(search, seeds, checked_seconds("shrink", shrink, or_zero=True))
    return decorate if test is None else decorate(test)


@dataclass
class _Run:
    """A run that has ended."""

    simulation: Simulation
    failure: BaseException | None
    #: Where the actors were at the failure.
    waits: list[str]

    def failed(self) -> Failed:
        return Failed(self.simulation.faults, self.simulation.thread_steps)


@dataclass
class _ActorTest:
    """The runs of one call of a test."""

    kinds: Collection[FaultKind]
    seconds: float
    case: Case

    def search(self, seeds: Sequence[int]) -> None:
        __tracebackhide__ = True
        with _simulating():
            with _without_logs():
                escapes = self._check_repetition(seeds[0])
                runs = (self._attempt(seed, self._random_plan(seed)) for seed in seeds)
                number, run = next((it for it in enumerate(runs, 1) if it[1].failure is not None), (0, None))
            if run is not None:
                self._explain(run, f"simulation {number} of {len(seeds)}", escapes)
        for remark in escapes:
            self.case.remark(remark)

    def repeat(self, wanted: _options.Replay) -> BaseException | None:
        if not all(isinstance(fault, ActorFault) for fault in wanted.faults or ()):
            raise refused(
                "faults", wanted.faults, "a list of ActorFault, for a test of coterie.testing.actors"
            )
        if wanted.seconds != float("inf"):
            raise refused("seconds", wanted.seconds, "omitted, for a test of coterie.testing.actors")
        plan = self._random_plan(wanted.seed) if wanted.faults is None else FixedPlan(wanted.faults)
        with _simulating():
            run = self._attempt(wanted.seed, plan)
        if run.failure is not None:
            run.failure.add_note("\n".join(_account(run, report.rows_of(run.simulation.events))))
        return run.failure

    def _random_plan(self, seed: int) -> Plan:
        return RandomPlan(seed, self.kinds, self.seconds)

    def _attempt(self, seed: int, plan: Plan, escapes: Escapes | None = None) -> _Run:
        __tracebackhide__ = True
        simulation = Simulation(seed, plan, self.seconds, functools.partial(ClientProcess, "the test", 0))
        if escapes is not None:
            simulation.on_thread = escapes.watch_thread
        with _running(simulation):
            try:
                self._play(simulation)
            except StuckError as stuck:
                site = site_of(stuck.frame)
                raise UnfitTestError(
                    f"seed {seed}: {stuck.thread.name} is stuck at {report.place_of(site)}: {report.source_of(site)}\n"
                    "It waits or loops outside the simulation, as for a lock that was created before the test or for a "
                    "real socket. Create such objects in the actor, or replace them with a model"
                ) from None
            except BaseException as error:
                if not is_failure(error) and error is not simulation.scheduler.failure:
                    raise
                return _Run(simulation, error, report.waits(simulation))
        return _Run(simulation, None, [])

    def _play(self, simulation: Simulation) -> None:
        __tracebackhide__ = True
        world = ActorWorld(simulation)
        self.case.call(world)
        if world.actors and not simulation.steps:
            world.run()
        simulation.scheduler.check(simulation.scheduler.main)

    def _check_repetition(self, seed: int) -> list[str]:
        """Run a seed twice, and describe what escapes the simulation."""
        escapes = Escapes()
        first = self._attempt(seed, self._random_plan(seed), escapes)
        second = self._attempt(seed, self._random_plan(seed))
        remarks = [f"{report.place_of(site)} {problem}" for site, problem in escapes.problems.items()]
        if difference := _difference(first, second):
            remarks.append(f"two runs of seed {seed} {difference}, so {_OUTSIDE}")
        return remarks

    def _explain(self, run: _Run, whole: str, escapes: list[str]) -> None:
        """Shrink a failure, save it, and raise it with a note that explains it."""
        __tracebackhide__ = True
        raised: Any = run.failure
        seed = run.simulation.seed
        timeout = self.case.time_for_shrinking(raised, f"seed {seed}, step {run.simulation.steps}")

        def is_same(other: _Run) -> bool:
            return other.failure is not None and kind_of(other.failure) == kind_of(raised)

        def attempt(faults: Sequence[ActorFault]) -> Failed | None:
            if any(fault.kind not in (*self.kinds, "switch") for fault in faults):
                return None
            other = self._attempt(seed, FixedPlan(faults))
            return other.failed() if is_same(other) else None

        shrinker = Shrinker(run.failed(), attempt, timeout)
        with _without_logs():
            shrinker.run()
        _options.current.discard_output()
        small = self._attempt(seed, FixedPlan(shrinker.best.faults))
        head = [f"seed {seed}, {whole}"]
        if not is_same(small):
            again = self._attempt(seed, FixedPlan(run.simulation.faults))
            difference = _difference(run, again) or "have different results"
            head.append(f"this failure may not replay: two runs {difference}, so {_OUTSIDE}")
            small = run
        elif timeout:
            counts = f"{len(run.simulation.faults)} -> {len(small.simulation.faults)}"
            stop = "" if shrinker.is_exhausted else ", until it was stopped"
            head.append(f"shrunk (faults and switches: {counts}) in {shrinker.trials} runs{stop}")
        rows = report.rows_of(small.simulation.events)
        files = {
            "events.txt": lambda: "\n".join(report.story(rows, is_whole=True)) + "\n",
            "trace.jsonl": lambda: report.as_json(rows),
            "player.html": lambda: player_of(rows).page,
        }
        faults = ", ".join(f"testing.{fault!r}" for fault in small.simulation.faults)
        self.case.fail(
            small.failure or raised,
            [*head, *escapes, *_account(small, rows)],
            seed=seed,
            arguments=f"seed={seed}, faults=[{faults}]",
            imports="testing",
            files=files,
        )


def _account(run: _Run, rows: list[report.Row]) -> list[str]:
    return [*report.story(rows), *(["at the failure:", *run.waits] if run.waits else [])]


def _difference(first: _Run, second: _Run) -> str:
    """Say where two runs begin to differ, if they do. Values may differ, as long as that changes no step."""
    last = None
    for one, other in zip_longest(first.simulation.events, second.simulation.events):
        if not (one and other) or (one.time, one.thread, one.site, one.text) != (
            other.time,
            other.thread,
            other.site,
            other.text,
        ):
            return f"differ after {report.place_of(last)}" if last else "differ from the start"
        last = one.site or last
    return ""


@contextlib.contextmanager
def _simulating() -> Iterator[None]:
    """Prepare the process for the runs of a test."""
    if current.thread is not None:
        raise UnfitTestError("a test of coterie.testing.actors cannot run inside another one")
    with patched(), forwarding_real_clients(), lines.installed(), _ignoring_interrupted_finalizers():
        yield


@contextlib.contextmanager
def _ignoring_interrupted_finalizers() -> Iterator[None]:
    """Keep Python from reporting the exceptions that the end of a run causes in finalizers."""
    previous_hook = sys.unraisablehook

    def hook(unraisable: sys.UnraisableHookArgs) -> None:
        if current.thread is not None:
            scheduler = current.simulation.scheduler
            # The test's failure is not lost, because the next step raises it again.
            if scheduler.is_over or unraisable.exc_value is scheduler.failure:
                return
        previous_hook(unraisable)

    sys.unraisablehook = hook
    try:
        yield
    finally:
        sys.unraisablehook = previous_hook


@contextlib.contextmanager
def _running(simulation: Simulation) -> Iterator[None]:
    """Make the calling thread the test's main thread, and clean up after the run."""
    scheduler = simulation.scheduler
    # The garbage collector would run finalizers at steps that depend on earlier runs.
    collects = gc.isenabled()
    gc.disable()
    become(simulation, scheduler.main)
    try:
        yield
    finally:
        become(simulation, None)
        disabled = logging.root.manager.disable
        logging.disable()
        try:
            simulation.close()
            stdlib.drop_queued_work(scheduler.started)
        finally:
            logging.disable(disabled)
            if collects:
                gc.enable()


@contextlib.contextmanager
def _without_logs() -> Iterator[None]:
    """Silence Coterie's warnings about faults. Only those of the reported run are of use."""
    logger = logging.getLogger("coterie")
    level = logger.level
    logger.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        logger.setLevel(level)
