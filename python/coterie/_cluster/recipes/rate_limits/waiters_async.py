"""Waiting for a rate limit.

A client's waiters pass in *rounds*. A round has those that were waiting when it began, and one request takes the units of
as many of them as there is room for. A round that must wait first acquires a lock, so the rounds of all clients pass in
order. While the holder sleeps, an expiring *marker* key sends new rounds to that lock. Without a marker they ask at once,
so the speed of the lock does not limit the rate. The lock and the marker only make waiting fair, and keep no limit.
"""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Iterator
from functools import partial
from itertools import accumulate
from math import inf
from operator import attrgetter

from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.locks_async import RecipeLock, why_unanswered
from coterie._cluster.recipes.rate_limits.decisions_async import decide
from coterie._cluster.recipes.rate_limits.waitlists_async import Caller, Waitlist
from coterie.exceptions import CoterieError

# The marker covers at most this many seconds of waiting, in case its waiters leave.
_MARKED_MAX = 10.0
# Seconds by which the marker outlasts the wait: the time to wake up, ask, and pass the lock on.
_MARKER_SLACK = 0.5
# The first waiter asks at least this often, in seconds, because the key may have been reset.
_SLEEP_MAX = 1.0
_OTHERS = "others are waiting ahead"


class BlockingWaitlist(Waitlist):
    """The callers of one client that wait for the same key and the same rate. The waitlist's `key` is the marker."""

    def __init__(self, context: Context, key: str) -> None:
        super().__init__(context, key)
        self._marked_until = self._round_began = -inf
        self._lock: RecipeLock | None = None
        # How many units may be free, and when there will be more.
        self._room = inf
        self._more_at = 0.0
        # False if the next request only checks for a reset, which needs no write.
        self._expects_room = True
        # Callers time out only while the waitlist is blocked. Otherwise their units are free, or are being taken.
        self._is_blocked = False
        self._overdue: dict[Caller, None] = {}

    async def lead(self, first: Caller) -> None:
        """Begin a round, take units, or wait for them."""
        if first.since > self._round_began or (self._lock is not None and self._lock.lost.is_set()):
            await self.release()
            if self._marked_until > time.monotonic() or await self.context.kv.get(self.key) is not None:
                await self._queue()
            else:
                self._round_began = time.monotonic()
                self._room = inf
        elif self._room >= first.cost:
            await self.ask(self._take, self._batch(min(self._room, first.rate.n)))
        elif self._lock is None:
            await self._queue()
        elif first.time_left() == 0:
            first.outcome = f"retry after {max(0.0, self._more_at - time.monotonic()):.3f} seconds"
        else:
            await self._sleep(first, self._lock)

    async def follow(self, caller: Caller, timeout: float | None = None) -> bool:
        """Wait until a caller has an outcome, must lead, or has timed out."""
        if await super().follow(caller, caller.time_left()):
            return True
        with self.guard:
            if self._is_blocked and caller.outcome is None:
                caller.outcome = self.context.core.trouble() or _OTHERS
                del self.callers[caller]
            else:
                self._overdue[caller] = None
        try:
            return await super().follow(caller, timeout)
        finally:
            with self.guard:
                self._overdue.pop(caller, None)

    async def release(self) -> None:
        """Let the next round of any client begin."""
        with self.guard:
            lock, self._lock = self._lock, None
        self._round_began = -inf
        if lock is not None:
            # The lock guards nothing, so its loss must not hide a turn that was taken.
            with contextlib.suppress(CoterieError):
                await lock.release()

    def _batch(self, room: float) -> list[Caller]:
        batch = []
        with self.guard:
            for caller in self.callers:
                if (room := room - caller.cost) < 0 or caller.since > self._round_began:
                    break
                batch.append(caller)
        return batch

    async def _take(self, batch: list[Caller]) -> None:
        totals = [*accumulate(caller.cost for caller in batch)]
        # Count from the request and not from its answer, so that the next request arrives when the units are free.
        sent = time.monotonic()
        decision = await decide(
            self.context, batch[0].key, batch[0].rate, totals[-1], expects_room=self._expects_room
        )
        self._room = decision.remaining
        self._expects_room = True
        self._more_at = sent + (decision.reset_after if decision or len(batch) > 1 else decision.retry_after)
        if decision:
            left = decision.remaining + totals[-1]
            self.answer(
                (caller, dataclasses.replace(decision, remaining=left - total))
                for caller, total in zip(batch, totals, strict=True)
            )

    async def _queue(self) -> None:
        lock, began = self.context.lock(self.key), time.monotonic()
        # A free lock does not block the waitlist, so nobody times out while it is acquired.
        if await lock.acquire(timeout=0):
            self._lock = lock
            self._round_began = began
            self._room = inf
            return
        with self.guard:
            began, batch = time.monotonic(), [*self.callers]
        await self.ask(partial(self._wait_for_lock, lock, began), batch)

    async def _wait_for_lock(self, lock: RecipeLock, began: float, batch: list[Caller]) -> None:
        # The place belongs to the whole round. If each caller that gives up lost it, a busy client would never pass.
        with self._blocked():
            if not await lock.acquire(timeout=max(batch, key=attrgetter("end")).time_left()):
                self.answer((caller, why_unanswered(lock) or _OTHERS) for caller in batch)
                return
        self._lock = lock
        self._round_began = began
        self._room = inf
        if not self.present:
            await self.release()

    async def _sleep(self, first: Caller, lock: RecipeLock) -> None:
        now = time.monotonic()
        pause = max(0.0, min(self._more_at, first.end) - now)
        wake_at = now + min(pause, _SLEEP_MAX)
        self._room = inf
        self._expects_room = pause <= _SLEEP_MAX
        with self._blocked():
            if self._marked_until < wake_at + _MARKER_SLACK / 2:
                ttl = min(pause, _MARKED_MAX) + _MARKER_SLACK
                self._marked_until = now + ttl
                await self.context.kv.put(self.key, b"", ttl=ttl)
            # Unlike a sleep, this wait ends when the client is closed.
            await lock.lost.wait(wake_at - time.monotonic())

    @contextlib.contextmanager
    def _blocked(self) -> Iterator[None]:
        try:
            with self.guard:
                self._is_blocked = True
                overdue = [each for each in self._overdue if each.outcome is None]
            self.answer((each, _OTHERS) for each in overdue)
            yield
        finally:
            self._is_blocked = False
