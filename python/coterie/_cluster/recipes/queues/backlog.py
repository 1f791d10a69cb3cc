"""A queue's keys, items and retries, and a local copy for backends that cannot choose items. No I/O happens here."""

from __future__ import annotations

import bisect
import contextlib
import functools
import hashlib
import json
import operator
import os
import struct
import time
import uuid
from collections.abc import Iterable
from datetime import timedelta
from math import inf, isfinite
from typing import NamedTuple, TypeVar

from coterie._cluster.client.arguments import refused, seconds, text, whole_number
from coterie._cluster.client.cores import Compare, OfferKind, Step
from coterie._cluster.client.keys import prefix_of
from coterie._cluster.client.values import Entries, Entry, Event, RawEntry, RawEvent, Value
from coterie._cluster.recipes.copies import View
from coterie.exceptions import QuotaError, RequestError

_Row = TypeVar("_Row", "StoredItem", tuple[float, bytes])

#: A request is limited to 1.5 MiB. A request that writes an item contains the value, several keys, and at most
#: `REQUEST_OVERHEAD` other bytes.
REQUEST_MAX = 3 << 19
REQUEST_OVERHEAD = 1024
# The maximum length of a failure's reason, in characters.
_REASON_MAX = 300
#: The `due` of a job that `coterie.tasks` holds back for a rate limit or a pause: the year 3000.
PARKED = 32_503_680_000.0
# The value of a ticket: when its item first became due, in seconds since 1970. These bytes sort as the times do.
_TICKET = struct.Struct(">d")


