"""Reads and writes the entries of a cache. A `ttl` is in seconds, and infinity means that the key never expires.

A stored value is a deadline, followed by a pickle. `Entries.increment` reads the deadline, because it must write the key
again with the time that is left. The store's own answer would be one round trip late each time, and a busy counter would
never expire. On etcd, every read checks the deadline, because etcd deletes a key seconds late.
"""

from __future__ import annotations

import functools
import itertools
import pickle
import secrets
import struct
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from coterie._cluster.client.contexts_sync import Context
from coterie._cluster.client.cores import OUTAGES, STEPS_MAX
from coterie._cluster.client.values import Entry
from coterie._cluster.recipes.caches.budgets import size_of
from coterie._cluster.recipes.followers_sync import delete_each
from coterie.django._increments import Batch, batches, streaks
from coterie.django._reads import can_pipeline, read_pipelined
from coterie.django._space import Space
from coterie.exceptions import OverloadedError, QuotaError

# Seconds since the epoch, by the clock of the process that has set the timeout.
_DEADLINE = struct.Struct("<d")
# It is fixed, so that sites can run several versions of Python side by side.
_PICKLE_PROTOCOL = 5
# Without pipelining, up to this many keys are read one by one, because a transaction may wait for a disk.
_SINGLE_READS_MAX = 8
# The longest pause after a conflict with another writer, in seconds.
_BACKOFF_MAX = 0.02
# A writer gives up only after this many conflicts. The time alone says little, because the process may have been paused.
_CONFLICTS_MIN = 500


