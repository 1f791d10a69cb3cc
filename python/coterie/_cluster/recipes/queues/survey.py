"""What an operator asks of a queue: its consumers, their items, and how long the oldest due item has waited."""

from __future__ import annotations

import functools
import time
from collections.abc import Iterator
from math import inf
from typing import NamedTuple

from coterie._cluster.client.cores import Core
from coterie._cluster.client.holders import Label, read_label
from coterie._cluster.client.keys import prefix_end
from coterie._cluster.client.values import Entry
from coterie._cluster.recipes.queues.backlog import PARKED, Layout, StoredItem, first_due
from coterie.exceptions import OverloadedError, RequestError, StoppedError

_PAGE = 1024


class Consumer(NamedTuple):
    """A living consumer."""

    id: str
    #: Its process, and when it joined the queue. Consumers of release 0.9.0 and earlier store no label.
    label: Label | None


class QueueSurvey:
    """One look at a queue. It changes no key, and its requests see different revisions.

    `reads` counts its reads, and `commands` the requests that pass through the members' log.
    """

    def __init__(self, core: Core, keys: Layout, timeout: float) -> None:
        self._core = core
        self._keys = keys
        self._timeout = timeout
        self.reads = 0
        self.commands = 0

    @functools.cached_property
    def consumers(self) -> list[Consumer]:
        """The living consumers, in the order in which they joined."""
        entries = sorted(self._read_all(self._keys.consumers), key=lambda entry: entry.create_revision)
        start = len(self._keys.consumers)
        return [Consumer(it.key[start:].decode(errors="replace"), read_label(it.value)) for it in entries]

    @functools.cached_property
    def held(self) -> dict[str, list[bytes]] | None:
        """The keys of each consumer's items, oldest first, from the members' index.

        None if there is no index to ask: etcd has none, and with roles it needs the permission to write.
        """
        held = {}
        try:
            for consumer in self.consumers:
                entries, *_ = self._core.held_items(self._keys.prefix, consumer.id, self._timeout)
                self.commands += 1
                by_age = sorted((Entry(*it) for it in entries), key=lambda entry: entry.mod_revision)
                held[consumer.id] = [entry.key for entry in by_age]
        except (OverloadedError, StoppedError):
            raise
        except RequestError:
            return None
        return held

    def items_in_progress(self) -> dict[str, list[StoredItem]]:
        """Return the items of each consumer, oldest first. Without `held`, that reads the whole queue."""
        items: Iterator[StoredItem]
        if self.held is None:
            items = map(StoredItem.of, self._read_all(self._keys.items))
        else:
            items = filter(None, (self.item(key) for keys in self.held.values() for key in keys))
        result: dict[str, list[StoredItem]] = {consumer.id: [] for consumer in self.consumers}
        for item in sorted((it for it in items if it.consumer in result), key=lambda it: it.revision):
            result[item.consumer].append(item)
        return result

    def item(self, key: bytes) -> StoredItem | None:
        """Return an item; None if it has ended."""
        self.reads += 1
        entry = self._core.entry(key, None, self._timeout)
        return None if entry is None else StoredItem.of(entry)

    def oldest_due_age(self, time_limit: float = inf) -> float | None:
        """Return for how many seconds the oldest waiting item has been due; 0 if none is due. Parked items count.

        Return None if that is unknown: release 0.9.0 or earlier has added a due item, and so stored no time, or the
        search has taken longer than `time_limit`.
        """
        now = time.time()
        end = time.monotonic() + time_limit
        alive = {consumer.id for consumer in self.consumers}
        oldest = now
        for item, earliest in self._all_items():
            if item.consumer not in alive:
                oldest = min(oldest, earliest if item.due == PARKED else max(earliest, item.due))
            if not oldest or time.monotonic() > end:
                return None
        return now - oldest

    def _all_items(self) -> Iterator[tuple[StoredItem, float]]:
        """Yield the items that have a ticket, each with the time in it. Both are stored in the order of their names."""
        tickets = self._read_all(self._keys.tickets)
        name, value = b"", b""
        for item in map(StoredItem.of, self._read_all(self._keys.items)):
            while name < item.name and (ticket := next(tickets, None)) is not None:
                name, value = ticket.key[len(self._keys.tickets) :], ticket.value
            if name == item.name:
                yield item, first_due(value)

    def _read_all(self, prefix: bytes) -> Iterator[Entry]:
        """Yield the entries with a prefix, holding only one page in memory."""
        start, end = prefix, prefix_end(prefix)
        while True:
            self.reads += 1
            page, more, *_ = self._core.range(
                start, end, False, _PAGE, False, False, False, None, self._timeout
            )
            yield from (Entry(*entry) for entry in page)
            if not more:
                return
            start = page[-1][0] + b"\0"
