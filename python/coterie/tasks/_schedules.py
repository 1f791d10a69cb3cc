"""Periodic tasks: when their periods begin, and who enqueues their jobs."""

from __future__ import annotations

import contextlib
import json
import logging
import time
from datetime import UTC, datetime, tzinfo
from math import inf
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from coterie._cluster.client.arguments import refused, text
from coterie._cluster.client.cores import OUTAGES, Compare, Step
from coterie._cluster.recipes.queues.backlog import StoredItem
from coterie._cluster.recipes.queues.queues_sync import producer_of
from coterie.exceptions import CompactedError, ConfigError, QuotaError
from coterie.tasks._store import JobStore, TaskSpec
from coterie.tasks._values import decoded

_log = logging.getLogger("coterie.tasks")
# The longest wait between two looks at the clock, in seconds.
_INTERVAL = 1.0
# By how many seconds the clocks of workers may differ.
_SKEW = 60.0
# More seconds than any change of daylight saving time shifts the clock by.
_SHIFT_MAX = 3 * 3600
# The length of the name of an item that belongs to no group.
_UNGROUPED_NAME = 32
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
        queue = producer_of(store.queue)
        queue.check_usable()
        key = store.key("period", task.name)
        entry = store.client.kv.entry(key)
        last = None if entry is None else float(entry.value)
        if last is not None and last > end + _SKEW:
            message = "%s was last enqueued %.0f seconds in the future, so the clock of some worker is wrong"
            _log.warning(message, task.name, last - time.time())
            last = None
        conditions: list[Compare] = [("mod_revision", "==", key, False, entry.mod_revision if entry else 0)]
        schedule = str(task.cron or task.every).encode()
        last_schedule = store.client.kv.get(schedule_key := store.key("schedule", task.name))
        steps: list[Step] = [("put", schedule_key, schedule)]
        if last is not None and last >= start:
            return last_schedule == schedule or queue.add(conditions, steps)
        steps.append(("put", key, repr(start).encode()))
        group = _group_of(store, task)
        # A job that returns another moves to the second prefix, and never back.
        groups = [group, store.keys.item_prefixes[1] + group.removeprefix(store.keys.items)]
        earlier, _ = queue.read_groups(groups)
        # A period that began before its schedule existed was not missed. Releases before 0.7.0 stored no schedule.
        is_new = last_schedule not in (None, schedule) or (last is None and task.cron is not None)
        lateness = time.time() - start
        is_due = not is_new or lateness < _SKEW
        if is_due and lateness > task.max_lateness:
            _log.warning("%s gets no job for a period that began %.0f seconds ago", task.name, lateness)
        elif is_due and not earlier:
            value, _ = task.encoded((), {}, None, time.time())
            steps += store.keys.addition(store.keys.new_item(value, task.priority, 0.0, group))
        if not queue.add(conditions, steps):
            return False
        for item in earlier:
            _log.info("%s gets no new job, because %s has not ended", task.name, item.name.decode())
            if item.delayed_until and not item.consumer:
                store.make_due(item)  # or a delay that a wrong clock has set would stop the schedule
        return True


def is_too_late(store: JobStore, item: StoredItem) -> bool:
    """Return whether a job that has never started is a periodic one, and has exceeded its task's `max_lateness`."""
    if len(item.name) <= _UNGROUPED_NAME:  # most jobs need no decoding
        return False
    try:
        task = store.tasks[decoded(item.value)["task"]]
    except (KeyError, ValueError, RecursionError):
        return False
    if task.max_lateness == inf or not item.key.startswith(_group_of(store, task)):
        return False
    # A job that has waited since an earlier period stands for the present one. A retried job is younger.
    period = store.client.kv.entry(store.key("period", task.name))
    if period is None or item.created > period.mod_revision:
        return False
    return time.time() > float(period.value) + task.max_lateness and not _was_postponed(store, item)


def _was_postponed(store: JobStore, item: StoredItem) -> bool:
    """Return whether a periodic job had a delay before it was taken, or that cannot be known."""
    with contextlib.suppress(CompactedError):
        previous = store.client.kv.entry(item.key, revision=item.revision - 1)
        return previous is not None and StoredItem.of(previous).delayed_until is not None
    return True


def _group_of(store: JobStore, task: TaskSpec) -> bytes:
    """Return the prefix of the keys of a task's periodic jobs."""
    return store.keys.group(json.dumps([task.name]))
