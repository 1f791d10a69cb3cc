"""A worker: it starts the processes for jobs, and has a thread for each that replaces it when it ends."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import threading
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple, cast

from coterie._base.interrupts import Uninterrupted
from coterie._base.system import signals, trees
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.connect.following_cores import ClusterReplacedError
from coterie._pool import cpus
from coterie.exceptions import ConfigError, CoterieError, StoppedError, TaskError
from coterie.tasks._counts import log_jobs_left
from coterie.tasks._dispatching import Dispatcher, Supervision
from coterie.tasks._plans import StartupPlan
from coterie.tasks._processes import STOP_INTERVAL, JobProcess
from coterie.tasks._schedules import Scheduler
from coterie.tasks._settling import INTERVAL, Settler
from coterie.tasks._simulated import SimulatedJobProcess
from coterie.tasks._store import JobStore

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
    processes: int | None = None
    metrics: str | None = None

    def slots(self) -> list[int]:
        """Return how many jobs each process of a queue runs at a time."""
        concurrency = self.concurrency or max(cpus.available(), self.processes or 1)
        processes = self.processes or concurrency
        if processes > concurrency:
            raise ConfigError(
                f"{processes} processes need a concurrency of at least {processes}, not {concurrency}"
            )
        return [len(range(first, concurrency, processes)) for first in range(processes)]


class _Source:
    """A queue that a worker takes jobs from."""

    def __init__(self, store: JobStore, plan: StartupPlan, aborted: threading.Event) -> None:
        self.store = store
        self.plan = plan
        self.scheduler = Scheduler(store)
        self.queue = store.worker_queue()
        self.settler = Settler(store, self.queue, aborted)
        #: Why the latest process has not started; empty if it has.
        self.problem = "no process has started yet"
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

    def check_start(self, process: _Process) -> None:
        """Raise `ConfigError` if no process will ever start. After one has, a failed import may be an outage."""
        if self._has_imported:
            return
        if process.refusal:
            raise ConfigError(process.refusal)
        if process.import_error:
            fork = ", or choose --fork or work(fork=True)" if trees.FORKS else ""
            raise ConfigError(
                f"the jobs' processes cannot import the tasks again ({process.import_error}): "
                f"move that step out of the import{fork}"
            )


class _Burst:
    """Ends a burst over several queues when none has a job that can start. A job may enqueue into another queue."""

    def __init__(self, sources: list[_Source]) -> None:
        self._count = len(sources)
        self._changed = threading.Condition()
        #: Goes up whenever a queue has run out of jobs. A look that began earlier may have missed what they enqueued.
        self.round = 0
        # The queues that have run a job since they last ran out, and the round in which each waiting one has found none.
        self._active: set[_Source] = set()
        self._idle: dict[_Source, int] = {}
        self._is_over = False
        for source in sources:
            source.settler.listeners.append(functools.partial(self._note_try, source))

    def _note_try(self, source: _Source, _end: object) -> None:
        self._active.add(source)

    def await_jobs(self, source: _Source, began: int) -> bool:
        """Note that a queue has neither run nor found a job since a round. Return whether it should look again."""
        with self._changed:
            if source in self._active:
                self._active.remove(source)
                self.round += 1
            self._idle[source] = began
            self._is_over |= [*self._idle.values()] == [self.round] * self._count
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._is_over or self.round != began, INTERVAL)
            del self._idle[source]
            return not self._is_over


def log_store(store: JobStore) -> None:
    """Log where a worker looks for jobs. Call this first, because a worker on the wrong store looks healthy."""
    _log.info("taking the jobs of %r from %r", store, store.client)


def run_worker(plans: dict[JobStore, StartupPlan], options: Options) -> None:
    """Run a `Worker`, and another one whenever the client goes on with a restored or new cluster."""
    while True:
        try:
            return Worker(plans, options).run()
        except ClusterReplacedError:
            _log.warning("the cluster was restored or replaced, so the worker starts again")


class Worker:
    """Runs the jobs of one or more queues."""

    def __init__(
        self,
        plans: dict[JobStore, StartupPlan],
        options: Options,
        new_process: Callable[[JobStore, StartupPlan], _Process] = JobProcess,
    ) -> None:
        self._options = options
        self._new_process = new_process
        self._slots = options.slots()
        self._stopping = threading.Event()
        self._aborted = threading.Event()
        self._sources = [_Source(store, plan, self._aborted) for store, plan in plans.items()]
        # A simulated process runs its jobs in the thread that takes them, and needs no dispatcher.
        dispatched = self._sources if new_process is JobProcess else []
        self._dispatchers = {source: self._new_dispatcher(source) for source in dispatched}
        self._burst = _Burst(self._sources) if options.burst and len(self._sources) > 1 else None
        # The lock keeps processes from starting after an abort.
        self._lock = threading.Lock()
        self._processes: set[_Process] = set()
        # One entry for each thread that has ended: its error, or None.
        self._ends: list[BaseException | None] = []
        # The errors of the dispatchers. Their threads go on until the ends of the running jobs are stored.
        self._errors: list[BaseException] = []
        self._wakeups: SimpleQueue[None] = SimpleQueue()

    def _new_dispatcher(self, source: _Source) -> Dispatcher:
        supervision = Supervision(
            self._stopping,
            self._aborted,
            functools.partial(self._guard, source),
            cast("Any", functools.partial(self._started_process, source, 1)),
        )
        return Dispatcher(source.settler, self._slots, self._options.max_jobs, supervision)

    def run(self) -> None:
        """Run jobs until Ctrl-C, or in a burst until none can start."""
        with self._serving_metrics():
            self._run_threads()

    @contextlib.contextmanager
    def _serving_metrics(self) -> Iterator[None]:
        if self._options.metrics is None:
            yield
            return
        from coterie.tasks._metrics import (  # slow to import, and few workers need it
            QueueMetrics,
            serve_metrics,
        )

        queues = [QueueMetrics(each.store, each.settler, sum(self._slots)) for each in self._sources]
        with contextlib.closing(serve_metrics(self._options.metrics, queues, self._why_not_ready)) as server:
            _log.info("serving metrics at %s/metrics", server.url)
            yield

    def _why_not_ready(self) -> str:
        if self._stopping.is_set():
            return "the worker is stopping"
        return next((source.problem for source in self._sources if source.problem), "")

    def _run_threads(self) -> None:
        shares = [(source, slots) for slots in self._slots for source in self._sources]
        threads = ThreadPoolExecutor(len(shares) + len(self._dispatchers), "coterie-worker")
        futures: list[Future[None]] = []
        with signals.single_ctrl_c():
            try:
                with contextlib.suppress(KeyboardInterrupt):
                    self._make_jobs_due()
                    with Uninterrupted():
                        waits = not self._options.burst
                        futures += (threads.submit(it.run, waits=waits) for it in self._dispatchers.values())
                        futures += (threads.submit(self._serve, *share) for share in shares)
                        for future in futures:
                            future.add_done_callback(self._note_end)
                    for source in self._sources:
                        self._announce(source.store)
                    while len(self._ends) < len(futures) and not (any(self._ends) or self._errors):
                        self._watch_jobs(INTERVAL if self._options.burst else self._make_jobs_due())
                    # Before the queues are closed, because the reasons depend on this worker's tasks and limits.
                    for source in self._sources if self._options.burst and not any(self._ends) else ():
                        log_jobs_left(source.store)
                self._stop()
                _log.info("stopping when the running jobs have ended")
                while len(self._ends) < len(futures):
                    self._watch_jobs(INTERVAL)
            finally:
                with Uninterrupted(), self._lock:
                    self._aborted.set()
                    self._stopping.set()
                    for process in self._processes:
                        process.kill()
                self._stop()
                threads.shutdown()
        for future in futures:
            future.result()
        if self._errors:
            raise self._errors[0]

    def _announce(self, store: JobStore) -> None:
        _log.info("running %s, %d at a time", ", ".join(store.tasks) or repr(store), sum(self._slots))
        if not (store.tasks or store.imports_tasks):
            _log.warning(
                "%r has no tasks: let the worker's module import the modules that define them", store
            )

    def _stop(self) -> None:
        with Uninterrupted():
            self._stopping.set()
            for dispatcher in self._dispatchers.values():
                dispatcher.wake()
        for source in self._sources:
            with contextlib.suppress(CoterieError):
                source.queue.close()

    def _note_end(self, future: Future[None]) -> None:
        self._ends.append(future.exception())
        self._wakeups.put(None)

    def _watch_jobs(self, seconds: float) -> None:
        """Sleep for at most `seconds`, and then stop the running jobs that have been canceled."""
        self._sleep(min(seconds, STOP_INTERVAL) if self._dispatchers else seconds)
        for source in self._dispatchers:
            for job in source.settler.find_stopped():
                with self._lock:
                    processes = [each for each in self._processes if isinstance(each, JobProcess)]
                for process in processes:
                    process.stop_job(job)

    def _sleep(self, seconds: float) -> None:
        """Sleep until a thread ends, for at most `seconds`.

        `concurrent.futures.wait` is not used, because Ctrl-C in it could leave a future locked forever.
        """
        with contextlib.suppress(Empty):
            self._wakeups.get(timeout=min(seconds, signals.WAIT_MAX))

    def _make_jobs_due(self) -> float:
        """Enqueue periodic jobs. Return the seconds until the next call."""
        return min(source.scheduler.enqueue_due() for source in self._sources)

    def _serve(self, source: _Source, slots: int) -> None:
        """Keep one process running jobs, and replace it when it ends."""
        pause = INTERVAL
        while not self._stopping.is_set():
            # The process starts before a job is taken, so that a failed start costs no job a try.
            with self._started_process(source, slots) as process:
                if not isinstance(process, str) and not self._consume(source, process):
                    return
            if self._stopping.is_set():
                return
            if isinstance(process, str):
                if self._options.burst:
                    raise TaskError(f"a job's process cannot start: {process}")
                _log.error("a job's process cannot start, and starts again in %g s: %s", pause, process)
            elif process.early_death:
                _log.warning("%s before its first job, and starts again in %g s", process.early_death, pause)
            else:
                pause = INTERVAL
                continue
            self._stopping.wait(pause)
            pause = min(2 * pause, _RESTART_PAUSE_MAX)

    @contextlib.contextmanager
    def _started_process(self, source: _Source, slots: int) -> Iterator[_Process | str]:
        """Provide a process that is ready for jobs, or the reason why it could not start."""
        process = self._create_process(source, slots)
        if process is None:
            yield "the worker has stopped"
            return
        try:
            problem = process.prepare(self._stopping)
            source.check_start(process)
            source.problem = problem and f"a job's process cannot start: {problem.splitlines()[-1]}"
            if not problem:
                source.note_start(process)
            yield problem or process
        finally:
            process.stop()
            with self._lock:
                self._processes.remove(process)

    def _create_process(self, source: _Source, slots: int) -> _Process | None:
        plan = dataclasses.replace(source.plan, slots=slots, time_limit=self._options.time_limit)
        with self._lock:
            if self._aborted.is_set():
                return None
            process = self._new_process(source.store, plan)
            self._processes.add(process)
        return process

    def _consume(self, source: _Source, process: _Process) -> bool:
        """Run jobs in a process. Return whether another process should take its place."""
        if isinstance(process, JobProcess):
            return self._dispatchers[source].serve(process)

        def run_next() -> None:
            source.settler.run(source.queue.get(timeout=0 if self._options.burst else None), process.run)

        while process.jobs != self._options.max_jobs:
            if not self._run_step(source, run_next):
                return False
        return True

    def _guard(self, source: _Source, step: Callable[[], object]) -> bool:
        """Do as `_run_step` does, but stop the worker instead of raising an exception."""
        try:
            return self._run_step(source, step)
        except BaseException as error:  # noqa: BLE001 - the main thread raises it
            self._errors.append(error)
            self._wakeups.put(None)
            return False

    def _run_step(self, source: _Source, step: Callable[[], object]) -> bool:
        """Call a function that uses the queue, and return whether more jobs may follow."""
        began = self._burst.round if self._burst else 0
        try:
            step()
        except Empty:
            if self._burst is None or self._stopping.is_set():
                return False
            return self._burst.await_jobs(source, began)
        except ClusterReplacedError:
            if self._stopping.is_set():
                return False
            raise
        except StoppedError:
            if context_of(source.store.client).core.is_closed():
                raise
            return False
        except OUTAGES as error:
            if self._options.burst:
                raise
            _log.warning("waiting for the cluster: %s", error)
            self._stopping.wait(INTERVAL)
        return True
