"""How much space the results of cached functions and of jobs may take in the store."""

from __future__ import annotations

import os
import random
from importlib import import_module
from math import inf
from typing import TYPE_CHECKING, Any, SupportsIndex

from coterie._base.sizes import parse_bytes
from coterie._cluster.client.arguments import refused

if TYPE_CHECKING:
    from coterie._cluster.recipes.caches.results import Stored

#: The fraction of the store's quota that jobs and Django's caches leave free for locks and other keys.
DEFAULT_RESERVE = 1 / 8
# The fraction of the store's free space that one cache may use. Some space then stays free, no matter how
# many caches there are.
_FREE_SHARE = 1 / 8
# The fraction of the budget that an eviction frees. A process may store that much before it evicts again.
_SLACK = 1 / 4
# The approximate bytes that the store needs for a key, in addition to its name and its value.
_KEY_OVERHEAD = 100


class Budget:
    """Decides when a process evicts results, and which.

    No key stores the total size, because all callers would contend for that key. Instead, a process measures the cache
    each time it has stored a quarter of the budget, and evicts results until a quarter of the budget is free.
    """

    # The path that the last release reads in pickles.
    __module__ = "coterie._cluster.recipes.caches.results"

    def __init__(self, budget: int | str) -> None:
        try:
            self._bytes = 0 if isinstance(budget, bool) else parse_bytes(budget)
        except (OverflowError, TypeError, ValueError):
            self._bytes = 0
        if self._bytes <= 0:
            raise refused("budget", budget, 'a positive number of bytes, or a size such as "64 MiB"')
        #: The store's quota (0 if it is unknown), its free bytes, and when they were measured.
        self.quota = 0.0
        self.free = inf
        self.measured = -inf
        # A process id, and the fraction of the budget which that process has stored since its last eviction.
        self._process = 0
        self._used = 0.0

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        import_module(self.__module__)  # otherwise cloudpickle sends the class by value
        return super().__reduce_ex__(protocol)

    @property
    def limit(self) -> float:
        """The bytes that the results may take now."""
        return max(1, min(self._bytes, self.free * _FREE_SHARE))

    def spend(self, size: int) -> bool:
        """Count a new result, and return whether to evict before it is stored."""
        if self._process != os.getpid():
            # Start from a random value, so that evictions happen even if each process stores very little.
            self._used = _SLACK * random.SystemRandom().random()
            self._process = os.getpid()
        share = size / self.limit
        is_due = self._used + share > _SLACK
        self._used = share if is_due else self._used + share
        return is_due

    def kept(self, size: int) -> float:
        """Return the bytes that an eviction leaves, before a result of this size is stored."""
        return min(self.limit * (1 - _SLACK), self.limit - size * (size <= self.limit))

    def evicted(self, stored: list[Stored], size: int, age_max: float) -> list[bytes]:
        """Return the keys to delete before a result of this size is stored: expired ones, and the oldest."""
        room = self.kept(size)
        keys = []
        for each in sorted(stored):
            room -= each.size
            if each.is_expired(age_max) or (room < 0 and each.is_result):
                keys.append(each.key)
        return keys


def size_of(key: str | bytes, value: bytes) -> int:
    """Return how many bytes of the budget an entry uses."""
    return len(key) + len(value) + _KEY_OVERHEAD
