"""Which jobs a drain takes: all jobs of a store, or only those that the tests have enqueued."""

from __future__ import annotations

import itertools
import sys
from queue import Empty

from coterie._base import simulated
from coterie._cluster.client.connections import origin_of
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.values import Entry
from coterie._cluster.recipes.queues.backlog import StoredItem
from coterie._cluster.recipes.queues.queues_sync import WorkItem
from coterie._cluster.recipes.queues.scheduling import Backlog, Profile, new_request
from coterie._cluster.recipes.queues.workers import take_exactly, take_nothing
from coterie.tasks._store import JobStore
from coterie.tasks._tested_jobs import is_testing, tested_items

#: A list of at least this many jobs is not read again for each job, because that would take quadratic time.
REREAD_MAX = 100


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
        # A scheduler that knows only these jobs, their consumers and the pauses.
        self._backlog = Backlog(store.keys)
        self._known: set[bytes] = set()
        # The jobs that this drain has taken or enqueued since it has read them.
        self._changed: list[bytes] = []
        take_nothing(self.queue)

    def take(self) -> WorkItem | None:
        # Reading all jobs for each take would need quadratic time. But before the drain ends, it must have seen all.
        return self._take_after_reading(self._take_changed()) or self._take_after_reading(self._start_over())

    def count(self) -> int:
        return len(self.read())

    def _take_changed(self) -> list[bytes]:
        names = _tested_names(self.store)
        changed, self._changed = self._changed, []
        new = [*itertools.islice(reversed(names), max(len(names) - len(self._known), 0))]
        return changed + new

    def _start_over(self) -> list[bytes]:
        take_nothing(self.queue)
        self._backlog = Backlog(self.store.keys)
        self._known.clear()
        return [*_tested_names(self.store)]

    def _take_after_reading(self, names: list[bytes]) -> WorkItem | None:
        request = new_request("", 1, sys.maxsize, 0, Profile(), isolates=False)
        while True:
            for name in names:
                self._note(name)
            if not (chosen := self._backlog.choose(request, {})[0]):
                return None
            names = [chosen[0].item.name]
            if item := take_exactly(self.queue, chosen[0]):
                self._changed = names
                return item
            self._backlog.add(self.store.client.kv.range(self.store.keys.pauses))

    def _note(self, name: bytes) -> None:
        keys = self.store.keys
        for prefix in (*keys.item_prefixes, keys.failed):
            self._backlog.remove(prefix + name)
        if (entry := self._read_job(name)) is None:
            self._known.discard(name)
            return
        self._known.add(name)
        self._backlog.add([entry])
        if not entry.key.startswith(keys.failed) and (consumer := StoredItem.of(entry).consumer):
            self._backlog.add([entry._replace(key=keys.consumer(consumer))])

    def _read_job(self, name: bytes) -> Entry | None:
        """Return a job's item or failure. Forget a job that has neither."""
        keys = self.store.keys
        for prefix in (*keys.item_prefixes, keys.failed):
            if entry := self.store.client.kv.entry(prefix + name):
                return entry
        _tested_names(self.store).pop(name, None)
        return None

    def _read_entries(self) -> list[Entry]:
        entries = filter(None, map(self._read_job, [*_tested_names(self.store)]))
        return [entry for entry in entries if not entry.key.startswith(self.store.keys.failed)]


def _tested_names(store: JobStore) -> dict[bytes, None]:
    return tested_items[store.keys.prefix]


def jobs_to_drain(store: JobStore, *, ignores_rates: bool) -> AllJobs:
    """Return the jobs of a store that a drain may run."""
    is_real = simulated.current.process is None and origin_of(context_of(store.client).core) is not None
    kind = TestedJobs if is_real and is_testing() else AllJobs
    return kind(store, ignores_rates=ignores_rates)
