"""Joins the requests of a worker's processes into one command. Where clients run the commands, each waits for the last."""

from __future__ import annotations

import collections
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice

from coterie._cluster.recipes.queues.items import Claim
from coterie._cluster.recipes.queues.messages import Ahead, EndResult, TryEnd
from coterie.tasks._tries import BATCH_BYTES_MAX, size_of

#: What has become of the first ends of a request, and the jobs that it has taken.
Answer = tuple[Sequence[EndResult], Sequence[Claim]]
# The part of the duration of a command for which the next one waits for the processes that have got short jobs, and
# the most seconds.
_LINGER = 0.4
_LINGER_MAX = 0.01


@dataclass
class _Request:
    ends: Sequence[TryEnd]
    most: int
    ahead: Ahead | None
    answer: Answer | BaseException | None = None

    def count_ahead(self) -> int:
        """Return the most jobs that it may get ahead."""
        if self.ahead is None:
            return 0
        return min(self.ahead.most, self.ahead.time // max(min(cost for _, cost in self.ahead.durations), 1))

    def has_short_jobs(self) -> bool:
        return self.count_ahead() > 1 and isinstance(self.answer, tuple) and bool(self.answer[1])


class Joiner:
    """The thread whose turn it is sends all requests that have come during the previous command."""

    def __init__(self, send: Callable[[Sequence[TryEnd], int, Ahead | None], Answer]) -> None:
        self._send = send
        self._changed = threading.Condition()
        self._pending = collections.deque[_Request]()
        self._is_sending = False
        # The next command waits until so many requests are pending, but no longer than until this time.
        self._expected = 0
        self._linger_until = 0.0

    def exchange(self, ends: Sequence[TryEnd], most: int, ahead: Ahead | None) -> Answer:
        """Do as `send` does."""
        request = _Request(ends, most, ahead)
        self._pending.append(request)
        while requests := self._await_turn(request):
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
                    self._linger_until = (now := time.monotonic()) + min(_LINGER * (now - began), _LINGER_MAX)
                    self._changed.notify_all()
        if isinstance(request.answer, BaseException):
            raise request.answer
        return request.answer or ((), ())

    def _await_turn(self, own: _Request) -> list[_Request]:
        """Return the requests that this thread is to send; none if its own is answered."""
        with self._changed:
            while own.answer is None and (seconds := self._seconds_to_wait()) != 0:
                self._changed.wait(seconds)
            requests: list[_Request] = []
            size = 0
            while own.answer is None and self._pending:
                size += sum(map(size_of, self._pending[0].ends))
                if requests and size > BATCH_BYTES_MAX:
                    break
                requests.append(self._pending.popleft())
                self._is_sending = True
            return requests

    def _seconds_to_wait(self) -> float | None:
        if self._is_sending:
            return None
        return max(self._linger_until - time.monotonic(), 0) if len(self._pending) < self._expected else 0

    def _send_together(self, requests: list[_Request]) -> None:
        ends = [end for request in requests for end in request.ends]
        most = sum(request.most for request in requests)
        ahead = None
        if wishes := [request.ahead for request in requests if request.ahead is not None]:
            count = sum(request.count_ahead() for request in requests)
            ahead = Ahead(count, sum(wish.time for wish in wishes), wishes[0].durations)
        results, claims = self._send(ends, most, ahead)
        # The jobs for free slots come first.
        for_slots, extra = iter(claims[:most]), iter(claims[most:])
        answers = iter(results)
        for request in requests:
            own = [*islice(for_slots, request.most), *islice(extra, request.count_ahead())]
            request.answer = [*islice(answers, len(request.ends))], own
