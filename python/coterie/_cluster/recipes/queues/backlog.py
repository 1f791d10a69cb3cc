"""A queue's keys, items and retries. No I/O happens here."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import operator
import os
import re
import struct
import time
import uuid
from collections.abc import Iterable, Sequence
from datetime import timedelta
from math import isfinite
from typing import Any, NamedTuple
from urllib.parse import quote

from coterie._cluster.client.arguments import refused, seconds, text, whole_number
from coterie._cluster.client.cores import Compare, Step
from coterie._cluster.client.keys import prefix_of
from coterie._cluster.client.values import RawEntry, RawEvent, Value
from coterie.exceptions import QuotaError, RequestError

#: A request is limited to 1.5 MiB. A request that writes an item contains the value, several keys, and at most
#: `REQUEST_OVERHEAD` other bytes.
REQUEST_MAX = 3 << 19
REQUEST_OVERHEAD = 1024
# The maximum length of a failure's reason, in characters.
_REASON_MAX = 300
#: The reasons of failures without an exception. The last is only the start of a reason.
CONSUMER_LOST = "its consumer died or was disconnected"
WORKER_LOST = "its worker died or was disconnected"
DEPENDS_ON = "it depends on the job "
#: The start of a job's result or progress whose JSON has tags. `tasks/_values.py` describes them.
TAGGED_RESULT = b"for clients newer than 0.9.0: "
#: The `due` that workers of 0.10.0 give a job that waits for a pause or a rate limit. The scheduler takes it for due.
PARKED = 32_503_680_000.0
# The value of a ticket: when its item first became due, in seconds since 1970. These bytes sort as the times do.
_TICKET = struct.Struct(">d")
# The start of an item that is a job of `coterie.tasks`, as the scheduler reads it. Its groups are JSON: the contents of
# two strings, and an object. The empty group marks where the rules belong.
_JOB = re.compile(
    rb'\{(?:"tagged": true, )?"task": "((?:[^"\\]|\\.)*?)(?: \(for workers newer than 0\.9\.0\))?"'
    rb'(?:, "line": "((?:[^"\\]|\\.)*)")?()(?:, "rules": (\{[^{}]*\}))?(?=, "args": \[)'
)


def new_consumer_id(tries: int) -> str:
    """Return a new consumer id. It ends with the limit of tries, which producers need after the consumer dies."""
    return f"{uuid.uuid4().hex}x{tries}"  # members accept only letters and digits


class StoredItem(NamedTuple):
    """An item as it is in the cluster. Its first three fields give its position in the queue."""

    priority: int
    created: int
    key: bytes
    revision: int
    #: When the item may be taken, in seconds since 1970. For a job that has started, see `started`.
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

    @property
    def group(self) -> str:
        """The start of the item's name, if it was added with a `key`; otherwise empty."""
        return self.name[:-32].decode()

    @property
    def started(self) -> float | None:
        """When a job's latest try has started, until it is given back. It is stored as a negative `due`."""
        return -self.due if self.due < 0 else None

    @property
    def delayed_until(self) -> float | None:
        """The end of the item's delay, which may have passed; None if it has no delay."""
        return self.due if 0 < self.due != PARKED else None

    def taken_by(self, consumer: str, *, starts: bool) -> StoredItem:
        """Return the item as it is when a consumer has taken it. `starts` says that it is a job, and no chore."""
        due = -time.time() if starts else self.due
        return self._replace(tries=self.tries + 1, consumer=consumer, due=due)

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


class Return(NamedTuple):
    """The state of an item after a try that did not finish it."""

    item: StoredItem
    has_failed: bool = False


class Rewrite(NamedTuple):
    """A transaction that ends a try. It must change or delete the item."""

    steps: Sequence[Step]
    #: What happens instead in a full store. None removes the item.
    fallback: Return | None
    #: Unless these hold, the item is given back, and the try does not count.
    conditions: Sequence[Compare] = ()


#: How a try ends. None removes the item.
ItemEnd = Return | Rewrite | None


class At(NamedTuple):
    """Stands for a delay that ends at a time. Items with the same time are due together, and so keep their order."""

    #: Seconds since 1970.
    time: float


Delay = float | timedelta | At


def checked_delay(name: str, value: float | timedelta) -> float:
    """Return a finite number of seconds, 0 or more."""
    if not isfinite(number := seconds(name, value, or_zero=True)):
        raise refused(name, value, "a number of seconds")
    return number


def due_after(delay: Delay) -> float:
    """Return the time at which an item with a delay may be taken."""
    if isinstance(delay, At):
        return delay.time if delay.time > time.time() else 0.0
    # Without a delay no time is stored, so that a consumer whose clock is behind need not wait.
    return time.time() + checked if (checked := checked_delay("delay", delay)) else 0.0


