"""A worker's metrics for Prometheus, and its health checks."""

from __future__ import annotations

import bisect
import collections
import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from coterie._base.prometheus import (
    Metric,
    Server,
    has_port,
    histogram_samples,
    merge_metrics,
    new_counter,
    new_gauge,
)
from coterie._cluster.client.arguments import address as checked_address, refused
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.recipes.queues.machines_sync import QueueMachine
from coterie._cluster.recipes.queues.survey import QueueSurvey, TaskCounts, oldest_due_age
from coterie.exceptions import CoterieError
from coterie.tasks._store import JobStore
from coterie.tasks._worker.events import TryEvent
from coterie.tasks._worker.settling import Settler

# Seconds to wait for the cluster. Prometheus gives a scrape ten seconds by default.
_TIMEOUT = 1.0
# In a store without an index, counting the jobs ends after this many seconds. Its result is reused for `_REST` times as long as it
# took, so that a worker spends little of its time on it, however large the backlog is.
_SEARCH_MAX = 2.0
_REST = 50
_DURATION = "coterie_tasks_try_duration_seconds"
_BOUNDS = 0.01, 0.05, 0.25, 1, 5, 30, 120, 600, 3600


@dataclass
class _Durations:
    counts: list[int] = field(default_factory=lambda: [0] * (len(_BOUNDS) + 1))
    total: float = 0.0


class QueueMetrics:
    """Counts the tries of one queue."""

    def __init__(self, store: JobStore, settler: Settler, slots: int) -> None:
        self._store = store
        self._settler = settler
        self._slots = slots
        self._lock = threading.Lock()
        self._tries = collections.Counter[tuple[str, str]]()
        self._durations = collections.defaultdict[str, _Durations](_Durations)
        # Prometheus sees no increase in the first sample of a series, so an alert would miss the first failure.
        self._tries.update({(task, outcome): 0 for task in store.tasks for outcome in ("done", "failed")})
        # The counts of the tasks, and the time until which they are reused.
        self._counts: tuple[dict[str, TaskCounts] | None, float] = None, 0.0
        settler.listeners.append(self._count)

    def read(self) -> Iterator[Metric]:
        """Return the present values."""
        queue = self._store.name
        with self._lock:
            tries = self._tries.copy()
            samples = [
                sample
                for task, each in self._durations.items()
                for sample in histogram_samples(
                    _DURATION, {"queue": queue, "task": task}, _BOUNDS, each.counts, each.total
                )
            ]
        for (task, outcome), count in tries.items():
            yield new_counter(
                "coterie_tasks_tries",
                "Tries that have ended.",
                count,
                queue=queue,
                task=task,
                outcome=outcome,
            )
        yield Metric(_DURATION, "histogram", "Time from the start of a try to its end.", samples)
        yield new_gauge(
            "coterie_tasks_slots", "Jobs that this worker can run at a time.", self._slots, queue=queue
        )
        running = min(len(self._settler.running), self._slots)  # the others were taken ahead, or have ended
        yield new_gauge("coterie_tasks_running", "Jobs that this worker runs.", running, queue=queue)
        with contextlib.suppress(CoterieError):
            text = "Jobs that wait or run, on all workers."
            size = self._survey().size()
            yield new_gauge("coterie_tasks_queued", text, size.queued, queue=queue)
            text = "Jobs that have failed for good."
            yield new_gauge("coterie_tasks_failed", text, size.failed, queue=queue)
            text = "How long the oldest due job has waited; 0 if none is due."
            counts = self._count_tasks()
            yield new_gauge("coterie_tasks_oldest_due_seconds", text, oldest_due_age(counts), queue=queue)
            for task, each in (counts or {}).items():
                yield from _metrics_of_task(each, queue=queue, task=task)

    def why_unreachable(self) -> str:
        """Return why the queue's cluster does not answer; an empty string if it does."""
        try:
            self._survey().paused_tasks()
        except CoterieError as error:
            return str(error)
        return ""

    def _count_tasks(self) -> dict[str, TaskCounts] | None:
        if (began := time.monotonic()) >= self._counts[1]:
            survey = self._survey()
            counts = survey.count_tasks(_SEARCH_MAX)
            rest = (
                _REST * min(time.monotonic() - began, _SEARCH_MAX)
                if survey.machine.reads > 1 or not survey.machine.is_on_members
                else 0
            )
            self._counts = counts, began + rest
        return self._counts[0]

    def _survey(self) -> QueueSurvey:
        context = context_of(self._store.client)
        return QueueSurvey(QueueMachine(context._replace(timeout=_TIMEOUT), self._store.prefix))

    def _count(self, end: TryEvent) -> None:
        kind = end.outcome.kind
        with self._lock:
            self._tries[end.task, "failed" if kind == "given up" else kind] += 1
            if end.seconds is not None:
                durations = self._durations[end.task]
                durations.counts[bisect.bisect_left(_BOUNDS, end.seconds)] += 1
                durations.total += end.seconds


def _metrics_of_task(counts: TaskCounts, **labels: str) -> Iterator[Metric]:
    for state in ("waiting", "running", "failed"):
        text = "A task's jobs, on all workers."
        yield new_gauge("coterie_tasks_jobs", text, getattr(counts, state), **labels, state=state)
    for reason, count in counts.waits_for.items():
        text = "A task's jobs that wait for more than a free slot."
        yield new_gauge("coterie_tasks_held_back", text, count, **labels, reason=reason)
    text = "How long a task's oldest due job has waited; 0 if none is due."
    yield new_gauge("coterie_tasks_task_oldest_due_seconds", text, counts.oldest_due_seconds, **labels)


def serve_metrics(address: str, queues: Sequence[QueueMetrics], why_not_ready: Callable[[], str]) -> Server:
    """Start the server of a worker. It is healthy if it is ready and its clusters answer."""
    if not has_port(checked_address("metrics", address)):
        raise refused("metrics", address, "'host:port', with a port from 0 to 65535")

    def why_not_healthy() -> str:
        reasons = (queue.why_unreachable() for queue in queues)
        return why_not_ready() or next(filter(None, reasons), "")

    def read() -> list[Metric]:
        return merge_metrics(metric for queue in queues for metric in queue.read())

    return Server(
        address, read, {"/health": why_not_healthy, "/readyz": why_not_healthy, "/livez": lambda: ""}
    )
