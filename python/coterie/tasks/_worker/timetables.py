"""Keeps the records of a queue's schedules true, although its workers may have different code, options and clocks.

A record describes the schedule of one worker, which advances it in each period. While that worker does, a worker with
another schedule of that name leaves the record alone. Afterward it puts its own there. If it runs the same program, but
has no such schedule, it marks the record as removed. A worker that only excludes the task does neither.
"""

from __future__ import annotations

import itertools
import time
from math import inf

from coterie._cluster.recipes.queues.activity import BATCH, QueueActivity
from coterie._cluster.recipes.queues.messages import ReadConsumers, ReadStates
from coterie._cluster.recipes.queues.schedule_records import GRACE, PeriodicRun, ScheduleRecord
from coterie.tasks._schedules import Schedule, schedules_of
from coterie.tasks._store import JobStore
from coterie.tasks._worker.periodic import PeriodicJobs

# The seconds between two looks at the records, and by which a record may be behind before its worker counts as gone.
# Together they are less than `GRACE`, so an outdated record is corrected before it becomes a finding.
_INTERVAL = GRACE / 2
_BEHIND_MAX = GRACE / 4
# How many of its next times the record of a cron expression lists.
_UPCOMING = 4


class Timetable:
    """One worker's part in the records of one queue. Only one thread may use it."""

    def __init__(
        self,
        store: JobStore,
        periodic: PeriodicJobs,
        activity: QueueActivity,
        program: str,
        *,
        is_burst: bool,
    ) -> None:
        self._store = store
        self._periodic = periodic
        self._activity = activity
        self._machine = activity.machine
        self._program = program
        self._is_burst = is_burst
        self._worker = ""
        # The runs that are not stored yet. Their times are monotonic.
        self._runs: dict[str, PeriodicRun] = {}
        # The periods that this worker had dealt with at the last update, and when the next one is due without news.
        self._handled: dict[str, float] = {}
        self._next_update = -inf
        # The living consumers, if this update has needed them.
        self._living: set[str] | None = None
        # For each cron expression, the start of a period and those of the next ones.
        self._upcoming: dict[str, tuple[float, tuple[float, ...]]] = {}

    def update(self, worker: str, *, is_forced: bool = False) -> None:
        """Correct the records, if there is news or enough time has passed. `worker` is the consumer's id, if it has one."""
        for name, run in self._periodic.take_runs().items():
            self._runs[name] = self._runs.get(name, run).updated_by(run)
        handled = self._periodic.handled.copy()
        has_joined = worker not in ("", self._worker) and self._periodic.schedules()
        has_news = self._runs or handled != self._handled or has_joined
        self._worker = worker or self._worker
        if not (is_forced or has_news or time.monotonic() >= self._next_update):
            return
        self._next_update = -inf
        # A second round lets the last update of a worker survive a conflict.
        if self._correct_records(handled) or self._correct_records(handled):
            self._runs = {}
            self._handled = handled
            self._next_update = time.monotonic() + _INTERVAL

    def _correct_records(self, handled: dict[str, float]) -> bool:
        """Return False if another worker has interfered, or the store has no room."""
        stored = self._activity.schedule_records()
        schedules = self._periodic.schedules()
        if not (stored or schedules):
            return True
        now = self._activity.now()
        skew = round(time.time() - now)
        self._living = None
        records = {}
        for task, schedule in schedules:
            own = self._record_of(task.name, schedule, handled.get(schedule.name), skew)
            record = self._chosen(stored.get(schedule.name), own, now, has_enqueued=schedule.name in handled)
            records[schedule.name] = self._with_run(schedule.name, record, now)
        self._add_outcomes(records)
        known = {schedule.name for task in [*self._store.tasks.values()] for schedule in schedules_of(task)}
        for name, record in stored.items():
            is_lacking = name not in known and record.program == self._program
            if is_lacking and not record.is_removed and self._is_abandoned(record, now):
                records[name] = record._replace(is_removed=True)
        changes = [(name, record) for name, record in records.items() if record != stored.get(name)]
        if changes and not self._activity.has_room(self._store.space.free):
            return False
        batches = [dict(changes[start : start + BATCH]) for start in range(0, len(changes), BATCH)]
        return all([*map(self._activity.replace_schedules, batches)])

    def _chosen(
        self, stored: ScheduleRecord | None, own: ScheduleRecord, now: float, *, has_enqueued: bool
    ) -> ScheduleRecord:
        """Return which of two descriptions of a schedule stands."""
        if stored is None:
            return own
        own = own._replace(last_run=stored.last_run)
        if stored.is_removed:
            return own
        if not stored.has_same_rule(own):
            return own if stored.worker == self._worker or self._is_abandoned(stored, now) else stored
        if has_enqueued and own.start > stored.start:
            return own
        is_served = stored.worker == self._worker or self._is_alive(stored.worker)
        return stored if is_served else stored._replace(worker=self._worker)

    def _is_abandoned(self, record: ScheduleRecord, now: float) -> bool:
        # A worker that was killed counts as alive until its lease ends, which may take long.
        is_behind = (record.status("", now).due or -inf) + _BEHIND_MAX < now
        return is_behind or not self._is_alive(record.worker)

    def _is_alive(self, worker: str) -> bool:
        if self._living is None:
            self._living = {id for id, _ in self._machine.ask(ReadConsumers())}
        return worker in self._living

    def _record_of(self, task: str, schedule: Schedule, start: float | None, skew: float) -> ScheduleRecord:
        if start is None:  # this worker cannot enqueue, so the present period is still due
            start, _ = schedule.period_at(schedule.period_at(time.time())[0] - 1)
        if schedule.cron is not None and self._upcoming.get(schedule.name, (None,))[0] != start:
            starts = itertools.accumulate(
                range(_UPCOMING), lambda last, _: schedule.period_at(last)[1], initial=start
            )
            self._upcoming[schedule.name] = start, tuple(starts)[1:]
        return ScheduleRecord(
            task,
            schedule.every,
            str(schedule.cron or ""),
            schedule.max_lateness if schedule.max_lateness < inf else None,
            start,
            () if schedule.cron is None else self._upcoming[schedule.name][1],
            skew,
            self._worker,
            self._program,
            self._is_burst,
        )

    def _with_run(self, name: str, record: ScheduleRecord, now: float) -> ScheduleRecord:
        if (run := self._runs.get(name)) is None:
            return record
        run = run._replace(time=round(now - (time.monotonic() - run.time), 3))
        return record._replace(last_run=(record.last_run or run).updated_by(run))

    def _add_outcomes(self, records: dict[str, ScheduleRecord]) -> None:
        """Note the ends that no try has caused, such as a cancellation, before the queue forgets them."""
        runs = {name: record.last_run for name, record in records.items()}
        open_runs = {name: run for name, run in runs.items() if run is not None and run.may_change}
        states = self._machine.read_each(ReadStates, [run.job for run in open_runs.values()])
        for (name, run), state in zip(open_runs.items(), states, strict=True):
            if state.status not in ("waiting", "running"):
                records[name] = records[name]._replace(last_run=run.with_status(state.status))