def refused_ticket(ticket: bytes, due: float, reason: str) -> bytes:
    """Return a ticket with the reason why a worker has given its item back until a time. The item keeps its age."""
    first_due = ticket[: _TICKET.size] or _TICKET.pack(0)
    return first_due + _TICKET.pack(due) + reason[:_REASON_MAX].encode(errors="backslashreplace")


def refusal_in(ticket: bytes, item: StoredItem) -> str:
    """Return the reason that `refused_ticket` has stored, unless the item has been taken since."""
    due, reason = ticket[_TICKET.size : 2 * _TICKET.size], ticket[2 * _TICKET.size :]
    return reason.decode(errors="replace") if due == _TICKET.pack(item.due) and not item.consumer else ""


def task_of(value: bytes) -> str:
    """Return the name of the task in the value of an item; an empty string if it is no job."""
    return _json_text(job[1]) if (job := _JOB.match(value)) else ""


def line_of(value: bytes) -> str | None:
    """Return the line of the job in the value of an item, if it has one."""
    return _json_text(job[2]) if (job := _JOB.match(value)) and job[2] is not None else None


def rules_of(value: bytes) -> dict[str, Any]:
    """Return the rules of the job in the value of an item. `store/scheduler/keys.rs` and `tasks/_values.py` list them."""
    with contextlib.suppress(ValueError):
        return dict(json.loads(job[4])) if (job := _JOB.match(value)) and job[4] else {}
    return {}


def with_rules(value: bytes, rules: dict[str, Any], *, keeps_line: bool = True) -> bytes:
    """Return a job with other rules."""
    if (job := _JOB.match(value)) is None:
        return value
    end = job.start(3) if keeps_line or job[2] is None else job.start(2) - len(b', "line": "')
    return b'%b, "rules": %b%b' % (value[:end], json.dumps(rules).encode(), value[job.end() :])


