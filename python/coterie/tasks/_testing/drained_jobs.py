"""Which jobs a drain takes: all jobs of a store, or only those that the tests have enqueued."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Sequence

from coterie._base import simulated
from coterie._cluster.client.connections import origin_of
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.thread_primitives import owner
from coterie._cluster.recipes.queues.items import Claim
from coterie._cluster.recipes.queues.messages import Ahead, JobDetails, TryEnd
from coterie._cluster.recipes.queues.queues_sync import consumer_of
from coterie.tasks._program.tested_jobs import is_testing, tested_items
from coterie.tasks._store import JobStore
from coterie.tasks._worker.taking import Answer, Taker

#: A list of at least this many jobs is not read again for each job, because that would take quadratic time.
REREAD_MAX = 100
# A take names so many jobs at first, for the same reason, and at most so many.
_CHOICE_MIN, _CHOICE_MAX = 128, 1 << 15


class AllJobs(Taker):
    """All jobs of a store."""

    def __init__(self, store: JobStore, *, ignores_rates: bool) -> None:
        self.store = store
        # A job may register further tasks, so the drain takes those that it does not list, too.
        super().__init__(store.worker_queue(takes_all=True, ignores_rates=ignores_rates))

    def count(self) -> int:
        """Return the number of jobs."""
        return self.queue.qsize()

    def read_waiting(self) -> list[JobDetails]:
        """Return the jobs that wait."""
        return self.store.producer().machine.read_all(["waiting"], is_brief=True)


class TestedJobs(AllJobs):
    """The jobs that this process has enqueued in tests. The others belong to the real site."""

    def __init__(self, store: JobStore, *, ignores_rates: bool) -> None:
        super().__init__(store, ignores_rates=ignores_rates)
        self._ids = tested_items[store.prefix]
        # The jobs by priority and age. None comes before an earlier job of its line.
        self._order: list[tuple[int, int, str]] = []
        self._known: set[str] = set()
        self._line_priorities: dict[str, int] = {}
        self._numbers = itertools.count()
        self._is_empty = False

    def exchange(self, ends: Sequence[TryEnd], most: int, _ahead: Ahead | None = None) -> Answer:
        # Two requests, because an end may add a job to choose from.
        if ends:
            return super().exchange(ends, 0)
        claims = self._take() if most else ()
        self._is_empty = not claims
        return (), claims

    def may_have_jobs(self) -> bool:
        return not self._is_empty

    def look_again(self) -> None:
        self._is_empty = False

    def _take(self) -> Sequence[Claim]:
        consumer = consumer_of(self.queue)
        self._add_new_jobs()
        end = _CHOICE_MIN
        while True:
            choice = self._order[max(end - _CHOICE_MAX, 0) : end]
            claims, _, absent = consumer.take(1, owner(), [id for _, _, id in choice])
            for id in absent:
                self._ids.pop(id, None)
                self._known.discard(id)
            self._order[max(end - _CHOICE_MAX, 0) : end] = [job for job in choice if job[2] in self._known]
            if claims:
                return claims
            # A take may also have added the handlers of failures.
            if self._add_new_jobs() or absent:
                continue
            if end >= len(self._order):
                return ()
            end += min(end, _CHOICE_MAX)

    def _add_new_jobs(self) -> bool:
        """Sort in the jobs that were enqueued since the last call, and return whether there are any."""
        new = [*itertools.takewhile(lambda id: id not in self._known, reversed(self._ids))][::-1]
        self._known.update(new)
        for id, job in zip(new, self.store.read_details(new), strict=True):
            priority = job.priority
            if job.line is not None:
                priority = self._line_priorities[job.line] = max(
                    priority, self._line_priorities.get(job.line, priority)
                )
            bisect.insort(self._order, (priority, next(self._numbers), id))
        return bool(new)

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
