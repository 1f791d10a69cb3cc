"""The public interface of shards."""

from __future__ import annotations

import inspect
import os
import socket
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from datetime import timedelta
from typing import Any, SupportsIndex

from coterie._base.exports import public
from coterie._base.types import Key, checked_weight
from coterie._cluster.client.arguments import refused, text
from coterie._cluster.client.asyncio_primitives import OPERATORS_WAIT
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.client.leases_async import NO_LEASES
from coterie._cluster.recipes.followers_async import Closing
from coterie._cluster.recipes.inherited_async import InheritedFollower
from coterie._cluster.recipes.local_copies import Uncopied
from coterie._cluster.recipes.shards.calls_async import Shard
from coterie._cluster.recipes.shards.display import group_html
from coterie._cluster.recipes.shards.groups import Group
from coterie._cluster.recipes.shards.lists import ShardList, ShardName
from coterie._cluster.recipes.shards.runners_async import Runner
from coterie._cluster.recipes.shards.termination import stopping_at_sigterm
from coterie.exceptions import CoterieError, RequestError


@public("coterie.aio")
class Shards(Uncopied, Closing):
    """A group of shards, which are spread over the processes that call `run`. Created by `coterie.aio.Client.shards`.

    Each shard has at most one owner. It moves only after its owner's function has returned, or its owner's lease has
    ended. Iterating yields the names of all shards, and a notebook shows their owners. See :doc:`/shards`.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         shards = await client.shards("orders", 24)
    ...
    ...         async def consume(shard):
    ...             if shard.name == shards.of("order:42"):
    ...                 print(shards.owner("order:42"))
    ...                 await shards.close()
    ...             await shard.revoked.wait()
    ...
    ...         await shards.run(consume, address="10.0.0.5:80")
    >>> asyncio.run(main())
    10.0.0.5:80
    """

    def __init__(self, follower: GroupFollower) -> None:
        self._follower = follower
        self._group = follower.group
        self._is_closed = False

    async def run(
        self, function: Callable[[Shard], Awaitable[object]], *, address: str | None = None, weight: float = 1
    ) -> None:
        """Join the group, and call `function` once for each shard that this process gets, all concurrently.

        This method returns after `close`, or when the client is closed. If it runs in the main thread and the program
        has no handler for SIGTERM, that signal hands the shards over, and then raises ``SystemExit(0)`` here.

        Parameters
        ----------
        function
            Takes a `Shard`, and should return soon after ``shard.revoked`` is set. If it returns earlier, this process
            keeps the shard. If it raises, the error is logged, and it starts again after a pause of 1 to 30 seconds.
        address
            What `owner` returns for this process's shards. The default is ``PID@HOST``.
        weight
            This process's share of the shards, relative to the other processes.

        Raises
        ------
        ConfigError
            If the group has another list of shards.
        StoppedError
            If the group was deleted, or the cluster was restored from a backup.
        """
        _check_function(function)
        address = f"{os.getpid()}@{socket.gethostname()}" if address is None else text("address", address)
        weight = checked_weight(address, weight)
        runner = self._follower.new_runner(function)
        with stopping_at_sigterm(runner.stop, is_in_loop=not OPERATORS_WAIT):
            try:
                runner.start(address, weight)
                await runner.wait()
            except BaseException:
                try:
                    await runner.cancel()
                finally:
                    await runner.wait()
                raise
        if runner.error is not None:
            raise runner.error

    def of(self, key: Key) -> Any:
        """Return the name of the shard to which a key belongs, without a request.

        A key is a str, bytes, int or UUID, and ``7`` is the same key as ``"7"``. The name of a shard belongs to that
        shard. Other keys are spread evenly by a hash.
        """
        if not self._is_closed:  # the functions that are finishing may still ask
            self._follower.check()
        shards = self._group.shards
        return shards.names[shards.positions[shards.text_of(key)]]

    def owner(self, key: Key) -> str | None:
        """Return the `address` of the process that owns a key's shard, without a request; None if it has no owner.

        The answer follows the cluster within milliseconds, and does not change during an outage.
        """
        self._follower.check()
        owner = self._group.owner(self._group.shards.text_of(key))
        return None if owner is None else owner.address

    async def close(self) -> None:
        """Revoke this process's shards, hand each over when its function has returned, and stop following the group.

        If a shard's function calls this method, it does not wait. It is safe to call this method twice.
        """
        self._is_closed = self._is_closed or self._follower.failure is None
        try:
            await self._follower.flush()
        finally:
            self._follower.stop(f"the group {self._group.name!r}")

    def __iter__(self) -> Iterator[Any]:
        return iter(self._group.shards.names)

    def __len__(self) -> int:
        return len(self._group.shards.names)

    def __repr__(self) -> str:
        with self._follower.changed:
            state = f"processes={len(self._group.participants)}, unowned={len(self._group.holdings()[None])}"
        state = state if self._follower.failure is None else "stopped"
        return f"<{type(self).__name__} {self._group.name!r}: shards={len(self)}, {state}>"

    def _repr_html_(self) -> str | None:
        with self._follower.changed:
            return None if self._follower.failure else group_html(f"Shards {self._group.name!r}", self._group)


class GroupFollower(InheritedFollower):
    """Follows the keys of a group, and stops its runs when the client closes."""

    def __init__(
        self, context: Context, name: str, shards: SupportsIndex | Iterable[ShardName], ttl: float | timedelta
    ) -> None:
        self.group = Group(name, ShardList(shards))
        self.ttl = checked_ttl(ttl)
        if not context.capabilities.has_leases:
            raise RequestError(NO_LEASES)
        super().__init__(context, self.group.prefix, self.group)
        self._runners: list[Runner] = []
        self._flush_until = 0.0

    def new_runner(self, function: Callable[[Shard], Awaitable[object]]) -> Runner:
        self.check()  # in a forked child, this waits, and so must not hold the lock
        with self.changed:
            self.check()
            runner = Runner(self, self.group, function, self.ttl)
            self._runners = [*(each for each in self._runners if not each.has_left), runner]
            return runner

    def fail(self, failure: CoterieError) -> None:
        with self.changed:
            super().fail(failure)
            if self.is_inherited():
                self._runners = []  # they run only in the parent
            for runner in self._runners:
                runner.stop(failure)

    def is_dirty(self) -> bool:
        return not all(runner.has_left for runner in self._runners)

    async def flush(self) -> None:
        runners = self._runners
        self._flush_until = time.monotonic() + self.ttl
        for runner in runners:
            runner.stop()
        if not any(runner.is_inside() for runner in runners):
            for runner in runners:
                await runner.wait()

    def is_progressing(self) -> bool:
        # Closing the client ends the lease, so wait for the functions as long as the others would for a silent process.
        return time.monotonic() < self._flush_until


def _check_function(function: object) -> None:
    """Refuse a function whose body would not run when it is called."""
    bodies = function, type(function).__call__
    if (
        not callable(function)
        or any(map(inspect.isgeneratorfunction, bodies))
        or any(map(inspect.isasyncgenfunction, bodies))
    ):
        raise refused("function", function, "a function without `yield` that takes a shard")
    # Only the call of a lambda tells what it returns.
    is_lambda = getattr(function, "__name__", "") == "<lambda>"
    if not is_lambda and any(map(inspect.iscoroutinefunction, bodies)) is OPERATORS_WAIT:
        plain = "a plain function; for a coroutine function, use an asyncio client"
        coroutine = "a coroutine function; for a plain function, use a synchronous client"
        raise refused("function", function, plain if OPERATORS_WAIT else coroutine)
