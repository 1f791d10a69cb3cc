"""What a consumer and the scheduler of `store/scheduler` tell each other, and that scheduler on a copy of the keys."""

from __future__ import annotations

import random
import time
from collections.abc import Iterable, Sequence
from math import inf
from typing import NamedTuple

from coterie import _coterie
from coterie._cluster.client.cores import STEPS_MAX, CountsRow, ExchangeReply, Finish, Remainder, TakeRequest
from coterie._cluster.client.values import Entries, Entry, Event
from coterie._cluster.recipes.copies import View
from coterie._cluster.recipes.queues.backlog import REQUEST_MAX, REQUEST_OVERHEAD, Layout, StoredItem

# Seconds until a consumer asks again for jobs that wait for what no event tells of: other roles, or room in the store.
_RECHECK_INTERVAL = 2.0
# A transaction has two conditions for each job that it takes, and one for the consumer.
_CLAIM_MAX = STEPS_MAX // 2 - 1

#: The key of a rate limit, its number of starts, and its period in milliseconds.
RateRule = tuple[str, int, int]
#: For each rate limit without room: the milliseconds until it has some, or None if its key cannot be used.
Waits = dict[str, int | None]


class Profile(NamedTuple):
    """The tasks that a consumer takes, and their limits. By default, it takes every item."""

    #: The result of `_coterie.queue_profile`.
    stored: bytes = b""
    #: Whether rate limits are neither obeyed nor charged.
    ignores_rates: bool = False


def new_request(
    consumer: str, count: int, tries: int, ttl: float, profile: Profile, *, isolates: bool
) -> TakeRequest:
    """Return a request for items at the present time."""
    now = time.time()
    times = int(now * 1e6), int((now + ttl) * 1e6)
    return consumer, count, *times, min(tries, 1 << 63), isolates, profile.ignores_rates, profile.stored


def finish_of(item: StoredItem, kept: Sequence[tuple[str, bytes, float]] = ()) -> Finish:
    """Return the request to remove a taken item, and to store some keys with their values and lifetimes."""
    return item.name, item.revision, kept


class Offer(NamedTuple):
    """The answer to a request that finishes some items and takes others."""

    #: For each item to finish, whether it is removed.
    finished: Sequence[bool] = ()
    taken: Sequence[StoredItem] = ()
    #: Items that could start, but have no tries left.
    exhausted: Sequence[StoredItem] = ()
    #: Whether the consumer's key is gone.
    is_expired: bool = False
    revision: int = 0
    #: Whether no further item can start. Only then do the following fields tell all.
    is_empty: bool = False
    #: When an item may be able to start although no key changes, in seconds since 1970.
    due: float = inf
    #: Whether an item waits until another one has ended.
    awaits_end: bool = False
    #: Why the due jobs of some tasks cannot start.
    obstacles: dict[str, str] = {}  # noqa: RUF012 - nothing changes it

    @classmethod
    def of(cls, answer: ExchangeReply) -> Offer:
        """Build an offer from the members' response."""
        finished, taken, exhausted, is_expired, remainder, revision = answer
        items, spent = [*map(StoredItem.of, taken)], [*map(StoredItem.of, exhausted)]
        return cls(finished, items, spent, is_expired, revision, *remainder_of(remainder))

    def in_full_store(self, tasks: Iterable[str]) -> Offer:
        """Return this offer, with some tasks whose running jobs cannot be counted until the store has room."""
        if not (obstacles := dict.fromkeys(tasks, "full store")):
            return self
        due = min(self.due, time.time() + _RECHECK_INTERVAL)
        return self._replace(due=due, obstacles=self.obstacles | obstacles)


def remainder_of(remainder: Remainder) -> tuple[bool, float, bool, dict[str, str]]:
    """Return the last fields of an `Offer`."""
    is_empty, microseconds, awaits_end, obstacles = remainder
    due = inf if microseconds is None else microseconds / 1e6
    if "rate key" in obstacles.values():
        due = min(due, time.time() + _RECHECK_INTERVAL)
    return is_empty, due, awaits_end, obstacles


class Chosen(NamedTuple):
    """An item that may start, and what that depends on."""

    item: StoredItem
    #: Empty if the item is no job.
    task: str
    #: Whether a worker takes it only to fail, cancel or end it.
    is_chore: bool
    line: str | None
    has_concurrency: bool
    rate: RateRule | None

    def taken_by(self, consumer: str) -> StoredItem:
        """Return the item as it is when a consumer has taken it."""
        return self.item.taken_by(consumer, starts=bool(self.task) and not self.is_chore)


