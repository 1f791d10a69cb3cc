"""The two places where a queue's scheduler runs: on the members, or in the consumer on a local copy of the keys.

The local copy is used with etcd, with members of an older format, or if roles deny the members' commands. It emulates
those commands with transactions. To take a job that has a line or a limit on its concurrency, the transaction also
compares and writes a *guard* key, so that it fails if the copy lacks another such take.

A full store refuses those transactions, and accepts only deletions. For that case, each item has a second key, its
ticket: the consumer that deletes the ticket works on the item.
"""

from __future__ import annotations

import contextlib
import functools
import random
import time
from collections.abc import Sequence
from math import ceil, inf

from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.cores import OUTAGES, STEPS_MAX, Compare, Finish, Step
from coterie._cluster.client.tasks import Mutex
from coterie._cluster.client.values import Entry
from coterie._cluster.recipes.followers_async import Follower
from coterie._cluster.recipes.queues.backlog import Layout, StoredItem, is_unwritable, rules_of, unchanged
from coterie._cluster.recipes.queues.scheduling import (
    Backlog,
    Chosen,
    Links,
    Offer,
    Profile,
    RateRule,
    Waits,
    finish_of,
    new_request,
    next_claim,
    remainder_of,
)
from coterie._cluster.recipes.queues.watches_async import QueueWatch
from coterie._cluster.recipes.rate_limits_async import decide
from coterie._cluster.recipes.rates import Rate
from coterie.exceptions import (
    AuthError,
    OverloadedError,
    RequestError,
    StoppedError,
    UnavailableError,
    UnknownOutcomeError,
)

#: A taken item to remove, and the keys to store with that, each with its value and its lifetime.
Done = tuple[StoredItem, Sequence[tuple[str, bytes, float]]]

# Seconds that the local copy of the queue waits for an expected event before it rereads all keys.
_EVENT_TIMEOUT = 2.0
# Seconds after which a consumer that uses a local copy asks the members again, in case its roles have changed.
_ASK_AGAIN = 60.0
# The lifetime of a guard key in seconds. It must exceed the time by which a copy can be behind.
_GUARD_TTL = 600.0
# The `due` of an item that a copy must not choose again.
_NEVER = 1e12
# An item that is done has at most five steps: two keys to keep, its outcome, and the deletion of two keys.
_DONE_MAX = STEPS_MAX // 5


class Chooser:
    """Lets the members choose a consumer's items. While they reject such requests, it uses a local copy."""

    def __init__(self, context: Context, keys: Layout, tries: int, ttl: float, profile: Profile) -> None:
        self.members = MemberChooser(context, keys.prefix, tries, ttl, profile)
        #: The chooser that has answered last. Items are given back through it.
        self.current: MemberChooser | CopyChooser = self.members
        self._new_copy = functools.partial(CopyChooser, context, keys, tries, ttl, profile)
        self._asks_again_at = inf

    async def take(self, consumer: str, count: int, watch: QueueWatch, *, isolates: bool) -> Offer:
        """Take up to `count` of the first free items, taking into account all changes that `watch` knows of."""
        if self.current is self.members or time.monotonic() >= self._asks_again_at:
            try:
                offer = await self.members.take(consumer, count, 0, isolates=isolates)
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
        return await self.current.take(consumer, count, watch.changed_at, isolates=isolates)

    async def delete_garbage(self) -> None:
        """Delete the keys that no job needs, with a take of no items. Without members, that reads the whole queue."""
        if self.current is self.members:
            try:
                await self.members.take("", 0, 0, isolates=False)
            except (OverloadedError, StoppedError):
                raise
            except RequestError:
                pass
            else:
                return
        copy = self._new_copy()
        try:
            await copy.take("", 0, 0, isolates=False)
        finally:
            copy.stop("the queue")

    def stop(self, name: str) -> None:
        """Stop the local copy, if there is one, because the program has closed the queue."""
        if isinstance(self.current, CopyChooser):
            self.current.stop(name)


