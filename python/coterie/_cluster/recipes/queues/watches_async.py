"""How a consumer waits for an item: it watches the queue for events that may have freed one."""

from __future__ import annotations

import contextlib
import enum
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from math import inf
from typing import NamedTuple, Protocol

from coterie import _coterie
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.values import Entry, RawEvent
from coterie._cluster.recipes.followers_async import Follower
from coterie.exceptions import CoterieError, StoppedError

# A consumer stops watching if this many events arrive without it ever finding the queue empty.
_EVENTS_MAX = 64
# The longest wait in seconds before the clock is read again, because the clock may be adjusted.
_WAIT_MAX = 60.0


class Lull(NamedTuple):
    """What holds when no further item can start."""

    revision: int
    #: When an item may be able to start although no key changes, in seconds since 1970.
    due: float
    #: Whether an item waits until another one has ended, and whether one waits for the end of a pause.
    awaits_end: bool
    awaits_resume: bool


class _Consumer(Protocol):
    watch: QueueWatch

    def may_hold_items(self) -> bool: ...

    async def leave(self) -> None: ...


class Consumers(Protocol):
    """One client's consumers of one queue."""

    def valuerefs(self) -> Sequence[Callable[[], _Consumer | None]]:
        """Return a new list of weak references, which is safe to iterate while other threads add consumers."""
        ...


class WatchState(enum.Enum):
    """Whether a consumer receives the events of its queue."""

    #: It does, because it has recently found the queue empty.
    LISTENING = enum.auto()
    #: It does not, because it has enough work.
    PAUSED = enum.auto()


