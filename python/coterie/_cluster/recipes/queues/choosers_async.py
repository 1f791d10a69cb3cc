"""The two ways to choose a queue's next item: by the members, or by the consumer from a local copy.

The local copy is used with etcd, or if roles deny the members' commands. It emulates the members' commands with transactions.
A full store refuses those transactions, and accepts only deletions. For that case, each item has a second key, its
ticket: the consumer that deletes the ticket works on the item.
"""

from __future__ import annotations

import functools
import random
import time
from math import inf

from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.cores import Compare, Step
from coterie._cluster.client.tasks import Mutex
from coterie._cluster.client.values import Entry
from coterie._cluster.recipes.followers_async import Follower
from coterie._cluster.recipes.queues.backlog import (
    Backlog,
    Layout,
    Offer,
    StoredItem,
    is_unwritable,
    unchanged,
)
from coterie._cluster.recipes.queues.watches_async import QueueWatch
from coterie.exceptions import OverloadedError, RequestError, StoppedError

# Seconds that the local copy of the queue waits for an expected event before it rereads all keys.
_EVENT_TIMEOUT = 2.0
# Seconds after which a consumer that uses a local copy asks the members again, in case its roles have changed.
_ASK_AGAIN = 60.0


class Chooser:
    """Lets the members choose a consumer's items. While they reject such requests, it uses a local copy."""

    def __init__(self, context: Context, keys: Layout, tries: int, ttl: float) -> None:
        self.members = MemberChooser(context, keys.prefix, tries, ttl)
        #: The chooser that has answered last. Items are given back through it.
        self.current: MemberChooser | CopyChooser = self.members
        self._new_copy = functools.partial(CopyChooser, context, keys, tries, ttl)
        self._asks_again_at = inf

    async def take(self, consumer: str, watch: QueueWatch, *, isolates: bool) -> Offer:
        """Take the first free item, taking into account all changes that `watch` knows of."""
        if self.current is self.members or time.monotonic() >= self._asks_again_at:
            try:
                offer = await self.members.take(consumer, watch.freed_at, isolates=isolates)
            except (OverloadedError, StoppedError):
                raise
            except RequestError:  # also for a missing permission, because a copy needs fewer keys
                with watch.changed:  # so that concurrent callers create only one copy
                    self._asks_again_at = time.monotonic() + _ASK_AGAIN
                    if self.current is self.members:
                        self.current = self._new_copy()
            else:
                self.current = self.members
                return offer
        return await self.current.take(consumer, watch.freed_at, isolates=isolates)

    def stop(self, name: str) -> None:
        """Stop the local copy, if there is one, because the program has closed the queue."""
        if isinstance(self.current, CopyChooser):
            self.current.stop(name)


class MemberChooser:
    """Sends queue commands to the cluster's members, which choose the next item."""

    def __init__(self, context: Context, prefix: bytes, tries: int, ttl: float) -> None:
        self.core = context.core
        self.timeout = context.timeout
        self._prefix = prefix
        self._tries = tries
        self._ttl = ttl

    async def take(self, consumer: str, _revision: int, *, isolates: bool) -> Offer:
        """Take the first free item, as of `_revision` or later. `consumer` is "" if the store is too full for a lease."""
        request = self.new_request(consumer, isolates=isolates)
        return Offer.of(await self.core.take_item(self._prefix, request, self.timeout))

    def new_request(self, consumer: str, *, isolates: bool) -> tuple[str, int, int, int, bool]:
        """Return the argument of `Core.take_item` for the present time."""
        now = time.time()
        return consumer, int(now * 1e6), int((now + self._ttl) * 1e6), min(self._tries, 1 << 63), isolates

    async def give_back(self, item: StoredItem, *, has_failed: bool) -> int | None:
        """Store an item's new header, and return the revision; None if the item has changed since `item.revision`."""
        succeeded, _, revision = await self.core.return_item(
            self._prefix, item.name, item.revision, item.header(), has_failed, self.timeout
        )
        return revision if succeeded else None

    async def held(self, consumer: str) -> list[Entry]:
        """Return a consumer's items once this client's earlier requests are applied. Values may be left out."""
        entries, *_ = await self.core.held_items(self._prefix, consumer, self.timeout)
        return [Entry(*entry) for entry in entries]