def _json_text(content: bytes) -> str:
    with contextlib.suppress(ValueError):
        return str(json.loads(b'"%b"' % content))
    return ""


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
        #: `live` covers the keys of consumers, and those of the items that have no line.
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

    @functools.cached_property
    def item_prefixes(self) -> tuple[bytes, bytes]:
        """The prefixes of ordinary items, and of jobs with a line or rules. Consumers of 0.10.0 do not see the second."""
        return self.items, self.home + b"live+/item/"

    @property
    def watched(self) -> bytes:
        """The prefix of all items, consumers and profiles."""
        return self.home + b"live"

    @property
    def pauses(self) -> bytes:
        """The prefix of the keys that exist while tasks are paused."""
        return self.home + b"paused/"

    @functools.cached_property
    def scheduled(self) -> tuple[bytes, ...]:
        """The prefixes of the keys that the scheduler reads."""
        return self.watched, self.pauses, self.tickets, self.failed, self.home + b"child/", *self.valueless

    @functools.cached_property
    def valueless(self) -> tuple[bytes, ...]:
        """Those of `scheduled` whose values it does not need."""
        return self.needed(""), self.outcome(""), self.home + b"note/"

    def needed(self, job: str) -> bytes:
        """Return the key that asks for the outcome of a job to be stored."""
        return self.home + b"needed/" + job.encode()

    def outcome(self, job: str) -> bytes:
        """Return the key that holds the outcome of a job while others need it."""
        return self.home + b"outcome/" + job.encode()

    def child(self, job: str, name: str) -> bytes:
        """Return a key that names children of a job, until its function returns."""
        return self.home + f"child/{job}.{name}".encode()

    def unique(self, group: str) -> bytes:
        """Return the key with the id of the job that absorbs its duplicates. `group` is the start of that id."""
        return self.home + b"unique/" + group.encode()

    def note(self, job: str, name: str) -> bytes:
        """Return a key that is deleted when a job is neither in the queue nor among the failures."""
        return self.home + f"note/{job}.{name}".encode()

    def pause(self, task: str) -> bytes:
        """Return the key that exists while a task is paused."""
        return self.pauses + quote(task, safe="", errors="surrogatepass").encode()

    def is_not_paused(self, task: str) -> Compare:
        """Return the condition that a task is not paused."""
        return "version", "==", self.pause(task), False, 0

    def profile(self, consumer: str) -> bytes:
        """Return the key with the tasks of a consumer that is a worker."""
        return self.home + b"live+/worker/" + consumer.encode()

    def guard(self, kind: str, name: str) -> bytes:
        """Return the key that `choosers` writes to take a job of a line or a task."""
        return self.home + b"guard/" + _digest(f"{kind}/{name}")

    @property
    def members_guard(self) -> bytes:
        """The key that members write instead of those of `guard`."""
        return self.home + b"guard/members"

    def prefix_for(self, job: bytes) -> bytes:
        """Return the prefix of the item of a job."""
        head = _JOB.match(job)
        return self.item_prefixes[bool(head and (head[2], head[4]) != (None, None))]

    def consumer(self, consumer: str) -> bytes:
        """Return the key that exists while a consumer lives."""
        return self.consumers + consumer.encode()

    def group(self, key: str) -> bytes:
        """Return the prefix shared by the ordinary items with this `key` argument."""
        return self.items + _digest(text("key", key))

    def new_item(self, value: Value, priority: int, delay: Delay, group: bytes) -> StoredItem:
        """Build an item from the arguments of `put`. Its key begins with `group`, by default that of ordinary items."""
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

    def new_items(
        self, values: Sequence[bytes], priority: int, delay: Delay, prefix: bytes
    ) -> list[StoredItem]:
        """Build items with ascending keys, which decide the order of those that one transaction adds."""
        if not values:
            return []
        largest = self.new_item(max(values, key=len), priority, delay, prefix)  # checks the arguments for all
        digits = os.urandom(16 * len(values)).hex().encode()
        keys = sorted(prefix + digits[at : at + 32] for at in range(0, len(digits), 32))
        priority, due = largest.priority, largest.due
        return [
            tuple.__new__(StoredItem, (priority, 0, key, 0, due, 0, "", value))
            for key, value in zip(keys, values, strict=True)
        ]

    def revived(self, failure: StoredItem) -> StoredItem:
        """Return a failed item with its tries reset. A job keeps its name, by which others depend on it."""
        value = failure.value
        # The value of a plain item is the user's, and may begin as a job does.
        is_job = bool(task_of(value)) and b', "kwargs": {' in value
        if rules := rules_of(value) if is_job else {}:
            kept = {name: rule for name, rule in rules.items() if name not in ("expires", "held", "writes")}
            value = with_rules(value, kept | ({"returned": "unchecked"} if "returned" in rules else {}))
        prefix = self.prefix_for(value) if is_job else self.items
        key = prefix + failure.name if is_job else _new_key(prefix + failure.name[:-32])
        tries = failure.tries if "returned" in rules else 0
        return failure._replace(key=key, tries=tries, consumer="", due=0.0, value=value)

    def addition(self, *items: StoredItem) -> list[Step]:
        """Return the steps that add items, each with its ticket, a second key that `choosers` explains."""
        now = time.time()
        tickets = self.tickets
        steps: list[Step] = []
        for priority, _, key, _, due, tries, consumer, value in items:
            steps.append(("put", key, _head_of(priority, due, tries, consumer) + value))
            steps.append(("put", tickets + key.rpartition(b"/")[2], _TICKET.pack(max(now, due))))
        return steps

    def shared_by(self, item: StoredItem) -> tuple[bytes, bytes, bool]:
        """Return the header and the ticket of a new item, and whether it has rules, as `Core.add_items` takes them."""
        return item.header(), _TICKET.pack(max(time.time(), item.due)), not item.key.startswith(self.items)

    def revival(self, failure: StoredItem, item: StoredItem) -> list[Step]:
        """Return the steps that replace a failure with an item."""
        job = failure.name.decode()
        notes: list[Step] = [("delete", self.note(job, name), False) for name in ("final", "progress")]
        return [*self.discarding(failure), *(notes if task_of(item.value) else ()), *self.addition(item)]

    def discarding(self, failure: StoredItem) -> list[Step]:
        """Return the steps that delete a failure and its traceback."""
        return [("delete", failure.key, False), ("delete", self.traces + failure.name, False)]

    def removal(self, item: StoredItem) -> list[Step]:
        """Return the steps that delete an item and its ticket."""
        return [("delete", item.key, False), ("delete", self.tickets + item.name, False)]

    def failing(self, failure: StoredItem) -> list[Step]:
        """Return the steps that move an item to the failures, in the form that `StoredItem.failed` returns."""
        return [*self.removal(failure), ("put", self.failed + failure.name, failure.record())]

    def last_changes(self, batch: list[RawEvent]) -> tuple[int, int]:
        """Return the revisions of the last event that may have freed an item, and of the last end of an item; or 0.

        An item may be free if a consumer left or a pause ended, or if an item was added or given back.
        """
        ended_at = 0
        for is_put, (key, record, _, revision, _, _), _ in reversed(batch):
            if not key.startswith(self.item_prefixes):
                if not is_put and key.startswith((self.consumers, self.pauses)):
                    return revision, ended_at
            elif not is_put:
                ended_at = ended_at or revision
            elif _names_nobody(record):
                return revision, ended_at
        return 0, ended_at


def _digest(name: str) -> bytes:
    return hashlib.sha256(name.encode(errors="surrogatepass")).hexdigest()[:32].encode()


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
