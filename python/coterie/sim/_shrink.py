"""Shrinking of failing runs, and Python code that reproduces them."""

from __future__ import annotations

import math
import re
import traceback
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import fields
from time import monotonic
from typing import NamedTuple, Protocol, TypeAlias

from coterie import _coterie
from coterie.exceptions import InvariantViolated
from coterie.sim._clients import Clients
from coterie.sim._faults import Fault, Faults, Links
from coterie.sim._trace import Trace

# The explanation that is given when a simulation behaves differently in a second run.
OUTSIDE = "the program uses a clock, random numbers or other state from outside of the simulation"


class Simulation(Protocol):
    """The part of `World` that shrinking needs."""

    @property
    def now(self) -> float: ...
    @property
    def trace(self) -> Trace: ...
    def check(self) -> None: ...


#: Runs a plan for at most the given number of seconds. Returns the simulation and the exception that it raised.
Attempt: TypeAlias = Callable[[Faults, float], tuple[Simulation, BaseException | None]]


class TimeIsUp(BaseException):
    """Stops a test that keeps waiting after its simulation's time limit. Such a run neither passes nor fails."""


def failure_of(world: Simulation) -> InvariantViolated | None:
    """Return the violation that a simulation has found so far, if any."""
    try:
        world.check()
    except InvariantViolated as failure:
        return failure
    return None


def kind_of(error: BaseException) -> tuple[str, ...]:
    """Return a key that similar failures share: their type and source line, or their text without numbers."""
    if not isinstance(error, InvariantViolated):
        return _type_and_line(error)
    if error.__cause__ is not None:
        return (error.invariant, *_type_and_line(error.__cause__))
    # Use the error text only if it comes from the simulation itself, in which case it begins with the seed.
    # The error text of a history check differs in each run.
    detail = str(error).partition(f"{error.invariant}: ")[2] if str(error).startswith("seed ") else ""
    # Mask ids, terms and times, which differ between two runs that fail for the same reason.
    return (error.invariant, re.sub(r"[\w.\\]*\d[\w.\\]*", "#", detail))


def _type_and_line(error: BaseException) -> tuple[str, ...]:
    # The innermost frame is the line that raised the exception, such as the failed `assert`.
    innermost = traceback.extract_tb(error.__traceback__)[-1:]
    return (type(error).__qualname__, *(f"{frame.filename}:{frame.lineno}" for frame in innermost))


class Smallest(NamedTuple):
    """The smallest failing run that was found."""

    faults: Faults
    seconds: float
    trials: int
    exhausted: bool


def smallest(
    attempt: Attempt, faults: Faults, seconds: float, kind: tuple[str, ...], timeout: float
) -> Smallest | None:
    """Shrink a failing run, within `timeout` seconds; return None if it does not fail again.

    The first Ctrl-C also ends the search and returns the smallest run so far, so that the failure is not lost.
    """
    end = monotonic() + timeout
    begun = False

    def fails(plan: Iterable[Fault], within: float) -> Simulation | None:
        world, raised = attempt(Faults(plan), within)
        # Ignore other kinds of failures, so that shrinking does not switch to a different bug.
        return world if raised is not None and kind_of(raised) == kind else None

    def trial(plan: Sequence[Fault], within: float) -> float | None:
        nonlocal begun, end
        # The first trial repeats the original failure. It ignores the timeout, because the search needs its result.
        if begun and monotonic() > end:
            # `StopIteration` makes the compiled search return the smallest run so far.
            raise StopIteration
        begun = True
        try:
            return time_of(plan, within)
        except KeyboardInterrupt:
            end = -math.inf
            raise StopIteration from None

    def time_of(plan: Sequence[Fault], within: float) -> float | None:
        world = fails(plan, within)
        # The test's own assertions may fail merely because the run was cut short. So count such a failure only if
        # two checks hold: a full-length run with these faults fails, and an equally short run without faults passes.
        if world and within < seconds and failure_of(world) is None:
            is_early = fails(plan, math.inf) is None or (len(plan) > 0 and fails((), within) is not None)
            return None if is_early else world.now
        return world.now if world else None

    result = _coterie.sim_shrink(tuple(faults), seconds, trial)
    if result is None:
        # If Ctrl-C interrupted the first run, the failure may still be reproducible, so return the original run.
        return Smallest(faults, seconds, 0, exhausted=False) if end < 0 else None
    plan, at, trials, exhausted = result
    world = fails(plan, at)
    if world and failure_of(world) is None:
        # An assertion of the test failed, perhaps long after the cause. Find the earliest end time at
        # which the run still fails, because the report shows only the last events.
        times = sorted({row.at for row in world.trace if row.at < at})
        with suppress(StopIteration):
            at = [*times, at][bisect_left(times, True, key=lambda time: trial(plan, time) is not None)]
    return Smallest(Faults(plan), at, trials, exhausted)


def source(value: object) -> str:
    """Return Python code for a fault, a plan or a setting. The code needs ``from coterie import raft, sim``."""
    if isinstance(value, Faults):
        # Omit a fault's `key` if it has the default value, which is the fault's position in the plan.
        plan = (_call(fault, key=position) for position, fault in enumerate(value, 1))
        return f"[{', '.join(plan)}]"
    if isinstance(value, Fault | Links | Clients):
        return _call(value)
    if callable(value):
        name = getattr(value, "__qualname__", type(value).__qualname__)
        if getattr(value, "__module__", None) == "coterie.raft":
            return f"raft.{name}"
        # The generated code cannot refer to a lambda or a local function by name, so use a placeholder.
        return name if name.isidentifier() else "factory"
    return repr(value)


def _call(value: Fault | Links | Clients, **defaults: object) -> str:
    """Return a call of the constructor, without the arguments that have their default value."""
    usual = {field.name: field.default for field in fields(value)} | defaults
    given = [f"{name}={source(it)}" for name in usual if (it := getattr(value, name)) != usual[name]]
    return f"sim.{type(value).__name__}({', '.join(given)})"


def seconds_above(seconds: float) -> float:
    """Round up to few digits, for readability. A later end is harmless: a run stops at its failure."""
    for digits in (3, 6):
        above = math.ceil(seconds * 10**digits) / 10**digits
        if above - seconds <= 0.02 * seconds:
            return above
    return seconds