class Links(NamedTuple):
    """What depends on a job. `store/scheduler/messages.rs` describes the fields."""

    dependents: list[str]
    revivable: list[str]
    has_others: bool
    waits_for_itself: bool


def next_claim(chosen: Sequence[Chosen], count: int, *, has_rivals: bool) -> list[Chosen]:
    """Return the items that one transaction should take: several that have no limits, or else one.

    Beside rivals, they are drawn from those of the first priority, so that not all consumers try the same ones.
    """
    if has_rivals:
        first = [each for each in chosen if each.item.priority == chosen[0].item.priority]
        chosen = first[random.randrange(0, len(first), count) :]  # noqa: S311 - not used for security
    size = 0
    for number, each in enumerate(chosen[: min(count, _CLAIM_MAX)]):
        size += len(each.item.value) + REQUEST_OVERHEAD
        if each.line is not None or each.has_concurrency or each.rate or size > REQUEST_MAX // 2:
            return [*chosen[: max(number, 1)]]
    return [*chosen[: min(count, _CLAIM_MAX)]]


class Backlog(View):
    """A copy of the keys that the scheduler reads, for a store that does not run it."""

    def __init__(self, keys: Layout) -> None:
        self._keys = keys
        self._scheduler = _coterie.QueueScheduler()
        self.items: dict[bytes, StoredItem] = {}
        self._others: set[bytes] = set()
        #: The items whose ticket keys (see `choosers`) this consumer has deleted or found missing.
        self.without_ticket: set[bytes] = set()
        self.consumers: set[bytes] = set()

    def install(self, entries: Entries) -> None:
        for key in (self.items.keys() | self._others) - {entry.key for entry in entries}:
            self.remove(key)
        self.add(entries)

    def apply(self, events: list[Event]) -> None:
        for kind, entry, _ in events:
            if kind == "delete":
                self.remove(entry.key)
            elif entry.key.startswith(self._keys.scheduled):
                self.add([entry])

    def add(self, entries: Iterable[Entry]) -> None:
        """Note the state of some keys."""
        for entry in entries:
            if not entry.key.startswith(self._keys.item_prefixes):
                self._others.add(entry.key)
                if entry.key.startswith(self._keys.consumers):
                    self.consumers.add(entry.key)
            elif (known := self.items.get(entry.key)) is None or known.revision < entry.mod_revision:
                self.items[entry.key] = StoredItem.of(entry)
            else:
                continue
            self._update(entry.key, entry.value, entry.create_revision, entry.version)

    def remember(self, item: StoredItem) -> None:
        """Note a state of a started item that cannot be stored. It holds until the stored item changes."""
        if (known := self.items.get(item.key)) is not None and known.revision <= item.revision:
            self.items[item.key] = item
            self._update(item.key, item.record(), item.created, 2)

    def choose(self, request: TakeRequest, waits: Waits) -> tuple[list[Chosen], list[StoredItem], Remainder]:
        """Return the items that may start together, those that have no tries left, and what holds for the others."""
        rows, exhausted, remainder = self._scheduler.choose(request, waits)
        prefix = self._keys.prefix
        chosen = [Chosen(self.items[prefix + path], *fields) for path, *fields in rows]
        return chosen, [self.items[prefix + path] for path in exhausted], remainder

    def count(self, now: int, waits: Waits) -> tuple[list[CountsRow], list[RateRule]]:
        """Return the counts of each task, and the rate limits that they depend on."""
        rows, rates = self._scheduler.count(now, waits)
        return rows, rates

    def links(self, job: str) -> Links:
        """Return what depends on a job."""
        return Links(*self._scheduler.links(job.encode()))

    def garbage(self) -> list[bytes]:
        """Return keys that no job needs, as many as one transaction can delete."""
        return [self._keys.prefix + path for path in self._scheduler.garbage(STEPS_MAX)]

    def is_needed(self, item: StoredItem) -> bool:
        """Return whether the outcome of a job must be stored."""
        return self._keys.needed(item.name.decode()) in self._others

    def remove(self, key: bytes) -> None:
        """Note that a key does not exist."""
        self.items.pop(key, None)
        for keys in (self._others, self.consumers, self.without_ticket):
            keys.discard(key)
        self._update(key, None, 0, 0)

    def _update(self, key: bytes, value: bytes | None, created: int, version: int) -> None:
        self._scheduler.update(key[len(self._keys.prefix) :], value, created, version)
