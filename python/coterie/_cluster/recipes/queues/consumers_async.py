"""A queue's consumer: how `get` takes an item, and how a try ends.

`get` repeats three steps until it has an item:

1. `join` announces the consumer, unless its lease (`ConsumerLease`) is still valid.
2. `_request` asks the queue's machine for the first free item. The request is recorded (`Requests`) until its item is
   recorded (`ItemsInProgress`). So if the call is canceled or the response is lost, the item is given back.
3. If no item is free, the caller waits (`QueueWatch`) until an event may have freed one, or the next one is due.

A consumer that has enough work needs only the second step, and receives no events.
"""

from __future__ import annotations

import contextlib
import enum
import queue
import time
import weakref
from collections.abc import Callable, Sequence
from datetime import timedelta
from math import inf
from typing import NamedTuple, TypeVar

from coterie._cluster.client.arguments import wait_timeout
from coterie._cluster.client.asyncio_primitives import owner, sleep, try_spawn
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.recipes.followers_async import Source, persist
from coterie._cluster.recipes.local_copies import Uncopied, at_fork
from coterie._cluster.recipes.queues.items import Claim, ItemsInProgress, Requests, Retries
from coterie._cluster.recipes.queues.leases_async import ConsumerLease
from coterie._cluster.recipes.queues.machines_async import DEFAULT_RETENTION, QueueMachine
from coterie._cluster.recipes.queues.messages import (
    Ahead,
    Consumed,
    Done,
    EndResult,
    Interrupted,
    NotStarted,
    Offer,
    QueueReply,
    ReadHeld,
    Retention,
    Settle,
    Take,
    TryEnd,
    TryOutcome,
    WorkerProfile,
)
from coterie._cluster.recipes.queues.new_items import queue_prefix
from coterie._cluster.recipes.queues.producers_async import check_usable
from coterie._cluster.recipes.queues.reservations_async import Reservations
from coterie._cluster.recipes.queues.watches_async import Lull, QueueWatch, announce
from coterie.exceptions import (
    CoterieError,
    LockLostError,
    OverloadedError,
    StoppedError,
    UnavailableError,
)

# Seconds between two attempts to take an item during an outage.
_RETRY_INTERVAL = 0.1
# Seconds between two checks whether the open requests have ended.
_SETTLE_INTERVAL = 0.005
# Seconds until a consumer asks again for jobs that wait for what no event tells of: other roles, or room in the store.
_RECHECK_INTERVAL = 2.0

_Item = TypeVar("_Item")

#: The arguments `tries`, `ttl` and `retry_delays` of `Client.queue`.
Settings = tuple[int, float, tuple[float, ...]]
#: One client's consumers of one queue, keyed by their settings. Each that has a profile has a key of its own.
Siblings = weakref.WeakValueDictionary[object, "QueueConsumer"]


class Role(NamedTuple):
    """What sets a worker apart from other consumers."""

    #: Its tasks and their limits. Without any, it takes every item.
    profile: WorkerProfile | None = None
    #: Whether rate limits are neither obeyed nor charged.
    ignores_rates: bool = False
    retention: Retention = DEFAULT_RETENTION


