"""What a worker of `coterie.tasks` does with a queue beyond its public methods. It needs a client for threads."""

from __future__ import annotations

import selectors
from collections.abc import Sequence
from math import inf
from typing import Any, cast

from coterie import _coterie
from coterie._cluster.client.cores import Compare, Step
from coterie._cluster.recipes.queues.backlog import Offer, StoredItem, unchanged
from coterie._cluster.recipes.queues.consumers_sync import QueueConsumer
from coterie._cluster.recipes.queues.items import mark_ended, stored_item_of
from coterie._cluster.recipes.queues.queues_sync import WorkItem, WorkQueue, consumer_of
from coterie.exceptions import OverloadedError, UnavailableError

# The most requests for items that are sent together.
_BATCH_MAX = 64
# With a second request, the round trip that takes the only item also shows that the caller can wait.
_BATCH_MIN = 2


class BatchTaker:
    """Takes several items in one round trip, for one thread.

    Batches double while the queue fills them. Otherwise they shrink, because even a request that finds no item is an entry
    in the members' log.
    """

    def __init__(self, queue: WorkQueue) -> None:
        self._queue = queue
        self._consumer = consumer_of(queue)
        self._size = _BATCH_MIN
        # The last answer, if it was that no item is free.
        self._empty: Offer | None = None
        self._replies = _coterie.ClientQueue()
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._replies.fileno(), selectors.EVENT_READ)

    def take(self, most: int, *, waits: bool) -> list[WorkItem]:
        """Return between one and `most` items. If none is free, wait for one, or raise `queue.Empty`."""
        consumer = self._consumer
        while consumer.chooser.current is consumer.chooser.members and (own_id := consumer.lease.valid_id()):
            if waits and self._empty is not None:
                consumer.watch.await_item(self._empty, inf)
                consumer.watch.wake_next()
            items, others = self._request(own_id, min(self._size, most))
            self._size = min(max(2 * len(items), _BATCH_MIN if others else self._size), _BATCH_MAX)
            self._empty = others[-1] if others and others[-1].kind == "empty" else None
            if items:
                return items
            if not waits or self._empty is None:
                break
        # `get` handles all rare cases: a new or lost lease, an outage, an item without tries, and other backends.
        item = self._queue.get(timeout=None if waits else 0)
        # This thread does not run the item. As its owner, it would be given more items on their last tries.
        consumer.in_progress.add(stored_item_of(item), self)
        return [item]

    def close(self) -> None:
        """Free the descriptors."""
        self._selector.close()

    def _request(self, own_id: str, count: int) -> tuple[list[WorkItem], list[Offer]]:
        """Return the items that some requests have taken, and the other answers. The rules are those of `get`."""
        consumer = self._consumer
        request = object()
        is_lost = True
        consumer.requests.open.add(request)
        try:
            consumer.watch.check()
            replies = self._send(own_id, count)
            consumer.watch.check()
            offers = [reply.offer for reply in replies if reply.offer is not None]
            taken = [offer.item for offer in offers if offer.kind == "taken" and offer.item is not None]
            for item in taken:
                consumer.in_progress.add(item, self)
            is_lost = any(reply.may_have_lost_item for reply in replies)
        finally:
            if is_lost:
                consumer.note_lost(request)
            consumer.requests.open.discard(request)
        return [WorkItem(consumer, item) for item in taken], [it for it in offers if it.kind != "taken"]

    def _send(self, own_id: str, count: int) -> list[_Reply]:
        """Send all requests before waiting for the first reply, so that the members sync them together."""
        consumer = self._consumer
        core = cast("_coterie.ClientCore", consumer.context.core)
        request = consumer.chooser.members.new_request(own_id, isolates=True)
        replies = [_Reply() for _ in range(count)]
        core.cork(True)
        try:
            for reply in replies:
                core.take_item(
                    consumer.keys.prefix, request, (consumer.context.timeout, self._replies, reply)
                )
        finally:
            core.cork(False)
        while count:
            self._selector.select()  # the client ends each request at its timeout
            count -= self._replies.resolve()
        return replies


class _Reply:
    """The part of a future that the compiled client calls."""

    offer: Offer | None = None
    may_have_lost_item = True

    def done(self) -> bool:
        return False

    def set_result(self, answer: Any) -> None:
        self.offer = Offer.of(answer)
        self.may_have_lost_item = False

    def set_exception(self, error: BaseException) -> None:
        self.may_have_lost_item = not isinstance(error, (OverloadedError, UnavailableError))


def take_exactly(queue: WorkQueue, item: StoredItem) -> WorkItem | None:
    """Take one particular item, wherever it stands in the queue. Return None if it has changed."""
    consumer = consumer_of(queue)
    taken = item._replace(tries=item.tries + 1, consumer=consumer.join())
    succeeded, revision = _commit(consumer, [unchanged(item)], [("put", item.key, taken.record())])
    if not succeeded:
        return None
    taken = taken._replace(revision=revision)
    consumer.in_progress.add(taken, None)
    return WorkItem(consumer, taken)


def finish_together(queue: WorkQueue, items: Sequence[WorkItem], steps: Sequence[Step]) -> bool:
    """Remove taken items, in one transaction with other steps. Do nothing and return False if one of them was lost."""
    keys = consumer_of(queue).keys
    removals = [step for item in items for step in keys.removal(stored_item_of(item))]
    return end_together(queue, items, [*steps, *removals])


def end_together(
    queue: WorkQueue, items: Sequence[WorkItem], steps: Sequence[Step], conditions: Sequence[Compare] = ()
) -> bool:
    """Run steps that remove or delay taken items. Do nothing and return False if one was lost, or a condition fails."""
    consumer = consumer_of(queue)
    stored = [*map(stored_item_of, items)]
    succeeded, revision = _commit(consumer, [*conditions, *map(unchanged, stored)], [*steps])
    if succeeded:
        for item in items:
            mark_ended(item)
        consumer.forget(stored, revision, frees_items=False)
    return succeeded


def _commit(consumer: QueueConsumer, conditions: list[Compare], steps: list[Step]) -> tuple[bool, int]:
    context = consumer.context
    succeeded, _, revision = context.core.transaction(conditions, steps, [], context.timeout)
    return succeeded, revision
