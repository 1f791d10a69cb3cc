"""Revisions of keys for backends without revisions, such as Redis and ZooKeeper.

The backend stores a record for each key, and a record of the changes of each recent revision.
"""

from __future__ import annotations

import contextlib
import struct
import threading
from abc import abstractmethod
from collections.abc import Iterable, Sequence
from math import inf
from typing import NamedTuple

from coterie._base.system.clocks import now
from coterie._cluster.backends.core import BackendWatch, covered, is_within, value_bytes
from coterie._cluster.backends.keys import Keys
from coterie._cluster.backends.server import Server
from coterie._cluster.client.cores import PlainStep
from coterie._cluster.client.keys import encoded
from coterie._cluster.client.thread_primitives import first_revision
from coterie._cluster.client.values import Key, RawEntry, RawEvent, Value
from coterie.exceptions import CompactedError, ConfigError, RequestError, StoppedError, UnavailableError

#: A key, its record after the change, and its record before the change. A missing record is empty bytes.
Change = tuple[bytes, bytes, bytes]
#: A validated condition: (property, operator, key, expected value).
Condition = tuple[str, str, bytes, bytes | int]
# Seconds for which a new watch tries to read the id of the revision before its first.
_ID_TIMEOUT = 1.0


class Revision(NamedTuple):
    """A revision in the history, the random id of the request that made it, and its `packed` changes."""

    number: int
    id: bytes
    changes: bytes


def decode_record(key: bytes, record: bytes) -> RawEntry:
    """Return the entry for a key and its record, which is ``created modified version value``."""
    created, modified, version, value = record.split(b" ", 3)
    return key, value, int(created), int(modified), int(version), 0


def packed(changes: Iterable[Change]) -> bytes:
    """Return the changes of a revision as bytes."""
    return b"".join(struct.pack(">III", *map(len, change)) + b"".join(change) for change in changes)


def unpacked(changes: bytes) -> Iterable[Change]:
    """Return the changes for which `packed` returned `changes`."""
    at = 0
    while at < len(changes):
        key, after, before = struct.unpack_from(">III", changes, at)
        at += 12
        middle = at + key
        last = at + key + after
        yield changes[at:middle], changes[middle:last], changes[last : last + before]
        at = last + before


def condition(what: str, comparison: str, key: Key, _prefix: bool, expected: Value | int) -> Condition:
    """Check a condition of the client's interface, and convert it."""
    if comparison not in ("==", "!=", "<", ">"):
        raise ConfigError(f"comparison is {comparison!r}; it must be '==', '!=', '<' or '>'")
    return what, comparison, encoded(key), value_bytes(expected) if what == "value" else int(expected)


def check_steps(steps: Sequence[PlainStep]) -> None:
    """Raise an exception if two steps change the same key. Deleting a key twice is allowed."""
    written = [encoded(key) for kind, key, _ in steps if kind == "put"]
    if b"" in written:
        raise RequestError("a key must not be empty")
    deleted = [covered(key, prefix=bool(more)) for kind, key, more in steps if kind == "delete"]
    if len(set(written)) < len(written) or any(is_within(key, *each) for each in deleted for key in written):
        raise RequestError("two steps of a transaction change the same key")


class RecordKeys(Server, Keys):
    """A key-value store that has the present record of each key, and the changes of the latest revisions."""

    @abstractmethod
    def changes_after(self, revision: int, seconds: float) -> list[Revision]:
        """Return the revisions after `revision`; an empty list if `seconds` pass first."""

    @abstractmethod
    def change_id(self, revision: int, timeout: float) -> bytes | None:
        """Return the id of a revision; None if the history does not have it."""

    @abstractmethod
    def is_lock(self, key: bytes) -> bool:
        """Return whether a key is that of a lock or an election. The history has no changes of such keys."""

    def watch(self, key: Key, prefix: bool, start: int | None, previous: bool) -> RecordWatch:
        if not prefix and self.is_lock(encoded(key)):
            raise RequestError(
                f"this backend cannot watch {key!r}, the key of a lock; use lock.lost or election.observe()"
            )
        first = first_revision(self, start, self.timeout)
        last_id = None
        # A watch can also begin during an outage.
        with contextlib.suppress(UnavailableError):
            last_id = self.change_id(first - 1, min(self.timeout, _ID_TIMEOUT))
        return RecordWatch(self, *covered(key, prefix=prefix), first, previous, last_id)

    def _refuse_history(self, revision: int | None) -> None:
        if revision is not None:
            self.refuse("reads at an older revision")


class RecordWatch(BackendWatch):
    """A watch of the keys from `low` (inclusive) to `high` (exclusive)."""

    def __init__(
        self,
        keys: RecordKeys,
        low: bytes,
        high: bytes | None,
        start: int,
        previous: bool,
        last_id: bytes | None,
    ) -> None:
        self._keys = keys
        self._low = low
        self._high = high
        self._previous = previous
        # An empty store is at revision 1, so its first change makes revision 2.
        self.next_revision = max(2, start)
        # The id of the revision before that, if it is known.
        self._last_id = last_id
        self._reading = threading.Lock()

    def next(self, timeout: float | None) -> list[RawEvent] | None:
        until = inf if timeout is None else now() + timeout
        # Threads take turns. Otherwise each would read the same revisions, and take the repetition for lost data.
        if not self._reading.acquire(timeout=-1 if timeout is None else min(timeout, threading.TIMEOUT_MAX)):
            return []
        try:
            return self._read(until)
        finally:
            self._reading.release()

    def _read(self, until: float) -> list[RawEvent] | None:
        while not self._closed and not self._keys.is_closed():
            left = until - now()
            events: list[RawEvent] = []
            for revision, id, changes in self._next_revisions(max(0.0, left)):
                # The changes of every revision are stored, so a gap means that the oldest changes were discarded.
                if revision != self.next_revision:
                    raise CompactedError(
                        f"the requested revision was compacted; history begins at revision {revision}",
                        revision=revision,
                    )
                self.next_revision += 1
                self._last_id = id
                # Sort the events of a revision by key, as Coterie's members do.
                events += sorted(self._events(revision, changes), key=lambda event: event[1][0])
            if events or left <= 0:
                return events
        return None

    def _next_revisions(self, seconds: float) -> list[Revision]:
        """Return the next revisions, after checking that they continue the history that this watch has seen."""
        keys = self._keys
        last = self.next_revision - 1
        revisions = keys.changes_after(last, seconds)
        try:
            # After a failover or a restore, other writers may reuse the lost revisions before the watch looks.
            if (
                revisions
                and self._last_id
                and keys.change_id(last, keys.timeout) not in (None, self._last_id)
            ):
                raise StoppedError(
                    f"revision {last} has been replaced: the server has lost data, or was restored from a backup; read the keys and watch again"
                )
        except UnavailableError:
            return []
        return revisions

    def _events(self, revision: int, changes: bytes) -> Iterable[RawEvent]:
        for key, after, before in unpacked(changes):
            if is_within(key, self._low, self._high):
                entry = decode_record(key, after) if after else (key, b"", 0, revision, 0, 0)
                yield bool(after), entry, decode_record(key, before) if before and self._previous else None
