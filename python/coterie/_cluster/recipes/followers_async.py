"""Keeps local copies of keys current. `local_copies` has the parts that do not wait."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import cached_property
from typing import Any, NamedTuple, Self, TypeVarTuple, cast

from coterie._cluster.client.arguments import request_timeout
from coterie._cluster.client.asyncio_cores import Core, WatchCore
from coterie._cluster.client.asyncio_primitives import Condition, sleep, spawn
from coterie._cluster.client.connections import Connection, origin_of
from coterie._cluster.client.contexts_async import BaseClient, context_of
from coterie._cluster.client.cores import OUTAGES, STEPS_MAX
from coterie._cluster.client.keyvalue_async import KeyValue
from coterie._cluster.client.values import RawEvent
from coterie._cluster.recipes import local_copies
from coterie._cluster.recipes.local_copies import Linger, LocalCopy, ReplaceableWatch, all_copies
from coterie.exceptions import (
    AuthError,
    CompactedError,
    CoterieError,
    OverloadedError,
    StoppedError,
    UnavailableError,
)

# Seconds to wait for a revision's event before rereading the keys. No event comes if only unwatched keys changed.
_SOON = 0.02
# Seconds between two attempts to reread the keys in an outage.
_RETRY_INTERVAL = 0.1
# Seconds that a closing client waits for local copies to save their state. It waits longer if they make progress.
_FLUSH_TIMEOUT = 2.0
# Seconds for which a reader collects events that nobody needs.
_EVENT_DELAY = 0.02

_Ts = TypeVarTuple("_Ts")


class Source(NamedTuple):
    """How another process opens a queue, a shared object or a counter."""

    client: BaseClient
    #: A function that opens the object by calling a method of the given client.
    opener: Callable[[BaseClient], Any]
    #: An id that is the same in all pickles of one shared object.
    token: bytes = b""

    def if_portable(self) -> Source | None:
        """Return this source; None if its client can neither be used in another process nor be reopened."""
        return self if isinstance(context_of(self.client).core, Connection) else None

    def __reduce_ex__(self, _protocol: object) -> tuple[object, ...]:
        if origin_of(context_of(self.client).core) is None:
            raise TypeError(
                "an object of a memory: client cannot be copied or pickled; in another process, connect again"
            )
        return Source, (*self,)


async def persist(request: Callable[[*_Ts], Awaitable[None]], *arguments: *_Ts) -> None:
    """Retry a request until the cluster answers it, or the client is closed."""
    while True:
        with contextlib.suppress(*OUTAGES):
            return await request(*arguments)
        await sleep(_RETRY_INTERVAL)


async def delete_each(kv: KeyValue, keys: list[bytes]) -> None:
    """Delete keys in as few transactions as possible."""
    for at in range(0, len(keys), STEPS_MAX):
        transaction = kv.transaction()
        for key in keys[at : at + STEPS_MAX]:
            transaction.delete(key)
        await transaction.commit()


class Closing:
    """Makes ``async with`` call `close` at the end of the block."""

    close: Callable[[], Awaitable[None]]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class EventDelay:
    """Lets an event reader rest while nobody needs its events, because waking it for each costs as much as a request."""

    def __init__(self) -> None:
        self.is_allowed = False
        self._ended = Condition()

    def allow(self, is_allowed: bool) -> None:
        """Allow the next delay, or end the present one."""
        if is_allowed != self.is_allowed:
            with self._ended:
                self.is_allowed = is_allowed
                self._ended.notify_all()

    async def take(self) -> None:
        """Wait until the delay is over."""
        with self._ended:
            await self._ended.wait_for(lambda: not self.is_allowed, _EVENT_DELAY)
            self.is_allowed = False


class Follower(LocalCopy):
    """Follows the changes of all keys with a prefix, in the background."""

    core: Core
    kv: KeyValue
    changed: Condition
    _condition_type = Condition

    @cached_property
    def event_delay(self) -> EventDelay:
        """The delay of this copy's event reader."""
        return EventDelay()

    async def _read(self) -> None:
        """Read all keys, and install them."""
        self._take_entries(await self.kv.range(self.prefix))

    async def flush(self) -> None:
        """Store state that exists only in this process, because its client is about to close."""

    async def wait_until(self, holds: Callable[[], bool], timeout: float | None) -> bool:
        """Wait until `holds()` is true or the copy stops; return False after `timeout`."""
        self.event_delay.allow(False)
        with self.changed:
            return await self.changed.wait_for(lambda: holds() or self.failure is not None, timeout)

    async def follow(self) -> Self:
        """Read all keys, and start following their changes."""
        await self._read()
        # Start the watch just after the revision that was read, so that no change is missed or applied twice.
        watch = ReplaceableWatch(self.core.watch(self.prefix, True, self.revision + 1, False))
        self.watch = watch
        # Pass a weak reference, so that an unused copy is garbage-collected, which closes its watch.
        delay = self.event_delay

        def end() -> None:
            watch.close()
            delay.allow(False)

        spawn(_apply_events, weakref.ref(self), watch, self.linger, self.lingers, delay, end=end)
        weakref.finalize(self, watch.close).atexit = False
        self._register()
        return self

    async def follow_again(self) -> None:
        """Start over, because the history that the watch needs was discarded. Retry during an outage."""
        while self.failure is None:
            try:
                await self.follow()
            except CoterieError as error:
                if _is_unreachable(error):
                    await sleep(_RETRY_INTERVAL)
                    continue
                self.fail(error)
            return

    async def handle(self, batch: list[RawEvent] | None, failure: CoterieError | None) -> bool:
        """Handle the watch's next batch or its error, and return whether to wait for more events."""
        if batch:
            self._take_batch(batch)
        elif _is_unreachable(failure):
            await sleep(_RETRY_INTERVAL)
        elif isinstance(failure, CompactedError):
            # `follow_again` starts another reader with a new watch, so this reader ends.
            await self.follow_again()
            return False
        elif failure is None and not self.core.is_closed():
            # The program is exiting and has closed the watch. Waiting callers need no error.
            return False
        else:
            self.fail(failure or StoppedError("the client is closed"))
        return self.failure is None

    async def wait(self, revision: int, timeout: float | timedelta | None = None) -> None:
        """Wait until the copy contains all changes up to a revision."""
        wait = request_timeout(timeout, self.timeout)
        if not await self.wait_until(lambda: self.revision >= revision, min(wait, _SOON)):
            await self._read()  # a revision that changed only other keys produces no event
            await self.wait_until(lambda: self.revision >= revision, wait)
        self.check()
        if self.revision < revision:
            raise UnavailableError(
                f"the copy is still at revision {self.revision} after {wait:g} seconds, and has not reached revision {revision}"
            )


