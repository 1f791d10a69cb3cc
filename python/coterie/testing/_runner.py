"""What all simulated tests share: seeds, options, replays, and the frame of a failure's report."""

from __future__ import annotations

import contextlib
import functools
import logging
import sys
import traceback
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Generator,
    Iterable,
    Sequence,
)
from dataclasses import dataclass, field, replace
from datetime import timedelta
from math import inf
from typing import TYPE_CHECKING, Any, Literal, NoReturn, Protocol, get_args

from coterie._base.durations import in_seconds
from coterie._base.simulated import EMPTY_HISTORY, history_checks
from coterie._base.system import console
from coterie.exceptions import ConfigError
from coterie.testing import _options
from coterie.testing._arguments import Arguments
from coterie.testing._saving import Files, id_from_root, save

if TYPE_CHECKING:
    import pytest

    from coterie.sim import Fault, Faults
    from coterie.testing._actors.simulator.plans import ActorFault

# The default time for shrinking a failure, in seconds.
SHRINK = 30.0
#: Why a test proves nothing, although no simulation has failed.
Reason = Literal[
    "nothing-ran",
    "no-messages",
    "always-fails",
    "runs-differ",
    "database-clock",
    "shared-connection",
    "psycopg2",
    "unknown-module",
    "empty-history",
]


class Simulations(Protocol):
    """One kind of simulation, for one call of a test."""

    def search(self, seeds: Sequence[int]) -> None:
        """Run the test with each seed, and raise the first failure."""

    def repeat(self, wanted: _options.Replay) -> BaseException | None:
        """Run one simulation, and return its failure."""


def decorator(
    simulations: Callable[[Case], Simulations],
    seeds: int | Iterable[int],
    shrink: float,
    accept: Collection[Reason],
    setups: Sequence[Callable[..., object]] = (),
) -> Callable[[Callable[..., object]], Callable[..., None]]:
    """Return a decorator that runs a test in simulations, which it gets as its parameter `world`."""
    chosen = range(seeds) if isinstance(seeds, int) else tuple(seeds)
    if not chosen:
        raise ConfigError(f"seeds is {seeds!r}; a test needs at least one seed")
    if (
        not isinstance(accept, Collection)
        or isinstance(accept, str)
        or any(it not in get_args(Reason) for it in accept)
    ):
        raise ConfigError(f"accept is {accept!r}; it must be a list of some of {[*get_args(Reason)]}")

    def decorate(test: Callable[..., object]) -> Callable[..., None]:
        parameters = Arguments(test, setups)

        @functools.wraps(test)
        def run(*arguments: object, **keywords: object) -> Any:
            __tracebackhide__ = True
            given = parameters.bind(arguments, keywords)

            def body(world: object) -> object:
                __tracebackhide__ = True
                return parameters.call(world, given, case.teardown)

            case = Case(getattr(test, "__qualname__", repr(test)), shrink, body, test, setups, given)
            history_checks.append(were_empty := set[bool]())
            try:
                _run(simulations(case), chosen)
            finally:
                history_checks.pop()
            # A replay runs one chosen seed, and must pass once its bug is fixed.
            if were_empty == {True} and _options.current.replay is None:
                case.flaws["empty-history"] = f"in every simulation, {EMPTY_HISTORY}"
            case.conclude(accept)
            return case.returned

        # Pytest treats the parameters in a signature as fixtures, so `world` must not be among them.
        run.__signature__ = parameters.shown  # type: ignore[attr-defined]
        vars(run)[_options.MARK] = True
        return run

    return decorate


def _run(simulations: Simulations, seeds: range | tuple[int, ...]) -> None:
    """Run the simulations that the options ask for."""
    __tracebackhide__ = True
    options = _options.current
    if (wanted := options.replay) is not None:
        raised = simulations.repeat(wanted)
        wanted.ran = True
        if raised is not None:
            # A test with pytest parameters runs several times: report the first failure.
            wanted.failure = wanted.failure or raised
            raise raised
        return
    if options.seed is not None:
        seeds = (options.seed,)
    elif options.seeds is not None:
        seeds = range(options.seeds) if isinstance(seeds, range) else seeds[: options.seeds]
    simulations.search(seeds)


