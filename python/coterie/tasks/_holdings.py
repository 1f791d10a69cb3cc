"""The tries that one process holds, as its worker knows them from the scoreboard."""

from __future__ import annotations

import collections
import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf

from coterie._coterie import Scoreboard
from coterie.tasks._pace import WITHDRAWAL_DELAY, Pace
from coterie.tasks._protocol import DONE, STAGE, decode_outcome, decode_stage
from coterie.tasks._running import Outcome, Stage
from coterie.tasks._settling import START_DELAY, Ending
from coterie.tasks._tries import Try

#: Seconds that a process gets to begin a job, which may need an import, and to end its hooks.
ANSWER_TIMEOUT = 300.0
# Seconds after which any job is withdrawn from a process that has not begun it, for example because it is frozen.
_STUCK_DELAY = 1.0
#: Returns a job to the queue at once, without using up a try.
REQUEUED = Outcome("postponed")


@dataclass(slots=True)
class Holding:
    """A try that a process has got, and has not ended."""

    current: Try
    deadline: float
    limit: float = ANSWER_TIMEOUT
    stage: Stage = "not started"
    has_started: bool = False


class Holdings:
    """One thread may use it at a time. Its times are those of `Scoreboard.now`."""

    def __init__(self, scoreboard: Scoreboard, pace: Pace, *, reports_starts: bool) -> None:
        self._scoreboard = scoreboard
        self._reports_starts = reports_starts
        self.pace = pace
        #: The tries by their numbers, which count from 0 in the order in which the process gets them.
        self.held: dict[int, Holding] = {}
        self.next_number = 0
        #: The tries that have ended or were withdrawn, until the caller removes them.
        self.endings: list[Ending] = []
        #: How many tries the process has got, without those that have not started.
        self.count = 0
        #: The number of the job in the latest entry.
        self.latest_entry = -1
        #: No started try has an earlier deadline.
        self.first_deadline = inf
        # For each batch: when its jobs are withdrawn, and the number after the last.
        self._batches = collections.deque[tuple[float, int]]()
        # When to report that each try still runs, with its number.
        self._unreported = collections.deque[tuple[float, int]]()

    def add(self, tries: Sequence[Try], *, is_ahead: bool) -> None:
        """Number some new tries."""
        now = Scoreboard.now()
        deadline = now + ANSWER_TIMEOUT
        first = self.next_number
        self.held.update(enumerate([Holding(current, deadline) for current in tries], first))
        self.pace.note_batch(len(self.held))
        self.next_number += len(tries)
        self.count += len(tries)
        self._batches.append((now + (WITHDRAWAL_DELAY if is_ahead else _STUCK_DELAY), self.next_number))
        if self._reports_starts:
            self._unreported += zip(itertools.repeat(now + START_DELAY), range(first, self.next_number))

    def read(self) -> None:
        """Apply the new entries of the scoreboard."""
        held = self.held
        samples = self.pace.samples
        entries = self._scoreboard.read()
        if entries:
            self.latest_entry = entries[-1][1]
        for kind, number, claimed, written, content in entries:
            holding = held[number]
            current = holding.current
            if kind == STAGE:
                current.task, current.tries, limit, holding.stage = decode_stage(content)
                if not holding.has_started:
                    holding.has_started = True
                    holding.deadline = inf if limit is None else self._note_limit(holding, limit, written)
                continue
            del held[number]
            current.seconds = seconds = written - claimed
            self.count -= not holding.has_started
            if holding.stage != "not started":
                samples[current.attempt.task].append(seconds)
            outcome = Outcome("done", result=content) if kind == DONE else decode_outcome(content)
            self.endings.append((current, outcome))

    def _note_limit(self, holding: Holding, limit: float, start: float) -> float:
        """Return the deadline of a try."""
        holding.limit = limit
        self.first_deadline = min(self.first_deadline, start + limit)
        return start + limit

    def count_unclaimed(self) -> int:
        """Return the number of tries that the process has not begun."""
        return self.next_number - self._scoreboard.withdraw(0)

    def withdraw(self) -> None:
        """End the tries that the process has not begun. From now on, it skips them."""
        numbers = range(self._scoreboard.withdraw(self.next_number), self.next_number)
        self.endings += [(self.held.pop(number).current, REQUEUED) for number in numbers]
        self.count -= len(numbers)
        self._batches.clear()

    def withdraw_if_late(self) -> bool:
        """Withdraw if a job has waited for too long, and return whether one has."""
        unclaimed = self._scoreboard.withdraw(0)
        while self._batches and self._batches[0][1] <= unclaimed:
            self._batches.popleft()
        if not self._batches or Scoreboard.now() < min(self._batches)[0]:
            return False
        self.withdraw()
        self.pace.forget()
        return True

    def pop_still_running(self) -> list[Try]:
        """Return the tries that have run for `START_DELAY`, each only once."""
        now = Scoreboard.now()
        tries = []
        while self._unreported and (self._unreported[0][0] <= now or self._unreported[0][1] not in self.held):
            number = self._unreported.popleft()[1]
            if (holding := self.held.get(number)) is None:
                continue
            if holding.has_started:
                tries.append(holding.current)
            else:
                self._unreported.append((now + START_DELAY, number))
        return tries

    def seconds_until_due(self) -> float:
        """Return the time until there may be tries to withdraw or to report."""
        times = [time for time, _ in (*self._batches, *itertools.islice(self._unreported, 1))]
        return min(times, default=inf) - Scoreboard.now()