class MemberChooser:
    """Sends queue commands to the cluster's members, which choose the next items."""

    def __init__(self, context: Context, prefix: bytes, tries: int, ttl: float, profile: Profile) -> None:
        self.core = context.core
        self.timeout = context.timeout
        self._prefix = prefix
        self._tries = tries
        self._ttl = ttl
        self._profile = profile
        self._without_tasks = profile._replace(stored=b"")

    async def take(self, consumer: str, count: int, _revision: int, *, isolates: bool) -> Offer:
        """Take the first free items, as of `_revision` or later. `consumer` is "" if the store is too full for a lease."""
        return await self._send([], consumer, count, isolates=isolates)

    async def exchange(self, done: Sequence[Done], consumer: str, count: int) -> Offer:
        """Remove items that are done, and take up to `count` others with the same request."""
        return await self._send([finish_of(*each) for each in done], consumer, count, isolates=True)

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

    async def _send(self, finishes: list[Finish], consumer: str, count: int, *, isolates: bool) -> Offer:
        profile = (
            self._without_tasks if consumer else self._profile
        )  # a consumer with a lease has stored its tasks
        request = new_request(consumer, count, self._tries, self._ttl, profile, isolates=isolates)
        return Offer.of(await self.core.exchange_items(self._prefix, finishes, request, self.timeout))