class CopyChooser(Follower):
    """Has the methods of `MemberChooser`, and chooses from a copy of the queue."""

    def __init__(self, context: Context, keys: Layout, tries: int, ttl: float) -> None:
        self._backlog = Backlog(keys.live)
        self._taking = Mutex()
        super().__init__(context, keys.live, self._backlog)
        self._keys = keys
        self._tries = tries
        self._ttl = ttl
        # The revision of the last item that this consumer has taken.
        self._taken_at = 0

    async def take(self, consumer: str, revision: int, *, isolates: bool) -> Offer:
        """As `MemberChooser.take`."""
        # Allow one caller at a time, because concurrent callers would all try the same item.
        async with self._taking:
            if not self.has_started():
                await self.follow()
            revision = max(revision, self._taken_at)
            await self.wait_until(lambda: self.revision >= revision, _EVENT_TIMEOUT)
            await self.wait(revision)
            choices = 1
            while True:
                with self.changed:
                    last_try = self._tries if isolates else None
                    items = self._backlog.first_free(choices, time.time(), consumer, last_try)
                    if not items:
                        return Offer("empty", None, self._backlog.next_due(), self.revision)
                if offer := await self._claim(random.choice(items), consumer):  # noqa: S311 - not used for security
                    return offer
                # Choose among more items next time, so that competing consumers do not all try the same one.
                choices = 2 * len(self._backlog.consumers) or 1

    async def give_back(self, item: StoredItem, *, has_failed: bool) -> int | None:
        """As `MemberChooser.give_back`."""
        steps: list[Step] = [("put", item.key, item.record())]
        if has_failed:
            steps = [*self._keys.removal(item), ("put", self._keys.failed + item.name, item.record())]
        try:
            succeeded, _, revision = await self.core.transaction([unchanged(item)], steps, [], self.timeout)
        except RequestError as error:
            if not is_unwritable(item, error):
                raise
            self._remember(item._replace(consumer="", due=inf) if has_failed else item)
            return item.revision
        return revision if succeeded else None

    async def held(self, consumer: str) -> list[Entry]:
        """As `MemberChooser.held`."""
        # Send a transaction first, because it waits for earlier requests to be applied. A read does not.
        await self.core.transaction([], [("get", self.prefix, False)], [], self.timeout)
        entries = await self.kv.range(self._keys.items)
        return [entry for entry in entries if StoredItem.of(entry).consumer == consumer != ""]

    async def _claim(self, item: StoredItem, consumer: str) -> Offer | None:
        """Try to take an item. Return None if a rival has it."""
        if item.tries >= self._tries:
            return Offer("exhausted", item, inf, item.revision)
        if not consumer:
            return await self._claim_ticket(item)
        taken = item._replace(tries=item.tries + 1, consumer=consumer)
        key = self._keys.consumer(consumer)
        # Require the consumer's key. If it were missing, other consumers would treat the item as free at once.
        checks: list[Compare] = [unchanged(item), ("version", ">", key, False, 0)]
        write: Step = "put", item.key, taken.record()
        read: Step = "get", key, False
        try:
            succeeded, results, revision = await self.core.transaction(checks, [write], [read], self.timeout)
        except RequestError as error:
            if not is_unwritable(item, error):
                raise
            return await self._claim_ticket(item)
        if succeeded:
            self._taken_at = revision
            return Offer("taken", taken._replace(revision=revision), inf, revision)
        if not results[0]:
            return Offer("expired", None, inf, revision)
        await self._await_change(item)
        return None

    async def _claim_ticket(self, item: StoredItem) -> Offer | None:
        """Try to take an item by deleting its ticket, which even a full store allows."""
        steps = self._keys.removal(item)[1:]  # deletes only the ticket
        succeeded, results, revision = await self.core.transaction([unchanged(item)], steps, [], self.timeout)
        if not succeeded:
            await self._await_change(item)
            return None
        is_ours = results[0] or item.key in self._backlog.without_ticket
        self._backlog.without_ticket.add(item.key)
        # If another consumer took the ticket, there is no way to tell whether that consumer is still alive,
        # so retry later. The random jitter keeps the remaining consumers from all retrying at the same time.
        due = inf if is_ours else time.time() + self._ttl * (1 + random.random())  # noqa: S311 - not used for security
        item = item._replace(consumer="", due=due)
        self._remember(item)
        return Offer("taken", item._replace(tries=item.tries + 1), inf, revision) if is_ours else None

    def _remember(self, item: StoredItem) -> None:
        """Record a state that cannot be stored. The local copy keeps it until the stored item changes."""
        with self.changed:
            if (known := self._backlog.items.get(item.key)) is not None and known.revision <= item.revision:
                self._backlog.store(item)

    async def _await_change(self, item: StoredItem) -> None:
        await self.wait_until(lambda: self._backlog.items.get(item.key) is not item, _EVENT_TIMEOUT)
        self.check()
