"""Keeps a cache within its budget, and out of the part of the store that locks and jobs need."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator

from coterie._cluster.client.contexts_sync import Context
from coterie._cluster.client.cores import STEPS_MAX
from coterie._cluster.client.keys import keys_after, range_arguments
from coterie._cluster.client.keyvalue_sync import KeyValue
from coterie._cluster.client.values import Entry
from coterie._cluster.recipes.caches.budgets import DEFAULT_RESERVE, Budget, size_of
from coterie._cluster.recipes.caches.caches_sync import measure
from coterie.exceptions import QuotaError

log = logging.getLogger("coterie.django")

# The fraction of the quota that caches leave free. It is more than a backlog leaves, so caches stop before jobs do.
_RESERVE = 2 * DEFAULT_RESERVE
# The fraction of the quota that one write may have. The reserve then has room for 32 writes that start together.
_WRITE_SHARE = _RESERVE / 32
# The limit of a request, less the encoding of a full transaction.
_REQUEST_BYTES = 1_500_000
# The free space is measured again after this many seconds, or after a process has used this fraction of its room.
_MEASURE_INTERVAL = 1.0
_MEASURE_SHARE = 1 / 64
# How many keys an eviction reads at once.
_PAGE = 512
# The history of a new ``local:`` store, as a fraction of the budget. The minimum leaves room for jobs and watches.
_HISTORY_SHARE = 1 / 8
_HISTORY_BYTES_MIN = 4 << 20


class EntryTooLargeError(QuotaError):
    """A value would not fit even into an empty cache."""


class Space:
    """The room for the keys with one prefix, as one process knows it. The process's threads share it."""

    def __init__(self, prefix: str, budget: int | str) -> None:
        self.home = prefix  # pickles have this name
        self._budget = Budget(budget)
        self._budget_bytes = self._budget.limit
        #: The bound on the history of a store that is created for this cache.
        self.history_bytes = max(int(self._budget_bytes * _HISTORY_SHARE), _HISTORY_BYTES_MIN)
        # The bytes that this process has written since it measured the free space.
        self._written = 0

    def write_limit(self, context: Context) -> float:
        """Return the most bytes that one write may have."""
        if time.monotonic() > self._budget.measured + _MEASURE_INTERVAL:
            self._measure(context)
        return min(self._budget_bytes, _REQUEST_BYTES, self._budget.quota * _WRITE_SHARE or _REQUEST_BYTES)

    def reserve(self, context: Context, size: int) -> None:
        """Make room for a write, or raise `QuotaError`. An overwrite counts too, because the old version stays."""
        if size > (limit := self.write_limit(context)):
            raise EntryTooLargeError(
                f"the cache entry has {size:,} bytes, and the limit is {limit:,.0f}: cache a smaller value"
            )
        self._written += size
        if self._written > self._room() * _MEASURE_SHARE:
            self._measure(context)
        # Evict before refusing, or keys that never expire could keep the store full for good.
        if self._budget.spend(size):
            self._evict(context, size)
        if size > self._room():
            raise QuotaError(
                f"the cache leaves {_RESERVE:.0%} of the store to locks and jobs, and only "
                f"{max(self._budget.free, 0):,.0f} of {self._budget.quota:,.0f} bytes are free: "
                "delete keys, compact the history, or raise the members' quota"
            )

    def _room(self) -> float:
        return self._budget.free - _RESERVE * self._budget.quota

    def _measure(self, context: Context) -> None:
        self._written = 0
        measure(context, self._budget)

    def _evict(self, context: Context, size: int) -> None:
        """Delete the keys that were written longest ago, until a quarter of the budget is free and `size` bytes fit."""
        entries = _scan(context, self.home)
        stored = [(each.mod_revision, each.key, size_of(each.key, each.value)) for each in entries]
        room = self._budget.kept(size)
        evicted = []
        for revision, key, used in sorted(stored, reverse=True):
            room -= used
            if room < 0:
                evicted.append((key, revision))
        for at in range(0, len(evicted), STEPS_MAX):
            _delete_unchanged(context.kv, evicted[at : at + STEPS_MAX])
        if evicted:
            log.info(
                "evicted %d keys of %s, which may use %d bytes", len(evicted), self.home, self._budget.limit
            )


def _scan(context: Context, prefix: str) -> Iterator[Entry]:
    """Yield the entries with a prefix. Unlike `kv.range`, hold only one response, and need no old revision."""
    bounds = range_arguments(prefix, None, None)
    while page := context.core.range(*bounds, _PAGE, False, False, False, None, context.timeout)[0]:
        yield from (Entry(*fields) for fields in page)
        bounds = keys_after(page[-1][0], bounds, descending=False)


def _delete_unchanged(kv: KeyValue, keys: list[tuple[bytes, int]]) -> None:
    """Delete each key that was not written after its revision. A session that was just saved must stay."""
    transaction = kv.transaction()
    for key, revision in keys:
        # A key that another process has evicted has revision 0, and so passes.
        transaction.require(key, mod_revision=revision + 1, comparison="<").delete(key)
    if not transaction.commit().succeeded and len(keys) > 1:
        half = len(keys) // 2
        _delete_unchanged(kv, keys[:half])
        _delete_unchanged(kv, keys[half:])
