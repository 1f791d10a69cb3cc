"""The schedules of periodic tasks, which say when each period begins. `_worker.periodic` enqueues the jobs."""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, tzinfo
from math import inf
from typing import NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from coterie._cluster.client.arguments import refused, seconds, text
from coterie._cluster.recipes.queues.new_items import checked_delay, new_ids
from coterie.exceptions import ConfigError
from coterie.tasks._options import JobOptions
from coterie.tasks._store import TaskSpec
from coterie.tasks._values import Arguments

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
            # A zone of pytz has one fixed offset, unless each time goes through its `localize`.
            if hasattr(self._zone, "localize"):
                self._zone = getattr(self._zone, "zone", None) or self._zone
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


class Schedule(NamedTuple):
    """When a task gets periodic jobs, and what those are."""

    #: The name of the task. Unless this is the schedule of its decorator, a digest follows.
    name: str
    every: float | None
    #: Returns the start and the end of the period of a cron expression that contains a given time.
    cron: Callable[[float], tuple[float, float]] | None
    #: Seconds after the start of its period, from which on a job no longer starts.
    max_lateness: float
    arguments: Arguments = (), {}
    options: JobOptions = JobOptions()

    @classmethod
    def checked(
        cls,
        task: str,
        every: float | timedelta | None,
        cron: str | None,
        timezone: str | tzinfo | None,
        max_lateness: float | timedelta | None,
    ) -> Schedule:
        """Return the schedule for a user's arguments. It may have no times."""
        if cron is not None and every is not None:
            raise ConfigError(f"the task {task!r} has both every= and cron=: remove one of them")
        if cron is None and timezone is not None:
            raise ConfigError(f"the task {task!r} has timezone= without cron=: add a cron expression")
        if cron is None and every is None and max_lateness is not None:
            raise ConfigError(f"the task {task!r} has max_lateness= but no schedule: add every= or cron=")
        lateness = optional_seconds("max_lateness", max_lateness) or inf
        return cls(
            task, optional_seconds("every", every), None if cron is None else Cron(cron, timezone), lateness
        )

    def with_call(self, task: TaskSpec, arguments: Arguments, options: JobOptions) -> Schedule:
        """Return a further schedule of a task. Its name is the same in each process."""
        [(call, jobs)] = task.encoded([arguments], options.line)
        if jobs:
            raise ConfigError(
                f"a schedule of {task.name!r} has a job among its arguments: pass a plain value"
            )
        identity = json.dumps([str(self.cron or self.every), options.group]).encode() + call
        name = f"{task.name}#{hashlib.sha256(identity).hexdigest()[:16]}"
        return self._replace(name=name, arguments=arguments, options=options)

    def new_job_id(self) -> str:
        """Return an id for the job of a period. The first half is the same for all jobs of the schedule."""
        return new_ids(1, json.dumps([self.name]))[0]

    def period_at(self, now: float) -> tuple[float, float]:
        """Return the start and the end of the period that contains a time."""
        if self.cron is not None:
            return self.cron(now)
        every = self.every or inf
        return (start := now // every * every), start + every


def optional_seconds(name: str, value: float | timedelta | None) -> float | None:
    """Return a positive, finite number of seconds, or None."""
    return None if value is None else checked_delay(name, seconds(name, value))


def schedules_of(task: TaskSpec) -> tuple[Schedule, ...]:
    """Return the schedule of a task's decorator, if it has one, and those that were added."""
    if task.cron is None and task.every is None:
        return task.schedules
    return Schedule(task.name, task.every, task.cron, task.max_lateness), *task.schedules
