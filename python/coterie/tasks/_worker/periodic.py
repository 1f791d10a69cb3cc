"""Enqueues one job for each period of a schedule, however many workers have that schedule."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Collection
from math import inf

from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.recipes.queues.activity import PERIODS
from coterie._cluster.recipes.queues.messages import Enqueue, Mark, NewJob
from coterie._cluster.recipes.queues.producers_sync import check_usable
from coterie._cluster.recipes.queues.schedule_records import PeriodicRun
from coterie.exceptions import CoterieError, QuotaError
from coterie.tasks._program.headers import enqueuing
from coterie.tasks._schedules import Schedule, schedules_of
from coterie.tasks._store import JobStore, TaskSpec

_log = logging.getLogger("coterie.tasks")
# The longest wait between two looks at the clock, in seconds.
_INTERVAL = 1.0
# By how many seconds the clocks of workers may differ.
_SKEW = 60.0
# The smallest difference between two stored times, in seconds.
_TICK = 1e-6


class PeriodicJobs:
    """Enqueues the jobs of periodic tasks: of all, or of those with some names.

    The key ``period/NAME`` holds the start of the last period that was dealt with, and ``schedule/NAME`` the times that
    it belongs to. With `keeps_runs`, it notes the last run of each schedule for `take_runs`.
    """

    def __init__(
        self, store: JobStore, tasks: Collection[str] | None = None, *, keeps_runs: bool = False
    ) -> None:
        self._store = store
        self._tasks = tasks
        #: For each schedule, the start of the last period that this worker has dealt with. Dealing with each period only
        #: once keeps two workers whose clocks disagree from enqueuing in turns.
        self.handled: dict[str, float] = {}
        self._keeps_runs = keeps_runs
        self._lock = threading.Lock()
        self._runs: dict[str, PeriodicRun] = {}

    def schedules(self) -> list[tuple[TaskSpec, Schedule]]:
        """Return the schedules that this worker enqueues."""
        tasks = [
            task for task in [*self._store.tasks.values()] if self._tasks is None or task.name in self._tasks
        ]
        return [(task, schedule) for task in tasks for schedule in schedules_of(task)]

    def enqueue_due(self) -> float:
        """Enqueue the jobs of the periods that have none yet, and return the seconds until the next check."""
        pause = _INTERVAL
        for task, schedule in self.schedules():
            start, end = schedule.period_at(now := time.time())
            pause = max(min(pause, end - now), 0.0)
            try:
                while self.handled.get(schedule.name) != start:
                    if self._begin_period(task, schedule, start, end):
                        self.handled[schedule.name] = start
            except (*OUTAGES, QuotaError) as error:
                _log.warning("cannot enqueue %s now: %s", task.name, error)
            except CoterieError:
                raise
            except Exception:  # noqa: BLE001 - a hook may raise anything, and other jobs must go on
                _log.exception("cannot enqueue %s now", task.name)
        return pause

    def note_run(self, name: str, run: PeriodicRun) -> None:
        """Note what is known of the run of a schedule, with a monotonic time. Any thread may call this."""
        with self._lock:
            self._runs[name] = self._runs.get(name, run).updated_by(run)

    def take_runs(self) -> dict[str, PeriodicRun]:
        """Return the last run of each schedule that has had news since the previous call."""
        with self._lock:
            runs, self._runs = self._runs, {}
        return runs

    def _begin_period(self, task: TaskSpec, schedule: Schedule, start: float, end: float) -> bool:
        """Enqueue the job of a period if it is missing. Return False if another worker has interfered."""
        store = self._store
        check_usable(context_of(store.client))
        paths = [f"{kind}{schedule.name}".encode() for kind in (PERIODS, "schedule/")]
        period, last_schedule = entries = [store.client.kv.entry(store.prefix + path) for path in paths]
        last = None if period is None else float(period.value)
        if last is not None and last > end + _SKEW:
            message = "%s was last enqueued %.0f seconds in the future, so the clock of some worker is wrong"
            _log.warning(message, task.name, last - time.time())
            last = None
        times = str(schedule.cron or schedule.every).encode()
        is_same = last_schedule is not None and last_schedule.value == times
        values = repr(max(start, last or start)).encode(), times
        marks = [
            Mark(path, entry.mod_revision if entry else 0, value)
            for path, entry, value in zip(paths, entries, values, strict=True)
        ]
        if last is not None and last >= start:
            return is_same or self._send(Enqueue((), 0, is_periodic=True, marks=marks))[0]
        # A period that began before its schedule existed was not missed. Releases before 0.7.0 stored no schedule.
        is_new = (last_schedule is not None and not is_same) or (last is None and schedule.cron is not None)
        lateness = time.time() - start
        is_due = not is_new or lateness < _SKEW
        if is_due and lateness <= schedule.max_lateness:
            return self._enqueue(task, schedule, start, marks)
        if is_due:
            _log.warning("%s gets no job for a period that began %.0f seconds ago", task.name, lateness)
        is_stored, _ = self._send(Enqueue((), 0, is_periodic=True, marks=marks))
        if is_due and is_stored and last is not None:
            self._note_run(schedule.name, "", "skipped", age=lateness)
        return is_stored

    def _enqueue(self, task: TaskSpec, schedule: Schedule, start: float, marks: list[Mark]) -> bool:
        """Add the job of a period, and set its keys. Return False if those have changed."""
        options = schedule.options
        priority = task.priority if options.priority is None else options.priority
        # A job that is exactly as late as allowed still starts.
        expires = start + schedule.max_lateness + _TICK if schedule.max_lateness < inf else None
        with enqueuing(self._store, task.name) as (headers, note_stored):
            [(call, _)] = task.encoded([schedule.arguments], options.line, time.time(), 0, headers)
            jobs = [NewJob(schedule.new_job_id(), call)]
            command = Enqueue(
                jobs, priority, expires=expires, is_periodic=True, marks=marks, group=options.group
            )
            is_stored, ids = self._send(command)
            note_stored(ids)
        if ids:
            self._note_run(schedule.name, ids[0], "waiting")
        if ids and ids != [jobs[0].id]:
            _log.info("%s gets no new job, because %s has not ended", task.name, ids[0])
        return is_stored

    def _note_run(self, name: str, job: str, status: str, age: float = 0.0) -> None:
        if self._keeps_runs:
            self.note_run(name, PeriodicRun(job, time.monotonic() - age, status))

    def _send(self, command: Enqueue) -> tuple[bool, list[str]]:
        """Return whether the keys of a command were unchanged, and the ids of its jobs."""
        ids, reply = self._store.producer().enqueue(command)
        return reply.refusal is None, ids
