"""Joins the requests of a worker's processes into one command, which costs little more than each would alone."""

from __future__ import annotations

import collections
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING

from coterie._cluster.recipes.queues.messages import Ahead

if TYPE_CHECKING:
    from coterie.tasks._worker.tries import Ending, Try

# A command waits for the processes that have got short jobs: as long as the previous one took, up to so many seconds.
_LINGER_MAX = 0.01


@dataclass
class _Request:
    endings: Sequence[Ending]
    slots: int
    ahead: Ahead | None
    answer: list[Try] | BaseException | None = None

    def count_ahead(self) -> int:
        """Return the most jobs that it may get ahead."""
        if self.ahead is None:
            return 0
        return min(self.ahead.most, self.ahead.time // max(min(cost for _, cost in self.ahead.durations), 1))

    def has_short_jobs(self) -> bool:
        return self.count_ahead() > 1 and isinstance(self.answer, list) and bool(self.answer)


class Joiner:
    """The thread whose turn it is sends all requests that have come during the previous command."""

    def __init__(self, settle: Callable[[Sequence[Ending], int, Ahead | None], list[Try]]) -> None:
        self._settle = settle
        self._changed = threading.Condition()
        self._pending = collections.deque[_Request]()
        self._is_sending = False
        # The next command waits until so many requests are pending, but no longer than so many seconds.
        self._expected = 0
        self._linger = 0.0
        self._linger_until: float | None = None

    def settle(self, endings: Sequence[Ending], slots: int, ahead: Ahead | None) -> list[Try]:
        """Do as the function `settle` does."""
        request = _Request(endings, slots, ahead)
        self._pending.append(request)
        if requests := self._await_turn(request):
            began = time.monotonic()
            try:
                self._send_together(requests)
            except BaseException as error:  # noqa: BLE001 - each thread raises it
                for each in requests:
                    each.answer = error
            finally:
                with self._changed:
                    self._is_sending = False
                    # Otherwise, processes with short jobs would form two groups, each of which waits for the other.
                    self._expected = len(self._pending) + sum(each.has_short_jobs() for each in requests)
                    self._linger = min(time.monotonic() - began, _LINGER_MAX)
                    self._linger_until = None
                    self._changed.notify_all()
        if isinstance(request.answer, BaseException):
            raise request.answer
        return request.answer or []

    def _await_turn(self, own: _Request) -> list[_Request]:
        """Return the requests that this thread is to send; none if its own is answered."""
        with self._changed:
            while own.answer is None and (seconds := self._seconds_to_wait()) != 0:
                self._changed.wait(seconds)
            if own.answer is not None:
                return []
            self._is_sending = True
            return [self._pending.popleft() for _ in range(len(self._pending))]

    def _seconds_to_wait(self) -> float | None:
        if self._is_sending:
            return None
        if len(self._pending) >= self._expected:
            return 0
        now = time.monotonic()
        self._linger_until = self._linger_until or now + self._linger
        return max(self._linger_until - now, 0)

    def _send_together(self, requests: list[_Request]) -> None:
        endings = [ending for request in requests for ending in request.endings]
        slots = sum(request.slots for request in requests)
        ahead = None
        if wishes := [request.ahead for request in requests if request.ahead is not None]:
            count = sum(request.count_ahead() for request in requests)
            ahead = Ahead(count, sum(wish.time for wish in wishes), wishes[0].durations)
        tries = self._settle(endings, slots, ahead)
        # The jobs for free slots come first.
        for_slots, extra = iter(tries[:slots]), iter(tries[slots:])
        for request in requests:
            request.answer = [*islice(for_slots, request.slots), *islice(extra, request.count_ahead())]