class Taken(NamedTuple):
    """The answer to a request for items."""

    claims: Sequence[Claim] = ()
    #: What holds if no further item can start.
    lull: Lull | None = None
    #: Those of the only wanted items that have ended.
    absent: Sequence[str] = ()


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
        role: Role | None = None,
    ) -> None:
        tries, ttl, delays = settings
        self.context = context
        self.name = name
        self.settings = settings
        self._role = role or Role()
        self.prefix = queue_prefix(name)
        self.retries = Retries(tries, delays)
        self._ttl = checked_ttl(ttl)
        self.siblings = siblings
        self.source = source
        # The consumers of workers that were opened from this one, and close with it. Each keeps its `base` alive.
        self._derived = weakref.WeakSet[QueueConsumer]()
        self.base: QueueConsumer | None = None
        #: Called with each reply of the machine.
        self.on_reply: Callable[[QueueReply], None] = lambda _: None
        #: Called with the tasks whose due jobs cannot start, and the reasons.
        self.on_obstacles: Callable[[dict[str, str]], None] = lambda _: None
        self._create_parts()
        if source is not None:
            at_fork(self, QueueConsumer._start_over, context.core)

    def _create_parts(self) -> None:
        """Create everything that belongs to one process and one event loop."""
        tries = self.retries.tries
        self.watch = QueueWatch(self.context, self.prefix, self)
        self.machine = QueueMachine(self.context, self.prefix, self._role.retention)
        self.requests = Requests()
        self.in_progress = ItemsInProgress(tries)
        self.lease = ConsumerLease(self.context, self.prefix, tries, self._ttl, self._role.profile)
        self.reservations = Reservations(self.machine, self._ttl)

    def derive(self, role: Role) -> QueueConsumer:
        """Return a new consumer of the same queue for a worker, which closes with this one."""
        consumer = QueueConsumer(self.context, self.name, self.settings, self.siblings, None, role)
        self.siblings[object()] = consumer
        self._derived.add(consumer)
        consumer.base = self
        return consumer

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
        self, timeout: float | timedelta | None, wrap: Callable[[QueueConsumer, Claim], _Item]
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
                    claims, lull, _ = await self.take(1, owner())
                except OUTAGES:
                    # Retry until the timeout. Otherwise a waiting `get` would fail if an item became due in an outage.
                    if self.state is State.NEW or time.monotonic() >= end:
                        raise
                    await sleep(_RETRY_INTERVAL)
                    continue
                if claims:
                    return wrap(self, claims[0])
                if lull is not None and (left := end - time.monotonic()) > 0:
                    has_waited = True
                    await self.watch.await_item(lull, left)
                if time.monotonic() >= end:
                    raise queue.Empty(f"there was no item in {self.name!r} for {wait:g} seconds")
        finally:
            self.watch.keep(self)
            if has_waited:
                self.watch.wake_next()

    async def take(self, count: int, holder: object, only: Sequence[str] | None = None) -> Taken:
        """Take up to `count` of the first free items for a thread or task, or learn that there is none."""
        while True:
            # An item may be on its last try because its previous consumer died. A consumer runs such items one at a
            # time, unless the caller already holds one and would wait for itself. A worker's thread takes for others.
            isolates = holder != owner() or not self.in_progress.has_last_try(holder)
            take = self._new_take(await self.join(), count, only, isolates=isolates)
            _, taken = await self._request((), take, holder)
            if taken.claims or taken.lull is not None:
                return taken

    async def take_next(self, ahead: Ahead, holder: object) -> Taken | None:
        """Let a member hold a request for jobs until one is enqueued. Return None if none was, for a short time."""
        consumer = await self.join()
        take = self._new_take(consumer, 0)._replace(ahead=ahead, waits=True)
        reply, taken = await self._request((), take, holder)
        return None if reply.offer is None else taken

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

    def _new_take(
        self, consumer: str, count: int, only: Sequence[str] | None = None, *, isolates: bool = True
    ) -> Take:
        role = self._role
        profile = None if consumer else role.profile  # a consumer with a lease has stored its tasks
        until = time.time() + self._ttl
        return Take(consumer, count, self.retries.tries, until, isolates, role.ignores_rates, profile, only)

    async def _request(self, ends: Sequence[TryEnd], take: Take, holder: object) -> tuple[QueueReply, Taken]:
        """Send a `Settle`, making sure that the items that it takes are either recorded as in progress or given back."""
        # A lock would be too slow. Instead, `leave` waits for every request that got past the first check below.
        request = object()
        self.requests.open.add(request)
        try:
            if not ends:
                self.watch.check()
            reply, revision = await self.machine.send(Settle(ends, take), self.watch.changed_at)
            offer = reply.offer or Offer()
            claims = [Claim(job, revision) for job in offer.taken]
            if not ends:
                self.watch.check()
            elif (
                claims and self.failure is not None
            ):  # the caller must still learn what has become of its ends
                self.note_lost(request)
                claims = []
            self.in_progress.add(claims, holder)
            for claim in () if take.consumer else claims:
                self.reservations.add(claim, take.until, self.join)
        except (OverloadedError, UnavailableError):
            raise  # the request had no effect
        except BaseException:
            if take.most or take.ahead:
                self.note_lost(request)
            raise
        finally:
            self.requests.open.discard(request)
        if offer.is_expired:
            self.lease.note_expired(take.consumer)
        self.on_reply(reply)
        return reply, Taken(claims, self._lull_after(offer, revision, take), offer.absent)

    def _lull_after(self, offer: Offer, revision: int, take: Take) -> Lull | None:
        obstacles: dict[str, str] = dict(offer.obstacles)
        if not take.consumer:  # nobody can count its jobs as running
            obstacles = {
                task: "full store" if why == "concurrency" else why for task, why in obstacles.items()
            }
        if obstacles:
            self.on_obstacles(obstacles)
        if not offer.is_empty:
            return None
        due = inf if offer.due is None else offer.due
        if not {"full store", "rate key"}.isdisjoint(obstacles.values()):
            due = min(due, time.time() + _RECHECK_INTERVAL)
        return Lull(revision, due, offer.awaits_end, "paused" in obstacles.values())

    def note_lost(self, request: object) -> None:
        """Give back, in the background, whatever a request has taken without handing it to the program."""
        self.requests.lost.add(request)
        if not self.context.core.is_closed():
            try_spawn(persist, self._return_lost_items)

    async def _return_lost_items(self) -> None:
        """Give back the items that were taken for a `get` that was canceled, or got no answer."""
        lost = self.requests.lost.copy()
        held = []
        if consumer := self.lease.id:
            # Send a transaction first, because it waits for earlier requests to be applied. A read does not.
            await self.context.core.transaction([], [("get", self.prefix, False)], [], self.context.timeout)
            held = await QueueMachine(self.context, self.prefix).ask(ReadHeld(consumer))
        # Wait for the other open requests. They may have taken items in `held` that are not yet recorded.
        await self._await_requests()
        reserved = {id for id, _ in [*self.reservations.items]}  # their revisions have changed
        for item in held:
            if item.id not in reserved and (item.id, item.revision) not in self.in_progress.items:
                end = TryEnd(item.id, item.revision, item.tries, self.retries.tries, NotStarted())
                await self.machine.send(Settle([end]))
        self.requests.lost -= lost

    async def _await_requests(self) -> None:
        """Wait until the requests that are open now have ended."""
        requests = self.requests.open.copy()
        while requests & self.requests.open:
            await sleep(_SETTLE_INTERVAL)

    # Ending a try

    async def finish(self, claim: Claim, outcome: TryOutcome) -> None:
        """Remove an item that this consumer has taken, or give it back."""
        self.watch.keep(self)
        results: Sequence[EndResult] = ()
        while not results:
            results, _ = await self.exchange([claim.end(outcome, self.retries.tries)], 0, None)
        if results[0] == "lost" and self.in_progress.are_withdrawn:
            raise StoppedError(f"the client is closed, and has given the item back to {self.name!r}")
        if results[0] == "lost":
            raise LockLostError(
                f"the item was deleted, or went to another consumer of {self.name!r} because this one was disconnected for too long",
                token=claim.revision,
            )

    async def exchange(
        self, ends: Sequence[TryEnd], count: int, holder: object, ahead: Ahead | None = None
    ) -> tuple[Sequence[EndResult], Taken]:
        """End the first of some tries, and take up to `count` items if the same write has room for that."""
        consumer = self.lease.valid_id()
        take = self._new_take(consumer, 0)
        if consumer and self.failure is None:
            take = take._replace(most=count, ahead=ahead)
        stored = ends
        if self.reservations.items:
            stored = [
                end._replace(revision=await self.reservations.stop((end.job, end.revision))) for end in ends
            ]
        reply, taken = await self._request(stored, take, holder)
        await self._forget(ends[: len(reply.ends)])
        if reply.is_unfinished and len(reply.ends) == len(ends):
            with contextlib.suppress(CoterieError):  # any later take continues the cascade
                self.on_reply((await self.machine.change(Settle()))[0])
        return reply.ends, taken

    async def _forget(self, ends: Sequence[TryEnd]) -> None:
        """Note that items are no longer in progress."""
        had_last_try = self.in_progress.remove([(end.job, end.revision) for end in ends])
        for end in ends if self.reservations.items else ():
            self.reservations.items.pop((end.job, end.revision), None)
        # Other items may have been held back for an item on its last try (see `take`). They are free now.
        if had_last_try or not {type(end.outcome) for end in ends} <= {Consumed, Done}:
            announce(self.siblings, self.machine.revision)
        if self.state is State.CLOSED:
            # Ignore a failure to delete the consumer's key, because the items themselves are finished.
            with contextlib.suppress(CoterieError):
                await self._leave_unless_draining()

    def finish_later(self, claim: Claim, outcome: TryOutcome) -> bool:
        """Call `finish` in the background, retrying until the cluster answers. Return False if the client is closed."""
        can_send = not (self.context.core.is_closed() or self.watch.is_forked)
        return can_send and try_spawn(persist, self.finish, claim, outcome)

    # Closing

    async def close(self) -> None:
        """Take no more items. If some are in progress, the last `finish` leaves the queue."""
        for consumer in [*self._derived]:
            await consumer.close()
        self.watch.stop(f"the queue {self.name!r}")
        if self.state is State.CLOSED:
            await self._leave_unless_draining()

    async def _leave_unless_draining(self) -> None:
        # An open request of another thread may be past its last check, and then hands its item to the program.
        await self._await_requests()
        if self.state is State.CLOSED:
            await self.leave()

    def may_hold_items(self) -> bool:
        """Return whether `leave` may have items to give back."""
        return bool(self.in_progress.items or self.requests.open or self.requests.lost)

    async def leave(self) -> None:
        """Give back this consumer's remaining items, without counting a try, and delete its key."""
        await self._await_requests()
        if self.requests.lost:
            await self._return_lost_items()
        for claim in [*self.in_progress.items.values()]:
            self.in_progress.are_withdrawn = True
            end = claim.end(Interrupted(), self.retries.tries)
            await self.machine.send(Settle([end._replace(revision=await self.reservations.stop(claim.key))]))
        await self.lease.release()
        self.machine.close()

    def __del__(self) -> None:
        # There is no lease if `__init__` has refused its arguments.
        if hasattr(self, "lease") and self.state is State.OPEN:
            self.lease.release_later()
