"""The key-value store of a cluster as a mapping."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, KeysView, Mapping, MutableMapping
from typing import Any

from coterie._base.exports import public
from coterie._cluster.client import keyvalue_sync
from coterie._cluster.client.keys import pairs_of
from coterie._cluster.client.values import Key, Value

_MISSING = object()


@public("coterie.client")
class KeyValue(keyvalue_sync.KeyValue):
    """The key-value store of a cluster, ordered by key: the attribute `kv` of `coterie.client.Client`.

    It is also a mutable mapping: ``dict(kv)`` and ``kv.pop("key")`` work. The mapping leaves out locks, and the
    keys of recipes such as queues, jobs and shared objects. So does a read or a deletion of a range, but it includes
    recipes if its `prefix` or `start` begins with ``coterie/``.

    Keys and values may be str or bytes; the store returns bytes. All operations are linearizable: a read sees
    every write that was acknowledged before the read began.

    Methods with a `timeout` take it in seconds; it replaces that of the client. Each method raises

    - `UnavailableError` when no quorum answered in time and the request had no effect,
    - `UnknownOutcomeError` when no quorum answered in time and the request may have taken effect,
    - `OverloadedError`, `QuotaError` or another `RequestError` when the cluster refused the request.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     kv = client.kv
    ...     _ = kv.put("color", "red")
    ...     kv["shape"] = b"round"
    ...     print(kv.get("color"), kv["shape"], kv.get("size"), "size" in kv, list(kv))
    b'red' b'round' None False [b'color', b'shape']
    """

    def keys(self) -> KeysView[bytes]:
        """Return a view of all keys, in order."""
        return KeysView(self)

    def values(self) -> list[bytes]:
        """Return all values, in the order of their keys, as of one revision."""
        return [entry.value for entry in self.range()]

    def items(self) -> list[tuple[bytes, bytes]]:
        """Return all keys with their values, in the order of the keys, as of one revision."""
        return [(entry.key, entry.value) for entry in self.range()]

    def update(self, items: Mapping[Any, Value] | Iterable[tuple[Key, Value]] = (), **more: Value) -> None:
        """Set many keys, as `put_many` does."""
        self.put_many([*pairs_of(items), *more.items()])

    def pop(self, key: Key, default: object = _MISSING) -> Any:
        """Delete a key and return its value. Only one client can pop the same value."""
        # The swap fails if another client has set or popped the key since the read.
        while (entry := self.entry(key)) is not None:
            if self.compare_and_swap(key, entry, None):
                return entry.value
        if default is _MISSING:
            raise KeyError(key)
        return default

    def popitem(self) -> tuple[bytes, bytes]:
        """Delete the first key, and return it with its value."""
        while first := self.range(limit=1):
            if self.compare_and_swap(first[0].key, first[0], None):
                return first[0].key, first[0].value
        raise KeyError("popitem(): the store has no key")

    def setdefault(self, key: Key, default: Value) -> bytes:
        """Return the value of a key, after setting the key to `default` if it does not exist."""
        while (value := self.get(key)) is None:
            if self.compare_and_swap(key, None, default):
                return default.encode() if isinstance(default, str) else bytes(default)
        return value

    def clear(self) -> None:
        """Delete all keys. Locks and recipes stay."""
        self.delete(prefix="")

    def __getitem__(self, key: Key) -> bytes:
        if (value := self.get(key)) is None:
            raise KeyError(key)
        return value

    def __setitem__(self, key: Key, value: Value) -> None:
        self.put(key, value)

    def __delitem__(self, key: Key) -> None:
        if not self.delete(key):
            raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, (str, bytes)) and self.get(key) is not None

    def __iter__(self) -> Iterator[bytes]:
        """Iterate over all keys, in order."""
        # Read all keys up front, at one revision, so that the caller can change the store while iterating.
        return iter([entry.key for entry in self.range(keys_only=True)])

    def __len__(self) -> int:
        return self.count()

    def __bool__(self) -> bool:
        return True  # always true, because checking whether the store is empty would take a request


MutableMapping.register(KeyValue)
