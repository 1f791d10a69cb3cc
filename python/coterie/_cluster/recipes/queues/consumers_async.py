"""A queue's consumer: how `get` takes an item, and how a try ends.

`get` repeats three steps until it has an item:

1. `join` announces the consumer, unless its lease (`ConsumerLease`) is still valid.
2. `_request` asks for the first free item (`Chooser`). The request is recorded (`Requests`) until its item is
   recorded (`ItemsInProgress`). So if the call is canceled or the response is lost, the item is given back.
3. If no item is free, the caller waits (`QueueWatch`) until an event may have freed one, or the next one is due.

A consumer that has enough work needs only the second step, and receives no events.
"""

from __future__ import annotations

import contextlib
import enum
import logging
import queue
import time
import weakref
from collections.abc import Callable, Sequence
from datetime import timedelta
from math import inf
from typing import TypeVar

from coterie._cluster.client.arguments import wait_timeout
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.cores import OUTAGES, Compare
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.client.tasks import owner, sleep, try_spawn
from coterie._cluster.recipes.copies import Uncopied, at_fork
from coterie._cluster.recipes.followers_async import Source, persist
from coterie._cluster.recipes.queues.backlog import (
    CONSUMER_LOST,
    ItemEnd,
    Layout,
    Retries,
    Return,
    Rewrite,
    StoredItem,
    unchanged,
)
from coterie._cluster.recipes.queues.choosers_async import Chooser, Done
from coterie._cluster.recipes.queues.items import ItemsInProgress, Requests
from coterie._cluster.recipes.queues.leases_async import ConsumerLease
from coterie._cluster.recipes.queues.producers_async import check_usable
from coterie._cluster.recipes.queues.reservations_async import Reservations
from coterie._cluster.recipes.queues.scheduling import Offer, Profile
from coterie._cluster.recipes.queues.watches_async import QueueWatch, announce
from coterie.exceptions import (
    CoterieError,
    LockLostError,
    OverloadedError,
    RequestError,
    StoppedError,
    UnavailableError,
)

_log = logging.getLogger("coterie.client")
# Seconds between two attempts to take an item during an outage.
_RETRY_INTERVAL = 0.1
# Seconds between two checks whether the open requests have ended.
_SETTLE_INTERVAL = 0.005

_Item = TypeVar("_Item")

#: The arguments `tries`, `ttl` and `retry_delays` of `Client.queue`.
Settings = tuple[int, float, tuple[float, ...]]
#: One client's consumers of one queue, keyed by their settings. Each that has a profile has a key of its own.
Siblings = weakref.WeakValueDictionary[object, "QueueConsumer"]


class State(enum.Enum):
    """The stages of a consumer's life, in their order."""

    #: No `get` has reached the cluster, so the consumer has no watch and no lease.
    NEW = enum.auto()
    #: The consumer takes items.
    OPEN = enum.auto()
    #: It takes no more items, but keeps its lease for those in progress.
    DRAINING = enum.auto()
    #: It takes no more items, and has none in progress.
    CLOSED = enum.auto()


