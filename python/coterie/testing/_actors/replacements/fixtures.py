"""Copies the keys that the application's modules and the test's fixtures have stored in memory into each run."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from coterie._cluster.client.keys import RECIPES
from coterie._cluster.client.keyvalue_sync import KeyValue
from coterie.testing import _stores

# From this number on, the `lease` of an entry stands for its deadline, and not for a lease of a process.
_FIRST_DEADLINE = 1 << 62


class StoredKey(NamedTuple):
    """A key with which each run begins."""

    key: bytes
    value: bytes
    ttl: float | None
    #: The keys of one revision are written together, so that their order stays the same.
    revision: int


def stored_keys(clients: Iterable[Any]) -> list[StoredKey]:
    """Return the keys of some ``memory:`` clients, without those of other tests and those that belong to a lease."""
    keys: dict[bytes, StoredKey] = {}
    for client in clients:
        if (kv := _stores.memory_of(client)) is not None:
            keys |= {each.key: each for each in _keys_of(client, kv)}
    return [*keys.values()]


def _keys_of(client: object, kv: KeyValue) -> Iterator[StoredKey]:
    for entry in sorted([*kv.range(), *kv.range(RECIPES)], key=lambda entry: entry.create_revision):
        if 0 < entry.lease < _FIRST_DEADLINE or not _stores.is_for_this_test(client, entry.mod_revision):
            continue
        if ttl := kv.ttl(entry.key):
            yield StoredKey(entry.key, entry.value, None if math.isinf(ttl) else ttl, entry.create_revision)


def store(keys: list[StoredKey], kv: KeyValue) -> None:
    """Write the keys to a simulated cluster."""
    for _, group in itertools.groupby(keys, key=lambda each: each.revision):
        together = [*group]
        if lasting := {each.key: each.value for each in together if each.ttl is None}:
            kv.put_many(lasting)
        for each in together:
            if each.ttl is not None:
                kv.put(each.key, each.value, ttl=each.ttl)
