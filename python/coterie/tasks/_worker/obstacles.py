"""Decides how long the jobs wait that cannot start in a worker, and logs what holds jobs back."""

from __future__ import annotations

import logging
import random
import time
from math import inf

from coterie.tasks._process.running import Outcome
from coterie.tasks._store import JobStore
from coterie.tasks._texts import escape_line, escape_lines
from coterie.tasks._worker.events import error_of, log_error

_log = logging.getLogger("coterie.tasks")
# A job that cannot start here waits for a tenth of the time that this has lasted, within these bounds in seconds.
_WAIT_MIN = 1.0
_WAIT_MAX = 30.0
# Such jobs come back at least this many seconds apart, so that a backlog of them leaves time for other jobs.
_SPACING = 0.01
# Seconds between two log records about jobs that cannot start for the same reason.
_LOG_INTERVAL = 60.0


class Obstacles:
    """The jobs of one queue that a worker cannot start."""

    def __init__(self, store: JobStore) -> None:
        self._store = store
        # For each reason why jobs cannot start: when it first occurred, and when it was last logged.
        self._obstacles: dict[str, tuple[float, float]] = {}
        self._last_return = 0.0
        # Since when children have found no room, while no job was done.
        self._full_since = inf
        # For each task and each of the scheduler's reasons, when it was last logged.
        self._logged: dict[tuple[str, str], float] = {}

    def log_obstacles(self, obstacles: dict[str, str]) -> None:
        """Log those of the scheduler's reasons for holding jobs back that need an operator."""
        now = time.monotonic()
        for task, obstacle in obstacles.items():
            if now < self._logged.get((task, obstacle), -inf) + _LOG_INTERVAL:
                continue
            self._logged[task, obstacle] = now
            if obstacle == "no worker" and task in self._store.tasks:
                _log.warning("jobs wait for another worker, because this one was told not to run %r", task)
            elif obstacle == "no worker":
                _log.warning("jobs wait for another worker, because no registered task is named %r", task)
            elif obstacle == "full store":
                _log.error("jobs wait, because the store is too full to count the running jobs of %r", task)
            elif obstacle == "rate key":
                rule = self._store.rate_rule(task)
                _log.error(
                    "jobs of %r wait, because the store is full or this worker may not write %s: "
                    "grant it with `coterie roles grant NAME --read PREFIX --write PREFIX`",
                    task,
                    "the key of their rate limit" if rule is None else repr(rule.key.decode()),
                )

    def delay_for_room(self) -> float:
        """Return the delay of a job whose child has found no room. It grows while no job frees any."""
        self._full_since = min(self._full_since, now := time.monotonic())
        return min(max((now - self._full_since) / 2, _WAIT_MIN), _WAIT_MAX)

    def note_progress(self) -> None:
        """Note that a job is done."""
        self._full_since = inf

    def delay_for(self, outcome: Outcome, job: str) -> float:
        """Log why a job cannot start, and return its delay."""
        now = time.monotonic()
        first, logged = self._obstacles.get(outcome.reason, (now, -_LOG_INTERVAL))
        if now >= logged + _LOG_INTERVAL:
            if outcome.kind == "unknown":
                details = f"{escape_line(outcome.reason)}. One of them is {job}\n{outcome.trace}".rstrip()
                _log.warning("jobs wait for another worker, because %s", escape_lines(details))
            else:
                log_error(
                    error_of(outcome),
                    outcome.trace,
                    "jobs wait, because they cannot start: %s",
                    outcome.reason[:300],
                )
            first = first if now < logged + 3 * _LOG_INTERVAL else now
            self._obstacles = {
                key: it for key, it in self._obstacles.items() if now < it[1] + 3 * _LOG_INTERVAL
            }
            self._obstacles[outcome.reason] = first, now
        self._last_return = max(self._last_return, now) + _SPACING
        wait = min(max((now - first) / 10, _WAIT_MIN), _WAIT_MAX)
        # The random part spreads the jobs, so that a busy worker that knows them finds one whenever it is free.
        return self._last_return - now + wait * random.uniform(0.5, 1.5)  # noqa: S311 - not used for security