class QueueConsumer(Uncopied):
    """The consumer behind a `WorkQueue`."""

    def __init__(
        self,
        context: Context,
        name: str,
        settings: Settings,
        siblings: Siblings,
        source: Source | None,
        profile: Profile | None = None,
    ) -> None:
        tries, ttl, delays = settings
        self.context = context
        self.name = name
        self.settings = settings
        self._profile = profile or Profile()
        self.keys = Layout(name)
        self.retries = Retries(tries, delays)
        self._ttl = checked_ttl(ttl)
        self.siblings = siblings
        self.source = source
        #: The consumers of workers that were opened from this one, and close with it. Each keeps its `base` alive.
        self.derived = weakref.WeakSet[QueueConsumer]()
        self.base: QueueConsumer | None = None
        #: Called with each item that this consumer moves to the failures although it has not tried it.
        self.on_exhausted: Callable[[StoredItem], None] = lambda _: None
        #: Returns how such an item fails, given the reason.
        self.failure_of: Callable[[StoredItem, str], ItemEnd] = _plain_failure
        #: Called with the tasks whose due jobs cannot start, and the reasons.
        self.on_obstacles: Callable[[dict[str, str]], None] = lambda _: None
        self._create_parts()
        if source is not None:
            at_fork(self, QueueConsumer._start_over, context.core)

    def _create_parts(self) -> None:
        """Create everything that belongs to one process and one event loop."""
        tries = self.retries.tries
        self.watch = QueueWatch(self.context, self.keys, self)
        self.chooser = Chooser(self.context, self.keys, tries, self._ttl, self._profile)
        self.requests = Requests()
        self.in_progress = ItemsInProgress(tries)
        self.lease = ConsumerLease(self.context, self.keys, tries, self._ttl, self._profile.stored)
        self.reservations = Reservations(self.context, self.chooser.members, self._ttl)

    def _start_over(self) -> None:
        """Become a new consumer in a forked child or for the next event loop, unless the queue was closed."""
        was_open = self.watch.was_open if self.watch.is_forked else self.failure is None
        if was_open:
            self._create_parts()

    @property
    def failure(self) -> CoterieError | None:
        """The reason why this consumer takes no more items; None while it does."""
        return self.watch.failure

    @property
    def state(self) -> State:
        """The present stage. It is derived, because the watch can fail at any time."""
        if self.watch.failure is not None:
            return State.DRAINING if self.in_progress.items else State.CLOSED
        return State.OPEN if self.watch.has_started() else State.NEW

    # Taking an item

    async def get(
        self, timeout: float | timedelta | None, wrap: Callable[[QueueConsumer, StoredItem], _Item]
    ) -> _Item:
        """Take the next item, and return `wrap(self, item)`.

        The item is wrapped at once, because only the wrapper gives it back if this call is then interrupted.
        """
        wait = wait_timeout(timeout)
        end = inf if wait is None else time.monotonic() + wait
        check_usable(self.context)
        if self.in_progress.unconfirmed:
            self.in_progress.retry_unconfirmed(owner())
        has_waited = False
        try:
            while True:
                try:
                    offer = await self.take(1, owner())
                except OUTAGES:
                    # Retry until the timeout. Otherwise a waiting `get` would fail if an item became due in an outage.
                    if self.state is State.NEW or time.monotonic() >= end:
                        raise
                    await sleep(_RETRY_INTERVAL)
                    continue
                if offer.taken:
                    return wrap(self, offer.taken[0])
                if (left := end - time.monotonic()) > 0:
                    has_waited = True
                    await self.watch.await_item(offer, left)
                if time.monotonic() >= end:
                    raise queue.Empty(f"there was no item in {self.name!r} for {wait:g} seconds")
        finally:
            self.watch.keep(self)
            if has_waited:
                self.watch.wake_next()

    async def take(self, count: int, holder: object) -> Offer:
        """Take up to `count` of the first free items for a thread or task, or learn that there is none."""
        while True:
            offer = await self._request(await self.join(), count, holder)
            if offer.taken:
                # Items without tries stay for a later call, because an error here would lose the taken ones.
                return offer._replace(is_empty=False) if offer.exhausted else offer
            for item in offer.exhausted:
                await self._move_to_failures(item)
            if offer.is_empty and not offer.exhausted:
                return offer

    async def exchange(self, done: Sequence[Done], count: int, holder: object) -> Offer:
        """Remove items that are done. Take up to `count` others, if that needs no further request."""
        consumer = self.lease.valid_id()
        if not (count and consumer and self.failure is None):
            offer = (await self.chooser.current.exchange(done, consumer, 0))._replace(is_empty=False)
        else:
            offer = await self._request(consumer, count, holder, done)
        removed = [item for (item, _), is_removed in zip(done, offer.finished, strict=True) if is_removed]
        await self.forget(removed, offer.revision, frees_items=False)
        return offer._replace(is_empty=False) if offer.exhausted else offer

    async def join(self) -> str:
        """Announce this consumer on first use or after a lost lease. Return its id, or "" if the store is full."""
        # Avoid the lock in the usual case, because this method runs once for each item.
        if self.watch.failure is None and (consumer := self.lease.valid_id()):
            return consumer
        async with self.lease.changing:
            self.watch.check()
            if self.state is State.NEW:
                await self.watch.follow()
            return self.lease.valid_id() or await self.lease.replace()

    async def _request(self, consumer: str, count: int, holder: object, done: Sequence[Done] = ()) -> Offer:
        """Request items, making sure that they are either recorded as in progress or given back."""
        # A lock would be too slow. Instead, `leave` waits for every request that got past the first check below.
        request = object()
        self.requests.open.add(request)
        try:
            self.watch.check()
            if done:
                offer = await self.chooser.current.exchange(done, consumer, count)
            else:
                offer = await self._ask(consumer, count, holder)
            if done and self.failure is not None:  # the caller must still learn which items are removed
                self.note_lost(request)
                return offer._replace(taken=())
            self.watch.check()
            for item in offer.taken:
                self.in_progress.add(item, holder)
                if not consumer and self.chooser.current is self.chooser.members:
                    self.reservations.add(item, self.join)
        except (OverloadedError, UnavailableError):
            raise  # the request had no effect
        except BaseException:
            self.note_lost(request)
            raise
        finally:
            self.requests.open.discard(request)
        if offer.is_expired:
            self.lease.note_expired(consumer)
        if not consumer:
            offer = offer.in_full_store(task for task, why in offer.obstacles.items() if why == "concurrency")
        if offer.obstacles:
            self.on_obstacles(offer.obstacles)
        return offer

    def note_lost(self, request: object) -> None:
        """Give back, in the background, whatever a request has taken without handing it to the program."""
        self.requests.lost.add(request)
        if not self.context.core.is_closed():
            try_spawn(persist, self._return_lost_items)

    async def _ask(self, consumer: str, count: int, holder: object) -> Offer:
        # An item may be on its last try because its previous consumer died. If `isolates` is true, a consumer
        # runs such items one at a time. Set it to false if the caller already holds an item on its last try,
        # or the caller would wait for itself.
        # A worker's thread takes items for others, and so never waits for itself.
        isolates = holder != owner() or not self.in_progress.has_last_try(holder)
        return await self.chooser.take(consumer, count, self.watch, isolates=isolates)

    async def _move_to_failures(self, item: StoredItem) -> None:
        """Mark a free item that has no tries left as failed.

        Either its last consumer could not do so, or that consumer allowed more tries than this one does.
        """
        reason = CONSUMER_LOST if item.consumer else "no tries left"
        if revision := await self._store_end(item, self.failure_of(item, reason)):
            announce(self.siblings, revision)
            self.on_exhausted(item)

    async def _return_lost_items(self) -> None:
        """Give back the items that were taken for a `get` that was canceled, or got no answer."""
        lost = self.requests.lost.copy()
        held = await self.chooser.current.held(self.lease.id) if self.lease.id else []
        # Wait for the other open requests. They may have taken items in `held` that are not yet recorded.
        await self._settle()
        reserved = {key for key, _ in [*self.reservations.items]}  # their revisions have changed
        stored = {(entry.key, entry.mod_revision) for entry in held if entry.key not in reserved}
        for key, revision in stored - {*self.in_progress.items}:
            if (entry := await self.context.kv.entry(key)) is not None and entry.mod_revision == revision:
                await self.chooser.current.give_back(StoredItem.of(entry).untried(), has_failed=False)
        self.requests.lost -= lost

    async def _settle(self) -> None:
        """Wait until the requests that are open now have ended."""
        requests = self.requests.open.copy()
        while requests & self.requests.open:
            await sleep(_SETTLE_INTERVAL)

    # Ending a try

    async def finish(self, item: StoredItem, returned: ItemEnd) -> None:
        """Remove an item that this consumer has taken, or give it back."""
        self.watch.keep(self)
        stored = item
        if self.reservations.items:
            stored = item._replace(revision=await self.reservations.stop(item))
        revision = await self._store_end(stored, returned)
        succeeded = revision != 0
        await self.forget([item], revision, frees_items=returned is not None)
        if not succeeded and self.in_progress.are_withdrawn:
            raise StoppedError(f"the client is closed, and has given the item back to {self.name!r}")
        if not succeeded:
            raise LockLostError(
                f"the item was deleted, or went to another consumer of {self.name!r} because this one was disconnected for too long",
                token=item.revision,
            )

    async def _store_end(self, item: StoredItem, end: ItemEnd) -> int:
        """Store the end of a try, and return the revision; 0 if the item has changed."""
        core = self.context.core
        if isinstance(end, Rewrite):
            try:
                conditions = [unchanged(item), *end.conditions]
                succeeded, _, revision = await core.transaction(
                    conditions, end.steps, [], self.context.timeout
                )
            except (*OUTAGES, StoppedError):
                raise
            except RequestError as error:  # a full store, or a request that is too large
                if end.fallback is not None:
                    _log.warning("only a part of the end of %s is stored: %s", item.name.decode(), error)
                return await self._store_end(item, end.fallback)
            if succeeded or not end.conditions:
                return revision if succeeded else 0
            end = Return(item.untried())
        if end is not None:
            returned = end.item._replace(revision=item.revision)
            return await self.chooser.current.give_back(returned, has_failed=end.has_failed) or 0
        steps = self.keys.removal(item)
        succeeded, _, revision = await core.transaction([unchanged(item)], steps, [], self.context.timeout)
        return revision if succeeded else 0

    async def forget(self, items: Sequence[StoredItem], revision: int, *, frees_items: bool) -> None:
        """Note that items are no longer in progress, as of a revision; 0 if they were lost."""
        last_tries = [self.in_progress.remove(item) for item in items]
        for item in items if self.reservations.items else ():
            self.reservations.items.pop((item.key, item.revision), None)
        # Other items may have been held back for an item on its last try (see `_ask`). They are free now.
        if frees_items or any(last_tries):
            announce(self.siblings, revision)
        elif self._profile.stored and self.chooser.current is not self.chooser.members:
            # The copy's next choice must know the end, for which a job may wait.
            announce(self.siblings, revision, is_end=True)
        if self.state is State.CLOSED:
            # Ignore a failure to delete the consumer's key, because the items themselves are finished.
            with contextlib.suppress(CoterieError):
                await self._leave_unless_draining()

    def finish_later(self, item: StoredItem, returned: ItemEnd) -> bool:
        """Call `finish` in the background, retrying until the cluster answers. Return False if the client is closed."""
        can_send = not (self.context.core.is_closed() or self.watch.is_forked)
        return can_send and try_spawn(persist, self.finish, item, returned)

    # Discarding

    async def release_keys(self, failures: Sequence[StoredItem]) -> None:
        """Let no discarded job absorb its duplicates."""
        for item in failures:
            if item.group:
                key = self.keys.unique(item.group)
                is_owner: Compare = "value", "==", key, False, item.name
                await self.context.core.transaction(
                    [is_owner], [("delete", key, False)], [], self.context.timeout
                )

    async def delete_garbage(self) -> None:
        """Delete the outcomes that no job needs, as each take does. A worker may be idle."""
        for prefix in self.keys.needed(""), self.keys.outcome(""):
            if await self.context.kv.range(prefix, limit=1, keys_only=True):
                await self.chooser.delete_garbage()
                return

    # Closing

    async def close(self) -> None:
        """Take no more items. If some are in progress, the last `finish` leaves the queue."""
        for consumer in [*self.derived]:
            await consumer.close()
        name = f"the queue {self.name!r}"
        self.watch.stop(name)
        self.chooser.stop(name)
        if self.state is State.CLOSED:
            await self._leave_unless_draining()

    async def _leave_unless_draining(self) -> None:
        # An open request of another thread may be past its last check, and then hands its item to the program.
        await self._settle()
        if self.state is State.CLOSED:
            await self.leave()

    def may_hold_items(self) -> bool:
        """Return whether `leave` may have items to give back."""
        return bool(self.in_progress.items or self.requests.open or self.requests.lost)

    async def leave(self) -> None:
        """Give back this consumer's remaining items, without counting a try, and delete its key."""
        await self._settle()
        if self.requests.lost:
            await self._return_lost_items()
        for item in [*self.in_progress.items.values()]:
            self.in_progress.are_withdrawn = True
            revision = await self.reservations.stop(item)
            await self.chooser.current.give_back(item.untried()._replace(revision=revision), has_failed=False)
        await self.lease.release()

    def __del__(self) -> None:
        # There is no lease if `__init__` has refused its arguments.
        if hasattr(self, "lease") and self.state is State.OPEN:
            self.lease.release_later()


def _plain_failure(item: StoredItem, reason: str) -> Return:
    return Return(item.failed(reason), has_failed=True)
