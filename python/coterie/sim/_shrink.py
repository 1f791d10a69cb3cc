"""Shrinking of failing runs, and Python code that reproduces them."""

from __future__ import annotations

import math
import re
import traceback
from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, Field, dataclass, fields
from time import monotonic
from typing import TYPE_CHECKING, Any, TypeAlias

from coterie import _coterie
from coterie.exceptions import InvariantViolated
from coterie.sim._clients import Clients
from coterie.sim._faults import Fault, Faults, Links

if TYPE_CHECKING:
    from coterie.sim._world import World

# Why a simulation is not the same when it runs again.
OUTSIDE = "the program uses a clock, random numbers or other state from outside of the simulation"

Attempt: TypeAlias = Callable[["Faults", float], tuple["World", BaseException | None]]
"""Runs a plan for at most so many seconds; gives the simulation, and what was raised."""


class TimeIsUp(BaseException):
    """Stops a test that waits after the end of its simulation's time. Such a run neither passes nor fails."""


@dataclass(frozen=True, slots=True)
class Shrunk:
    """A failing run that was shrunk: it has few faults and a short time, and fails in the same way.

    Attributes
    ----------
    faults : Faults
        The remaining faults.
    seconds : float
        How long the simulation runs until it fails, in seconds.
    failure : BaseException
        The exception that the smallest run raised.
    world : World
        The simulation of the smallest run, at its failure. It is recorded, so it has a full trace and can be
        plotted.
    trials : int
        The number of runs that were tried.
    exhausted : bool
        Whether all smaller runs were tried; otherwise the timeout ended the search.
    line : str
        One line of Python that reproduces the failure.

    Examples
    --------
    >>> from coterie import sim
    >>> class Fragile(sim.Process):
    ...     def start(self, now, random, records, out):
    ...         out.set("tick", now + 1.0)
    ...
    ...     def link(self, now, peer, link, out):
    ...         assert link == "Up"
    >>> world = sim.World(lambda id: Fragile(), members=3, seed=4, faults=sim.Faults.swarm())
    >>> world.run(60)
    Traceback (most recent call last):
    coterie.exceptions.InvariantViolated: ...no process raises: ...
    >>> smallest = world.shrink()
    >>> len(smallest.faults)
    1
    """

    faults: Faults
    seconds: float
    failure: BaseException
    world: World
    trials: int
    exhausted: bool
    line: str

    def __repr__(self) -> str:
        time = "" if self.exhausted else ", until it was stopped"
        count = len(self.faults)
        return f"<Shrunk: {count} fault{'' if count == 1 else 's'}, {self.seconds:.6g} s, after {self.trials} runs{time}>"

    def __str__(self) -> str:
        return f"{self.failure}\nReplay: {self.line}"


def kind_of(error: BaseException) -> tuple[str, ...]:
    """Return a key that similar failures share: their type and place, or their text without numbers."""
    if not isinstance(error, InvariantViolated):
        return (type(error).__qualname__, *_location(error))
    cause = error.__cause__
    if cause is None:
        # Only messages of the simulation itself (which begin with the seed) are compared. The text of a history
        # check differs in each run.
        detail = str(error).partition(f"{error.invariant}: ")[2]
        return (error.invariant, _pattern(detail) if str(error).startswith("seed ") else "")
    return (error.invariant, type(cause).__qualname__, *_location(cause))


def _pattern(text: str) -> str:
    # Ids, terms and times differ between two runs that fail for the same reason.
    return re.sub(r"[\w.\\]*\d[\w.\\]*", "#", text)


def _location(error: BaseException) -> tuple[str, ...]:
    # The innermost frame is the line that has raised, such as the failed `assert`.
    frames = traceback.extract_tb(error.__traceback__)
    return (frames[-1].filename, str(frames[-1].lineno)) if frames else ()


@dataclass(frozen=True, slots=True)
class Smallest:
    """The smallest failing run that was found."""

    faults: Faults
    seconds: float
    trials: int
    exhausted: bool


def smallest(
    attempt: Attempt, faults: Faults, seconds: float, kind: tuple[str, ...], timeout: float
) -> Smallest | None:
    """Shrink a failing run, within `timeout` seconds; return None if it does not fail again.

    The first Ctrl-C ends the search, too, because the failure would be lost otherwise.
    """
    end = monotonic() + timeout
    begun = False

    def fails(plan: Iterable[Fault], within: float) -> World | None:
        world, raised = attempt(Faults(plan), within)
        # Another kind of failure does not count, or shrinking could slip to a different bug.
        return world if raised is not None and kind_of(raised) == kind else None

    def trial(plan: Sequence[Fault], within: float) -> float | None:
        nonlocal begun, end
        # The first run repeats the failing one. It always runs, because its result is needed.
        if begun and monotonic() > end:
            # This tells the compiled search to end with the smallest run so far.
            raise StopIteration
        begun = True
        try:
            return time_of(plan, within)
        except KeyboardInterrupt:
            end = -math.inf
            raise StopIteration from None

    def time_of(plan: Sequence[Fault], within: float) -> float | None:
        world = fails(plan, within)
        # If the test itself found the failure, the cause may be that the time ended too soon for any protocol. So the
        # same faults must also fail in the full time, and the same time must not fail without faults.
        if world and within < seconds and world._failure() is None:
            is_early = fails(plan, math.inf) is None or (len(plan) > 0 and fails((), within) is not None)
            return None if is_early else world.now
        return world.now if world else None

    result = _coterie.sim_shrink(tuple(faults), seconds, trial)
    if result is None:
        # After Ctrl-C in the first run, nothing shows that the failure cannot be repeated.
        return Smallest(faults, seconds, 0, exhausted=False) if end < 0 else None
    plan, at, trials, exhausted = result
    world = fails(plan, at)
    if world and world._failure() is None:
        # The test itself found the failure, perhaps long after its cause. End with the event that decides, because the
        # report shows the last events.
        times = sorted({row.at for row in world.trace if row.at < at})
        with suppress(StopIteration):
            at = [*times, at][bisect_left(times, True, key=lambda time: trial(plan, time) is not None)]
    return Smallest(Faults(plan), at, trials, exhausted)


def source(value: object) -> str:
    """Return Python code for a fault, a plan or a setting, to follow ``from coterie import raft, sim``."""
    if isinstance(value, Faults):
        # A key is omitted if it is the fault's position in the plan, which is its default.
        plan = (_call(fault, {"key": position}) for position, fault in enumerate(value, 1))
        return f"[{', '.join(plan)}]"
    if isinstance(value, Fault | Links | Clients):
        return _call(value, {})
    if callable(value):
        name = getattr(value, "__qualname__", type(value).__qualname__)
        if getattr(value, "__module__", None) == "coterie.raft":
            return f"raft.{name}"
        # A lambda or a local function has no name that the printed line could use.
        return name if name.isidentifier() else "factory"
    return repr(value)


def _call(value: Any, defaults: Mapping[str, object]) -> str:
    given = []
    for field in fields(value):
        content = getattr(value, field.name)
        if content != defaults.get(field.name, _default(field)):
            given.append(f"{field.name}={source(content)}")
    return f"sim.{type(value).__name__}({', '.join(given)})"


def _default(field: Field[Any]) -> object:
    return field.default if field.default_factory is MISSING else field.default_factory()


def seconds_above(seconds: float) -> float:
    """Round up to few digits, for readability. A later end is harmless: a run stops at its failure."""
    for digits in (3, 6):
        above = math.ceil(seconds * 10**digits) / 10**digits
        if above - seconds <= 0.02 * seconds:
            return above
    return seconds
