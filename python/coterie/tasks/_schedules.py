"""Periodic tasks: when their periods begin, and who enqueues their jobs."""

from __future__ import annotations

import json
import logging
import time
from datetime import UTC, datetime, tzinfo
from math import inf
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from coterie._cluster.client.arguments import refused, text
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.recipes.queues.messages import Enqueue, Mark, NewJob
from coterie._cluster.recipes.queues.new_items import new_ids
from coterie._cluster.recipes.queues.producers_sync import check_usable
from coterie.exceptions import ConfigError, QuotaError
from coterie.tasks._store import JobStore, TaskSpec

_log = logging.getLogger("coterie.tasks")
# The longest wait between two looks at the clock, in seconds.
_INTERVAL = 1.0
# By how many seconds the clocks of workers may differ.
_SKEW = 60.0
# The smallest difference between two stored times, in seconds.
_TICK = 1e-6
# More seconds than any change of daylight saving time shifts the clock by.
_SHIFT_MAX = 3 * 3600
# The names that cron has for some expressions, and cronsim lacks.
_NAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


class Cron:
    """A cron expression in a time zone. Calling it returns the start and the end of the period around a time."""

    def __init__(self, expression: str, timezone: str | tzinfo | None) -> None:
        try:
            import cronsim
        except ImportError:
            raise ConfigError("cron= needs cronsim: pip install 'coterie[cron]'") from None
        try:
            self._zone = UTC if timezone is None else timezone
            if not isinstance(self._zone, tzinfo):
                self._zone = ZoneInfo(text("timezone", self._zone))
        except (ZoneInfoNotFoundError, OSError, ValueError):
            expected = 'a time zone such as "Europe/Berlin"; Windows knows none without `pip install tzdata`'
            raise refused("timezone", timezone, expected) from None
        self._expression = _NAMES.get(text("cron", expression), expression)
        self._period = 0.0, 0.0
        form = 'five fields that match some day, such as "30 2 * * mon-fri", or a name such as "@daily"'
        if len(self._expression.split()) != 5:
            raise refused("cron", expression, form)
        try:
            self(time.time())
        except (cronsim.CronSimError, StopIteration) as error:
            raise refused("cron", expression, form) from error

    def __call__(self, now: float) -> tuple[float, float]:
        start, end = self._period
        if not start <= now < end:
            import cronsim

            # Go back beyond any repeated hour, and then forward. Inside such an hour, local times are ambiguous.
            earlier = datetime.fromtimestamp(now - _SHIFT_MAX, self._zone)  # type: ignore[arg-type]
            first = next(cronsim.CronSim(self._expression, earlier, reverse=True))
            later = cronsim.CronSim(self._expression, first)
            start = first.timestamp()
            while (end := next(later).timestamp()) <= now:
                start = end
            self._period = start, end
        return start, end

    def __str__(self) -> str:
        return f"{' '.join(self._expression.split())} {self._zone}"


class Scheduler:
    """Enqueues the jobs of periodic tasks.

    The key ``period/TASK`` holds the start of the last period that was dealt with, and ``schedule/TASK`` the schedule
    that it belongs to.
    """

    def __init__(self, store: JobStore) -> None:
        self._store = store
        # For each task, the start of the last period that this worker has dealt with. Dealing with each period only
        # once keeps two workers whose clocks disagree from enqueuing in turns.
        self._handled: dict[str, float] = {}

    def enqueue_due(self) -> float:
        """Enqueue the tasks whose period has no job yet, and return the seconds until the next check."""
        pause = _INTERVAL
        for task in self._store.tasks.values():
            now = time.time()
            if task.cron is not None:
                start, end = task.cron(now)
            elif task.every is not None:
                start = now // task.every * task.every
                end = start + task.every
            else:
                continue
            pause = max(min(pause, end - now), 0.0)
            try:
                while self._handled.get(task.name) != start:
                    if self._begin_period(task, start, end):
                        self._handled[task.name] = start
            except (*OUTAGES, QuotaError) as error:
                _log.warning("cannot enqueue %s now: %s", task.name, error)
        return pause

    def _begin_period(self, task: TaskSpec, start: float, end: float) -> bool:
        """Enqueue the job of a period if it is missing. Return False if another worker has interfered."""
        store = self._store
        check_usable(context_of(store.client))
        paths = [f"{kind}/{task.name}".encode() for kind in ("period", "schedule")]
        period, last_schedule = entries = [store.client.kv.entry(store.prefix + path) for path in paths]
        last = None if period is None else float(period.value)
        if last is not None and last > end + _SKEW:
            message = "%s was last enqueued %.0f seconds in the future, so the clock of some worker is wrong"
            _log.warning(message, task.name, last - time.time())
            last = None
        schedule = str(task.cron or task.every).encode()
        is_same = last_schedule is not None and last_schedule.value == schedule
        values = repr(max(start, last or start)).encode(), schedule
        marks = [
            Mark(path, entry.mod_revision if entry else 0, value)
            for path, entry, value in zip(paths, entries, values, strict=True)
        ]
        if last is not None and last >= start:
            return is_same or self._enqueue(task, start, marks, is_due=False)
        # A period that began before its schedule existed was not missed. Releases before 0.7.0 stored no schedule.
        is_new = (last_schedule is not None and not is_same) or (last is None and task.cron is not None)
        lateness = time.time() - start
        is_due = not is_new or lateness < _SKEW
        if is_due and lateness > task.max_lateness:
            _log.warning("%s gets no job for a period that began %.0f seconds ago", task.name, lateness)
            is_due = False
        return self._enqueue(task, start, marks, is_due=is_due)

    def _enqueue(self, task: TaskSpec, start: float, marks: list[Mark], *, is_due: bool) -> bool:
        """Set the keys of a period, and add its job if it is due. Return False if the keys have changed."""
        call, _ = task.encoded((), {}, None, time.time())
        jobs = [NewJob(new_ids(1, json.dumps([task.name]))[0], call)] if is_due else []
        # A job that is exactly as late as allowed still starts.
        expires = start + task.max_lateness + _TICK if task.max_lateness < inf else None
        command = Enqueue(jobs, task.priority, expires=expires, is_periodic=True, marks=marks)
        _, reply = self._store.producer().enqueue(command)
        for _, earlier in reply.duplicates:
            _log.info("%s gets no new job, because %s has not ended", task.name, earlier)
        return reply.refusal is None
