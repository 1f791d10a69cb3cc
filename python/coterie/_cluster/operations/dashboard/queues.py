"""Reads the table of queues and the view of one queue. The requests do not grow with the number of jobs."""

from __future__ import annotations

import contextlib
import os
from collections import Counter
from collections.abc import Iterator
from urllib.parse import unquote

from coterie._cluster.client.cores import Core
from coterie._cluster.operations.backlogs import UNREADABLE, QueueState, diagnose_queue, queue_name_pages
from coterie._cluster.operations.commands import JobCommands
from coterie._cluster.operations.dashboard.jobs import VALUE_MAX, failure_row, job_row, running_row
from coterie._cluster.operations.dashboard.reader import (
    EXAMPLES,
    ROWS,
    LargeCounts,
    Reader,
    Row,
    shown,
    shown_text,
)
from coterie._cluster.recipes.queues.backlog import Layout, StoredItem, task_of
from coterie._cluster.recipes.queues.survey import Consumer, TaskCounts, oldest_due_age

#: The failures on one page.
FAILURES = 10
# The most keys that are read to sort the failures by time, or to find running jobs without the members' index.
_SORTED_MAX = 1000
# The failures that one request reads with their values.
_VALUES_PAGE = 100
# The reasons to wait that only an operator can end.
_STUCK = frozenset({"paused", "no worker", "refused", "rate key"})

#: The keys of each consumer's items, oldest first; None if they are unknown.
_Held = dict[str, list[bytes]] | None


