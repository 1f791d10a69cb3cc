"""Counts the ends of a worker's tries, for `reporting`. A job that succeeds costs one append to a list."""

from __future__ import annotations

import threading
import time
from collections import Counter, defaultdict
from collections.abc import Sequence

from coterie._cluster.recipes.queues.messages import QueueReply
from coterie._cluster.recipes.queues.rate_records import TryCounts
from coterie._cluster.recipes.queues.reasons import first_failure_in
from coterie._cluster.recipes.queues.schedule_records import PeriodicRun
from coterie.tasks._process.running import LOST_WORKER, Outcome
from coterie.tasks._worker.periodic import PeriodicJobs
from coterie.tasks._worker.tries import Ending, Try


class Tally:
    """The tries that have ended since the last `take`. It reports those of schedules to `PeriodicJobs`."""

    def __init__(self, periodic: PeriodicJobs) -> None:
        self._periodic = periodic
        schedules = periodic.schedules()
        self._periodic_tasks = {task.name for task, _ in schedules}
        # The name of each schedule, by the start of the ids of its jobs.
        self._names = {_first_half(schedule.new_job_id()): schedule.name for _, schedule in schedules}
        self._lock = threading.Lock()
        # For each task, the durations of the jobs that are done, and of all other tries.
        self._done = defaultdict[str, list[float]](list)
        self._others = defaultdict[str, list[float]](list)
        # The number of those other tries, by their task and what has become of their job.
        self._counts = Counter[tuple[str, str]]()

    def add(self, endings: Sequence[Ending]) -> None:
        """Count some tries."""
        with self._lock:
            done, periodic_tasks = self._done, self._periodic_tasks
            for current, outcome in endings:
                if outcome.kind != "done" or current.is_stopped or current.task in periodic_tasks:
                    self._add_other(current, outcome)
                else:
                    done[current.task].append(current.seconds or current.duration())

    def add_failures(self, reply: QueueReply) -> None:
        """Count the jobs that have failed without a try here: their worker was lost, or a job that they need has failed."""
        for notice in reply.notices:
            if notice.kind in ("failed", "lost"):
                # A job that has had a try, and then fails with another one, has returned that one. Its end is counted.
                has_returned = notice.tries > 0 and first_failure_in(notice.reason) is not None
                with self._lock:
                    self._counts[notice.task, "failed later" if has_returned else "failed"] += 1

    def take(self) -> dict[str, TryCounts]:
        """Return the counts of each task, and begin again."""
        with self._lock:
            done, others, counts = self._done, self._others, self._counts
            self._done, self._others, self._counts = defaultdict(list), defaultdict(list), Counter()
        tasks = {*done, *(task for task, _ in counts)} - {""}
        return {
            task: TryCounts.of(
                len(done[task]) + sum(counts[task, status] for status in ("done", "failed", "canceled")),
                counts[task, "failed"] + counts[task, "failed later"],
                counts[task, "retried"],
                done[task] + others[task],
            )
            for task in tasks
        }

    def _add_other(self, current: Try, outcome: Outcome) -> None:
        if current.is_stopped:
            status = "canceled"
        elif outcome.kind in ("failed", "given up"):
            status = "failed" if current.is_final(outcome) else "retried"
        elif outcome.kind in ("done", "canceled"):
            status = outcome.kind
        else:  # the job has not started, or has postponed itself
            return
        attempt = current.attempt
        task = current.task or attempt.task
        seconds = None if outcome == LOST_WORKER else max(current.duration(), 0.0)
        self._counts[task, status] += 1
        if seconds is not None:
            self._others[task].append(seconds)
        if name := self._names.get(_first_half(attempt.job)):
            is_open = status == "retried" or (status == "done" and outcome.returned)
            began = time.monotonic() - (seconds or 0.0)
            error = "" if status == "canceled" else outcome.error
            run = PeriodicRun(attempt.job, began, "waiting" if is_open else status, seconds, error)
            self._periodic.note_run(name, run)


def _first_half(id: str) -> str:
    return id[: len(id) // 2]
