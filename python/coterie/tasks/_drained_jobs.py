"""Which jobs a drain takes: all jobs of a store, or only those that the tests have enqueued."""

from __future__ import annotations

import os
import sys
import time
from queue import Empty

from coterie._base import simulated
from coterie._base.borrowed import stdlib
from coterie._cluster.client.connections import origin_of
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.connect.interface_sync import WorkItem
from coterie._cluster.recipes.queues.backlog import StoredItem
from coterie._cluster.recipes.queues.tested import enqueue_listeners
from coterie._cluster.recipes.queues.workers import take_exactly
from coterie.tasks import _framework as framework
from coterie.tasks._store import JobStore

#: A list of at least this many jobs is not read again for each job, because that would take quadratic time.
REREAD_MAX = 100
# The keys of the items that this process has enqueued in tests.
_tested_items: set[bytes] = set()


class AllJobs:
    """All jobs of a store."""

    def __init__(self, store: JobStore) -> None:
        self.store = store
        self.queue = store.worker_queue()

    def take(self) -> WorkItem | None:
        """Take the first job that is due."""
        try:
            return self.queue.get(timeout=0)
        except Empty:
            return None

    def count(self) -> int:
        """Return the number of jobs."""
        return self.queue.qsize()

    def read(self) -> list[StoredItem]:
        """Return the jobs as they are stored."""
        return [*map(StoredItem.of, self.store.client.kv.range(self.store.keys.items))]


class TestedJobs(AllJobs):
    """The jobs that this process has enqueued in tests. The others belong to the real site."""

    def __init__(self, store: JobStore) -> None:
        super().__init__(store)
        # The jobs that are due, the first one last.
        self._due: list[StoredItem] = []

    def take(self) -> WorkItem | None:
        while True:
            if len(self._due) < REREAD_MAX:
                due = [item for item in self.read() if not item.consumer and item.due <= time.time()]
                self._due = sorted(due, reverse=True)
            if not self._due:
                return None
            if item := take_exactly(self.queue, self._due.pop()):
                return item

    def count(self) -> int:
        return len(self.read())

    def read(self) -> list[StoredItem]:
        keys = [key for key in _tested_items.copy() if key.startswith(self.store.keys.items)]
        entries = {key: self.store.client.kv.entry(key) for key in keys}
        _tested_items.difference_update(key for key, entry in entries.items() if entry is None)
        return [StoredItem.of(entry) for entry in entries.values() if entry is not None]


def jobs_to_drain(store: JobStore) -> AllJobs:
    """Return the jobs of a store that a drain may run."""
    is_real = simulated.current.process is None and origin_of(context_of(store.client).core) is not None
    return TestedJobs(store) if is_real and _is_testing() else AllJobs(store)


def _is_testing() -> bool:
    """Return whether pytest, unittest or the framework runs tests in this process."""
    if _IS_IMPORTED_UNDER_PYTEST or _is_pytest_running():
        return True
    return "unittest" in sys.modules and (stdlib.is_unittest_running() or framework.is_testing())


def _is_pytest_running() -> bool:
    # The programs that a test starts inherit the variables. Before version 8.2, pytest sets only the second.
    return "pytest" in sys.modules and ("PYTEST_VERSION" in os.environ or "PYTEST_CURRENT_TEST" in os.environ)


def _remember_if_tested(key: bytes) -> None:
    if _is_testing():
        _tested_items.add(key)


# A test may clear the environment.
_IS_IMPORTED_UNDER_PYTEST = _is_pytest_running()
enqueue_listeners.append(_remember_if_tested)
