"""Ends a burst when no process has a job, and none can start. A job may enqueue into any queue of its worker."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence

from coterie.tasks._worker.settling import Settler


class Burst:
    """Follows the processes of one worker, and calls `stop` at the end."""

    def __init__(self, settlers: Sequence[Settler], processes: int, stop: Callable[[], object]) -> None:
        self._settlers = settlers
        self._stop = stop
        self._lock = threading.Lock()
        self._active = processes
        # How many tries had begun when all queues were last told to look for jobs.
        self._checked = 0

    @contextlib.contextmanager
    def idling(self) -> Iterator[None]:
        """Count a process as idle, because it has no job and has found none."""
        with self._lock:
            self._active -= 1
            is_over = not self._active and self._are_queues_empty()
        try:
            if is_over:
                self._stop()
            yield
        finally:
            with self._lock:
                self._active += 1

    def _are_queues_empty(self) -> bool:
        """Return whether each queue has found no job since the end of the last try, or else have them look."""
        begun = sum(settler.begun for settler in self._settlers)
        if begun != self._checked:
            self._checked = begun
            for settler in self._settlers:
                settler.taker.look_again()
        return not any(settler.taker.may_have_jobs() for settler in self._settlers)
