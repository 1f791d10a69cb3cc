"""Keys and values."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Any, SupportsIndex, TypeVar, overload

from coterie._base.exports import public
from coterie._cluster.client.arguments import whole_number
from coterie._cluster.client.asyncio_cores import Core
from coterie._cluster.client.bases import Requester
from coterie._cluster.client.connections import Origin, origin_of
from coterie._cluster.client.cores import Step, swap_condition
from coterie._cluster.client.holds import checked_key_ttl
from coterie._cluster.client.keys import (
    RECIPES,
    Bounds,
    around_recipes,
    chosen_keys,
    keys_after,
    pairs_of,
    range_arguments,
)
from coterie._cluster.client.transactions_async import Transaction
from coterie._cluster.client.values import Entries, Entry, Key, Value
from coterie.exceptions import ConfigError, RequestError

_T = TypeVar("_T")

# Backends delete up to this many keys on both sides of the recipes in one revision. More could block their servers.
_DELETED_AT_ONCE = 1000


@public("coterie.aio")
class KeyValue(Requester[Core]):
    """The key-value store of a cluster, ordered by key. It is the attribute `kv` of `coterie.aio.Client`.

    Keys and values may be str or bytes; the store returns bytes. All operations are linearizable: a read sees
    every write that was acknowledged before the read began.

    Reads and deletions of ranges leave out locks. They include the keys of recipes, such as queues, jobs and shared
    objects, only if their `prefix` or `start` begins with ``coterie/``.

    Each method takes a `timeout` in seconds, which replaces that of the client, and raises

    - `UnavailableError` when no quorum answered in time and the request had no effect,
    - `UnknownOutcomeError` when no quorum answered in time and the request may have taken effect,
    - `OverloadedError`, `QuotaError` or another `RequestError` when the cluster refused the request.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         _ = await client.kv.put("color", "red")
    ...         _ = await client.kv.put_many((f"key-{n}", str(n)) for n in range(1000))
    ...         print(
    ...             await client.kv.get("color"), await client.kv.get("size"), await client.kv.count("key-")
    ...         )
    >>> asyncio.run(main())
    b'red' None 1000
    """

    def __init__(self, core: Core, timeout: float, *, has_members: bool = True) -> None:
        super().__init__(core, timeout)
        self._has_members = has_members

    async def put(
        self,
        key: Key,
        value: Value,
        *,
        ttl: float | timedelta | None = None,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Set a key, and return the revision of this change.

        Parameters
        ----------
        key, value
            The key and its new value.
        ttl
            Seconds, or a `timedelta`, after which the key is deleted, whether this client still runs or not. The next
            write of the key replaces that limit. None or `math.inf`: the key stays. ZooKeeper and Redis refuse a
            limit with `RequestError`.
        timeout
            Seconds.

        Notes
        -----
        To change a value and keep its remaining time, like Redis's ``KEEPTTL``, read the key's `entry` and its `ttl`,
        and pass both to `compare_and_swap`. That delays the deadline by about one round trip. With `put`, a key that
        has just expired would return without a limit, because its `ttl` is None.

        Deadlines follow the clocks of most voters, so a minority of wrong clocks does not matter. An expired key stays
        in the history of earlier revisions.

        Examples
        --------
        >>> import asyncio
        >>> import coterie.aio
        >>> async def main():
        ...     async with coterie.aio.connect("memory:") as client:
        ...         _ = await client.kv.put("code", "1234", ttl=60)
        ...         print(await client.kv.get("code"))
        >>> asyncio.run(main())
        b'1234'
        """
        wait = self._wait(timeout)
        if (seconds := checked_key_ttl(ttl)) is None:
            return await self._core.put(key, value, 0, wait)
        return await self._core.put_expiring(key, value, seconds, wait)

    async def ttl(self, key: Key, *, timeout: float | timedelta | None = None) -> float | None:
        """Return the seconds until a key expires: `math.inf` if it never does, and None if it does not exist.

        For a key that was set through a `Lease`, members return the lease's whole `ttl`.

        Examples
        --------
        >>> import asyncio
        >>> import coterie.aio
        >>> async def main():
        ...     async with coterie.aio.connect("memory:") as client:
        ...         _ = await client.kv.put("code", "1234", ttl=3600)
        ...         print(0 < await client.kv.ttl("code") <= 3600, await client.kv.ttl("other"))
        >>> asyncio.run(main())
        True None
        """
        return await self._core.time_to_live(key, self._wait(timeout))

    async def expire(
        self, key: Key, ttl: float | timedelta | None, *, timeout: float | timedelta | None = None
    ) -> bool:
        """Let a key expire `ttl` seconds from now, or never if `ttl` is None. Return whether the key exists.

        The key keeps its value. Otherwise this is a write: it takes the key off its `Lease`, and makes a revision,
        which watches report as a put.

        Examples
        --------
        >>> import asyncio
        >>> import coterie.aio
        >>> async def main():
        ...     async with coterie.aio.connect("memory:") as client:
        ...         _ = await client.kv.put("sessions/7", "cart", ttl=60)
        ...         print(await client.kv.expire("sessions/7", 3600), await client.kv.ttl("sessions/7") > 60)
        >>> asyncio.run(main())
        True True
        """
        return await self._core.expire(key, checked_key_ttl(ttl), self._wait(timeout))

    async def put_many(
        self,
        items: Mapping[Any, Value] | Iterable[tuple[Key, Value]],
        *,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Set many keys with few requests, and return the last revision. Each key is set independently.

        After an exception, some keys may be set and others not. To set all keys or none, use `transaction`.
        Members get several thousand keys at a time, and `timeout` applies to each such part.
        """
        return await self._core.put_many(pairs_of(items), self._wait(timeout))

    @overload
    async def get(
        self, key: Key, default: None = None, *, timeout: float | timedelta | None = None
    ) -> bytes | None: ...
    @overload
    async def get(self, key: Key, default: _T, *, timeout: float | timedelta | None = None) -> bytes | _T: ...
    async def get(
        self, key: Key, default: object = None, *, timeout: float | timedelta | None = None
    ) -> object:
        """Return the value of a key, or `default` if the key does not exist."""
        value = await self._core.get(key, self._wait(timeout))
        return default if value is None else value

    async def entry(
        self, key: Key, *, revision: int | None = None, timeout: float | timedelta | None = None
    ) -> Entry | None:
        """Return a key's value and revisions, now or as of `revision`; None if the key does not exist.

        Raises
        ------
        CompactedError
            If the history of that revision was discarded.
        """
        revision = None if revision is None else whole_number("revision", revision)
        fields = await self._core.entry(key, revision, self._wait(timeout))
        return None if fields is None else Entry(*fields)

    async def range(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        descending: bool = False,
        keys_only: bool = False,
        revision: int | None = None,
        timeout: float | timedelta | None = None,
    ) -> Entries:
        """Return entries in key order, all as of one revision. The list's `revision` attribute holds that revision.

        Parameters
        ----------
        prefix
            Return the keys that begin with this prefix.
        start, end
            The range of keys: `start` is included, `end` is not. If `prefix` is also given, a key must match both the
            prefix and the range.
        limit
            The maximum number of entries to return; None: no limit.
        descending
            Return the entries in reverse order, the last key first.
        keys_only
            Return entries with empty values, which saves transferring the values.
        revision
            Read the store as of this revision; None: the present one.
        timeout
            Seconds for each request: a large result is fetched with several requests.

        Raises
        ------
        CompactedError
            If the history of that revision was discarded.
        """
        limit = None if limit is None else whole_number("limit", limit)
        revision = None if revision is None else whole_number("revision", revision)
        bounds = range_arguments(prefix, start, end)
        wait = self._wait(timeout)
        if not (spans := around_recipes(*bounds)):
            return await self._read(bounds, limit, descending, keys_only, revision, wait)
        # A span may be refused although the whole range is not: a user may have the right to read only the other
        # span, and Redis and ZooKeeper cannot read it at the other span's revision.
        with contextlib.suppress(RequestError):
            first, *others = spans[::-1] if descending else spans
            entries = await self._read(first.bounds(), limit, descending, keys_only, revision, wait)
            for span in others if len(entries) != limit else ():
                left = limit and limit - len(entries)
                entries += await self._read_at(
                    entries.revision, span.bounds(), left, descending, keys_only, wait
                )
            return entries
        size = limit
        while True:
            whole = await self._read(bounds, size, descending, keys_only, revision, wait)
            own = [each for each in whole if not each.key.startswith(RECIPES)][:limit]
            if size is None or len(whole) < size or len(own) == limit:
                return Entries(own, whole.revision)
            size *= 8

    async def _read_at(
        self, revision: int, bounds: Bounds, limit: int | None, descending: bool, keys_only: bool, wait: float
    ) -> Entries:
        """Read a range at a recent revision. A backend without old revisions refuses, unless nothing has changed since."""
        try:
            return await self._read(bounds, limit, descending, keys_only, revision, wait)
        except RequestError:
            entries = await self._read(bounds, limit, descending, keys_only, None, wait)
            if entries.revision != revision:
                raise
            return entries

    async def _read(
        self,
        bounds: Bounds,
        limit: int | None,
        descending: bool,
        keys_only: bool,
        revision: int | None,
        wait: float,
    ) -> Entries:
        """Read all pages of a range."""
        entries = Entries()
        while True:
            # To the core, a limit of 0 means no limit. So if the caller passes `limit=0`, request only the count.
            left = 0 if limit is None else limit - len(entries)
            part, more, _, seen = await self._core.range(
                *bounds, left, descending, keys_only, limit == 0, revision, wait
            )
            entries += [Entry(*entry) for entry in part]
            # Read later pages at the first page's revision, so that concurrent writes do not affect the result.
            revision = seen if revision is None else revision
            entries.revision = revision
            if not more or not part or len(entries) == limit:
                return entries
            bounds = keys_after(part[-1][0], bounds, descending=descending)

    async def count(self, prefix: Key = "", *, timeout: float | timedelta | None = None) -> int:
        """Return the number of keys that begin with `prefix`."""
        wait = self._wait(timeout)
        # Backends leave out the recipes themselves, because some cannot count two spans at one revision.
        if not self._has_members or not (spans := around_recipes(prefix, None, True)):
            return (await self._count((prefix, None, True), None, wait))[0]
        with contextlib.suppress(RequestError):  # as in `range`
            total, revision = await self._count(spans[0].bounds(), None, wait)
            for span in spans[1:]:
                count, seen = await self._count(span.bounds(), None, wait)
                total += count if seen == revision else (await self._count(span.bounds(), revision, wait))[0]
            return total
        return len(await self.range(prefix, keys_only=True, timeout=timeout))

    async def _count(self, bounds: Bounds, revision: int | None, wait: float) -> tuple[int, int]:
        """Return the number of keys in a range, and the present revision."""
        _, _, count, present = await self._core.range(*bounds, 0, False, False, True, revision, wait)
        return count, present

    async def delete(
        self, key: Key | None = None, *, prefix: Key | None = None, timeout: float | timedelta | None = None
    ) -> int:
        """Delete a key, or all keys that begin with `prefix`, and return how many keys were deleted."""
        name, is_prefix = chosen_keys(key, prefix)
        wait = self._wait(timeout)
        if not is_prefix or not (spans := around_recipes(name, None, True)):
            return await self._core.delete(name, is_prefix, wait)
        if self._has_members or await self.count(name, timeout=timeout) <= _DELETED_AT_ONCE:
            try:
                steps: list[Step] = [("delete", span, True) for span in spans]
                counts: list[int] = (await self._core.transaction([], steps, [], wait))[1]
                return sum(counts)
            except RequestError:
                if self._has_members:
                    raise
        # A backend splits a deletion that is too large for one transaction.
        return sum([await self._core.delete(span, True, wait) for span in spans])

    async def compare_and_swap(
        self,
        key: Key,
        expected: Value | Entry | None,
        value: Value | None,
        *,
        ttl: float | timedelta | None = None,
        timeout: float | timedelta | None = None,
    ) -> bool:
        """Set a key to `value` (None: delete the key) if it is as expected, and return whether it was.

        Parameters
        ----------
        key
            The key to set or to delete.
        expected
            The value that the key must have; or an `Entry`, if the key must not have been set since that
            entry was read; or None, if the key must not exist.
        value
            The new value.
        ttl
            Seconds after which the key is deleted, as for `put`.
        timeout
            Seconds.

        Examples
        --------
        >>> import asyncio
        >>> import coterie.aio
        >>> async def main():
        ...     async with coterie.aio.connect("memory:") as client:
        ...         for _ in range(2):  # only if the key is absent
        ...             print(await client.kv.compare_and_swap("seen/event-7", None, "", ttl=60))
        >>> asyncio.run(main())
        True
        False
        """
        known = None if isinstance(expected, Entry) else expected
        revision = expected.mod_revision if isinstance(expected, Entry) else None
        wait = self._wait(timeout)
        if (seconds := checked_key_ttl(ttl)) is None:
            return await self._core.compare_and_swap(key, known, revision, value, wait)
        if value is None:
            raise ConfigError("a key that is deleted cannot expire: give a value, or no ttl")
        put: Step = ("put", key, value, seconds)
        succeeded, _, _ = await self._core.transaction(
            [swap_condition(key, known, revision)], [put], [], wait
        )
        return succeeded

    def transaction(self) -> Transaction:
        """Return an empty transaction, to which conditions and steps are added before `commit`."""
        return Transaction(self._core, self._timeout)

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[object, ...]:
        if (origin := origin_of(self._core)) is not None:
            return Origin.kv, (origin,)
        return super().__reduce_ex__(protocol)  # pickling the core raises the error

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of a cluster: range() asks for its entries>"
