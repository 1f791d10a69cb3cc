"""Interrupts a test whose own thread waits in real time for an actor, which cannot run meanwhile.

The test's thread notices an actor that is stuck. Nobody else would notice the opposite.
"""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator

from coterie._base.system import signals
from coterie.testing._actors.simulator.events import Site, site_of
from coterie.testing._actors.simulator.scheduler import Scheduler, frame_of, is_debugged

# For how many real seconds the test's thread may stay at one instruction while actors wait for their turn.
_STUCK_SECONDS = 20


class Watchdog:
    """Watches the runs of one test."""

    def __init__(self) -> None:
        #: The scheduler of the present run.
        self.scheduler: Scheduler | None = None
        self.has_interrupted = False
        #: Where the test's thread was stuck.
        self.site: Site | None = None
        self._stopped = threading.Event()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Watch during a ``with`` block, if Ctrl-C would interrupt the calling thread."""
        is_main = threading.current_thread() is threading.main_thread()
        if not is_main or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
            yield
            return
        thread = threading.Thread(target=self._watch, name="coterie-watchdog", daemon=True)
        thread.start()
        try:
            yield
        finally:
            self._stopped.set()
            thread.join()

    def _watch(self) -> None:
        former = None
        seconds = 0
        while not self._stopped.wait(1):
            position = self._position()
            seconds = seconds + 1 if position is not None and position == former else 0
            former = position
            if seconds >= _STUCK_SECONDS and (scheduler := self.scheduler) is not None:
                self.site = site_of(frame_of(scheduler.main))
                self.has_interrupted = True
                signals.interrupt_main_thread()
                return

    def _position(self) -> tuple[int, ...] | None:
        """Return something that changes whenever the test's thread goes on; None unless it keeps actors waiting."""
        scheduler = self.scheduler
        if scheduler is None or scheduler.running is not scheduler.main or not scheduler.queue:
            return None
        frame = frame_of(scheduler.main)
        if frame is None or is_debugged(frame):
            return None
        return id(scheduler), scheduler.turns, scheduler.now, id(frame.f_code), frame.f_lasti
