"""The members of a cluster, and changes of the membership."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import timedelta

from coterie._base.exports import public
from coterie._cluster.client.arguments import address as checked_address, text
from coterie._cluster.client.asyncio_cores import Core
from coterie._cluster.client.asyncio_primitives import sleep
from coterie._cluster.client.bases import Requester
from coterie._cluster.client.membership import Change, MemberName, Retries, id_among, name_leader
from coterie._cluster.client.values import MemberInfo, members_of
from coterie.exceptions import ConfigError, NotLeaderError, RequestError


@public("coterie.aio")
class Members(Requester[Core]):
    """The members of the cluster, and changes of the membership. The cluster makes one change at a time.

    A member is identified by its name, by its id, or by the `MemberInfo` that `list` returns. A change needs a leader
    and a majority. Besides the exceptions that each method lists, a change may raise the exceptions of `KeyValue`. Each
    method's `timeout` is in seconds and overrides the client's timeout.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         print([member.name async for member in client.members], (await client.members.leader()).name)
    >>> asyncio.run(main())
    ['memory'] memory
    """

    async def list(self, *, timeout: float | timedelta | None = None) -> list[MemberInfo]:
        """Return all members, as known to the member to which the client is connected."""
        return members_of(await self._core.members(self._wait(timeout)))

    async def leader(self, *, timeout: float | timedelta | None = None) -> MemberInfo | None:
        """Return the leader; None if the member to which the client is connected knows of none."""
        return next((member for member in await self.list(timeout=timeout) if member.leads), None)

    async def add(self, name: str, address: str, *, timeout: float | timedelta | None = None) -> None:
        """Add a member as an observer, which replicates all data but has no vote until `promote`.

        Parameters
        ----------
        name : str
            The name of the new member.
        address : str
            ``host:port`` where the new member already listens. Start it first, with this cluster's members as
            its `peers` and with an empty directory.
        timeout : float or timedelta, optional
            Seconds for the change.

        Raises
        ------
        RequestError
            Another change is in progress, the name is taken, or no member answers at `address`.
        """
        await self._change("add", text("name", name), checked_address("address", address), timeout=timeout)

    async def promote(self, name: MemberName, *, timeout: float | timedelta | None = None) -> None:
        """Turn an observer into a voter, as soon as its log has caught up with the leader's.

        Raises
        ------
        ConfigError
            No member has that name.
        RequestError
            The observer has not caught up in time, or another change is in progress.
        """
        await self._change("promote", name, timeout=timeout)

    async def demote(self, name: MemberName, *, timeout: float | timedelta | None = None) -> None:
        """Turn a voter into an observer. Like `remove`, raise `RequestError` if the majority would be lost."""
        await self._change("demote", name, timeout=timeout)

    async def remove(self, name: MemberName, *, timeout: float | timedelta | None = None) -> None:
        """Remove a member from the cluster, whether it runs or not. Its name can then be used again.

        If the member is the leader, it is demoted first, so an error may leave it as an observer.

        Raises
        ------
        RequestError
            The running voters would not be a majority of the remaining voters. Start or remove the stopped voters
            first.
        """
        await self._change("remove", name, timeout=timeout)

    async def transfer(self, name: MemberName, *, timeout: float | timedelta | None = None) -> None:
        """Transfer leadership to this voter, and return when it leads. Retries until `timeout` has passed."""
        await self._change("transfer", name, timeout=timeout)

    async def _change(
        self, change: Change, name: MemberName, *more: str, timeout: float | timedelta | None
    ) -> None:
        """Make a change, and retry it while there is no leader or another change is in progress."""
        wait = self._wait(timeout)
        retries = Retries(change, wait)
        while True:
            try:
                # A member that is being added has no id yet. For other changes, look up the id on every
                # attempt, because the member list may be out of date.
                known = [] if change == "add" else await self.list()
                member = name if change == "add" else id_among(known, name)
                if retries.must_demote(known, member):
                    await self._ask_leader("demote", member, wait)
                    retries.note_demotion()
                return await self._ask_leader(change, member, *more, wait)
            except (RequestError, ConfigError) as refusal:
                if retries.are_over(refusal):
                    if isinstance(refusal, NotLeaderError):
                        name_leader(refusal, await self.list())
                    raise
                await sleep(retries.interval)

    async def _ask_leader(self, change: str, *arguments: object) -> None:
        """Send a change to the leader, which alone accepts changes. The compiled client finds the leader."""
        await getattr(self._core, change)(*arguments)

    async def __aiter__(self) -> AsyncIterator[MemberInfo]:
        for member in await self.list():
            yield member

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of a cluster: list() asks for them>"
