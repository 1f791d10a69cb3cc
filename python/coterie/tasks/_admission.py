"""Decides which of the jobs that a worker has taken may start, and when parked jobs are released.

A job gets its turn just before it starts, so a rate limit holds whatever has been released, and by whom.
"""

from __future__ import annotations

import collections
import contextlib
import logging
import time
from collections.abc import Callable, Sequence
from math import inf

from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.connect.interface_sync import WorkItem, WorkQueue
from coterie._cluster.recipes.queues.items import is_pending, return_later, stored_item_of
from coterie._cluster.recipes.rates import RateDecision
from coterie.exceptions import CoterieError, LockLostError, RequestError, StoppedError
from coterie.tasks._parking import Line, read_parked_tasks, read_paused_tasks, task_of
from coterie.tasks._store import JobStore

_log = logging.getLogger("coterie.tasks")
# For how many seconds a worker trusts its list of paused tasks.
_PAUSES_TTL = 0.1
# The bounds in seconds of the time between two looks for parked jobs that may have a turn.
_RELEASE_INTERVAL_MIN = 0.02
_RELEASE_INTERVAL_MAX = 1.0
# That time while the jobs of the last release wait for slots.
_BUSY_INTERVAL = 0.2
# A worker without rate limits only releases what an interrupted `resume` or a removed rate limit has left behind.
_CLEANUP_INTERVAL = 30.0
# The most jobs of one release, during which the worker enqueues no periodic job.
_RELEASE_MAX = 1024
# A worker searches the queue for jobs to park when it has taken and parked this many, and this share of the queue.
# The share keeps the time of all searches linear in the number of jobs.
_SEARCH_JOBS = 16
_SEARCH_SHARE = 1 / 256


class Admission:
    """Applies the pauses of one queue's tasks, and with `limits_rates`, their rate limits.

    `delay_for` logs why a job can neither start nor be parked, and returns its delay.
    """

    def __init__(
        self,
        store: JobStore,
        queue: WorkQueue,
        delay_for: Callable[[RequestError], float],
        *,
        limits_rates: bool,
    ) -> None:
        self._store = store
        self._queue = queue
        self._delay_for = delay_for
        tasks = store.tasks.values() if limits_rates else ()
        self._rates = {task.name: task.rate for task in tasks if task.rate is not None}
        # The paused tasks, the revision at which they were read, and until when they are trusted.
        self._paused: set[str] = set()
        self._revision = 0
        self._trusted_until = -inf
        # For each task, the number of jobs that were parked since the last search.
        self._parked = collections.Counter[str]()
        self._next_release = -inf

    # Starting jobs

    def admit(self, items: list[WorkItem]) -> list[WorkItem]:
        """Return the taken jobs that may start now, and park the others. After an error, all go back to the queue."""
        try:
            self._refresh_pauses(items)
            if not (self._paused or self._rates):
                return items
            by_task = collections.defaultdict[str, list[WorkItem]](list)
            for item in items:
                by_task[task_of(item.value)].append(item)
            for task, jobs in by_task.items():
                if task in self._paused or task in self._rates:
                    self._admit_task(task, sorted(jobs, key=stored_item_of))
            admitted = [*filter(is_pending, items)]
            for task in () if admitted else by_task:  # a search would delay the jobs that may start
                self._park_backlog(task)
        except BaseException:
            for item in items:
                return_later(item)
            raise
        return admitted

    def needs_turn(self, value: bytes) -> bool:
        """Return whether the job in the value of an item has a rate limit."""
        return bool(self._rates) and task_of(value) in self._rates

    def _refresh_pauses(self, items: Sequence[WorkItem]) -> None:
        """Read the pauses if they are old, or older than a job. So a backlog costs only ten reads a second."""
        now = time.monotonic()
        if now > self._trusted_until or any(stored_item_of(it).created > self._revision for it in items):
            self._paused, self._revision = read_paused_tasks(self._store)
            self._trusted_until = now + _PAUSES_TTL

    def _admit_task(self, task: str, items: list[WorkItem]) -> None:
        line = Line(self._store, task)
        is_paused = task in self._paused
        problem = None
        try:
            if not is_paused:
                items = items[self._take_turns(task, line.count_ahead([*map(stored_item_of, items)])) :]
            line.park_taken(self._queue, items, for_pause=is_paused)
            self._parked[task] += len(items)
        except (*OUTAGES, StoppedError):
            raise
        except RequestError as error:  # a full store or a missing permission, which need not stop other tasks
            problem = error
        for item in filter(is_pending, items):
            self._trusted_until = -inf  # the pause may have ended
            with contextlib.suppress(LockLostError):
                item.postpone(0 if problem is None else self._delay_for(problem))

    def _take_turns(self, task: str, wanted: int) -> int:
        """Take as many turns as are free, up to `wanted`, and return their number."""
        count = min(wanted, self._rates[task][0])
        while count and not (decision := self._request(task, count)):
            count = min(decision.remaining, count - 1)
        return count

    def _request(self, task: str, cost: int) -> RateDecision:
        rate, per = self._rates[task]
        limit = self._store.client.rate_limit(f"tasks.{self._store.name}", rate, per=per)
        return limit.try_acquire(key=task, cost=cost)

    def _park_backlog(self, task: str) -> None:
        """Park a backlog in large batches, so that the jobs behind it need not wait until each was taken."""
        parked = self._parked[task]
        if parked >= _SEARCH_JOBS and parked >= _SEARCH_SHARE * self._queue.qsize():
            del self._parked[task]
            with contextlib.suppress(RequestError):  # `_admit_task` reports it
                Line(self._store, task).park_waiting(for_pause=task in self._paused)

    # Releasing jobs

    def release_due(self) -> float:
        """Release the parked jobs that can start, and return the seconds until the next call."""
        if time.monotonic() >= self._next_release:
            # A task without parked jobs may get some at any time.
            waits = {task: min(per / 10, _RELEASE_INTERVAL_MAX) for task, (_, per) in self._rates.items()}
            try:
                waits |= {task: self._release(task) for task in read_parked_tasks(self._store)}
            except CoterieError as error:  # the thread that takes jobs meets it too, and reports it
                _log.debug("cannot release parked jobs now: %s", error)
            wait = min([*waits.values(), _CLEANUP_INTERVAL])
            self._next_release = time.monotonic() + wait
        return max(self._next_release - time.monotonic(), _RELEASE_INTERVAL_MIN)

    def _release(self, task: str) -> float:
        """Release jobs of one task, and return the seconds until more may follow."""
        line = Line(self._store, task)
        if not (task in self._store.tasks or self._store.imports_tasks) or line.is_paused():
            return _RELEASE_INTERVAL_MAX if task in self._rates else inf
        if task not in self._rates:
            line.release()
            return inf
        decision = self._request(task, 0)
        if not decision.remaining:
            return decision.reset_after
        return 0.0 if line.release(min(decision.remaining, _RELEASE_MAX)) else _BUSY_INTERVAL
