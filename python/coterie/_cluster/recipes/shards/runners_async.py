"""One call of `Shards.run`, which joins the group again whenever its lease is lost."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import cast

from coterie._base.system.signals import WAIT_MAX
from coterie._cluster.client.asyncio_primitives import OPERATORS_WAIT, spawn
from coterie._cluster.client.leases_async import RecipeLease, open_lease
from coterie._cluster.client.values import Entry
from coterie._cluster.recipes.followers_async import Follower
from coterie._cluster.recipes.shards.calls_async import Shard, Work, current_call, log
from coterie._cluster.recipes.shards.groups import LIST, Group
from coterie._cluster.recipes.shards.sessions_async import RETRY_INTERVAL, TEMPORARY, Session

# Seconds to wait for the cluster to take the shards back. After that, the attempts go on in the background.
_LEAVE_TIMEOUT = 2.0


class Runner:
    """Runs sessions in the background, so that Ctrl-C and cancellation interrupt only a caller that waits."""

    def __init__(
        self, follower: Follower, group: Group, function: Callable[[Shard], Awaitable[object]], ttl: float
    ) -> None:
        self._follower = follower
        self._group = group
        self._work = Work(group.name, function, self.stop)
        self._ttl = ttl
        self._changed = follower.changed
        self._session: Session | None = None
        self.is_stopping = False
        self.has_left = False
        #: Why the run has stopped, unless it was asked to.
        self.error: BaseException | None = None

    def start(self, address: str, weight: float) -> None:
        """Begin to take part in the group."""

        def finish() -> None:
            with self._changed:
                self.stop()
                self.has_left = True
                self._changed.notify_all()

        async def run() -> None:
            try:
                await self._take_part(address, weight)
            except Exception as error:  # noqa: BLE001 - `Shards.run` raises it
                self.stop(error)
            finally:
                finish()

        # A thread's `end` runs when the program exits. A task's runs even if it was canceled before it began.
        spawn(run, end=self.stop if OPERATORS_WAIT else finish)

    def stop(self, error: BaseException | None = None) -> None:
        """Revoke all shards, and begin to leave the group."""
        with self._changed:
            if not self.is_stopping:
                self.is_stopping = True
                self.error = error
                if self._session is not None:
                    self._session.leave()
                self._changed.notify_all()

    async def cancel(self) -> None:
        """Stop, and cancel the coroutines that have not returned after `ttl`, or when this wait is canceled too."""
        self.stop()
        with self._changed:
            try:
                await self._changed.wait_for(lambda: OPERATORS_WAIT or not self._is_active(), self._ttl)
            finally:
                for call in self._session.calls.values() if self._session else ():
                    call.cancel()

    def _is_active(self) -> bool:
        """Return whether a function is running, or may still start."""
        return not self.is_stopping or (self._session is not None and self._session.is_working())

    def is_inside(self) -> bool:
        """Return whether the caller is one of the functions, or an asyncio task that one has started."""
        calls = [*self._session.calls.values()] if self._session else []
        return any(call is current_call.get() and not call.is_done for call in calls)

    async def wait(self) -> None:
        """Wait until the run has stopped, its functions have returned, and its shards are handed over."""
        with self._changed:
            while self._is_active():
                await self._changed.wait(min(WAIT_MAX, self._ttl))
            await self._changed.wait_for(lambda: self.has_left, _LEAVE_TIMEOUT)

    async def _take_part(self, address: str, weight: float) -> None:
        is_reported = False
        while not self.is_stopping:
            try:
                await self._store_list()
                await self._run_session(address, weight)
                is_reported = False
            except TEMPORARY as error:
                if not is_reported:
                    log.warning("cannot join the group %r; trying again: %s", self._group.name, error)
                is_reported = True
                with self._changed:
                    await self._changed.wait_for(lambda: self.is_stopping, RETRY_INTERVAL)

    async def _store_list(self) -> None:
        """Store the list of shards if the group has none, and refuse to join a group that has another."""
        if not self._group.has_list:
            key = self._group.prefix + LIST
            first = (
                self._follower.kv.transaction()
                .require(key, exists=False)
                .put(key, self._group.shards.encoded)
            )
            first.otherwise.get(key)
            if not (result := await first.commit()).succeeded:
                self._group.check_list(cast("Entry", result.results[0]).value)

    async def _run_session(self, address: str, weight: float) -> None:
        lease = await open_lease(RecipeLease, self._follower.core, self._ttl, self._follower.timeout)
        session = Session(self._follower, self._group, self._work, lease, self._ttl)
        with self._changed:
            self._session = session
            is_wanted = not self.is_stopping
        # There is no `finally`, because an event loop that cancels this task must not wait for an outage to end.
        try:
            if is_wanted:
                await session.take_part(address, weight)
        except Exception:
            await session.end()
            raise
        await session.end()
