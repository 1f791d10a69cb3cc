"""Barriers: processes that wait for each other. The module `arrivals` explains how they work."""

from __future__ import annotations

import functools
import json
import time
import uuid
from datetime import timedelta

from coterie._base.exports import public
from coterie._cluster.client.arguments import wait_timeout
from coterie._cluster.client.asyncio_primitives import Mutex
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.client.leases_async import RecipeLease, open_lease
from coterie._cluster.recipes.arrivals import Arrivals
from coterie._cluster.recipes.followers_async import Follower
from coterie._cluster.recipes.local_copies import Uncopied
from coterie.exceptions import LockTimeoutError, UnknownOutcomeError


@public("coterie.aio")
class ClusterBarrier(Uncopied):
    """A barrier at which processes wait for each other. Created by `coterie.aio.Client.barrier`.

    Like a `threading.Barrier`, it is reusable. A process that dies while it waits does not count.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         barrier = client.barrier("start", 1)
    ...         print(await barrier.wait(timeout=5))
    >>> asyncio.run(main())
    0
    """

    def __init__(self, context: Context, name: str, parties: int, ttl: float | timedelta) -> None:
        self._arrivals = Arrivals(name, parties)
        self._ttl = checked_ttl(ttl)
        self._follower = Follower(context, self._arrivals.prefix, self._arrivals)
        self._kv = context.kv
        self._beginning = Mutex()

    async def wait(self, *, timeout: float | timedelta | None = None) -> int:
        """Wait until all parties have arrived, and return the caller's position among them, starting at 0.

        Raises
        ------
        LockTimeoutError
            If the other parties did not arrive within `timeout` seconds. The caller no longer counts as
            waiting.
        """
        wait = wait_timeout(timeout)
        end = None if wait is None else time.monotonic() + wait
        follower = self._follower
        arrivals = self._arrivals
        async with self._beginning:
            # Start watching the barrier's keys on first use, because the constructor cannot wait for the cluster.
            if not follower.revision:
                await follower.follow()
        while True:
            lease = await open_lease(RecipeLease, follower.core, self._ttl, follower.timeout)
            me = uuid.uuid4().hex
            arrivals.positions[me] = None
            try:
                # Wait until the local copy has the new key. Otherwise the key would appear to have been deleted.
                await follower.wait(await lease.put_unique(arrivals.key(me), str(arrivals.parties)))
                if await self._is_complete(me, end):
                    return arrivals.positions[me] or 0
                # This participant's key is gone. If its lease was lost, the participant arrives again. Otherwise the
                # barrier may have opened in a part of the history that the local copy has missed.
                if not await lease.lost.wait(self._ttl):
                    raise UnknownOutcomeError(
                        f"the barrier {arrivals.name!r} may or may not have opened: its history was discarded"
                    )
            finally:
                del arrivals.positions[me]
                await lease.release()

    async def _is_complete(self, me: str, end: float | None) -> bool:
        """Wait until the group of a participant is complete; return False if the participant's key has vanished."""
        # `tried` is the group that this caller last tried to release, so that the same group is not tried again.
        tried = list[str]()
        follower = self._follower
        arrivals = self._arrivals
        while True:
            with follower.changed:
                left = None if end is None else end - time.monotonic()
                await follower.wait_until(functools.partial(arrivals.has_to_act, me, tried), left)
                follower.check()
                if arrivals.is_over(me):
                    return arrivals.positions[me] is not None
                arrivals.check_parties()
                group = arrivals.group(me)
                count = len(arrivals.waiting)
            if group and group != tried:
                tried = group if await self._open(group) else []
            # `_leave` and `_open` both require this participant's key to exist, so only one of them can succeed.
            elif end is not None and await self._leave(me):
                raise LockTimeoutError(
                    f"only {count} of {arrivals.parties} parties arrived at the barrier {arrivals.name!r} in time"
                )
            else:
                end = None  # too late to leave: the barrier opened at the last moment

    async def _open(self, group: list[str]) -> bool:
        """Release a group, if all its participants are still there. Return False if the outcome is unknown."""
        change = self._kv.transaction().put(self._follower.prefix + b"opened", json.dumps(group))
        for key in map(self._arrivals.key, group):
            change.require(key, exists=True).delete(key)
        try:
            await change.commit()
        except UnknownOutcomeError:
            return False
        return True

    async def _leave(self, me: str) -> bool:
        key = self._arrivals.key(me)
        return (await self._kv.transaction().require(key, exists=True).delete(key).commit()).succeeded

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._arrivals.name!r}, parties={self._arrivals.parties})"