class Entries:
    """The entries of a cache, through one client."""

    def __init__(self, context: Context, space: Space) -> None:
        self._context = context
        self._kv = context.kv
        self._space = space
        self._expires_late = not context.capabilities.has_members

    def get(self, key: bytes, default: object) -> object:
        """Return the value of a key, or `default`."""
        stored = self._kv.get(key)
        return default if stored is None or self._is_expired(stored) else _decode(stored)

    def get_many(self, keys: Sequence[bytes]) -> dict[bytes, object]:
        """Return the values of those keys that exist."""
        return {key: _decode(stored) for key, stored in self._read(keys) if not self._is_expired(stored)}

    def exists(self, key: bytes) -> bool:
        """Return whether a key exists. Members need not transfer its value."""
        if self._expires_late:
            return (stored := self._kv.get(key)) is not None and not self._is_expired(stored)
        return bool(self._kv.range(start=key, end=key + b"\0", keys_only=True))

    def add(self, key: bytes, value: object, ttl: float) -> bool:
        """Set a key unless it exists, and return whether it was absent."""
        # `_versions` deletes an expired key.
        if next(self._versions(key), None) if self._expires_late else self.exists(key):
            return False
        return ttl <= 0 or self._swap(key, None, _encode(value, time.time() + ttl), ttl)

    def set(self, key: bytes, value: object, ttl: float) -> None:
        """Set a key. If that fails while the cluster answers, delete the old value and raise the exception."""
        if ttl <= 0:
            self.delete(key)
            return
        try:
            stored = _encode(value, time.time() + ttl)
            self._space.reserve(self._context, size_of(key, stored))
            self._kv.put(key, stored, ttl=ttl)
        except OUTAGES:
            raise
        except Exception:
            self.delete(key)
            raise

    def set_many(self, values: Mapping[bytes, object], ttl: float) -> list[bytes]:
        """Set keys, and return those for which there was no room. Their old values are deleted."""
        if ttl <= 0:
            self.delete_many(list(values))
            return []
        unwritten = dict.fromkeys(values)
        try:
            for batch in self._batches(values, ttl):
                if self._put_batch(batch, ttl):
                    for key in batch:
                        del unwritten[key]
        except OUTAGES:
            raise
        except Exception:
            self.delete_many(list(unwritten))
            raise
        self.delete_many(list(unwritten))
        return list(unwritten)

    def touch(self, key: bytes, ttl: float) -> bool:
        """Give a key a new time to live, and return whether it exists."""
        if ttl <= 0:
            return self.delete(key)
        for entry in self._versions(key):
            stored = _DEADLINE.pack(time.time() + ttl) + entry.value[_DEADLINE.size :]
            if self._swap(key, entry, stored, ttl):
                return True
        return False

    def increment(self, key: bytes, delta: float) -> Any:
        """Add to the value of a key, keep its deadline, and return the sum; None if the key does not exist."""
        write = functools.partial(self._write_increments, key)
        if type(delta) is not int:  # adding it may fail, which must not affect other callers
            return write(Batch(delta))[0]
        return batches.get().increment((id(self._kv), key), delta, write, self._context.timeout)

    def delete(self, key: bytes) -> bool:
        """Delete a key, and return whether it existed."""
        if not self._expires_late:
            return bool(self._kv.delete(key))
        entry, _ = self._kv.transaction().get(key).delete(key).commit().results
        return isinstance(entry, Entry) and not self._is_expired(entry.value)

    def delete_many(self, keys: list[bytes]) -> None:
        """Delete keys."""
        delete_each(self._kv, keys)

    def delete_prefix(self, prefix: bytes) -> None:
        """Delete all keys with a prefix."""
        self._kv.delete(prefix=prefix)

    def _is_expired(self, stored: bytes) -> bool:
        """Return whether the store still has a value although its deadline has passed."""
        return self._expires_late and _DEADLINE.unpack_from(stored)[0] <= time.time()

    def _read(self, keys: Sequence[bytes]) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys that the store has, with their stored values."""
        is_pipelined = len(keys) > 1 and can_pipeline(self._context)
        if len(keys) <= _SINGLE_READS_MAX and not is_pipelined:
            yield from ((key, stored) for key in keys if (stored := self._kv.get(key)) is not None)
            return
        for at in range(0, len(keys), STEPS_MAX):
            some = keys[at : at + STEPS_MAX]
            if is_pipelined:
                pairs = zip(some, read_pipelined(self._context, some), strict=True)
                yield from ((key, stored) for key, stored in pairs if stored is not None)
                continue
            transaction = self._kv.transaction()
            for key in some:
                transaction.get(key)
            yield from (each[:2] for each in transaction.commit().results if isinstance(each, Entry))

    def _write_increments(self, key: bytes, batch: Batch) -> list[Any]:
        """Apply increments in one write, and return the sum after each; None for each if the key does not exist."""
        expected = streaks.get().expected(key) if type(batch.deltas[0]) is int else None
        if expected is not None and (totals := self._try_increments(key, expected, batch)):
            return totals
        for entry in self._versions(key):
            if totals := self._try_increments(key, entry, batch):
                return totals
        streaks.get().forget(key)
        return [None] * len(batch.deltas)

    def _try_increments(self, key: bytes, expected: Entry | bytes, batch: Batch) -> list[Any] | None:
        """Apply increments and return their sums, unless the key has another value or has passed its deadline."""
        before = expected.value if isinstance(expected, Entry) else expected
        [deadline] = _DEADLINE.unpack_from(before)
        ttl = deadline - time.time()
        if ttl <= 0:
            self._kv.compare_and_swap(key, expected, None)
            return None
        _, *totals = itertools.accumulate([_decode(before), *batch.deltas])
        stored = _encode(totals[-1], deadline)
        batch.may_be_written = True
        if not self._swap(key, expected, stored, ttl):
            batch.may_be_written = False
            return None
        if type(totals[-1]) is int:
            streaks.get().note(key, before, stored)
        return totals

    def _swap(self, key: bytes, expected: Entry | bytes | None, stored: bytes, ttl: float) -> bool:
        self._space.reserve(self._context, size_of(key, stored))
        return self._kv.compare_and_swap(key, expected, stored, ttl=ttl)

    def _versions(self, key: bytes) -> Iterator[Entry]:
        """Yield a key's current entry for each try of a compare-and-swap, while the key exists. Delete it if it is expired."""
        until = time.monotonic() + self._context.timeout
        conflicts = 0
        while (entry := self._kv.entry(key)) is not None:
            if conflicts >= _CONFLICTS_MIN and time.monotonic() > until:
                raise OverloadedError(
                    f"other writers kept changing {key!r} for {self._context.timeout:g} seconds: "
                    "try again, or spread the writes over several keys"
                )
            if not self._is_expired(entry.value):
                yield entry
            elif self._kv.compare_and_swap(key, entry, None):
                return
            conflicts += 1
            time.sleep(secrets.SystemRandom().uniform(0, _BACKOFF_MAX))

    def _batches(self, values: Mapping[bytes, object], ttl: float) -> Iterator[dict[bytes, bytes]]:
        """Yield encoded values in groups that fit into one write. A value that is too large comes alone."""
        limit = self._space.write_limit(self._context)
        batch: dict[bytes, bytes] = {}
        used = 0
        for key, value in values.items():
            stored = _encode(value, time.time() + ttl)
            size = size_of(key, stored)
            if batch and (used + size > limit or len(batch) == STEPS_MAX):
                yield batch
                batch = {}
                used = 0
            batch[key] = stored
            used += size
        if batch:
            yield batch

    def _put_batch(self, batch: dict[bytes, bytes], ttl: float) -> bool:
        """Set keys in one transaction, and return whether there was room."""
        try:
            self._space.reserve(self._context, sum(size_of(key, stored) for key, stored in batch.items()))
            transaction = self._kv.transaction()
            for key, stored in batch.items():
                transaction.put(key, stored, ttl=ttl)
            transaction.commit()
        except QuotaError:
            return False
        return True


def _encode(value: object, deadline: float) -> bytes:
    return _DEADLINE.pack(deadline) + pickle.dumps(value, _PICKLE_PROTOCOL)


def _decode(stored: bytes) -> Any:
    return pickle.loads(stored[_DEADLINE.size :])  # noqa: S301 - the manual says whom a site must trust
