"""Decides how many jobs a process takes ahead, by the measured durations of their tasks."""

from __future__ import annotations

import collections

from coterie._cluster.recipes.queues.messages import Ahead
from coterie._cluster.recipes.queues.new_items import BATCH_MAX

#: A process takes as many jobs as it will start within this many seconds, but at least one.
_HORIZON = 0.01
#: The seconds after which the worker withdraws a job that was taken ahead. That leaves time for the write.
WITHDRAWAL_DELAY = 0.03
# No job that is longer is taken ahead, however many slots the process has.
_DURATION_MAX = 0.02
_WINDOW_MIN = 2


class Pace:
    """The recent tries of one process. It keeps `short_tasks` up to date, as the other processes of its queue do."""

    def __init__(self, slots: int, short_tasks: set[str]) -> None:
        self._slots = slots
        self._short_tasks = short_tasks
        # The seconds of each short task.
        self._durations: dict[str, float] = {}
        #: For each task, the seconds of the tries that have ended since the latest request.
        self.samples = collections.defaultdict[str, list[float]](list)
        # The most jobs to hold ahead. It grows only as they come, because a request for many makes the store look at many,
        # and a task whose durations vary must not cause large withdrawals.
        self._window = _WINDOW_MIN

    def note_batch(self, held: int) -> None:
        """Note how many jobs the process holds, now that it has got some."""
        self._window = min(2 * max(held - self._slots, 0) + _WINDOW_MIN, BATCH_MAX)

    def forget(self) -> None:
        """Start over, because jobs have waited for too long."""
        self._durations.clear()
        self.samples.clear()
        self._window = _WINDOW_MIN

    def ahead(self, queued: int, most: float) -> Ahead | None:
        """Return what to take, besides the jobs that are queued. An idle or stuck process takes nothing ahead."""
        if not self.samples:
            return None
        for task, samples in self.samples.items():
            mean = sum(samples) / len(samples)
            if mean > _DURATION_MAX:
                self._durations.pop(task, None)
                self._short_tasks.discard(task)
                self._window = _WINDOW_MIN
            else:
                self._short_tasks.add(task)
                self._durations[task] = (self._durations.get(task, mean) + mean) / 2
        self.samples.clear()
        costs = sorted(
            (task, round(1e6 * seconds / self._slots)) for task, seconds in self._durations.items()
        )
        shortest = min((cost for _, cost in costs), default=0)
        time = max(round(1e6 * _HORIZON), shortest) - queued * shortest
        count = min(self._window - queued, most)
        return Ahead(int(count), time, costs) if costs and count > 0 and time >= shortest else None
