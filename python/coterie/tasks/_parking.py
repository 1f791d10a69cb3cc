"""Sets the jobs of a paused or rate-limited task aside, so that no worker takes them until they are released.

A *parked* job stays an item of the queue, so it is counted, found and canceled like any waiting job. It is due in the
year 3000, and has an entry in its task's *line*. These keys are stored beside the queue's own:

- ``parked/TASK/POSITION``: the entries of a line, which sort in the order of the queue. The value is the job's id.
  An entry may outlast its job's wait, and is then deleted by the next release.
- ``paused/TASK``: exists while a task is paused.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from math import inf
from urllib.parse import quote, unquote

from coterie._cluster.client.cores import STEPS_MAX, Compare, Step
from coterie._cluster.client.values import Entry
from coterie._cluster.connect.interface_sync import WorkItem, WorkQueue
from coterie._cluster.recipes.caches.results import size_of
from coterie._cluster.recipes.queues.backlog import PARKED, REQUEST_MAX, StoredItem, unchanged
from coterie._cluster.recipes.queues.items import stored_item_of
from coterie._cluster.recipes.queues.queues_sync import producer_of
from coterie._cluster.recipes.queues.workers import end_together
from coterie.tasks._store import JobStore
from coterie.tasks._values import decoded

# Each job of a transaction has two steps and up to two conditions. One more condition is about the pause.
_BATCH_JOBS_MAX = STEPS_MAX // 2 - 1
_BATCH_BYTES_MAX = REQUEST_MAX // 2
# How many items a search of the queue reads at once.
_PAGE = 256


class Line:
    """The parked jobs of one task."""

    def __init__(self, store: JobStore, task: str) -> None:
        self._store = store
        self._task = task
        self._prefix = store.key("parked", quote(task, safe="") + "/").encode()
        self._pause_key = store.key("paused", quote(task, safe=""))

    def pause(self) -> None:
        """Let no more jobs start."""
        self._store.client.kv.put(self._pause_key, b"")
        self.park_waiting(for_pause=True)

    def resume(self) -> None:
        """End a pause, and release all jobs. Workers park those again that exceed a rate limit."""
        self._store.client.kv.delete(self._pause_key)
        self.release()

    def is_paused(self) -> bool:
        """Return whether the task is paused."""
        return self._pause_key in self._store.client.kv

    def count_ahead(self, items: Sequence[StoredItem]) -> int:
        """Return how many of some sorted jobs would overtake no parked job."""
        first = self._store.client.kv.range(self._prefix, limit=1, keys_only=True)
        return sum(self._key_of(item) <= first[0].key for item in items) if first else len(items)

    # Parking

    def park_taken(self, queue: WorkQueue, items: Sequence[WorkItem], *, for_pause: bool) -> None:
        """Park jobs that this worker has taken, without using up a try. Those for which that fails stay taken."""
        by_key = {stored_item_of(item).key: item for item in items}
        for batch in _split_into_batches(map(stored_item_of, items)):
            steps = self._steps_to_park([item.untried() for item in batch])
            end_together(queue, [by_key[item.key] for item in batch], steps, self._guard(for_pause=for_pause))

    def park_waiting(self, *, for_pause: bool) -> None:
        """Park the jobs that are due. A batch in which a job has just changed is left to the workers that take it."""
        for batch in _split_into_batches(self._read_due_jobs()):
            conditions = [*self._guard(for_pause=for_pause), *map(unchanged, batch)]
            self._store.commit(conditions, self._steps_to_park(batch))

    def _guard(self, *, for_pause: bool) -> list[Compare]:
        """Return the condition that keeps a job from being parked for a pause after `resume` has emptied the line."""
        return [("version", ">", self._pause_key, False, 0)] if for_pause else []

    def _steps_to_park(self, items: Sequence[StoredItem]) -> list[Step]:
        self._store.reserve(sum(size_of(self._key_of(item), item.name) for item in items))
        steps: list[Step] = [("put", item.key, item._replace(due=PARKED).record()) for item in items]
        return steps + [("put", self._key_of(item), item.name) for item in items]

    def _key_of(self, item: StoredItem) -> bytes:
        rank = min(max(item.priority + 2**63, 0), 2**64 - 1)
        return b"%b%016x%016x%b" % (self._prefix, rank, item.created, item.name[-8:])

    def _read_due_jobs(self) -> Iterator[StoredItem]:
        start = b""
        while page := self._store.client.kv.range(self._store.keys.items, start=start, limit=_PAGE):
            items = map(StoredItem.of, page)
            yield from (item for item in items if _is_due(item) and task_of(item.value) == self._task)
            start = page[-1].key + b"\0"

    # Releasing

    def release(self, most: float = inf) -> int:
        """Make the first `most` jobs due, unless the task is paused. Return their number.

        The last of them keeps its entry, which stops further limited releases until a worker has taken that job. So
        workers that all see the same free turns, or that have no free slot, do not release more jobs than can start.
        """
        producer = producer_of(self._store.queue)
        is_not_paused: Compare = "version", "==", self._pause_key, False, 0
        released = 0
        while released < most and not self.is_paused():
            conditions, steps, count = self._plan_release(most - released)
            if not steps:
                break
            if producer.add([is_not_paused, *conditions], steps):
                released += count
            elif most < inf:  # another worker is using these turns
                break
        return released

    def _plan_release(self, most: float) -> tuple[list[Compare], list[Step], int]:
        """Return a transaction for the front of the line, and the number of jobs that it releases."""
        conditions: list[Compare] = []
        steps: list[Step] = []
        count = size = 0
        for entry in self._store.client.kv.range(self._prefix, limit=_BATCH_JOBS_MAX):
            item = self._item_of(entry)
            if item is not None and item.due == PARKED:
                size += len(item.value)
                if steps and size > _BATCH_BYTES_MAX:
                    break
                conditions.append(unchanged(item))
                steps.append(("put", item.key, item._replace(due=0.0).record()))
                count += 1
                if count == most:
                    break
            elif item is not None and _is_due(item) and most < inf:
                break
            conditions.append(("mod_revision", "==", entry.key, False, entry.mod_revision))
            steps.append(("delete", entry.key, False))
        return conditions, steps, count

    def _item_of(self, entry: Entry) -> StoredItem | None:
        stored = self._store.client.kv.entry(self._store.keys.items + entry.value)
        return None if stored is None else StoredItem.of(stored)


def read_paused_tasks(store: JobStore) -> tuple[set[str], int]:
    """Return the names of the paused tasks, and the revision at which they were read."""
    entries = store.client.kv.range(store.key("paused", ""), keys_only=True)
    return {unquote(entry.key.rpartition(b"/")[2]) for entry in entries}, entries.revision


def read_parked_tasks(store: JobStore) -> Iterator[str]:
    """Yield the names of the tasks that have a line, with one read for each."""
    start = b""
    while first := store.client.kv.range(store.key("parked", ""), start=start, limit=1, keys_only=True):
        line = first[0].key.rpartition(b"/")[0]
        yield unquote(line.rpartition(b"/")[2])
        start = line + b"0"  # the character after the slash


def without_paused(store: JobStore, items: list[StoredItem]) -> list[StoredItem]:
    """Return the jobs whose tasks are not paused."""
    paused, _ = read_paused_tasks(store)
    return [item for item in items if task_of(item.value) not in paused] if paused else items


def task_of(value: bytes) -> str:
    """Return the name of the task in the value of an item."""
    try:
        return str(decoded(value)["task"])
    except (ValueError, RecursionError):
        return "job"


def _is_due(item: StoredItem) -> bool:
    return not item.consumer and item.due <= time.time()


def _split_into_batches(items: Iterable[StoredItem]) -> Iterator[list[StoredItem]]:
    batch: list[StoredItem] = []
    size = 0
    for item in items:
        if batch and (len(batch) == _BATCH_JOBS_MAX or size + len(item.value) > _BATCH_BYTES_MAX):
            yield batch
            batch = []
            size = 0
        batch.append(item)
        size += len(item.value)
    if batch:
        yield batch
