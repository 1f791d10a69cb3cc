"""Keys that vanish with their owner."""

from __future__ import annotations

import contextlib
import uuid
from datetime import timedelta
from typing import Self, TypeVar

from coterie._base.exports import public
from coterie._base.templates import alters_data
from coterie._cluster.client.asyncio_cores import Core, Hold
from coterie._cluster.client.bases import BaseLease
from coterie._cluster.client.holds import checked_ttl, lost_error
from coterie._cluster.client.kept import keep_alive, let_go
from coterie._cluster.client.locks_async import Lost
from coterie._cluster.client.values import Key, Value
from coterie.exceptions import RequestError, UnavailableError, _LockUnansweredError, _refusal_of

_L = TypeVar("_L", bound="KeyLease")

NO_LEASES = "keys that vanish with their owner exist only in Coterie's members and in etcd: connect to coterie://, local: or etcd://"


@public("coterie.aio")
class KeyLease(BaseLease[Core, Hold]):
    """Sets keys that vanish with this process, as ZooKeeper's ephemeral nodes do. Made by `coterie.aio.Client.lease`.

    The keys are deleted when the lease is released, when the client is closed, or when the process dies: the
    cluster notices that within milliseconds if it sees the connection close, and otherwise after `ttl`.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         async with await client.lease(10) as lease:
    ...             _ = await lease.put("hosts/a", "up")
    ...             print(await client.kv.get("hosts/a"))
    ...         print(await client.kv.get("hosts/a"))
    >>> asyncio.run(main())
    b'up'
    None
    """

    @property
    def lost(self) -> Lost:
        """An event that is set when the lease, and therefore its keys, are lost; see `Lock.lost`."""
        return Lost(self._hold)

    async def put(self, key: Key, value: Value, *, timeout: float | timedelta | None = None) -> int:
        """Set a key until the lease ends, and return the revision of this change.

        Raises
        ------
        LockLostError
            If the lease is lost. Open another one to set the keys again.
        StoppedError
            In a forked child: the lease stays with the parent.
        """
        self._check_process()
        if self._hold.is_lost():
            raise lost_error(self._name, self._hold.token)
        try:
            revision = await self._core.put(key, value, self._hold.lease, self._wait(timeout))
        except RequestError as error:
            if _refusal_of(error) == "lease_not_found":  # although no renewal has reported that yet
                raise lost_error(self._name, self._hold.token) from None
            raise
        self._revisions[key] = revision
        return revision

    @alters_data
    async def release(self) -> None:
        """Delete the keys, except those that somebody else has set since."""
        self._check_process()
        # Delete the keys explicitly, because releasing `_hold` does not end its lease: other locks may share the lease.
        for key, revision in [*self._revisions.items()]:
            if revision is None:
                await self._core.delete(key, False, self._timeout)
            else:
                await self._core.compare_and_swap(key, None, revision, None, self._timeout)
            # Forget the key only after it is deleted, so that a failed release can be retried.
            self._revisions.pop(key, None)
        let_go(self._hold)
        await self._hold.release(self._timeout)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.release()


class RecipeLease(KeyLease):
    """A lease with the extra methods that recipes need."""

    @property
    def hold(self) -> Hold:
        """The lock that keeps the lease alive."""
        return self._hold

    async def put_unique(self, key: Key, value: Value) -> int:
        """Set a key that nobody else sets. `release` deletes it even if this call fails or is interrupted."""
        self._revisions[key] = None
        return await self.put(key, value)


async def open_lease(
    kind: type[_L], core: Core, ttl: float | timedelta, timeout: float, *, outlasts_outages: bool = False
) -> _L:
    """Return a new lease.

    Unless `outlasts_outages` is set, the lease is given up as soon as the members may have ended it.
    """
    # Acquire a lock with a unique name. The lock keeps the lease alive, and reports if the lease is lost.
    name = f"coterie/lease/{uuid.uuid4().hex}"
    lock_kind = "lease" if outlasts_outages else "lock"
    hold = None
    with contextlib.suppress(_LockUnansweredError):
        hold = await core.acquire(name, b"", checked_ttl(ttl), timeout, timeout, lock_kind=lock_kind)
    if hold is None:
        why = core.trouble() or "the cluster is slow"
        raise UnavailableError(f"no lease within {timeout:g} seconds: {why}")
    if not hold.lease:
        await hold.release(timeout)
        raise RequestError(NO_LEASES)
    lease = kind(core, name, hold, timeout)
    if not isinstance(lease, RecipeLease):  # that one ends with its recipe, which the program may drop
        keep_alive(hold, core, lease)
    return lease
