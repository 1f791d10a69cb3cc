"""Stores a worker's schedules and rates for the dashboard and the doctor, in a thread that no job waits for."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence

from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.recipes.queues.activity import BATCH, QueueActivity
from coterie._cluster.recipes.queues.machines_sync import QueueMachine
from coterie._cluster.recipes.queues.queues_sync import WorkQueue, consumer_of
from coterie._cluster.recipes.queues.rate_records import MINUTES, SLOT, TryCounts
from coterie.exceptions import QuotaError, StoppedError, UnknownOutcomeError
from coterie.tasks._store import JobStore
from coterie.tasks._worker.periodic import PeriodicJobs
from coterie.tasks._worker.tallies import Tally
from coterie.tasks._worker.timetables import Timetable

_log = logging.getLogger("coterie.tasks")
# The seconds to wait for a request, and for the last report of a worker that stops.
_TIMEOUT = 5.0
_LAST_WAIT = 2.0
# How often a write is tried in one report, if other workers interfere.
_TRIES = 3


def has_readers(store: JobStore) -> bool:
    """Return whether the dashboard and the doctor can reach a store."""
    capabilities = context_of(store.client).capabilities
    return capabilities.has_members and not capabilities.is_in_memory


class Reporter:
    """Reports on one queue. `program` names what the worker was started with."""

    def __init__(
        self, store: JobStore, periodic: PeriodicJobs, queue: WorkQueue, program: str, *, is_burst: bool
    ) -> None:
        self._store = store
        self._lease = consumer_of(queue).lease
        context = context_of(store.client)._replace(timeout=_TIMEOUT)
        self._activity = QueueActivity(QueueMachine(context, store.prefix))
        self._timetable = Timetable(store, periodic, self._activity, program, is_burst=is_burst)
        self.tally = Tally(periodic)
        # The counts that are not stored yet, each with its monotonic time. Older ones would not be shown.
        self._pending = deque[tuple[float, dict[str, TryCounts]]](maxlen=MINUTES * 60 // SLOT)
        self._has_warned = False

    def report(self, *, is_last: bool = False) -> None:
        """Store what is new. What cannot be stored now is kept for the next call."""
        if counts := self.tally.take():
            self._pending.append((time.monotonic(), counts))
        # The worker itself reports an outage and a full store.
        with contextlib.suppress(*OUTAGES, QuotaError, StoppedError):
            with self._logging_errors():
                self._timetable.update(self._lease.id, is_forced=is_last)
            with self._logging_errors():
                self._store_rates()

    def _store_rates(self) -> None:
        if not self._pending:
            return
        offset = self._activity.now() - time.monotonic()
        if not self._activity.has_room(self._store.space.free):
            return
        tasks = sorted({task for _, counts in self._pending for task in counts})
        for start in range(0, len(tasks), BATCH):
            batch = tasks[start : start + BATCH]
            tries = {
                task: [
                    (round(at + offset, 3), counts[task]) for at, counts in self._pending if task in counts
                ]
                for task in batch
            }
            try:
                if any(self._activity.add_tries(tries) for _ in range(_TRIES)):
                    self._drop(batch)
            except UnknownOutcomeError:  # they may be stored, and must not count twice
                self._drop(batch)
                raise

    def _drop(self, tasks: Sequence[str]) -> None:
        for _, counts in self._pending:
            for task in tasks:
                counts.pop(task, None)
        self._pending = deque((part for part in self._pending if part[1]), self._pending.maxlen)

    @contextlib.contextmanager
    def _logging_errors(self) -> Iterator[None]:
        try:
            yield
        except (*OUTAGES, QuotaError, StoppedError):
            raise
        except Exception as error:  # noqa: BLE001 - jobs go on without their reports
            if not self._has_warned:
                _log.warning("the dashboard may lack the schedules and rates of %r: %s", self._store, error)
            self._has_warned = True


@contextlib.contextmanager
def reporting(reporters: Sequence[Reporter]) -> Iterator[None]:
    """Report every few seconds, and once more at the end. That one delays a worker's exit only briefly."""
    stopped = threading.Event()

    def run(reporter: Reporter) -> None:
        reporter.report()
        while not stopped.wait(SLOT):
            reporter.report()
        reporter.report(is_last=True)

    threads = [
        threading.Thread(target=run, args=[reporter], name="coterie-reporter", daemon=True)
        for reporter in reporters
    ]
    try:
        for thread in threads:
            thread.start()
        yield
    finally:
        stopped.set()
        deadline = time.monotonic() + _LAST_WAIT
        for thread in filter(threading.Thread.is_alive, threads):
            thread.join(max(deadline - time.monotonic(), 0))
