"""A shard that this process owns, and the call of the user's function for it."""

from __future__ import annotations

import contextvars
import inspect
import logging
import time
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any, NamedTuple, cast

from coterie._base.exports import public
from coterie._cluster.client.arguments import refused
from coterie._cluster.client.asyncio_cores import Hold
from coterie._cluster.client.asyncio_primitives import Condition, cancel, is_failure, owner, spawn_daemon
from coterie._cluster.client.locks_async import Lost
from coterie._cluster.recipes.local_copies import Uncopied
from coterie._cluster.recipes.shards.lists import ShardName

log = logging.getLogger("coterie.client")

# Seconds before a function that has raised starts again. The pause doubles while the function keeps failing sooner
# than after the longest pause.
_PAUSE_MIN, _PAUSE_MAX = 1.0, 30.0
#: The call that the running code is part of.
current_call = contextvars.ContextVar["Call | None"]("coterie.shards.call", default=None)


@public("coterie.aio")
class Shard(Uncopied):
    """A shard that this process owns. `Shards.run` passes it to your function.

    Attributes
    ----------
    name : int or str
        The shard's number, or its name from the list.
    token : int
        The fencing token: greater than the token of any earlier owner of this shard.
    key : bytes
        The key in the store that names the owner. A transaction that requires this key with `token` as its
        `create_revision` takes effect only until the shard is released or taken over.
    revoked : Lost
        An event that is set when the function should return, because the shard is to move or is lost.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         shards = await client.shards("tenants", ["acme"])
    ...
    ...         async def serve(shard):
    ...             fenced = client.kv.transaction().require(shard.key, create_revision=shard.token)
    ...             result = await fenced.put(f"served/{shard.name}", "yes").commit()
    ...             print(shard.name, result.succeeded, shard.revoked.is_set())
    ...             await shards.close()
    ...
    ...         await shards.run(serve)
    >>> asyncio.run(main())
    acme True False
    """

    def __init__(self, name: ShardName, token: int, key: bytes, revoked: Lost) -> None:
        # Not `ShardName`, because the program knows which of the two its names are.
        self.name: Any = name
        self.token = token
        self.key = key
        self.revoked = revoked

    def __repr__(self) -> str:
        return (
            f"<{type(self).__name__} {self.name!r}: token={self.token}{', revoked' * self.revoked.is_set()}>"
        )


class Work(NamedTuple):
    """What the calls of one `Shards.run` have in common."""

    group: str
    function: Callable[[Shard], Awaitable[object]]
    #: Ends the run, which then raises the given error, if any.
    stop: Callable[[BaseException | None], None]


class Call:
    """Runs the function for one claim of a shard, and again after each failure until the shard is revoked."""

    def __init__(self, work: Work, hold: Hold, name: ShardName, token: int, key: bytes) -> None:
        self._work = work
        self._hold = hold
        # `Lost` uses only `is_lost` and `wait_lost`.
        self.shard = Shard(name, token, key, Lost(cast("Hold", self)))
        self.is_revoked = False
        #: Whether the function has returned for good, or will never start.
        self.is_done = False
        #: The thread or task of the function.
        self.caller: object = None
        self._revocation = Condition()
        self._revoked_at = inf

    def start(self, on_done: Callable[[], None]) -> None:
        """Begin in the background."""

        def finish() -> None:
            self.is_done = True
            on_done()

        try:
            spawn_daemon(self._repeat, f"coterie-shard-{self._work.group}-{self.shard.name}", finish)
        except RuntimeError as error:  # the process cannot start another thread
            finish()
            self._work.stop(error)

    def revoke(self) -> None:
        """Ask the function to return."""
        if not self.is_revoked:
            with self._revocation:
                self.is_revoked = True
                self._revoked_at = time.monotonic()
                self._revocation.notify_all()

    def cancel(self) -> None:
        """Revoke the shard, and cancel the function if it is a coroutine."""
        self.revoke()
        if not self.is_done and (caller := self.caller) is not None:
            self.caller = None  # a second cancellation would interrupt the function's cleanup
            cancel(caller)

    def warn_if_late(self, seconds: float) -> None:
        """Log once that the function keeps a shard that was revoked some seconds ago."""
        if not self.is_done and time.monotonic() - self._revoked_at >= seconds:
            self._revoked_at = inf
            message = "the shard %r of %r was revoked over %g seconds ago, but its function still runs; let it check shard.revoked"
            log.warning(message, self.shard.name, self._work.group, seconds)

    def is_lost(self) -> bool:
        # Ask the lease, too: after a pause of the process, the function may run before `revoke` does.
        return self.is_revoked or self._hold.is_lost()

    async def wait_lost(self, timeout: float | None) -> bool:
        with self._revocation:
            return await self._revocation.wait_for(self.is_lost, None if timeout == inf else timeout)

    async def _repeat(self) -> None:
        self.caller = owner()
        current_call.set(self)
        pause = 0.0
        while not self.is_lost():
            began = time.monotonic()
            try:
                result = await self._work.function(self.shard)
            except BaseException as error:
                if not is_failure(error):
                    if not self.is_lost():  # otherwise `cancel` is the cause
                        self._work.stop(error)
                    return
                has_lasted = time.monotonic() - began > _PAUSE_MAX
                pause = _PAUSE_MIN if has_lasted else min(max(2 * pause, _PAUSE_MIN), _PAUSE_MAX)
                sequel = "" if self.is_lost() else f"; it starts again in {pause:g} s"
                log.exception(
                    "the function of the shard %r of %r has failed%s",
                    self.shard.name,
                    self._work.group,
                    sequel,
                )
                await self.wait_lost(pause)
            else:
                if inspect.iscoroutine(result):  # nothing would run its body
                    result.close()
                    self._work.stop(refused("function", self._work.function, "one that returns no coroutine"))
                return