class CopyChooser(Follower):
    """Has the methods of `MemberChooser`, and chooses from a copy of the queue."""

    def __init__(self, context: Context, keys: Layout, tries: int, ttl: float, profile: Profile) -> None:
        self._backlog = Backlog(keys)
        self._taking = Mutex()
        super().__init__(context, keys.prefix, self._backlog)
        self._context = context
        self._keys = keys
        self._tries = tries
        self._ttl = ttl
        self._profile = profile
        # The revision of the last item that this consumer has taken.
        self._taken_at = 0

    async def take(self, consumer: str, count: int, revision: int, *, isolates: bool) -> Offer:
        """As `MemberChooser.take`."""
        # Allow one caller at a time, because concurrent callers would all try the same item.
        async with self._taking:
            if not self.has_started():
                await self.follow()
            await self._await_revision(max(revision, self._taken_at))
            await self._delete_garbage()
            return await self._take_first(consumer, count, isolates=isolates)

    async def exchange(self, done: Sequence[Done], _consumer: str, _count: int) -> Offer:
        """Remove items that are done, and take none. If one of them was lost, some others stay too."""
        finished: list[bool] = []
        revision = 0
        for at in range(0, len(done), _DONE_MAX):
            batch = done[at : at + _DONE_MAX]
            steps: list[Step] = [("put", *each) for _, kept in batch for each in kept]
            steps += [step for item, _ in batch for step in self._keys.removal(item)]
            conditions = [unchanged(item) for item, _ in batch]
            for item, kept in batch:
                job = item.name.decode()
                if kept and self._backlog.is_needed(item):
                    steps.append(("put", self._keys.outcome(job), kept[0][1]))
                elif kept:
                    conditions.append(("version", "==", self._keys.needed(job), False, 0))
            succeeded, _, revision = await self.core.transaction(conditions, steps, [], self.timeout)
            finished += [succeeded] * len(batch)
        if any(
            rules_of(item.value) for item, _ in done
        ):  # its arguments may be garbage, and no take may follow
            with contextlib.suppress(*OUTAGES):
                await self._await_revision(revision)
                await self._delete_garbage()
        return Offer(finished, revision=revision)

    async def give_back(self, item: StoredItem, *, has_failed: bool) -> int | None:
        """As `MemberChooser.give_back`."""
        steps: list[Step] = self._keys.failing(item) if has_failed else [("put", item.key, item.record())]
        try:
            succeeded, _, revision = await self.core.transaction([unchanged(item)], steps, [], self.timeout)
        except RequestError as error:
            if not is_unwritable(item, error):
                raise
            self._remember(item._replace(consumer="", due=_NEVER) if has_failed else item)
            return item.revision
        return revision if succeeded else None

    async def held(self, consumer: str) -> list[Entry]:
        """As `MemberChooser.held`."""
        # Send a transaction first, because it waits for earlier requests to be applied. A read does not.
        await self.core.transaction([], [("get", self._keys.live, False)], [], self.timeout)
        entries = [
            entry for prefix in self._keys.item_prefixes for entry in await self._read_if_allowed(prefix)
        ]
        return [entry for entry in entries if StoredItem.of(entry).consumer == consumer != ""]

    async def links(self, job: str, revision: int) -> Links:
        """Return what depends on a job, as of a revision or later."""
        await self._await_revision(revision)
        with self.changed:
            return self._backlog.links(job)

    async def _await_revision(self, revision: int) -> None:
        await self.wait_until(lambda: self.revision >= revision, _EVENT_TIMEOUT)
        await self.wait(revision)

    async def _delete_garbage(self) -> None:
        """Delete the keys that no job needs. Whoever needs one again also writes it again."""
        while True:
            with self.changed:
                keys, revision = self._backlog.garbage(), self.revision
            if not keys:
                return
            conditions: list[Compare] = [("mod_revision", "<", key, False, revision + 1) for key in keys]
            steps: list[Step] = [("delete", key, False) for key in keys]
            try:
                await self.core.transaction(conditions, steps, [], self.timeout)
            except AuthError:
                return
            await self._await_change(revision)

    async def _read(self) -> None:
        """Read the keys that the scheduler needs, and leave out results."""
        live, *others = self._keys.scheduled
        entries = await self.kv.range(live)
        for prefix in others:
            entries.extend(await self._read_if_allowed(prefix, entries.revision))
        self._take_entries(entries)

    async def _read_if_allowed(self, prefix: bytes, revision: int | None = None) -> list[Entry]:
        with contextlib.suppress(AuthError):
            return await self.kv.range(prefix, revision=revision, keys_only=prefix in self._keys.valueless)
        return []

    async def _take_first(self, consumer: str, count: int, *, isolates: bool) -> Offer:
        choices = count
        waits: Waits = {}
        unwritable: set[str] = set()
        while True:
            request = new_request(consumer, choices, self._tries, self._ttl, self._profile, isolates=isolates)
            with self.changed:
                chosen, exhausted, remainder = self._backlog.choose(request, waits)
                offer = Offer((), (), exhausted, False, self.revision, *remainder_of(remainder))
            if exhausted or not chosen:
                return offer.in_full_store(unwritable)
            batch = next_claim(chosen, count if consumer else 1, has_rivals=choices > count)
            one = batch[0]
            # Only look at the rate limit. A turn that is taken now would be lost if a rival gets the job.
            if one.rate is not None and (wait := await request_turns(self._context, one.rate, 0)):
                waits |= wait
                continue
            claimed = await self._claim(batch, consumer, offer.revision, unwritable)
            if claimed is not None:
                if not (
                    claimed.taken and one.rate and (wait := await self._charge(claimed.taken[0], one.rate))
                ):
                    return claimed._replace(obstacles=offer.obstacles)
                waits |= wait
            # Choose among more items next time, so that competing consumers do not all try the same one.
            choices = count * (2 * len(self._backlog.consumers) or 1)

    async def _charge(self, item: StoredItem, rate: RateRule) -> Waits:
        """Take the turn of a taken job. If there is none, give the job back, and return the wait."""
        try:
            if wait := await request_turns(self._context, rate, 1):
                await self.wait(await self.give_back(item.untried(), has_failed=False) or 0)
        except (OverloadedError, UnavailableError) as error:  # these would mean that no item was taken
            raise UnknownOutcomeError(f"a job was taken, but its rate limit is unknown: {error}") from error
        return wait

    async def _claim(
        self, batch: list[Chosen], consumer: str, revision: int, unwritable: set[str]
    ) -> Offer | None:
        """Try to take the result of `next_claim`, which was chosen at a revision. Return None if it no longer holds.

        If a job must wait for room in the store, its task is added to `unwritable`.
        """
        first = batch[0]
        if not consumer:
            return await self._claim_ticket(first, revision)
        taken = [each.taken_by(consumer) for each in batch]
        key = self._keys.consumer(consumer)
        guards = [] if first.line is None else [self._keys.guard("line", first.line)]
        guards += [self._keys.guard("task", first.task)] if first.has_concurrency else []
        # Require the consumer's key. If it were missing, other consumers would treat the items as free at once.
        conditions: list[Compare] = [*self._checks(batch), ("version", ">", key, False, 0)]
        compared = [*guards, self._keys.members_guard] if guards else []
        conditions += [("mod_revision", "<", guard, False, revision + 1) for guard in compared]
        writes: list[Step] = [("put", item.key, item.record()) for item in taken]
        writes += [("put", guard, b"", _GUARD_TTL) for guard in guards]
        read: Step = "get", key, False
        try:
            succeeded, results, now = await self.core.transaction(conditions, writes, [read], self.timeout)
        except RequestError as error:
            if not is_unwritable(first.item, error):
                raise
            if not first.has_concurrency:
                return await self._claim_ticket(first, revision)
            unwritable.add(first.task)
            self._remember(first.item._replace(due=time.time() + self._ttl))
            return None
        if succeeded:
            self._taken_at = now
            return Offer(taken=[item._replace(revision=now) for item in taken], revision=now)
        if not results[0]:
            return Offer(is_expired=True, revision=now)
        await self._await_change(revision)
        return None

    def _checks(self, batch: list[Chosen]) -> list[Compare]:
        """Return the conditions that items are unchanged, and that their tasks are not paused."""
        tasks = dict.fromkeys(each.task for each in batch if each.task and not each.is_chore)
        return [*(unchanged(each.item) for each in batch), *map(self._keys.is_not_paused, tasks)]

    async def _claim_ticket(self, chosen: Chosen, revision: int) -> Offer | None:
        """Try to take an item by deleting its ticket, which even a full store allows."""
        item = chosen.item
        steps = self._keys.removal(item)[1:]  # deletes only the ticket
        succeeded, results, now = await self.core.transaction(self._checks([chosen]), steps, [], self.timeout)
        if not succeeded:
            await self._await_change(revision)
            return None
        is_ours = results[0] or item.key in self._backlog.without_ticket
        self._backlog.without_ticket.add(item.key)
        # If another consumer took the ticket, there is no way to tell whether that consumer is still alive,
        # so retry later. The random jitter keeps the remaining consumers from all retrying at the same time.
        due = _NEVER if is_ours else time.time() + self._ttl * (1 + random.random())  # noqa: S311 - not used for security
        item = item._replace(consumer="", due=due)
        self._remember(item)
        return Offer(taken=[item._replace(tries=item.tries + 1)], revision=now) if is_ours else None

    def _remember(self, item: StoredItem) -> None:
        with self.changed:
            self._backlog.remember(item)

    async def _await_change(self, revision: int) -> None:
        await self.wait_until(lambda: self.revision > revision, _EVENT_TIMEOUT)
        self.check()


async def request_turns(context: Context, rule: RateRule, cost: int) -> Waits:
    """Take `cost` turns of a rate limit. Return nothing if it has room, and otherwise its key with its wait."""
    key, n, per = rule
    try:
        decision = await decide(context, key, Rate(n, per), cost)
    except (*OUTAGES, StoppedError):
        raise
    except RequestError:  # a missing permission or a full store, which need not stop other tasks
        return {key: None}
    if decision.allowed and (cost or decision.remaining):
        return {}
    return {key: ceil(1000 * (decision.retry_after or decision.reset_after))}
