"""Leader elections."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from datetime import timedelta

from coterie._base.exports import public
from coterie._base.templates import alters_data
from coterie._cluster.client.arguments import wait_timeout
from coterie._cluster.client.asyncio_cores import Core, Hold
from coterie._cluster.client.asyncio_primitives import first_revision, owner
from coterie._cluster.client.bases import BaseElection
from coterie._cluster.client.holds import lost_error, shown
from coterie._cluster.client.kept import keep_alive, let_go
from coterie._cluster.client.locks_async import Lost
from coterie._cluster.client.values import Leader, Value, leader_of
from coterie._cluster.client.watches_async import Watch
from coterie.exceptions import UnavailableError, _LockUnansweredError


@public("coterie.aio")
class Election(BaseElection[Core, Hold]):
    """A leader election: a cluster-wide lock whose holder publishes a value about itself.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         election = client.election("primary")
    ...         term = await election.campaign("host-1")
    ...         print((await election.leader()).value)
    ...         await election.resign()
    ...         print(await election.leader())
    >>> asyncio.run(main())
    b'host-1'
    None
    """

    _owner = staticmethod(owner)

    @property
    def lost(self) -> Lost:
        """An event that is set when the leadership is lost."""
        return Lost(self._leading())

    @alters_data
    async def campaign(self, value: Value = b"", *, timeout: float | timedelta | None = None) -> int | None:
        """Wait until this candidate is elected, and return its term; None if `timeout` has passed first.

        Parameters
        ----------
        value
            The leader's description of itself, such as its address. Others read it as `Leader.value`.
        timeout
            Seconds to wait; None: no limit.
            A canceled task gives up its place in the queue.
        """
        # If this object is already the leader, a second campaign would wait forever for it to resign.
        if self._holds.is_held():
            raise RuntimeError(f"this object is already the leader of {shown(self._name)}")
        wait = wait_timeout(timeout)
        hold = None
        with contextlib.suppress(_LockUnansweredError):
            hold = await self._core.acquire(
                self._name, value, self._ttl, wait, self._timeout, lock_kind="election"
            )
        if hold is None:
            return None
        self._holds.add(owner(), hold)
        keep_alive(hold, self._core, self)
        return hold.token

    @alters_data
    async def resign(self) -> None:
        """Give up the leadership, so that the next candidate in the queue is elected.

        Raises
        ------
        LockLostError
            If the leadership was lost already.
        """
        hold = self._leading()
        # Forget the leadership before sending the request, so that this object stops leading even if no member answers.
        self._holds.take(owner())
        let_go(hold)
        if await hold.release(self._timeout) is False:
            raise lost_error(self._name, hold.token)

    async def leader(self, *, timeout: float | timedelta | None = None) -> Leader | None:
        """Return the present leader; None when there is none."""
        return leader_of(await self._core.holder(self._name, self._wait(timeout)))

    async def observe(self) -> AsyncIterator[Leader | None]:
        """Yield the present leader, and then the new leader after each change; None while there is none.

        Leaders of very short terms may be skipped. An outage is waited out. The watch ends when the iterator is
        closed or discarded.
        """
        # The watch begins before the first read, so that no change falls between the two.
        start = first_revision(self._core, None, self._timeout)
        async with Watch(self._core.watch_queue(self._name, start)) as watch:
            known = await self.leader()
            yield known
            while await watch.next_batch():
                # Read the leader again, because an event may only mean that a candidate has joined or left.
                if (leader := await self._leader_after_outage()) != known:
                    known = leader
                    yield leader

    async def _leader_after_outage(self) -> Leader | None:
        while True:
            # The loop needs no pause, because each failed read has already waited for the client's timeout.
            with contextlib.suppress(UnavailableError):
                return await self.leader()
