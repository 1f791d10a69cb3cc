"""The parts of a shared object's local copy that do not wait, shared by the threaded and asyncio clients."""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

from coterie._base.interrupts import Uninterrupted
from coterie._cluster.client.values import Entries, Entry, Event, RawEvent
from coterie._cluster.recipes.local_copies import AnyContext, LocalCopy
from coterie._cluster.recipes.objects.errors import log as logger
from coterie._cluster.recipes.objects.logs import CallLog
from coterie._cluster.recipes.objects.methods import Arguments, Keywords
from coterie._cluster.recipes.objects.replicas import Replica
from coterie._cluster.recipes.objects.snapshots import Progress
from coterie._cluster.recipes.pickling.deep_copies import copy_of
from coterie.exceptions import CoterieError


class ObjectCopy(LocalCopy):
    """The base class of `ObjectFollower` in both clients. It guards a `CallLog` with the copy's lock."""

    _log_type: ClassVar[type[CallLog]] = CallLog
    # Performs the pending actions that the log has recorded in its `Effects`.
    _act: Callable[[], None]
    # Raises only if the copy has stopped, whereas `check` also raises if it has been behind for too long.
    _check_running = LocalCopy.check

    def __init__(self, context: AnyContext, kind: str, replica: Replica, progress: Progress) -> None:
        self.log = self._log_type(kind, replica, context.timeout, time.monotonic)
        super().__init__(context, self.log.keys.prefix)
        self.replica = replica
        self._object_prefix = self.log.keys.object_prefix
        self.lingers = kind == "counter"
        # A weak reference avoids a cycle, so that an unused follower is freed at once.
        follower = weakref.proxy(self)
        self.log.reads.items.read = lambda key: follower.read_item(key)  # noqa: PLW0108 - a bound method would form a cycle
        self._progress = progress
        # If a snapshot is scheduled, this function starts it immediately.
        self._save_now: Callable[[], None] | None = None
        # Whether this process is deleting the calls that a snapshot covers.
        self._is_deleting = False
        # Whether it has ever done so.
        self._has_deleted = False

    def check(self) -> None:
        if self.log.position.is_troubled:
            self._check_running()
            self.log.check_behind()

    def load(self, *, from_now_on: bool = False) -> None:
        """Give the copy all changes that have arrived. With `from_now_on`, later ones are loaded in the background."""
        with self.changed, Uninterrupted():
            self.log.has_local_readers |= from_now_on
            self.log.load()
            self._act()

    def read(self, name: str, args: Arguments, named: Keywords) -> object:
        """Return the result of a read-only method, or an attribute, from the copy in this process."""
        with self.changed:
            self.check()
            return self.log.reads.read(name, args, named)

    def read_item(self, key: object) -> object:
        """Return the value for a key of a dict."""
        with self.changed:
            self.check()
            return self.log.reads.read_item(key)

    def whole(self) -> Any:
        """Return a copy of the whole object."""
        with self.changed:
            self.check()
            return copy_of(self.replica.state)

    def _is_complete(self, revision: int, count: int = 0, last: Sequence[Entry] = ()) -> bool:
        with self.changed:
            return self.log.is_complete(revision, count, last)

    def _goes_on_sending(self) -> bool:
        with self.changed:
            return self.log.outbox.goes_on_sending()

    def _take_sent(self, key: bytes, value: bytes, revision: int) -> None:
        """Apply this process's calls without waiting for their event, if they directly follow the last event."""
        # This needs no lock, because the revision only grows, and `_take_events` skips what has arrived meanwhile.
        if self.revision == revision - 1:
            self._take_events([Event("put", Entry(key, value, revision, revision, 1, 0), None)])

    def _take_log(self, entries: Entries, parts: Sequence[Entry]) -> bool:
        """Load the log's keys and a snapshot's parts. Return False if they have to be read again."""
        with self.changed, Uninterrupted(), self._progress.computing():
            try:
                return self.log.take_entries(entries, parts)
            finally:
                self.revision = self.log.position.revision
                self._act()
                self.changed.notify_all()

    def _take_batch(self, batch: list[RawEvent]) -> None:
        # Each call from this process arrives twice: in the response and as a watch event. Skip the duplicate
        # quickly, because the calling thread may be waiting for the GIL.
        if Entry(*batch[-1][1]).mod_revision > self.revision:
            super()._take_batch(batch)

    def _apply(self, events: list[Event]) -> None:
        with self._progress.computing():
            self.log.take_events(events)
        self._act()

    def fail(self, failure: CoterieError) -> None:
        with self.changed:
            super().fail(failure)
            self.log.stop(failure)
            self._act()
        if self._save_now is not None and not self.is_forked:
            self._save_now()

    def _plan_snapshot(self) -> None:
        with self.changed:
            self.log.plan_snapshot()
            self._act()

    def is_dirty(self) -> bool:
        return self.log.is_dirty()

    def is_progressing(self) -> bool:
        return self._progress.is_worth_waiting()

    def report_unflushed(self) -> None:
        if self.log.snapshots.has_unsaved_calls() and self.log.is_dirty():
            message = "%r was closed without a snapshot. Its calls are stored, but open and close it once with this code before you deploy other code"
            logger.warning(message, self.replica.name)
