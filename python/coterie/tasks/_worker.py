"""A worker: one thread and one process for each job that may run at a time."""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
import warnings
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from queue import Empty, SimpleQueue
from typing import NamedTuple

from coterie._base.interrupts import Uninterrupted
from coterie._base.system import signals, trees
from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.client.synchronous.contexts import context_of
from coterie._cluster.connect.jobs import Attempt, JobStore
from coterie._pool import cpus, forks
from coterie.exceptions import CoterieError, LockLostError, StoppedError, TaskError
from coterie.tasks._plans import Plan
from coterie.tasks._processes import JobProcess
from coterie.tasks._running import Outcome
from coterie.tasks._schedules import Scheduler
from coterie.tasks._settling import INTERVAL, Settler
from coterie.tasks._simulated import SimulatedJobProcess

_Process = JobProcess | SimulatedJobProcess

_log = logging.getLogger("coterie.tasks")
# The longest pause in seconds before a process that could not start is started again.
_RESTART_PAUSE_MAX = 30.0


class Options(NamedTuple):
    """The options of `Tasks.work`."""

    concurrency: int | None
    time_limit: float | None
    max_jobs: int | None
    burst: bool


class _Source:
    """A queue that a worker takes jobs from."""

    def __init__(self, store: JobStore, plan: Plan, aborted: threading.Event) -> None:
        self.store = store
        self.plan = plan
        self.queue = store.worker_queue()
        self.scheduler = Scheduler(store)
        self.settler = Settler(store, aborted)
        self._lock = threading.Lock()
        self._has_imported = False
        self._warnings: set[str] = set()

    def note_start(self, process: _Process) -> None:
        """Issue the warnings of a process that has started, unless another process has had the same."""
        with self._lock:
            self._has_imported = True
            for warning in process.warnings:
                if warning not in self._warnings:
                    warnings.warn(warning, RuntimeWarning, stacklevel=1)
                    self._warnings.add(warning)

    def fall_back_to_fork(self, import_error: str) -> bool:
        """Return whether processes are forked from now on. If the import has succeeded before, it may do so again."""
        with self._lock:
            if self.plan.loader and trees.FORKS and not self._has_imported:
                self.plan = Plan(forwards=self.plan.forwards)
                _log.warning(
                    "the jobs' processes are forked, because they cannot import the tasks again (%s). They share "
                    "the worker's connections (%s). Move that step out of the import, or choose --fork or "
                    "work(fork=True)",
                    import_error,
                    ", ".join(forks.open_connections(())) or "none was found",
                )
            return not self.plan.loader


class Worker:
    """Runs the jobs of one or more queues. Each thread takes an item, and waits while its process runs the job."""

    def __init__(
        self,
        plans: dict[JobStore, Plan],
        options: Options,
        new_process: Callable[[JobStore, Plan], _Process] = JobProcess,
    ) -> None:
        self._options = options
        self._new_process = new_process
        self._concurrency = options.concurrency or cpus.available()
        self._stopping = threading.Event()
        self._aborted = threading.Event()
        self._sources = [_Source(store, plan, self._aborted) for store, plan in plans.items()]
        # The lock keeps processes from starting after an abort.
        self._lock = threading.Lock()
        self._processes: set[_Process] = set()
        # One entry for each thread that has ended: its error, or None.
        self._ends: list[BaseException | None] = []
        self._wakeups: SimpleQueue[None] = SimpleQueue()

    def run(self) -> None:
        """Run jobs until Ctrl-C, or in a burst until none is due."""
        sources = self._sources * self._concurrency
        threads = ThreadPoolExecutor(len(sources), "coterie-worker")
        slots: list[Future[None]] = []
        with signals.single_ctrl_c():
            try:
                with contextlib.suppress(KeyboardInterrupt):
                    self._enqueue_periodic()
                    with Uninterrupted():
                        slots += (threads.submit(self._serve, source) for source in sources)
                        for slot in slots:
                            slot.add_done_callback(self._note_end)
                    for source in self._sources:
                        self._announce(source.store)
                    while len(self._ends) < len(slots) and not any(self._ends):
                        self._sleep(INTERVAL if self._options.burst else self._enqueue_periodic())
                self._stop()
                _log.info("stopping when the running jobs have ended")
                while len(self._ends) < len(slots):
                    self._sleep(INTERVAL)
            finally:
                with Uninterrupted(), self._lock:
                    self._aborted.set()
                    for process in self._processes:
                        process.kill()
                self._stop()
                threads.shutdown()
        for slot in slots:
            slot.result()

    def _announce(self, store: JobStore) -> None:
        _log.info("running %s, %d at a time", ", ".join(store.tasks) or repr(store), self._concurrency)
        if not (store.tasks or store.imports_tasks):
            _log.warning(
                "%r has no tasks: let the worker's module import the modules that define them", store
            )

    def _stop(self) -> None:
        with Uninterrupted():
            self._stopping.set()
        for source in self._sources:
            with contextlib.suppress(CoterieError):
                source.queue.close()

    def _note_end(self, slot: Future[None]) -> None:
        self._ends.append(slot.exception())
        self._wakeups.put(None)

    def _sleep(self, seconds: float) -> None:
        """Sleep until a thread ends, for at most `seconds`.

        `concurrent.futures.wait` is not used, because Ctrl-C in it could leave a future locked forever.
        """
        with contextlib.suppress(Empty):
            self._wakeups.get(timeout=min(seconds, signals.WAIT_MAX))

    def _enqueue_periodic(self) -> float:
        return min(source.scheduler.enqueue_due() for source in self._sources)

    def _serve(self, source: _Source) -> None:
        """Keep one process running jobs, and replace it when it ends."""
        pause = INTERVAL
        while not self._stopping.is_set():
            with self._lock:
                if self._aborted.is_set():
                    return
                self._processes.add(process := self._new_process(source.store, source.plan))
            try:
                # The process starts before a job is taken, so that a failed start costs no job a try.
                problem = process.prepare(self._stopping)
                if process.import_error and source.fall_back_to_fork(process.import_error):
                    continue
                if not problem:
                    source.note_start(process)
                    if not self._consume(source, process):
                        return
            finally:
                process.stop()
                with self._lock:
                    self._processes.remove(process)
            if not problem:
                pause = INTERVAL
            elif not self._stopping.is_set():
                if self._options.burst:
                    raise TaskError(f"a job's process cannot start: {problem}")
                _log.error("a job's process cannot start, and starts again in %g s: %s", pause, problem)
                self._stopping.wait(pause)
                pause = min(2 * pause, _RESTART_PAUSE_MAX)

    def _consume(self, source: _Source, process: _Process) -> bool:
        """Run jobs in a process. Return whether another process should take its place."""
        while process.is_alive and process.jobs != self._options.max_jobs:
            try:
                with source.queue.get(timeout=0 if self._options.burst else None) as item:
                    source.settler.run(item, functools.partial(self._run, process))
            except Empty:
                return False
            except StoppedError:
                if context_of(source.store.client).core.is_closed():
                    raise
                return False
            except LockLostError as error:
                _log.warning("%s", error)
            except OUTAGES as error:
                if self._options.burst:
                    raise
                _log.warning("waiting for the cluster: %s", error)
                self._stopping.wait(INTERVAL)
        return True

    def _run(self, process: _Process, attempt: Attempt, on_start: Callable[[str, int], None]) -> Outcome:
        outcome = process.run(attempt, self._options.time_limit, on_start)
        if not process.is_alive and self._aborted.is_set() and outcome.kind != "given up":
            return Outcome("postponed")
        return outcome