class QueueWatch(Follower):
    """Wakes a consumer's waiting callers. Of the queue's events, it keeps only two revisions."""

    lingers = True

    def __init__(self, context: Context, prefix: bytes, consumer: _Consumer) -> None:
        super().__init__(context, _coterie.queue_watched_prefix(prefix))
        self._whole_prefix = prefix
        # A weak reference avoids a cycle, so that an unused consumer is freed at once, and releases its lease.
        self._consumer = weakref.ref(consumer)
        self.state = WatchState.LISTENING
        #: The latest known revision that may have freed an item.
        self.freed_at = 0
        # The latest known revision in which an item has ended, and whether a caller has waited for that.
        self._ended_at = 0
        self._awaits_end = False
        # The number of events since the queue was last found empty.
        self._events = 0
        # Whether the event reader may still see the end of the core watch that was used during a pause.
        self._has_resumed = False
        # The number of waiting callers.
        self._waiting = 0
        # The time at which a waiting caller will look for items that have become due.
        self._alarm = inf
        #: Returns whether the latest event is worth waking a caller.
        self.is_wanted: Callable[[], bool] = lambda: True

    @property
    def changed_at(self) -> int:
        """The latest known revision that may have let an item start."""
        return max(self.freed_at, self._ended_at)

    def is_current(self, lull: Lull) -> bool:
        """Return whether no known change may have let an item start since a lull began."""
        return max(self.freed_at, self._ended_at if lull.awaits_end else 0) <= lull.revision

    def is_ready_for(self, lull: Lull) -> bool:
        """Return whether a caller that is waiting already will notice the end of a lull."""
        is_too_narrow = lull.awaits_resume and self.prefix != self._whole_prefix
        return self._alarm <= lull.due and self._awaits_end >= lull.awaits_end and not is_too_narrow

    # Waiting and waking

    async def await_item(self, lull: Lull, timeout: float, is_over: Callable[[], bool] | None = None) -> None:
        """Wait until an item may have become free after a lull began, unless that is so already or `is_over` says so."""
        with self.changed:
            self.check()
            self._listen(lull)
            if self.is_current(lull) if is_over is None else not is_over():
                with self._sleeping(timeout, lull.due) as wait:
                    await self.changed.wait(wait)

    def wake(self, revision: int) -> None:
        """Wake one waiting caller, because this revision may have freed an item."""
        with self.changed:
            self.freed_at = max(self.freed_at, revision)
            if self.is_wanted():
                self.changed.notify()

    def note_end(self, revision: int) -> None:
        """Wake one waiting caller, if an item waits for the end of another."""
        with self.changed:
            self._ended_at = max(self._ended_at, revision)
            if self._awaits_end and self.is_wanted():
                self.changed.notify()

    def wake_next(self, count: int = 1) -> None:
        """Pass a wake-up on. An event wakes only one caller, and only one has a timer for the next delayed item."""
        with self.changed:
            for _ in range(count):
                self.changed.notify()

    def wake_all(self) -> None:
        """Wake all waiting callers."""
        with self.changed:
            self.changed.notify_all()

    @contextlib.contextmanager
    def _sleeping(self, timeout: float, due: float) -> Iterator[float]:
        """Count a caller as waiting, and yield its timeout. Only one caller wakes up when the next item is `due`."""
        if is_alarm := due < self._alarm:
            self._alarm = due
            timeout = min(timeout, due - time.time())
        self._waiting += 1
        try:
            yield min(timeout, _WAIT_MAX)
        finally:
            self._waiting -= 1
            if is_alarm and self._alarm == due:
                self._alarm = inf

    # Following the events

    async def _read(self) -> None:
        """Read the revision after which the watch begins. Wake a caller, because events may have been missed."""
        entries = await self.kv.range(self.prefix, limit=1, keys_only=True)
        with self.changed:
            self.revision = entries.revision
            self.state = WatchState.LISTENING
            self._events = 0
            if self.watch is not None:
                self.wake(entries.revision)

    async def handle(self, batch: list[RawEvent] | None, failure: CoterieError | None) -> bool:
        if batch is None and failure is None:
            with self.changed:
                if self._has_resumed:  # only the replaced watch has ended
                    self._has_resumed = False
                    return True
        return await super().handle(batch, failure)

    def _take_batch(self, batch: list[RawEvent]) -> None:
        freed_at, ended_at = _coterie.queue_last_changes(self._whole_prefix, batch)
        with self.changed:
            if freed_at > self.freed_at:
                self.wake(freed_at)
            if ended_at:
                self.note_end(ended_at)
            if self.state is WatchState.LISTENING:
                self._events += len(batch)
                if self._events > _EVENTS_MAX and not self._waiting:
                    self._pause(Entry(*batch[-1][1]).mod_revision)

    def _pause(self, revision: int) -> None:
        # Switch the watch to a key that never changes. Keep the event reader running, because it keeps the consumer
        # alive for a while after its last use.
        self._replace_watch(revision, is_prefix=False)
        self.state = WatchState.PAUSED

    def _listen(self, lull: Lull) -> None:
        """Watch the queue, which has no free item."""
        # An older lull of another caller must not end the wait for a newer one.
        self._awaits_end = lull.awaits_end or (self._awaits_end and self._waiting > 0)
        # Only a consumer that has met a pause needs more than the events of items, and gets those of results too.
        is_too_narrow = self.prefix != self._whole_prefix and lull.awaits_resume
        if is_too_narrow:
            self.prefix = self._whole_prefix
        if is_too_narrow or self.state is WatchState.PAUSED:
            self._has_resumed = True
            self._replace_watch(lull.revision, is_prefix=True)
            self.state = WatchState.LISTENING
        self._events = 0

    def _replace_watch(self, revision: int, *, is_prefix: bool) -> None:
        if self.watch is not None:
            self.watch.replace(self.core.watch(self.prefix, is_prefix, revision + 1, False))

    # A closing client finds its consumers through their watches.

    def is_dirty(self) -> bool:
        consumer = self._consumer()
        return consumer is not None and consumer.may_hold_items()

    async def flush(self) -> None:
        consumer = self._consumer()
        self.fail(StoppedError("the client is closed"))
        if consumer is not None:
            await consumer.leave()


def announce(siblings: Consumers, revision: int, *, is_end: bool = False) -> None:
    """Notify a client's consumers of a change before its event arrives, so that their next `get` sees it."""
    for reference in siblings.valuerefs():
        if (consumer := reference()) is not None and consumer.watch.has_started():
            (consumer.watch.note_end if is_end else consumer.watch.wake)(revision)
