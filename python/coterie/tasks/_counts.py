"""Tells why the jobs of a queue wait."""

from __future__ import annotations

import logging
from math import inf
from typing import cast
from urllib.parse import unquote

from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.recipes.queues.survey import QueueSurvey, TaskCounts
from coterie.exceptions import CoterieError
from coterie.tasks._events import escape_line
from coterie.tasks._store import JobStore

_log = logging.getLogger("coterie.tasks")
_REASONS = {
    "paused": "paused",
    "rate": "held back by the rate limit",
    "rate key": "under a rate limit whose key holds other data",
    "concurrency": "held back by the limit on concurrency",
    "line": "behind another job in their line",
    "delay": "delayed",
    "jobs": "waiting for other jobs",
    "no worker": "with no worker for the task",
    "refused": "given back by a worker",
}


def count_tasks(store: JobStore) -> dict[str, TaskCounts]:
    """Return the counts of each task that has waiting, running or failed jobs."""
    context = context_of(store.client)
    counts = QueueSurvey(context.core, store.keys, context.timeout).count_tasks(inf)
    return cast("dict[str, TaskCounts]", counts)


def paused_tasks(store: JobStore) -> list[str]:
    """Return the names of the paused tasks, sorted."""
    entries = store.client.kv.range(store.keys.pauses, keys_only=True)
    return sorted(unquote(entry.key.rpartition(b"/")[2]) for entry in entries)


def describe_waiting(task: str, counts: TaskCounts) -> str:
    """Return how many jobs of a task wait, and why. The items that are no jobs have an empty `task`."""
    words = _REASONS if task else _REASONS | {"no worker": "with no consumer"}
    reasons = ", ".join(f"{count} {words[reason]}" for reason, count in counts.waits_for.items())
    reasons += f", because {counts.refusal}" if counts.refusal else ""
    return f"{counts.waiting} waiting" + (f" ({reasons})" if reasons else "")


def log_jobs_left(store: JobStore) -> None:
    """Log which jobs a burst leaves, and why."""
    if not _log.isEnabledFor(logging.INFO):
        return
    try:
        tasks = count_tasks(store)
    except CoterieError as error:  # the burst has done its work
        _log.info("cannot count the jobs that the burst leaves: %s", error)
        return
    for task, counts in tasks.items():
        if counts.waiting:
            _log.info("the burst leaves jobs of %s", escape_line(f"{task}: {describe_waiting(task, counts)}"))
