"""Fills the slots of a shared process, stores the ends of its jobs, and tries those alone that it has died with."""

from __future__ import annotations

import collections
import logging
import threading
from queue import Empty, SimpleQueue
from typing import Protocol, Self

from coterie._cluster.recipes.queues.workers import BatchTaker
from coterie.tasks._running import Outcome
from coterie.tasks._settling import Ending, Settler, Try
from coterie.tasks._shared_processes import SharedProcess

_log = logging.getLogger("coterie.tasks")


class Isolation(Protocol):
    """A process for one job at a time, which starts when it is needed."""

    def run(self, current: Try) -> Outcome:
        """Run a try."""

    def stop(self) -> None:
        """End the process, if there is one."""


class Dispatcher:
    """The slots of one shared process, and of the processes that replace it.

    A job keeps its slot while it waits to be tried alone. When it ends, the next job is taken while its end is stored, so
    that the members sync both together.
    """

    def __init__(self, settler: Settler, slots: int, isolation: Isolation, stopping: threading.Event) -> None:
        self._stopping = stopping
        self._settler = settler
        self._slots = slots
        self._isolation = isolation
        self._taker = BatchTaker(settler.queue)
        # Guards the numbers of used slots and of jobs whose ends are not stored, and is notified when they fall.
        self._changed = threading.Condition()
        self._used = 0
        self._held = 0
        # The lasting and the ended tries, in the order of the events. None ends each of the two threads.
        self._writes: SimpleQueue[tuple[list[Try], list[Ending]] | None] = SimpleQueue()
        self._victims: SimpleQueue[Try | None] = SimpleQueue()
        # The latest jobs that went back to the queue because of another job's time limit.
        self._requeued = collections.deque[str](maxlen=4 * slots)
        # The latest jobs that have cost a process. Their next tries run alone.
        self._culprits = collections.deque[str](maxlen=4 * slots)
        self._error: BaseException | None = None
        self._threads = [
            threading.Thread(target=self._write, name="coterie-results"),
            threading.Thread(target=self._isolate, name="coterie-isolation"),
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._held)
        self._writes.put(None)
        self._victims.put(None)
        for thread in self._threads:
            thread.join()
        self._taker.close()
        if self._error is not None:
            raise self._error

    def fill(self, process: SharedProcess, *, max_jobs: int | None, waits: bool) -> None:
        """Wait for free slots, and start jobs in them. Unless it `waits`, raise `Empty` when all work is done."""
        process.watch(self)
        with self._changed:
            free = self._changed.wait_for(self._count_free)
            held = self._held
        if self._error is not None:
            raise self._error
        if not process.wait_until_open():
            return
        try:
            items = self._taker.take(
                free if max_jobs is None else min(free, max_jobs - process.jobs), waits=waits
            )
        except Empty:
            if not held:
                raise
            # A running job may enqueue another, or be due again.
            with self._changed:
                self._changed.wait_for(lambda: self._held < held, timeout=1)
            return
        tries = [current for item in items if (current := self._settler.begin(item)) is not None]
        with self._changed:
            self._used += len(tries)
            self._held += len(tries)
            culprits = [
                each for each in tries if each.attempt.number > 1 and each.attempt.job in self._culprits
            ]
        for current in culprits:
            tries.remove(current)
            self._victims.put(current)
        if tries and not process.submit(tries):
            self.note_ends([(current, Outcome("postponed")) for current in tries])

    def note_lasting(self, tries: list[Try]) -> None:
        """Store the starts of some tries in the background."""
        self._writes.put((tries, []))

    def note_ends(self, endings: list[Ending]) -> None:
        """Store the ends of some tries in the background."""
        with self._changed:
            self._culprits += (current.attempt.job for current, outcome in endings if outcome.is_interrupted)
            self._writes.put(([], endings))
            self._used -= len(endings)
            self._changed.notify()

    def note_victims(self, tries: list[Try], cause: str, *, may_be_guilty: bool) -> None:
        """Try jobs again: alone if any of them may have killed their process, and otherwise through the queue."""
        if not self._stopping.is_set():
            how = " alone" if may_be_guilty else ""
            _log.warning(
                "%s; each of its %d jobs starts again%s, without using up a try", cause, len(tries), how
            )
        for current in tries:
            # A long job among many that hang would never end, if it went back to the queue each time.
            if may_be_guilty or current.attempt.job in self._requeued:
                self._victims.put(current)
            else:
                self._requeued.append(current.attempt.job)
                self.note_ends([(current, Outcome("postponed"))])

    def _count_free(self) -> int:
        return min(self._slots - self._used, 2 * self._slots - self._held)

    def _write(self) -> None:
        """Store all that has happened during the previous write, so that batches grow with the load."""
        while (first := self._writes.get()) is not None:
            lasting, endings = first
            # None comes only when no job is held, and so never while this thread has work.
            while not self._writes.empty() and (more := self._writes.get()) is not None:
                lasting += more[0]
                endings += more[1]
            ended = {current for current, _ in endings}
            try:
                self._settler.store_starts([current for current in lasting if current not in ended])
                self._settler.end(endings)
            except BaseException as error:  # noqa: BLE001 - the thread that takes jobs raises it
                self._error = self._error or error
            with self._changed:
                self._held -= len(endings)
                self._changed.notify()

    def _isolate(self) -> None:
        while (victim := self._victims.get()) is not None:
            outcome = Outcome("postponed")
            try:
                if not self._stopping.is_set():
                    victim.restart()
                    outcome = self._isolation.run(victim)
            except BaseException as error:  # noqa: BLE001 - the thread that takes jobs raises it
                self._error = self._error or error
            is_last = self._victims.empty()
            self.note_ends([(victim, outcome)])
            if is_last:
                self._isolation.stop()
