"""What a worker of `coterie.tasks` does with a queue beyond its public methods. It needs a client for threads."""

from __future__ import annotations

import time
from collections.abc import Sequence

from coterie._cluster.recipes.queues.backlog import unchanged
from coterie._cluster.recipes.queues.consumers_sync import QueueConsumer
from coterie._cluster.recipes.queues.items import mark_ended, stored_item_of
from coterie._cluster.recipes.queues.queues_sync import WorkItem, WorkQueue, consumer_of, queue_of
from coterie._cluster.recipes.queues.scheduling import Chosen, Offer, Profile

#: The most items that one request adds, finishes or takes.
BATCH_MAX = 1024

#: An item that is done, and the keys to store when it is removed, each with its value and its lifetime.
Result = tuple[WorkItem, Sequence[tuple[str, bytes, float]]]


def open_with_profile(queue: WorkQueue, profile: Profile) -> WorkQueue:
    """Return the same queue with a consumer of its own, which takes only the jobs of its profile."""
    base = consumer_of(queue)
    consumer = QueueConsumer(base.context, base.name, base.settings, base.siblings, None, profile)
    base.siblings[object()] = consumer
    base.derived.add(consumer)
    consumer.base = base
    return queue_of(consumer)


class BatchTaker:
    """Takes several items with one request, which may also finish others. Two threads may use it at once."""

    def __init__(self, queue: WorkQueue) -> None:
        self._consumer = consumer_of(queue)
        # The latest answer, if it was that no further item can start.
        self._empty: Offer | None = None

    @property
    def takes_when_finishing(self) -> bool:
        """Whether `exchange` can take items."""
        return self._consumer.chooser.current is self._consumer.chooser.members

    def await_item(self) -> None:
        """Wait until an item may be able to start."""
        watch = self._consumer.watch
        while (offer := self._empty) is not None and watch.is_current(offer) and time.time() < offer.due:
            watch.await_item(offer, offer.due - time.time())

    def take(self, most: int) -> list[WorkItem]:
        """Return up to `most` items that can start now."""
        return self._items_of(self._consumer.take(min(most, BATCH_MAX), self))

    def exchange(self, results: Sequence[Result], most: int) -> tuple[Sequence[bool], list[WorkItem]]:
        """Remove items that are done, and take up to `most` others. Return whether each is removed, and the new ones."""
        done = [(stored_item_of(item), kept) for item, kept in results]
        offer = self._consumer.exchange(done, min(most, BATCH_MAX), self)
        for (item, _), is_removed in zip(results, offer.finished, strict=True):
            if is_removed:
                mark_ended(item)
        return offer.finished, self._items_of(offer)

    def _items_of(self, offer: Offer) -> list[WorkItem]:
        self._empty = offer if offer.is_empty else None
        return [WorkItem(self._consumer, item) for item in offer.taken]


def take_nothing(queue: WorkQueue) -> None:
    """Do what a take does besides taking: learn where the scheduler runs, and delete the keys that no job needs."""
    consumer = consumer_of(queue)
    consumer.chooser.take(consumer.join(), 0, consumer.watch, isolates=False)


def take_exactly(queue: WorkQueue, chosen: Chosen) -> WorkItem | None:
    """Take one particular item, wherever it stands in the queue. Return None if it has changed, or is paused."""
    consumer = consumer_of(queue)
    context = consumer.context
    taken = chosen.taken_by(consumer.join())
    pause = [] if chosen.is_chore else [consumer.keys.is_not_paused(chosen.task)]
    succeeded, _, revision = context.core.transaction(
        [unchanged(chosen.item), *pause], [("put", taken.key, taken.record())], [], context.timeout
    )
    if not succeeded:
        return None
    taken = taken._replace(revision=revision)
    consumer.in_progress.add(taken, None)
    return WorkItem(consumer, taken)