def replay(
    test: str | Callable[..., None],
    *,
    seed: int,
    faults: Faults | Iterable[Fault] | Iterable[ActorFault] | None = None,
    seconds: float | timedelta = inf,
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
    faults : Faults, or iterable of Fault or of ActorFault, optional
        The faults, instead of those that the seed would draw.
    seconds : float or timedelta, default inf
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
    plan = None if faults is None else tuple(faults)
    wanted = _options.Replay(seed, plan, in_seconds(seconds))
    before = _options.current
    _options.current = replace(before, replay=wanted)
    try:
        if callable(test):
            test()
            status = 0
        else:
            import pytest  # the rest of this module works without pytest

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
            f"no simulation was run: {test!r} was skipped, or is not decorated with coterie.testing.worlds or actors"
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


class UnfitTestError(ConfigError):
    """The test cannot be simulated with any seed, or proves nothing, so there is no failure to shrink."""


def is_failure(error: BaseException) -> bool:
    """Return whether an exception fails a simulation. Skips and Ctrl-C do not."""
    # The error of `pytest.fail` does not derive from `Exception`.
    outcomes = sys.modules.get("_pytest.outcomes")
    kinds = (Exception, outcomes.fail.Exception) if outcomes else Exception
    return isinstance(error, kinds) and not isinstance(error, UnfitTestError)


# Calling an async or generator function returns one of these types without running the function's body.
_LAZY: dict[type, str] = {
    Awaitable: "a coroutine",
    AsyncGenerator: "an asynchronous generator",
    Generator: "a generator",
}


@dataclass
class Case:
    """One call of a decorated test."""

    name: str
    shrink: float
    body: Callable[[Any], object]
    #: The test's function, its set-ups and its arguments.
    test: object = None
    setups: Sequence[object] = ()
    given: dict[str, object] = field(default_factory=dict)
    #: The ends of the set-ups of the present run.
    teardown: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)
    # The test's first return value other than None. It is passed on to pytest, which warns about such values.
    returned: object = None
    #: What the simulations have tried, if all of them have passed.
    summary: str = ""
    #: Why they prove nothing, each with its remedy.
    flaws: dict[Reason, str] = field(default_factory=dict)

    def call(self, world: object) -> None:
        """Call the test. Raise an error if it returns a coroutine or a generator, because its body has not run."""
        __tracebackhide__ = True
        returned = self.body(world)
        for kind, description in _LAZY.items():
            if isinstance(returned, kind):
                if isinstance(returned, Coroutine):
                    returned.close()  # suppresses Python's less helpful warning that it was never awaited
                raise UnfitTestError(
                    f"{self.name} returned {description}, so nothing of it has run: a simulated test is a"
                    " plain `def` without `yield`. Time is simulated: world.run() lets it pass, and there is"
                    " nothing to await"
                )
        if self.returned is None:
            self.returned = returned

    def conclude(self, accept: Collection[Reason]) -> None:
        """Fail a test that has proved nothing. Otherwise, say in pytest's summary what it has tried."""
        __tracebackhide__ = True
        if reasons := [reason for reason in self.flaws if reason not in accept]:
            lines = "".join(f"- {self.flaws[reason]}\n" for reason in reasons)
            raise UnfitTestError(
                f"{self.name} proves nothing:\n{lines}If that is intended, give its decorator accept={[*accept, *reasons]}"
            )
        if self.summary:
            summary = f"{_options.shown(_options.current.test) or self.name}: {self.summary}"
            _options.current.summaries.append(summary)
            logging.getLogger("coterie.testing").info("%s", summary)

    def time_for_shrinking(self, raised: BaseException, where: str) -> float:
        """Return the seconds for shrinking a failure. Raise the failure if its simulation must not run again."""
        frames = traceback.walk_tb(raised.__traceback__)
        if any(frame.f_globals.get("__name__") == "pytest_timeout" for frame, _ in frames):
            # The timer of pytest-timeout fires only once, so running this simulation again might never end.
            raised.add_note(f"{where}; not run again, because it took too long")
            raise raised
        return self.shrink if _options.current.shrink is None else _options.current.shrink

    def fail(
        self,
        failure: BaseException,
        report: list[str],
        *,
        seed: int,
        arguments: str,
        imports: str,
        files: Files,
        is_seed_enough: bool = True,
        conclusion: Sequence[str] = (),
    ) -> NoReturn:
        """Save a failure, and raise it with its report. `arguments` are those of `replay`, and need `imports`."""
        __tracebackhide__ = True
        here = _options.shown(_options.current.test)
        lines = [
            *report,
            f"replay, after `import coterie.testing; from coterie import {imports}`:",
            f"  coterie.testing.replay({repr(here) if here else self.name}, {arguments})",
        ]
        if here and is_seed_enough:
            lines.append(f"without shrinking: pytest {console.quote(here)} --coterie-seed {seed}")
        # The saved script runs in pytest's root directory, while the printed line runs in the current directory.
        script = f"coterie.testing.replay({id_from_root()!r}, {arguments})"
        lines += save([*lines, *conclusion], script, imports, files)
        failure.add_note("\n".join([*lines, *conclusion]))
        raise failure
