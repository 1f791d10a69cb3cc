"""Chooses the faults of the systematic search: each kind at each effect of a run without faults, then combinations.

Python does not report accesses to objects, so the search guesses from a statement's source and variables whether it
uses an object that actors share. A wrong guess wastes a run, or leaves that statement to the random runs. It cannot
cause a false alarm.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from itertools import zip_longest
from typing import Literal, NamedTuple

from coterie.testing._actors.instrumentation.effects import Point, point_of
from coterie.testing._actors.simulator.plans import (
    FAULTS_MAX,
    USUAL_TTL,
    ActorFault,
    FaultKind,
    FixedPlan,
    Step,
)
from coterie.testing._actors.simulator.simulation import current

# The most turns for which a switch holds a thread while others are busy.
_HOLD_MAX = 20_000
# For how many seconds a pause holds back the answer for one asyncio task or thread: just below a client's timeout.
_LATE_ANSWER = 4.5
# At most this many actors get a recording in which they go first.
_LEADERS_MAX = 8
# The second switch of a pair comes at most this many effects after the first.
_DISTANCE_MAX = 8
# How many repetitions of a line it takes to make a fault as unpromising as one among reads, and as a crash there.
_READ_RANK = 3
_REDUNDANT_RANK = 8


class Recording(NamedTuple):
    """A run without faults."""

    #: The switches that have let one actor go first, and that actor; none for the plain order.
    switches: Sequence[ActorFault]
    leader: str
    points: list[Point]
    #: How many turns the actors have had.
    end: int
    #: By the names of the actors, the expiring keys that they use like locks.
    released_keys: dict[str, set[str]]

    @property
    def effects(self) -> list[Point]:
        """The points at which faults are tried."""
        return [point for point in self.points if point.is_effect]


class Trial(NamedTuple):
    """One fault or switch, in the order of a recording."""

    switches: Sequence[ActorFault]
    fault: ActorFault
    #: Trials with a lower rank are more likely to find a bug.
    rank: int


def leaders_of(plain: Recording) -> Iterator[tuple[str, list[ActorFault]]]:
    """Yield actors, each with the switches that let it go first. Without that, a race could need two switches."""
    firsts: dict[str, Point] = {}
    for point in plain.effects:
        firsts.setdefault(point.actor, point)
    # An actor that sleeps first lets the others run anyway.
    eager = {name: it for name, it in firsts.items() if it.step.action not in ("sleep", "answer")}
    # The first actor of each function comes before the others.
    numbers = Counter[str]()
    order = {}
    for name in firsts:
        function = name.rpartition("-")[0]
        order[name] = numbers[function]
        numbers[function] += 1
    for leader in sorted(firsts, key=order.__getitem__)[:_LEADERS_MAX]:
        if switches := [_switch(point, plain.end) for name, point in eager.items() if name != leader]:
            yield leader, switches


def trials_of(
    recordings: Sequence[Recording], kinds: Collection[FaultKind], pause: float | None
) -> list[Trial]:
    """Return each single fault and switch, the most promising first."""
    trials = []
    seen: set[tuple[object, ...]] = set()
    for recording in recordings:
        taken = {(it.thread, it.step, it.part) for it in recording.switches}
        counts = Counter[str]()
        for point, rank in _ranked(recording):
            step = point.step
            # Two recordings have reached the same state if each actor has had as many effects.
            state = step.thread, step.number, step.part, *sorted(counts.items())
            counts[point.actor] += 1
            if state in seen or state[:3] in taken or recording.leader not in ("", point.actor):
                continue
            seen.add(state)
            keys = recording.released_keys.get(point.actor, ())
            for fault in _faults_at(point, kinds, pause, recording.end, keys):
                # Nobody can tell a crash before a read from one before the previous read.
                is_redundant = rank.is_among_reads and fault.kind in ("crash", "outage")
                number = rank.number + _REDUNDANT_RANK * is_redundant + bool(recording.leader)
                trials.append(Trial(recording.switches, fault, number))
    return sorted(trials, key=lambda trial: trial.rank)


class _Rank(NamedTuple):
    number: int
    is_among_reads: bool


def _ranked(recording: Recording) -> Iterator[tuple[Point, _Rank]]:
    """Yield the effects. Those next to a write count most, and each repetition of a line counts less."""
    visits = Counter[object]()
    has_written: dict[str, bool] = {}
    for point in recording.effects:
        thread = point.step.thread
        is_answer = point.step.action == "answer"
        is_among_reads = not (point.may_write or has_written.get(thread) or is_answer)
        if not is_answer:
            has_written[thread] = point.may_write
        place = thread, point.step.place, is_among_reads
        yield point, _Rank(visits[place] + _READ_RANK * is_among_reads, is_among_reads)
        visits[place] += 1


def _fault(
    kind: FaultKind, step: Step, seconds: float = 0.0, *, applied: bool = False, expires: str = ""
) -> ActorFault:
    return ActorFault(kind, step.thread, step.number, seconds, applied, step.part, expires)


def _switch(point: Point, end: int) -> ActorFault:
    # Others that are busy for longer than they were in the recording are probably waiting for this thread.
    turns = min(2 * max(end - point.turns, 0) + 100, _HOLD_MAX)
    step = point.step
    return ActorFault("switch", step.thread, step.number, part=step.part, turns=turns)


def _outlasting(ttl: float) -> float:
    """Return how long it takes for a lease to end, and for another actor to use its lock."""
    return 1.5 * ttl + 5


def _faults_at(
    point: Point, kinds: Collection[FaultKind], pause: float | None, end: int, keys: Collection[str]
) -> Iterator[ActorFault]:
    """Yield the faults that can make a difference at a point. `keys` are those that its actor uses like locks."""
    step = point.step
    if point.has_rival and step.action not in ("sleep", "close"):
        yield _switch(point, end)
    if not step.is_atomic:
        yield from _failures_at(point, kinds, pause, keys)


def _failures_at(
    point: Point, kinds: Collection[FaultKind], pause: float | None, keys: Collection[str]
) -> Iterator[ActorFault]:
    """Yield the faults other than switches."""
    step = point.step
    if step.action == "answer":
        if "pause" in kinds:
            yield _fault("pause", step, _LATE_ANSWER)
        return
    if "crash" in kinds:
        yield _fault("crash", step)
    if step.action == "close":
        return
    ended = {
        "pause": [*point.long_locks, *(key for key in point.long_keys if key in keys)],
        "outage": point.long_locks,
    }
    for kind in kinds:
        if kind == "pause" or (kind == "outage" and point.has_client):
            yield from (_fault(kind, step, _outlasting(ttl)) for ttl in point.ttls)
            yield from (_fault(kind, step, _outlasting(USUAL_TTL), expires=name) for name in ended[kind])
    if pause is not None and pause not in map(_outlasting, point.ttls):
        yield _fault("pause", step, pause)
    if "unknown" in kinds and step.write_timeout is not None:
        yield from (_fault("unknown", step, step.write_timeout + 1, applied=it) for it in (True, False))


class Weights:
    """How promising each place in the code is, according to some recordings."""

    def __init__(self, recordings: Sequence[Recording]) -> None:
        self._recordings = recordings
        self._combinations: list[_Combination] = []
        self.end = max(recording.end for recording in recordings)
        self.released_keys = {
            it for each in recordings for keys in each.released_keys.values() for it in keys
        }
        #: A place without an effect has the weight 0.
        self.places = {point.step.place: 0.0 for recording in recordings for point in recording.points}
        for recording in recordings:
            for point, rank in _ranked(recording):
                weight = 0.1 if rank.is_among_reads else 1.0
                self.places[point.step.place] = max(self.places[point.step.place], weight)
        visits = Counter[object]()
        self.total = 1.0
        for point in recordings[0].effects:
            visits[point.step.thread, point.step.place] += 1
            self.total += self.places[point.step.place] / visits[point.step.thread, point.step.place]

    def combination(self, number: int, kinds: Collection[FaultKind], pause: float | None) -> _Combination:
        """Return a combination by its number, from 1. There are at least as many as there are trials."""
        self._combinations = self._combinations or _combinations_of(trials_of(self._recordings, kinds, pause))
        return self._combinations[number - 1]


class _Combination(NamedTuple):
    """A trial, and what follows its fault."""

    trial: Trial
    #: A second switch, the same fault at each retry, or random faults.
    sequel: Literal["switch", "repeat", "random"]
    #: How many effects of others lie between the two switches.
    distance: int = 0


def _combinations_of(trials: Sequence[Trial]) -> list[_Combination]:
    """Return pairs of switches and series of faults in turn. Those with a low rank tend to come first."""
    draw = random.Random("combinations").random  # noqa: S311 - not used for security
    switches = [trial for trial in trials if trial.fault.kind == "switch"]
    distances = range(min(len(switches), _DISTANCE_MAX))
    pairs = [_Combination(trial, "switch", distance) for trial in switches for distance in distances]
    series = [_Combination(trial, "random") for trial in trials if trial.fault.kind != "switch"]
    series += [_Combination(trial, "repeat") for trial in trials if trial.fault.applied]
    for group in (pairs, series):
        group.sort(key=lambda it: draw() * (1 + it.trial.rank))
    return [it for both in zip_longest(pairs, series) for it in both if it]


class CombinationPlan:
    """Strikes with a trial's fault and then with its sequel, also in code that only the first fault leads to."""

    has_parts = True

    def __init__(
        self, number: int, weights: Weights, kinds: Collection[FaultKind], pause: float | None
    ) -> None:
        # Only `random` is used, because its numbers are the same in all versions of Python.
        self._draw = random.Random(f"combination {number}").random  # noqa: S311 - not used for security
        self._weights = weights
        self._kinds = kinds
        self._pause = pause
        trial, self._sequel, self._distance = weights.combination(number, kinds, pause)
        self._fault = trial.fault
        self._start = FixedPlan([*trial.switches, trial.fault])
        self._struck: Step | None = None
        self._faults_left = 1 if self._sequel == "switch" else FAULTS_MAX - 1
        self._visits = Counter[object]()

    def note_ttl(self, ttl: float) -> None:
        pass

    def fault_at(self, step: Step) -> ActorFault | None:
        if self._struck is None:
            if (fault := self._start.fault_at(step)) is self._fault:
                self._struck = step
            return fault
        faults = self._candidates(step, self._struck) if self._faults_left else []
        if not faults:
            return None
        self._faults_left -= 1
        return faults[int(self._draw() * len(faults))]

    def _candidates(self, step: Step, struck: Step) -> list[ActorFault]:
        weights = self._weights
        weight = weights.places.get(step.place, 1.0)
        if not weight or current.thread is None:
            return []
        if self._sequel == "repeat":
            is_retry = (step.thread, step.place) == (struck.thread, struck.place)
            return [replace(self._fault, step=step.number, part=step.part)] if is_retry else []
        point = point_of(current.simulation, current.thread, step)
        if self._sequel == "switch":
            is_other = step.thread != struck.thread or step.action == "answer"
            switches = [*_faults_at(point, (), None, weights.end, ())] if is_other else []
            self._distance -= len(switches)
            return switches if self._distance < 0 else []
        self._visits[step.thread, step.place] += 1
        if self._draw() * weights.total * self._visits[step.thread, step.place] >= FAULTS_MAX * weight:
            return []
        return [*_faults_at(point, self._kinds, self._pause, weights.end, weights.released_keys)]
