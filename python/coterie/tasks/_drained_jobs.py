"""Which jobs a drain takes: all jobs of a store, or only those that the tests have enqueued."""

from __future__ import annotations

import itertools
from queue import Empty

from coterie._base import simulated
from coterie._cluster.client.connections import origin_of
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.threads import owner
from coterie._cluster.recipes.queues.messages import JobDetails
from coterie._cluster.recipes.queues.queues_sync import WorkItem, consumer_of
from coterie.tasks._store import JobStore
from coterie.tasks._tested_jobs import is_testing, tested_items

#: A list of at least this many jobs is not read again for each job, because that would take quadratic time.
REREAD_MAX = 100
# The most jobs among which one take chooses, for the same reason. Older groups of so many go before younger ones.
_CHOICE_MAX = 512


class AllJobs:
    """All jobs of a store."""

    def __init__(self, store: JobStore, *, ignores_rates: bool) -> None:
        self.store = store
        # A job may register further tasks, so the drain takes those that it does not list, too.
        self.queue = store.worker_queue(takes_all=True, ignores_rates=ignores_rates)

    def take(self) -> WorkItem | None:
        """Take the first job that is due."""
        try:
            return self.queue.get(timeout=0)
        except Empty:
            return None

    def count(self) -> int:
        """Return the number of jobs."""
        return self.queue.qsize()

    def read_waiting(self) -> list[JobDetails]:
        """Return the jobs that wait."""
        return self.store.producer().machine.read_all(["waiting"], is_brief=True)


class TestedJobs(AllJobs):
    """The jobs that this process has enqueued in tests. The others belong to the real site."""

    def take(self) -> WorkItem | None:
        consumer = consumer_of(self.queue)
        ids = tested_items[self.store.prefix]
        start = 0
        while True:
            choice = [*itertools.islice(ids, start, start + _CHOICE_MAX)]
            claims, _, absent = consumer.take(1, owner(), choice)
            for id in absent:
                ids.pop(id, None)
            if claims:
                return WorkItem(consumer, claims[0])
            # A take may also have added the handlers of failures.
            if (start := start + len(choice) - len(absent)) >= len(ids):
                return None

    def count(self) -> int:
        return len(self.read_waiting())

    def read_waiting(self) -> list[JobDetails]:
        jobs = self.store.read_details([*tested_items[self.store.prefix]])
        return [job for job in jobs if job.status == "waiting"]


def jobs_to_drain(store: JobStore, *, ignores_rates: bool) -> AllJobs:
    """Return the jobs of a store that a drain may run."""
    is_real = simulated.current.process is None and origin_of(context_of(store.client).core) is not None
    kind = TestedJobs if is_real and is_testing() else AllJobs
    return kind(store, ignores_rates=ignores_rates)
