"""Fills the slots of a queue's processes, and stores the ends of their jobs. It does both in batches."""

from __future__ import annotations

import collections
import contextlib
import functools
import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from typing import Any

from coterie._cluster.recipes.queues.items import return_later
from coterie._cluster.recipes.queues.messages import EndResult, TryEnd
from coterie._cluster.recipes.queues.queues_sync import WorkItem
from coterie.exceptions import WorkerDiedError
from coterie.tasks._processes import JobProcess, Loss
from coterie.tasks._running import Outcome, outcome_of
from coterie.tasks._settling import Ending, Settler
from coterie.tasks._tries import Try

_log = logging.getLogger("coterie.tasks")
# Returns a job to the queue at once, without using up a try.
_REQUEUED = Outcome("postponed")


@dataclass(frozen=True)
class Supervision:
    """What a `Dispatcher` needs from its worker."""

    stopping: threading.Event
    aborted: threading.Event
    #: Calls a function, deals with its exception, and returns whether the work can go on.
    guard: Callable[[Callable[[], object]], bool]
    #: Provides a new process with one slot, or the reason why it could not start.
    start_process: Callable[[], AbstractContextManager[JobProcess | str]]


class Dispatcher:
    """The slots of all processes of one queue.

    One thread calls `run`, which takes a job for each free slot. Each process has a thread that calls `serve`. Another
    thread stores the ends of jobs, and takes the next jobs with the same request.

    If a process with several slots dies, its jobs are tried *alone*, in a process with one slot. They keep their slots.
    A job that has only one try fails instead, if it has started.
    """

    def __init__(
        self, settler: Settler, slots: Sequence[int], max_jobs: int | None, worker: Supervision
    ) -> None:
        self._settler = settler
        self._taker = settler.taker
        self._slots = sum(slots)
        self._shared_processes = sum(each > 1 for each in slots)
        self._max_jobs = max_jobs
        self._worker = worker
        # Guards the following attributes, and is notified when `run` may be able to go on.
        self._changed = threading.Condition(threading.Lock())
        # The processes that are ready, each with its number of used slots.
        self._processes: dict[JobProcess, int] = {}
        # The numbers of jobs that have a slot, and of jobs whose ends are not stored.
        self._used = 0
        self._held = 0
        # The number of slots for which an open request takes jobs.
        self._reserved = 0
        self._is_closed = False
        # The latest jobs that went back to the queue because of another job's time limit.
        self._requeued = collections.deque[str](maxlen=4 * self._slots)
        # The latest jobs that have cost a shared process. Their next tries run alone.
        self._run_alone = collections.deque[str](maxlen=4 * self._slots)
        # The tries that still run and those that have ended, in the order of the events. None ends a thread.
        self._writes: SimpleQueue[tuple[list[Try], list[Ending]] | None] = SimpleQueue()
        self._isolated: SimpleQueue[Try | None] = SimpleQueue()

    # Taking jobs

    def run(self, *, waits: bool) -> None:
        """Take jobs until the worker stops, or unless it `waits`, until none can start. Return when their ends are stored."""
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(_serving("coterie-results", self._write, self._writes, 1))
                stack.enter_context(
                    _serving("coterie-isolation", self._isolate, self._isolated, self._shared_processes)
                )
                while self._worker.guard(functools.partial(self._fill_slots, waits=waits)):
                    pass
            finally:
                self._close()

    def wake(self) -> None:
        """Let `run` notice that the worker is stopping."""
        with self._changed:
            self._changed.notify()

    def _fill_slots(self, *, waits: bool) -> None:
        """Wait for free slots, and start jobs in them. Raise `Empty` when no more jobs are to be taken."""
        with self._changed:
            self._changed.wait_for(lambda: self._count_free() or self._worker.stopping.is_set())
        if self._worker.stopping.is_set():
            raise Empty
        if waits:
            self._taker.await_item()
        held = self._held
        with self._reserving() as (free, items):
            if not free:  # the slots were filled meanwhile, or a process has stopped accepting jobs
                return
            items.extend(self._taker.take(free))
        if not (waits or items):
            if not held:
                raise Empty
            # A running job may enqueue another, free its line, or be due again.
            with self._changed:
                self._changed.wait_for(lambda: self._held < held, timeout=1)

    @contextlib.contextmanager
    def _end_and_fill_slots(self, ends: Sequence[TryEnd]) -> Iterator[Sequence[EndResult]]:
        with self._reserving() as (free, items):
            results, taken = self._taker.exchange(ends, free)
            items.extend(taken)
            yield results

    @contextlib.contextmanager
    def _reserving(self) -> Iterator[tuple[int, list[WorkItem]]]:
        """Reserve the free slots, and provide their number and a list. Then start the jobs in that list."""
        with self._changed:
            free = 0 if self._worker.stopping.is_set() else self._count_free()
            self._reserved += free
        items: list[WorkItem] = []
        try:
            yield free, items
        finally:
            self._begin(items, free)

    def _begin(self, items: list[WorkItem], reserved: int) -> None:
        tries = []
        begun = 0
        try:
            for begun, item in enumerate(items, 1):  # noqa: B007 - used after an error
                if (current := self._settler.begin(item)) is not None:
                    tries.append(current)
        finally:
            for item in items[begun:]:
                return_later(item)
            self._start(tries, reserved)

    def _count_free(self) -> int:
        if self._used + self._reserved == self._slots or self._is_closed:
            return 0
        room = sum(map(self._room_in, self._processes))
        return max(min(room, self._slots - self._used, 2 * self._slots - self._held) - self._reserved, 0)

    def _room_in(self, process: JobProcess) -> int:
        room = process.slots - self._processes[process] if process.accepts_jobs else 0
        return room if self._max_jobs is None else min(room, self._max_jobs - process.jobs)

    def _start(self, tries: list[Try], reserved: int) -> None:
        with self._changed:
            self._reserved -= reserved
            self._used += len(tries)
            self._held += len(tries)
            alone = [each for each in tries if self._must_run_alone(each)]
            shares, left = self._distribute([each for each in tries if each not in alone])
        for current in alone:
            self._isolated.put(current)
        for process, share in shares.items():
            if not process.submit(share):
                self._end_later(process, [(current, _REQUEUED) for current in share])
        if left:  # their process has ended while they were taken
            self._end_later(None, [(current, _REQUEUED) for current in left])

    def _must_run_alone(self, current: Try) -> bool:
        attempt = current.attempt
        is_suspect = attempt.job in self._run_alone
        return is_suspect and (attempt.number > 1 or self._settler.needs_turn(attempt.task))

    def _distribute(self, tries: list[Try]) -> tuple[dict[JobProcess, list[Try]], list[Try]]:
        """Give each try a slot in the process with the most room. Also return the tries that get none."""
        rooms = {process: room for process in self._processes if (room := self._room_in(process))}
        shares: dict[JobProcess, list[Try]] = {}
        for index, current in enumerate(tries):
            if not rooms:
                return shares, tries[index:]
            process = max(rooms, key=rooms.__getitem__)
            shares.setdefault(process, []).append(current)
            self._processes[process] += 1
            rooms[process] -= 1
            if not rooms[process]:
                del rooms[process]
        return shares, []

    def _close(self) -> None:
        """Stop each process when it has no job, and wait until all ends are stored."""
        with self._changed:
            self._is_closed = True
            for process in self._processes:
                self._stop_if_finished(process)
            self._changed.wait_for(lambda: not self._held)

    # Following a process

    def serve(self, process: JobProcess) -> bool:
        """Give a process jobs until it has ended. Return whether another process should take its place."""
        with self._changed:
            self._processes[process] = 0
            self._stop_if_finished(process)
            self._changed.notify()
        try:
            while process.is_alive:
                report = process.next_report()
                if report.still_running:
                    self._on_still_running(process, report.still_running)
                if report.endings:
                    self._on_end(process, report.endings)
                if report.loss is not None:
                    self._on_loss(report.loss)
        finally:
            with self._changed:
                del self._processes[process]
            if left := process.abandon():
                self._end_later(None, [(current, _outcome_of_loss(current)) for current in left])
        return not self._is_closed

    def _stop_if_finished(self, process: JobProcess) -> None:
        if not self._processes[process] and (self._is_closed or process.jobs == self._max_jobs):
            process.request_stop()

    def _on_still_running(self, process: JobProcess, tries: list[Try]) -> None:
        if process.slots > 1:
            self._writes.put((tries, []))
        else:  # here, because `_on_end` may store the end before the other thread gets to the start
            self._worker.guard(functools.partial(self._settler.store_starts, tries))

    def _on_end(self, process: JobProcess, endings: list[Ending]) -> None:
        if process.slots > 1:
            self._note_interruptions(endings)
            self._end_later(process, endings)
            return
        [(current, outcome)] = endings
        # Only results share a transaction. Any other end is stored before the slot is freed, so that a retry that is due
        # at once goes ahead of later jobs. With one slot in all, each job finds the end of the previous one stored.
        if outcome.result and self._slots > 1:
            self._end_later(process, endings)
            return
        self._worker.guard(
            functools.partial(self._settler.end, [(current, self._unless_aborted(current, outcome))])
        )
        with self._changed:
            self._held -= 1
            self._free_slots(process, 1)
            self._changed.notify()

    def _on_loss(self, loss: Loss) -> None:
        """Try jobs again: alone if any of them may have killed their process, and otherwise through the queue."""
        if failed := [(each, _outcome_of_loss(each, loss.cause)) for each in loss.tries if each.tries == 1]:
            self._end_later(None, failed)
        others = [each for each in loss.tries if each.tries != 1]
        if others and not self._worker.stopping.is_set():
            _log.warning(
                "%s; %d of its jobs start again%s, without using up a try",
                loss.cause,
                len(others),
                "" if loss.is_explained else " alone",
            )
        for current in others:
            # A long job among many that hang would never end, if it went back to the queue each time.
            with self._changed:
                is_requeued = loss.is_explained and current.attempt.job not in self._requeued
                if is_requeued:
                    self._requeued.append(current.attempt.job)
                elif is_requeued := self._settler.needs_turn(current.attempt.task):
                    self._run_alone.append(current.attempt.job)  # when the queue has given it a new turn
            if is_requeued:
                self._end_later(None, [(current, _REQUEUED)])
            else:
                self._isolated.put(current)

    def _note_interruptions(self, endings: list[Ending]) -> None:
        if jobs := [current.attempt.job for current, outcome in endings if outcome.is_interrupted]:
            with self._changed:
                self._run_alone += jobs

    def _unless_aborted(self, current: Try, outcome: Outcome) -> Outcome:
        """Return an outcome, unless the worker itself has killed a job that may run again."""
        was_killed = outcome.is_interrupted and self._worker.aborted.is_set()
        is_final = outcome.kind == "given up" or (outcome.kind == "failed" and current.tries == 1)
        return _REQUEUED if was_killed and not is_final else outcome

    # Storing the ends

    def _end_later(self, process: JobProcess | None, endings: list[Ending]) -> None:
        """Free the slots of some tries, and store their ends in the background."""
        with self._changed:
            self._free_slots(process, len(endings))
        self._writes.put(([], endings))

    def _free_slots(self, process: JobProcess | None, count: int) -> None:
        self._used -= count
        if process is not None and process in self._processes:
            self._processes[process] -= count
            self._stop_if_finished(process)

    def _write(self) -> None:
        """Store all that has happened during the previous write, so that batches grow with the load."""
        while (first := self._writes.get()) is not None:
            running, endings = first
            # None comes only when no job is held, and so never while this thread has work.
            while not self._writes.empty() and (more := self._writes.get()) is not None:
                running += more[0]
                endings += more[1]
            ended = {current for current, _ in endings}
            if running := [current for current in running if current not in ended]:
                self._worker.guard(functools.partial(self._settler.store_starts, running))
            self._worker.guard(functools.partial(self._settler.end, endings, self._end_and_fill_slots))
            with self._changed:
                self._held -= len(endings)
                if self._used < self._slots:  # otherwise, `run` could not go on
                    self._changed.notify()

    # Trying jobs alone

    def _isolate(self) -> None:
        with contextlib.closing(_Isolation(self._worker.start_process)) as isolation:
            while (current := self._isolated.get()) is not None:
                outcome = self._run_isolated(isolation, current)
                is_last = self._isolated.empty()
                self._note_interruptions([(current, outcome)])
                self._end_later(None, [(current, outcome)])
                if is_last:
                    isolation.close()

    def _run_isolated(self, isolation: _Isolation, current: Try) -> Outcome:
        outcomes: list[Outcome] = []
        if not self._worker.stopping.is_set():
            current.restart()
            self._worker.guard(lambda: outcomes.append(isolation.run(current)))
        return self._unless_aborted(current, outcomes[0]) if outcomes else _outcome_of_loss(current)


