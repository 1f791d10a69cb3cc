"""What a worker of `coterie.tasks` does with a queue beyond its public methods. It needs a client for threads."""

from __future__ import annotations

import time
from collections.abc import Sequence

from coterie._cluster.recipes.queues.consumers_sync import QueueConsumer, Role, Taken
from coterie._cluster.recipes.queues.messages import EndResult, TryEnd
from coterie._cluster.recipes.queues.new_items import BATCH_MAX
from coterie._cluster.recipes.queues.queues_sync import WorkItem, WorkQueue, consumer_of, queue_of
from coterie._cluster.recipes.queues.watches_sync import Lull


def open_as(queue: WorkQueue, role: Role) -> WorkQueue:
    """Return the same queue with a consumer of its own, which takes only the jobs of its profile."""
    base = consumer_of(queue)
    consumer = QueueConsumer(base.context, base.name, base.settings, base.siblings, None, role)
    base.siblings[object()] = consumer
    base.derived.add(consumer)
    consumer.base = base
    return queue_of(consumer)


class BatchTaker:
    """Takes several items with one request, which may also end others. Two threads may use it at once."""

    def __init__(self, queue: WorkQueue) -> None:
        self._consumer = consumer_of(queue)
        # The latest answer, if it was that no further item can start.
        self._lull: Lull | None = None

    def await_item(self) -> None:
        """Wait until an item may be able to start."""
        watch = self._consumer.watch
        while (lull := self._lull) is not None and watch.is_current(lull) and time.time() < lull.due:
            watch.await_item(lull, lull.due - time.time())

    def take(self, most: int) -> list[WorkItem]:
        """Return up to `most` items that can start now."""
        return self._items_of(self._consumer.take(min(most, BATCH_MAX), self))

    def exchange(self, ends: Sequence[TryEnd], most: int) -> tuple[Sequence[EndResult], list[WorkItem]]:
        """End the first of some tries, and take up to `most` items. Return what has become of each end, and the items."""
        results, taken = self._consumer.exchange(ends, min(most, BATCH_MAX), self)
        return results, self._items_of(taken)

    def _items_of(self, taken: Taken) -> list[WorkItem]:
        self._lull = taken.lull
        return [WorkItem(self._consumer, claim) for claim in taken.claims]
