"""A consumer's copy of a queue of work: which items are free, and in which order. Without I/O or threads."""

from __future__ import annotations

import bisect
import functools
import heapq
import json
import operator
import random
import time
import uuid
import zlib
from collections.abc import Container
from math import inf
from typing import NamedTuple

from coterie._cluster.client.values import Entry

# Competing consumers divide the first items among themselves, about this many each.
_SHARE = 64


def new_consumer_id(tries: int) -> str:
    """Return an id for a consumer. It ends with the consumer's limit of tries, which producers need after its death."""
    return f"{uuid.uuid4().hex}x{tries}"  # members accept only letters and digits


class StoredItem(NamedTuple):
    """An item as it is in the cluster. Its first three fields give its position in the queue."""

    priority: int
    created: int
    key: bytes
    revision: int
    #: When the item may be taken, in seconds since 1970.
    due: float
    tries: int
    consumer: str
    value: bytes
    #: Not stored: whether this consumer needs the item's ticket to take it from a full store.
    needs_ticket: bool = True

    @classmethod
    def of(cls, entry: Entry) -> StoredItem:
        """Return the item that a key holds. The entry may be the plain tuple of a client's core."""
        key, record, created, revision, _, _ = entry
        head, _, value = record.partition(b"\n")
        priority, due, tries, consumer = _fields_of(head)
        return tuple.__new__(cls, (priority, created, key, revision, due, tries, consumer, value, True))

    def taken_by(self, consumer: str, revision: int) -> StoredItem:
        """Return the item as it is during its next try."""
        # Not by `_replace`, which takes three times as long.
        priority, created, key, _, due, tries, _, value, needs_ticket = self
        return StoredItem(priority, created, key, revision, due, tries + 1, consumer, value, needs_ticket)

    def has_tries_left(self) -> bool:
        """Return whether the item's consumer allows another try. The ids of earlier releases do not say so."""
        limit = self.consumer.partition("x")[2]
        return limit.isdecimal() and self.tries < int(limit)

    def record(self) -> bytes:
        """Return the value of the item's key."""
        return _head_of(self.priority, self.due, self.tries, self.consumer) + self.value


# Consumers of earlier releases accept exactly these fields, and members only this spelling (`store/work.rs`). Most items
# agree in all of them, hence the caches.
_FIELDS = ("priority", "due", "tries", "consumer")


@functools.lru_cache
def _fields_of(head: bytes) -> tuple[int, float, int, str]:
    return tuple(map(json.loads(head.decode()).__getitem__, _FIELDS))


@functools.lru_cache
def _head_of(*fields: float | str) -> bytes:
    return json.dumps(dict(zip(_FIELDS, fields, strict=True))).encode() + b"\n"


class Backlog:
    """The items of a queue. Each is free, not due, held by a living consumer, or reserved by this one."""

    def __init__(self) -> None:
        self.items: dict[bytes, StoredItem] = {}
        self.free: list[tuple[int, int, bytes]] = []
        #: The living consumers, each with the keys of the items that it holds.
        self.consumers: dict[str, set[bytes]] = {}
        self._later: list[tuple[float, bytes]] = []
        self._reserved: set[bytes] = set()
        # The free items before this one are in the shares of rivals.
        self._passed: tuple[int, int, bytes] | tuple[()] = ()

    def store(self, item: StoredItem) -> None:
        """Note the state of an item, unless a newer one is known: answers can come before their events."""
        known = self.items.get(item.key)
        if known is None or known.revision < item.revision:
            self._unindex(item.key)
            self.items[item.key] = item
            self._index(item.key)

    def remove(self, keys: set[bytes]) -> set[bytes]:
        """Forget items that were deleted, and return the keys of those that were known."""
        known = self.items.keys() & keys
        if items := [*map(self.items.pop, known)]:
            start, end = bisect.bisect(self.free, min(items)[:2]), bisect.bisect(self.free, max(items))
            self.free[start:end] = [row for row in self.free[start:end] if row[2] not in known]
            for held in (self._reserved, *self.consumers.values()):
                held.difference_update(held & known)
        return known

    def remove_consumer(self, consumer: str) -> None:
        """Free the items of a consumer that is gone."""
        for key in self.consumers.pop(consumer, ()):
            self._index(key)

    def next_due(self) -> float:
        """Free the items that are due, and return when the next one will be."""
        while self._later and self._later[0][0] <= time.time():
            self._index(heapq.heappop(self._later)[1])
        return self._later[0][0] if self._later else inf

    def choose(self, consumer: str) -> StoredItem:
        """Return the first free item; with a `consumer`, one of the first ones that its rivals probably leave alone."""
        if consumer not in self.consumers:
            self._passed = ()  # the shares may differ next time
            return self.items[self.free[0][2]]
        count, rank = len(self.consumers), sorted(self.consumers).index(consumer)
        end = min(_SHARE * count, bisect.bisect_left(self.free, (self.free[0][0] + 1,)))
        for at in range(bisect.bisect_left(self.free, self._passed), end):
            # By a hash of the key. Revisions may come in steps that favor one consumer.
            if zlib.crc32(self.free[at][2]) % count == rank:
                self._passed = self.free[at]
                return self.items[self._passed[2]]
        return self.items[self.free[random.randrange(end)][2]]  # noqa: S311 - no secret

    def contenders(self) -> int:
        """Return the number of idle consumers if they outnumber the free items; otherwise 0."""
        if len(self.free) >= len(self.consumers):
            return 0
        idle = operator.countOf(self.consumers.values(), set())
        return idle if idle > len(self.free) else 0

    def reserve(self, key: bytes) -> None:
        """Keep an item from the other tasks of this consumer, until `release` or its deletion."""
        self._unindex(key)
        self._reserved.add(key)

    def forget_reservations(self, keep: Container[bytes]) -> None:
        """End the reservations of items that were taken and finished without ever being in this copy."""
        self._reserved = {key for key in self._reserved if key in self.items or key in keep}

    def release(self, item: StoredItem, *, is_outdated: bool = False) -> None:
        """End a reservation. An item that is outdated stays out of use until its new state is known."""
        self._reserved.discard(item.key)
        known = self.items.get(item.key)
        if known is not None and (known.revision > item.revision or not is_outdated):
            self._unindex(item.key)
            self.items[item.key] = known if known.revision > item.revision else item
            self._index(item.key)

    def _index(self, key: bytes) -> None:
        item = self.items.get(key)
        if item is None or key in self._reserved:
            return
        if item.consumer in self.consumers:
            self.consumers[item.consumer].add(key)
        elif item.due and item.due > time.time():
            heapq.heappush(self._later, (item.due, key))
        elif self.free[(at := bisect.bisect_left(self.free, item[:3])) : at + 1] != [item[:3]]:
            self.free.insert(at, item[:3])
            self._passed = min(self._passed, item[:3])

    def _unindex(self, key: bytes) -> None:
        # Its row in `_later` stays: `_index` looks at the item's present state.
        if (item := self.items.get(key)) is not None:
            if item.consumer in self.consumers:
                self.consumers[item.consumer].discard(key)
            if self.free[(at := bisect.bisect_left(self.free, row := item[:3])) : at + 1] == [row]:
                del self.free[at]