class Queues(Reader):
    """Reads queues, as far as the client's role allows. With `shows_values`, rows include the values of jobs."""

    def __init__(
        self, core: Core, timeout: float, counts: LargeCounts, commands: JobCommands, *, shows_values: bool
    ) -> None:
        super().__init__(core, timeout, counts)
        self._job_commands = commands
        self._shows_values = shows_values

    def queues(self, search: str | None) -> Row:
        """Return the findings of all queues, and the queues that match `search` with their workers.

        "served" names the queues that have a worker for each due job.
        """
        served: list[str] = []
        rows: list[Row] = []
        workers: list[Row] = []
        findings: list[Row] = []
        matches = uncounted = 0
        for names in queue_name_pages(self._core, self._timeout):
            self.requests += 1
            for name in names:
                with self._surveying(name) as queue:
                    own = [it._asdict() for it in diagnose_queue(queue, self._job_commands)]
                    findings += own
                    if queue.consumers and all(it["fault"] != "no worker" for it in own):
                        served.append(name)
                    uncounted += queue.tasks is None
                    if search is not None and _matches(name, search) and (matches := matches + 1) <= ROWS:
                        rows.append(self._summary(queue))
                        workers += self._workers(queue, ROWS + 1 - len(workers))
        return {
            "rows": rows,
            "count": matches,
            "more": matches > ROWS,
            "workers": {"rows": workers[:ROWS], "more": len(workers) > ROWS},
            "findings": findings,
            "served": served,
            "uncounted": uncounted,
        }

    def queue(self, name: str, search: str, page: int, task: str | None = None) -> Row:
        """Return the view of a queue: the tasks that match `search`, and a page of the failures of `task`, or of all."""
        keys = Layout(name)
        with self._surveying(name) as queue:
            counts = None if task is None else (queue.tasks or {}).get(task)
            return self._summary(queue) | {
                "task": task and {"name": shown_text(task), "failed": counts.failed if counts else 0},
                "exists": bool(self._range(keys.prefix, limit=1, keys_only=True)),
                "tasks": self._tasks(queue, search),
                "running_jobs": self._running(queue),
                "failed_jobs": self._failures(name, page, task),
                "list_command": self._job_commands.jobs(name, task=task),
                "retry_command": task and self._job_commands.jobs(name, "--retry", task=task),
                "variables": self._job_commands.variables,
                "shows_values": self._shows_values,
            }

    @contextlib.contextmanager
    def _surveying(self, name: str) -> Iterator[QueueState]:
        queue = QueueState.read(self._core, name, self._timeout)
        yield queue
        self.requests += queue.survey.reads
        self.commands += queue.survey.commands

    def _summary(self, queue: QueueState) -> Row:
        row: Row = {"id": queue.name, "name": shown_text(queue.name), "age": oldest_due_age(queue.tasks)}
        row["consumers"] = None if queue.consumers is None else len(queue.consumers)
        if queue.tasks is None:  # without the index, running items cannot be told from waiting ones
            keys = Layout(queue.name)
            waiting, in_lines, failed = map(self._count, (*keys.item_prefixes, keys.failed))
            return row | {"waiting": waiting and waiting + (in_lines or 0), "failed": failed, "waits_for": {}}
        reasons = Counter[str]()
        for counts in queue.tasks.values():
            reasons.update(counts.waits_for)
        for field in ("waiting", "running", "failed"):
            row[field] = sum(getattr(counts, field) for counts in queue.tasks.values())
        return row | {"waits_for": dict(reasons)}

    def _tasks(self, queue: QueueState, search: str) -> Row | None:
        if queue.tasks is None:
            return None
        keys = Layout(queue.name)
        paused = {entry.key for entry in self._range(keys.pauses, limit=_SORTED_MAX, keys_only=True)}
        # A paused task is listed even if it has no jobs.
        idle = TaskCounts(0, 0, 0, 0.0, {}, "")
        tasks = {unquote(key.removeprefix(keys.pauses)): idle for key in paused} | queue.tasks
        names = [name for name in tasks if _matches(name, search)]
        # If there are too many, keep those that need attention. The table itself is sorted by name, so rows stay put.
        names.sort(
            key=lambda it: (_STUCK.isdisjoint(tasks[it].waits_for), -tasks[it].failed, -tasks[it].waiting)
        )
        rows = []
        for name in sorted(names[:ROWS]):
            row = tasks[name]._asdict() | {"id": name, "name": shown_text(name)}
            row["paused"] = keys.pause(name) in paused
            row["refusal"] = shown_text(tasks[name].refusal, VALUE_MAX) if self._shows_values else ""
            rows.append(row)
        return {"rows": rows, "count": len(names), "more": len(names) > ROWS}

    def _held(self, queue: QueueState) -> _Held:
        """Ask the members' index. That needs the permission to write, so for other users read a short queue instead."""
        with contextlib.suppress(*UNREADABLE):
            if queue.tasks is not None and not any(it.running for it in queue.tasks.values()):
                return {consumer.id: [] for consumer in queue.consumers or ()}
            if queue.survey.held is not None:
                return queue.survey.held
            if queue.tasks and sum(it.waiting + it.running for it in queue.tasks.values()) <= _SORTED_MAX:
                return {
                    id: [it.key for it in items] for id, items in queue.survey.items_in_progress().items()
                }
        return None

    def _items(self, queue: QueueState, consumer: Consumer, keys: list[bytes]) -> list[StoredItem]:
        """Return those of some items that a consumer still holds."""
        with contextlib.suppress(*UNREADABLE):
            return [it for it in map(queue.survey.item, keys) if it and it.consumer == consumer.id]
        return []

    def _workers(self, queue: QueueState, limit: int) -> list[Row]:
        consumers = (queue.consumers or [])[:limit]
        held = self._held(queue) if consumers else None
        rows = []
        for consumer in consumers:
            row: Row = _process(consumer) | {"queue": shown_text(queue.name), "running": None, "jobs": []}
            if held is not None:
                row["running"] = len(keys := held[consumer.id])
                row["jobs"] = [*map(job_row, self._items(queue, consumer, keys[:EXAMPLES]))]
            rows.append(row)
        return rows

    def _running(self, queue: QueueState) -> Row | None:
        """Return the oldest jobs of each worker, the longest-running first."""
        if (held := self._held(queue)) is None:
            return None
        ranked = [
            (rank, it, key) for it in queue.consumers or () for rank, key in enumerate(held[it.id][:ROWS])
        ]
        jobs = []
        for _, consumer, key in sorted(ranked, key=lambda it: it[0])[:ROWS]:
            jobs += [(item, consumer) for item in self._items(queue, consumer, [key])]
        keys = Layout(queue.name)
        rows = []
        for item, consumer in sorted(jobs, key=lambda it: (it[0].revision, it[0].key)):
            progress = self._entry(keys.note(item.name.decode(errors="replace"), "progress"))
            row = running_row(item, progress and progress.value, shows_values=self._shows_values)
            rows.append(row | {"worker": _process(consumer)})
        return {"rows": rows, "count": sum(map(len, held.values()))}

    def _failures(self, name: str, page: int, task: str | None) -> Row:
        """Return a page of failures, the latest first. Of very many, only those with the lowest ids are considered."""
        keys = Layout(name)
        listed = [key for _, key in sorted(self._failure_keys(keys, task), key=lambda it: -it[0])]
        page = min(page, max(len(listed) - 1, 0) // FAILURES)
        rows = []
        for entry in filter(None, map(self._entry, listed[page * FAILURES :][:FAILURES])):
            with contextlib.suppress(*UNREADABLE):
                item = StoredItem.of(entry)
                trace = self._entry(keys.traces + item.name)
                row = failure_row(item, trace and trace.value, shows_values=self._shows_values)
                job = item.name.decode()
                actions = "show", "retry", "discard"
                rows.append(
                    row | {"commands": {it: self._job_commands.jobs(name, f"--{it}", job) for it in actions}}
                )
        return {"rows": rows, "page": page, "first": page * FAILURES, "listed": len(listed)}

    def _failure_keys(self, keys: Layout, task: str | None) -> Iterator[tuple[int, bytes]]:
        """Yield the revision and the key of each failure. Only a failure's value tells its task."""
        size = _SORTED_MAX if task is None else _VALUES_PAGE
        start = keys.failed
        for _ in range(0, _SORTED_MAX, size):
            entries = self._range(keys.failed, start=start, limit=size, keys_only=task is None)
            for entry in entries:
                with contextlib.suppress(*UNREADABLE):
                    if task is None or task_of(StoredItem.of(entry).value) == task:
                        yield entry.mod_revision, entry.key
            if len(entries) < size:
                return
            start = entries[-1].key + b"\0"


def _matches(name: str, search: str) -> bool:
    """Return whether a name, or its rest after a dot, begins with `search`. Django's queues and tasks have dots."""
    return f".{search}".casefold() in f".{name}".casefold()


def _process(consumer: Consumer) -> Row:
    row: Row = {"id": shown_text(consumer.id)}
    if (label := consumer.label) is not None:
        row |= label._asdict() | {"host": shown(os.fsencode(label.host))}
    return row
