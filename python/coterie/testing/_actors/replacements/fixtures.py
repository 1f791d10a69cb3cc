"""Copies the keys that the application's modules and the test's fixtures have stored in memory into each run."""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Iterable, Iterator
from importlib.machinery import ModuleSpec
from typing import Any, NamedTuple

from coterie._cluster.client.keys import RECIPES
from coterie._cluster.client.keyvalue_sync import KeyValue
from coterie._cluster.connect.interface_sync import Client, connect
from coterie.testing import _stores
from coterie.testing._actors.simulator.simulation import Simulation

# From this number on, the `lease` of an entry stands for its deadline, and not for a lease of a process.
_FIRST_DEADLINE = 1 << 62
# A client of each `ImportStore` by the name of its module, which may not have kept one.
_import_clients: dict[str, tuple[ModuleSpec, Client]] = {}
_import_numbers = itertools.count(1)


class StoredKey(NamedTuple):
    """A key with which each run begins."""

    key: bytes
    value: bytes
    ttl: float | None
    #: The keys of one revision are written together, so that their order stays the same.
    revision: int


class ImportStore:
    """The store in memory for an import that calls `connect` without an address.

    The import can read the keys of the present run. Afterward the store has only those that the import has written.
    """

    def __init__(self, spec: ModuleSpec, simulation: Simulation) -> None:
        self._spec = spec
        self._simulation = simulation
        self._url = f"memory:coterie-import-{next(_import_numbers)}"
        self._copied_until = 0
        self.is_used = False

    def address(self) -> str:
        """Return the store's address. The first call starts it."""
        if not self.is_used:
            self.is_used = True
            client = connect(self._url)
            _import_clients[self._spec.name] = self._spec, client
            versions, _ = self._simulation.scheduler.cluster.history()
            for key, value in {key: value for _, key, value in sorted(versions)}.items():
                if value is not None and not key.startswith((b"\0", RECIPES)):
                    client.kv[key] = value
            self._copied_until = client.kv.range("", limit=1).revision
        return self._url

    def close(self) -> None:
        """Delete the keys of the run."""
        if self.is_used:
            kv = _import_clients[self._spec.name][1].kv
            for entry in kv.range():
                if entry.mod_revision <= self._copied_until:
                    del kv[entry.key]


def stored_keys(clients: Iterable[Any]) -> list[StoredKey]:
    """Return the keys of some ``memory:`` clients and of imports, except those of other tests or of a lease."""
    keys: dict[bytes, StoredKey] = {}
    for client in [*clients, *_clients_of_imports()]:
        if (kv := _stores.memory_of(client)) is not None:
            keys |= {each.key: each for each in _keys_of(client, kv)}
    return [*keys.values()]


def _clients_of_imports() -> Iterator[Client]:
    for name, (spec, client) in _import_clients.items():
        if getattr(sys.modules.get(name), "__spec__", None) is spec:
            yield client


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