def new_consumer_id(tries: int) -> str:
    """Return a new consumer id. It ends with the limit of tries, which producers need after the consumer dies."""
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
    #: The id of the consumer that last took the item, unless it gave the item back. For a failed item, this field holds
    #: the failure reason.
    consumer: str
    value: bytes

    @classmethod
    def of(cls, entry: RawEntry) -> StoredItem:
        """Return the item that a key holds."""
        key, record, created, revision, _, _ = entry
        head, _, value = record.partition(b"\n")
        priority, due, tries, consumer = _fields_of(head)
        return tuple.__new__(cls, (priority, created, key, revision, due, tries, consumer, value))

    @property
    def name(self) -> bytes:
        """The last part of the item's key. The keys of the item's ticket and of its failure entry end the same way."""
        return self.key.rpartition(b"/")[2]

    def untried(self) -> StoredItem:
        """Return the item as it was before it was taken, so that the try does not count."""
        return self._replace(tries=self.tries - 1, consumer="", due=0.0)

    def failed(self, reason: str) -> StoredItem:
        """Return the item in the form in which it is stored among the failures."""
        reason = reason[:_REASON_MAX]
        while len(json.dumps(reason)) > 2 * _REASON_MAX:  # members limit the header to 1,024 bytes
            reason = reason[: len(reason) // 2]
        return self._replace(consumer=reason)

    def has_tries_left(self) -> bool:
        """Return whether the item's consumer allows another try. The ids of earlier releases contain no limit."""
        limit = self.consumer.partition("x")[2]
        return limit.isdecimal() and self.tries < int(limit)

    def header(self) -> bytes:
        """Return the header, which is the first line of the item's stored record."""
        return _head_of(self.priority, self.due, self.tries, self.consumer)

    def record(self) -> bytes:
        """Return the bytes that are stored under the item's key."""
        return self.header() + self.value


# Do not change this header: consumers of earlier releases accept only these fields, and cluster members accept only
# this encoding (`store/work.rs`). Most items have identical headers, so the next two functions cache their results.
_FIELDS = ("priority", "due", "tries", "consumer")


@functools.lru_cache
def _fields_of(head: bytes) -> tuple[int, float, int, str]:
    return tuple(map(json.loads(head.decode()).__getitem__, _FIELDS))


@functools.lru_cache
def _head_of(*fields: float | str) -> bytes:
    return json.dumps(dict(zip(_FIELDS, fields, strict=True))).encode() + b"\n"


class Offer(NamedTuple):
    """The answer to a request for an item."""

    kind: OfferKind
    item: StoredItem | None
    #: If no item is free: when the next one is due, in seconds since 1970.
    due: float
    revision: int

    @classmethod
    def of(cls, answer: tuple[OfferKind, RawEntry | None, int | None, int]) -> Offer:
        """Build an offer from the members' response."""
        kind, entry, due, revision = answer
        return cls(kind, entry and StoredItem.of(entry), inf if due is None else due / 1e6, revision)


class Return(NamedTuple):
    """The state of an item after a try that did not finish it."""

    item: StoredItem
    has_failed: bool = False


def checked_delay(name: str, value: float | timedelta) -> float:
    """Return a finite number of seconds, 0 or more."""
    if not isfinite(number := seconds(name, value, or_zero=True)):
        raise refused(name, value, "a number of seconds")
    return number


def due_after(delay: float | timedelta) -> float:
    """Return the time at which an item with a delay may be taken."""
    # Without a delay no time is stored, so that a consumer whose clock is behind need not wait.
    return time.time() + checked if (checked := checked_delay("delay", delay)) else 0.0


def first_due(ticket: bytes) -> float:
    """Return the time in the value of a ticket; 0 if release 0.9.0 or earlier has written it, and left it empty."""
    return _TICKET.unpack(ticket)[0] if len(ticket) == _TICKET.size else 0.0


def described(error: BaseException) -> str:
    """Format an exception as a failure reason."""
    # An exception that cannot be converted to a string must not leave the item stuck.
    with contextlib.suppress(Exception):
        return f"{type(error).__name__}: {error}".removesuffix(": ")
    return type(error).__name__


class Retries:
    """How often a consumer tries an item, and how long the item waits in between."""

    def __init__(self, tries: int, delays: Iterable[float]) -> None:
        self.tries = whole_number("tries", tries, 1)
        self._delays = [checked_delay("retry_delays", delay) for delay in delays] or [0.0]

    def after_failure(self, item: StoredItem, reason: str, delay: float | timedelta | None = None) -> Return:
        """Return a taken item as it is after a try that has failed."""
        if delay is None:
            delay = self._delays[min(item.tries, len(self._delays)) - 1]
        item = item._replace(consumer="", due=due_after(delay))
        return Return(item.failed(reason), has_failed=True) if item.tries >= self.tries else Return(item)


class Layout:
    """The keys of a queue, and the steps of transactions that add and delete items."""

    def __init__(self, name: str) -> None:
        self.home = prefix_of("queue", name).encode()  # the name of `prefix` in pickles
        #: `live` is the key prefix that consumers watch. It covers both item keys and consumer keys.
        self.live = self.prefix + b"live/"
        self.failed = self.prefix + b"failed/"
        self.items = self.live + b"item/"
        self.consumers = self.live + b"consumer/"
        #: `coterie.tasks` keeps the traceback of a failed item under this prefix.
        self.traces = self.prefix + b"trace/"

    @property
    def prefix(self) -> bytes:
        """The prefix of all keys of the queue."""
        return self.home

    @property
    def tickets(self) -> bytes:
        """The prefix of the items' tickets."""
        return self.home + b"ticket/"

    def consumer(self, consumer: str) -> bytes:
        """Return the key that exists while a consumer lives."""
        return self.consumers + consumer.encode()

    def group(self, key: str) -> bytes:
        """Return the prefix shared by all items that were put with this `key` argument."""
        return self.items + hashlib.sha256(text("key", key).encode()).hexdigest()[:32].encode()

    def new_item(self, value: Value, priority: int, delay: float | timedelta, group: bytes) -> StoredItem:
        """Build an item from the arguments of `put`. `group` is empty if `put` was called without a key."""
        due = 0.0 if type(delay) is float and not delay else due_after(delay)
        if not isinstance(value, (str, bytes, bytearray, memoryview)):
            raise TypeError(
                f"an item must be bytes or str, not {type(value).__name__}; encode it first, for example with json.dumps"
            )
        data = value.encode() if isinstance(value, str) else bytes(value)
        key = _new_key(group or self.items)
        item = StoredItem(operator.index(priority), 0, key, 0, due, 0, "", data)
        if (excess := len(item.header()) + len(data) + 6 * len(key) + REQUEST_OVERHEAD - REQUEST_MAX) > 0:
            raise RequestError(
                f"an item of {len(data)} bytes is too large by {excess} bytes: store the data elsewhere, and enqueue its address"
            )
        return item

    def revived(self, failure: StoredItem) -> StoredItem:
        """Return a failed item with its tries reset, and a new key, so that it goes to the end of the queue."""
        return failure._replace(key=_new_key(self.items + failure.name[:-32]), tries=0, consumer="", due=0.0)

    def addition(self, item: StoredItem) -> list[Step]:
        """Return the steps that add an item and its ticket, a second key that `choosers` explains."""
        ticket = _TICKET.pack(max(time.time(), item.due))
        return [("put", item.key, item.record()), ("put", self.tickets + item.name, ticket)]

    def revival(self, failure: StoredItem, item: StoredItem) -> list[Step]:
        """Return the steps that replace a failure with an item."""
        return [*self.discarding(failure), *self.addition(item)]

    def discarding(self, failure: StoredItem) -> list[Step]:
        """Return the steps that delete a failure and its traceback."""
        return [("delete", failure.key, False), ("delete", self.traces + failure.name, False)]

    def removal(self, item: StoredItem) -> list[Step]:
        """Return the steps that delete an item and its ticket."""
        return [("delete", item.key, False), ("delete", self.tickets + item.name, False)]

    def last_freeing(self, batch: list[RawEvent]) -> int:
        """Return the revision of the last event in `batch` that may have freed an item, or 0.

        Such an event means that a consumer left, or that an item was added or given back.
        """
        for is_put, (key, record, _, revision, _, _), _ in reversed(batch):
            if not is_put if key.startswith(self.consumers) else is_put and _names_nobody(record):
                return revision
        return 0


def _new_key(prefix: bytes) -> bytes:
    return prefix + os.urandom(16).hex().encode()


def _names_nobody(record: bytes) -> bool:
    return record.endswith(b'""}', 0, record.find(b"\n"))


def unchanged(item: StoredItem) -> Compare:
    """Return the condition that an item is unchanged.

    It is a raw tuple, because building a `Transaction` would take longer than the request.
    """
    return "mod_revision", "==", item.key, False, item.revision


def is_unwritable(item: StoredItem, error: RequestError) -> bool:
    """Return whether a write has failed because the store is full, or an earlier release's item is too large."""
    is_large = len(item.value) > REQUEST_MAX - REQUEST_OVERHEAD
    return isinstance(error, QuotaError) or (is_large and type(error) is RequestError)


class Backlog(View):
    """A copy of the items and the living consumers of a queue. It chooses by the same rules as `store/work.rs`."""

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self.items: dict[bytes, StoredItem] = {}
        self.consumers: set[str] = set()
        #: The items whose ticket keys (see `choosers`) this consumer has deleted or found missing.
        self.without_ticket: set[bytes] = set()
        # Each item is in one of three collections: `_held` if it names a consumer, `_free` if it is due, and `_later`
        # if it is not yet known to be due.
        self._held: dict[bytes, StoredItem] = {}
        self._free: list[StoredItem] = []
        self._later: list[tuple[float, bytes]] = []

    def install(self, entries: Entries) -> None:
        self.consumers.clear()
        for key in self.items.keys() - {entry.key for entry in entries}:
            self._take_deletion(key)
        # Process the oldest entries first, so that most items are inserted at the end of their list.
        for entry in sorted(entries, key=lambda entry: entry.create_revision):
            self._take_entry(entry)

    def apply(self, events: list[Event]) -> None:
        for kind, entry, _ in events:
            if kind == "put":
                self._take_entry(entry)
            else:
                self._take_deletion(entry.key)

    def _take_entry(self, entry: Entry) -> None:
        kind, _, name = entry.key[len(self._prefix) :].partition(b"/")
        if kind == b"consumer":
            self.consumers.add(name.decode())
        elif (known := self.items.get(entry.key)) is None or known.revision < entry.mod_revision:
            self.store(StoredItem.of(entry))

    def _take_deletion(self, key: bytes) -> None:
        self.remove(key)
        self.consumers.discard(key.rpartition(b"/")[2].decode())
        self.without_ticket.discard(key)

    def store(self, item: StoredItem) -> None:
        """Note the state of an item."""
        self.remove(item.key)
        self.items[item.key] = item
        if item.consumer:
            self._held[item.key] = item
        elif item.due:
            bisect.insort(self._later, (item.due, item.key))
        else:
            bisect.insort(self._free, item)

    def remove(self, key: bytes) -> None:
        """Forget an item, if it is known."""
        if (item := self.items.pop(key, None)) is not None and self._held.pop(key, None) is None:
            _discard(self._free, item)
            _discard(self._later, (item.due, key))

    def first_free(self, count: int, now: float, consumer: str, last_try: int | None) -> list[StoredItem]:
        """Return up to `count` of the first free items, all of one priority.

        While `consumer` holds an item on try number `last_try`, skip any item of a dead consumer whose next try would
        also be number `last_try`.
        """
        while self._later and self._later[0][0] <= now:
            bisect.insort(self._free, self.items[self._later.pop(0)[1]])
        left = [item for item in self._held.values() if item.consumer not in self.consumers]
        own = (item.tries for item in self._held.values() if item.consumer == consumer)
        if left and last_try is not None and max(own, default=0) >= last_try:
            left = [item for item in left if item.tries + 1 != last_try]
        first = sorted(self._free[:count] + left)[:count]
        return [item for item in first if item.priority == first[0].priority]

    def next_due(self) -> float:
        """Return when the next delayed item is due."""
        return self._later[0][0] if self._later else inf


def _discard(rows: list[_Row], row: _Row) -> None:
    if rows[(at := bisect.bisect_left(rows, row)) : at + 1] == [row]:
        del rows[at]