def _is_unreachable(error: CoterieError | None) -> bool:
    """Return whether an error says that no member answers, or that none has room for this client."""
    if isinstance(error, OverloadedError):
        return str(error.limit).startswith("clients_max")
    return isinstance(error, UnavailableError)


async def _apply_events(
    follower_of: Callable[[], Follower | None],
    watch: ReplaceableWatch,
    linger: Linger,
    lingers: bool,
    delay: EventDelay,
) -> None:
    """Apply a watch's events until the watch ends. Between events, only `linger` keeps the follower alive."""
    goes_on = True
    while goes_on:
        failure: CoterieError | None = None
        linger.end_if_due()
        try:
            if (
                batch := await cast("WatchCore", watch.core).next(local_copies.LINGER if lingers else None)
            ) == []:
                continue
        except CoterieError as error:
            batch = None
            failure = error
        follower = follower_of()
        goes_on = follower is not None and await follower.handle(batch, failure)
        del follower  # this variable must not keep the follower alive during the next wait
        if goes_on and delay.is_allowed:
            await delay.take()
    watch.close()


async def flush_all(core: Core) -> None:
    """Let a client's copies store their pending state. An unresponsive cluster causes only a short delay."""

    async def flush_one(follower: Follower) -> None:
        try:
            with contextlib.suppress(AuthError):  # a user who may only read has nothing of its own to store
                await follower.flush()
            unflushed.remove(follower)
        finally:
            with ended:
                pending.remove(follower)
                ended.notify_all()

    own = [each for each in all_copies() if isinstance(each, Follower) and each.core is core]
    dirty = [each for each in own if not each.is_forked and each.is_dirty()]
    pending = dirty.copy()
    unflushed = dirty.copy()
    ended = Condition()
    timeout = _FLUSH_TIMEOUT
    with contextlib.suppress(RuntimeError), ended:  # `spawn` fails if the program is exiting
        for follower in dirty:
            spawn(flush_one, follower)
        while not await ended.wait_for(lambda: not pending, timeout):
            if not any(each.is_progressing() for each in pending):
                break
            timeout = _RETRY_INTERVAL
    for follower in unflushed.copy():  # a late flush may still change the list
        follower.report_unflushed()