def _outcome_of_loss(current: Try, cause: str = "the worker has ended the job's process") -> Outcome:
    """Return the outcome of a try that has lost its process. A job with one try never starts twice."""
    if current.tries != 1:
        return _REQUEUED
    return outcome_of("failed", WorkerDiedError(cause))._replace(is_interrupted=True)


class _Isolation:
    """A process for one job at a time, which starts when it is needed."""

    def __init__(self, start: Callable[[], AbstractContextManager[JobProcess | str]]) -> None:
        self._start = start
        self._stack = contextlib.ExitStack()
        self._process: JobProcess | str = ""

    def run(self, current: Try) -> Outcome:
        """Run a try."""
        if isinstance(self._process, str) or not self._process.is_alive:
            self.close()
            self._process = self._stack.enter_context(self._start())
        if isinstance(self._process, str):
            return Outcome("not started", "their process cannot start", trace=self._process)
        self._process.submit([current])
        while not (endings := self._process.next_report().endings):
            current.store_start()
        return endings[0][1]

    def close(self) -> None:
        """End the process, if there is one."""
        self._process = ""
        self._stack.close()


@contextlib.contextmanager
def _serving(name: str, serve: Callable[[], None], inbox: SimpleQueue[Any], count: int) -> Iterator[None]:
    """Run some threads, each of which ends when it gets None from their inbox."""
    threads = []
    try:
        for _ in range(count):
            thread = threading.Thread(target=serve, name=name)
            thread.start()
            threads.append(thread)
        yield
    finally:
        for _ in threads:
            inbox.put(None)
        for thread in threads:
            thread.join()
