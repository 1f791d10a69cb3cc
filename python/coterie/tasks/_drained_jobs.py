"""Which jobs a drain takes: all jobs of a store, or only those that the tests have enqueued."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from queue import Empty

from coterie._base import simulated
from coterie._base.borrowed import stdlib
from coterie._cluster.client.connections import origin_of
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.values import Entry
from coterie._cluster.connect.interface_sync import WorkItem
from coterie._cluster.recipes.queues.backlog import StoredItem, task_of
from coterie._cluster.recipes.queues.scheduling import Backlog, Profile, new_request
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

    def __init__(self, store: JobStore, *, ignores_rates: bool) -> None:
        self.store = store
        # A job may register further tasks, so the drain does not list those that it knows.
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

    def read(self) -> list[StoredItem]:
        """Return the jobs as they are stored."""
        return [*map(StoredItem.of, self._read_entries())]

    def _read_entries(self) -> list[Entry]:
        kv = self.store.client.kv
        return [entry for prefix in self.store.keys.item_prefixes for entry in kv.range(prefix)]


class TestedJobs(AllJobs):
    """The jobs that this process has enqueued in tests. The others belong to the real site."""

    def __init__(self, store: JobStore, *, ignores_rates: bool) -> None:
        super().__init__(store, ignores_rates=ignores_rates)
        # The jobs that may start, the first one last.
        self._due: list[StoredItem] = []

    def take(self) -> WorkItem | None:
        while True:
            if len(self._due) < REREAD_MAX:
                self._due = self._choose()[::-1]
            if not self._due:
                return None
            stored = self._due.pop()
            if item := take_exactly(self.queue, stored, self.store.keys.is_not_paused(task_of(stored.value))):
                return item

    def count(self) -> int:
        return len(self.read())

    def _choose(self) -> list[StoredItem]:
        """Ask a scheduler that knows only these jobs and the pauses."""
        backlog = Backlog(self.store.keys)
        backlog.add([*self._read_entries(), *self.store.client.kv.range(self.store.keys.pauses)])
        request = new_request("", len(backlog.items), sys.maxsize, 0, Profile(), isolates=False)
        return [each.item for each in backlog.choose(request, {})[0] if not each.item.consumer]

    def _read_entries(self) -> list[Entry]:
        keys = [key for key in _tested_items.copy() if key.startswith(self.store.keys.item_prefixes)]
        entries = {key: self.store.client.kv.entry(key) for key in keys}
        _tested_items.difference_update(key for key, entry in entries.items() if entry is None)
        return [entry for entry in entries.values() if entry is not None]


def jobs_to_drain(store: JobStore, *, ignores_rates: bool) -> AllJobs:
    """Return the jobs of a store that a drain may run."""
    is_real = simulated.current.process is None and origin_of(context_of(store.client).core) is not None
    kind = TestedJobs if is_real and _is_testing() else AllJobs
    return kind(store, ignores_rates=ignores_rates)


def _is_testing() -> bool:
    """Return whether pytest, unittest or the framework runs tests in this process."""
    if _IS_IMPORTED_UNDER_PYTEST or _is_pytest_running():
        return True
    return "unittest" in sys.modules and (stdlib.is_unittest_running() or framework.is_testing())


def _is_pytest_running() -> bool:
    # The programs that a test starts inherit the variables. Before version 8.2, pytest sets only the second.
    return "pytest" in sys.modules and ("PYTEST_VERSION" in os.environ or "PYTEST_CURRENT_TEST" in os.environ)


def _remember_if_tested(keys: Sequence[bytes]) -> None:
    if _is_testing():
        _tested_items.update(keys)


# A test may clear the environment.
_IS_IMPORTED_UNDER_PYTEST = _is_pytest_running()
enqueue_listeners.append(_remember_if_tested)
