"""A worker: it starts the processes for jobs, and has a thread for each that sends its requests and replaces it."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import threading
import time
import warnings
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from math import inf
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from coterie._base.interrupts import Uninterrupted
from coterie._base.system import signals, trees
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.connect.following_cores import ClusterReplacedError
from coterie._pool import cpus
from coterie.exceptions import ConfigError, CoterieError, StoppedError, TaskError
from coterie.tasks._counts import log_jobs_left
from coterie.tasks._process.plans import StartupPlan
from coterie.tasks._process.protocol import LOOK_INTERVAL
from coterie.tasks._store import JobStore
from coterie.tasks._worker.bursts import Burst
from coterie.tasks._worker.isolation import Isolation, Suspects
from coterie.tasks._worker.job_loop import LocalRunner, Request, run_jobs
from coterie.tasks._worker.periodic import PeriodicJobs
from coterie.tasks._worker.processes import JobProcess, new_template
from coterie.tasks._worker.reporting import Reporter, has_readers, reporting
from coterie.tasks._worker.settling import INTERVAL, Settler
from coterie.tasks._worker.taking import Taker

if TYPE_CHECKING:
    from coterie.tasks._testing.simulated import SimulatedJobProcess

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
    max_memory: int | None = None
    shutdown_timeout: float | None = None
    #: The names of the tasks to run, unless it runs all.
    tasks: frozenset[str] | None = None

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

    def __init__(
        self, store: JobStore, plan: StartupPlan, options: Options, aborted: threading.Event, *, reports: bool
    ) -> None:
        self.store = store
        self.plan = plan
        self.tasks = [name for name in store.tasks if options.tasks is None or name in options.tasks]
        self.periodic = PeriodicJobs(store, options.tasks, keeps_runs=reports)
        self.queue = store.worker_queue(self.tasks)
        slots = options.slots()
        self.reporter: Reporter | None = None
        if reports:
            self.reporter = Reporter(store, self.periodic, self.queue, plan.program, is_burst=options.burst)
        tally = None if self.reporter is None else self.reporter.tally
        self.settler = Settler(store, Taker(self.queue), aborted, joins=len(slots) > 1, tally=tally)
        self.suspects = Suspects(sum(slots))
        #: When an outage was last logged.
        self.outage_logged = -inf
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
    """Runs the jobs of one or more queues. In a simulation, a `stand_in` takes the place of each process."""

    def __init__(
        self,
        plans: dict[JobStore, StartupPlan],
        options: Options,
        *,
        stand_in: type[SimulatedJobProcess] | None = None,
    ) -> None:
        self._options = options
        self._stand_in = stand_in
        self._template = new_template()
        self._slots = options.slots()
        self._stopping = threading.Event()
        self._aborted = threading.Event()
        self._sources = [
            _Source(store, plan, options, self._aborted, reports=stand_in is None and has_readers(store))
            for store, plan in plans.items()
        ]
        settlers = [source.settler for source in self._sources]
        self._burst = (
            Burst(settlers, len(settlers) * len(self._slots), self._end_burst) if options.burst else None
        )
        # The lock keeps processes from starting after an abort.
        self._lock = threading.Lock()
        self._processes: set[_Process] = set()
        # One entry for each thread that has ended: its error, or None.
        self._ends: list[BaseException | None] = []
        # The errors of requests. Their threads go on until the ends of the running jobs are stored.
        self._errors: list[BaseException] = []
        self._wakeups: SimpleQueue[None] = SimpleQueue()

    def run(self) -> None:
        """Run jobs until Ctrl-C, or in a burst until none can start."""
        with self._serving_metrics(), contextlib.closing(self._template):
            self._run_threads()

    @contextlib.contextmanager
    def _serving_metrics(self) -> Iterator[None]:
        if self._options.metrics is None:
            yield
            return
        from coterie.tasks._worker.metrics import (  # slow to import, and few workers need it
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
        threads = ThreadPoolExecutor(len(shares), "coterie-worker")
        futures: list[Future[None]] = []
        with signals.single_ctrl_c(), contextlib.ExitStack() as reports:
            try:
                with contextlib.suppress(KeyboardInterrupt):
                    self._make_jobs_due()
                    with Uninterrupted():
                        futures += (threads.submit(self._serve, *share) for share in shares)
                        for future in futures:
                            future.add_done_callback(self._note_end)
                        reports.enter_context(
                            reporting([source.reporter for source in self._sources if source.reporter])
                        )
                    for source in self._sources:
                        self._announce(source)
                    while len(self._ends) < len(futures) and not (any(self._ends) or self._errors):
                        self._watch_jobs(INTERVAL if self._options.burst else self._make_jobs_due())
                    # Before the queues are closed, because the reasons depend on this worker's tasks and limits.
                    for source in self._sources if self._options.burst and not any(self._ends) else ():
                        log_jobs_left(source.store)
                self._stop()
                _log.info("stopping when the running jobs have ended")
                self._await_ends(len(futures))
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

    def _await_ends(self, threads: int) -> None:
        """Wait until all threads have ended, but no longer than the shutdown timeout."""
        timeout = self._options.shutdown_timeout
        deadline = inf if timeout is None else time.monotonic() + timeout
        while len(self._ends) < threads and (left := deadline - time.monotonic()) > 0:
            self._watch_jobs(min(left, INTERVAL))
        if len(self._ends) < threads and any(source.settler.running for source in self._sources):
            _log.warning("killing the jobs that are still running after %g seconds", timeout)

    def _announce(self, source: _Source) -> None:
        store = source.store
        _log.info("running %s, %d at a time", ", ".join(source.tasks) or repr(store), sum(self._slots))
        if not (store.tasks or store.imports_tasks):
            _log.warning(
                "%r has no tasks: let the worker's module import the modules that define them", store
            )

    def _end_burst(self) -> None:
        self._stopping.set()
        for source in self._sources:
            source.settler.taker.interrupt()

    def _stop(self) -> None:
        with Uninterrupted():
            self._stopping.set()
            for process in self._job_processes():
                process.announce_stop()
        for source in self._sources:
            with contextlib.suppress(CoterieError):
                source.queue.close()

    def _note_end(self, future: Future[None]) -> None:
        self._ends.append(future.exception())
        self._wakeups.put(None)

    def _watch_jobs(self, seconds: float) -> None:
        """Sleep for at most `seconds`, and then stop the running jobs that have been canceled."""
        if self._stand_in is not None:  # nothing can stop a simulated job
            self._sleep(seconds)
            return
        self._sleep(min(seconds, LOOK_INTERVAL))
        for source in self._sources:
            for job in source.settler.find_stopped():
                for process in self._job_processes():
                    process.stop_job(job)

    def _job_processes(self) -> list[JobProcess]:
        with self._lock:
            return [process for process in self._processes if isinstance(process, JobProcess)]

    def _sleep(self, seconds: float) -> None:
        """Sleep until a thread ends, for at most `seconds`.

        `concurrent.futures.wait` is not used, because Ctrl-C in it could leave a future locked forever.
        """
        with contextlib.suppress(Empty):
            self._wakeups.get(timeout=min(seconds, signals.WAIT_MAX))

    def _make_jobs_due(self) -> float:
        """Enqueue periodic jobs. Return the seconds until the next call."""
        return min(source.periodic.enqueue_due() for source in self._sources)

    def _serve(self, source: _Source, slots: int) -> None:
        if slots == 1:
            self._keep_process(source, slots, None)
            return
        start = cast("Any", functools.partial(self._started_process, source, 1))
        with contextlib.closing(
            Isolation(source.settler, source.suspects, start, self._stopping)
        ) as isolation:
            self._keep_process(source, slots, isolation)

    def _keep_process(self, source: _Source, slots: int, isolation: Isolation | None) -> None:
        """Keep one process running jobs, and replace it when it ends."""
        pause = INTERVAL
        while not self._stopping.is_set():
            # The process starts before a job is taken, so that a failed start costs no job a try.
            with self._started_process(source, slots) as process:
                if not isinstance(process, str) and not self._consume(source, process, isolation):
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
        plan = dataclasses.replace(
            source.plan,
            slots=slots,
            time_limit=self._options.time_limit,
            max_jobs=self._options.max_jobs,
            max_memory=self._options.max_memory,
            takes_ahead=sum(self._slots) > 1,
        )
        with self._lock:
            if self._aborted.is_set():
                return None
            process = (
                self._stand_in(source.store, plan)
                if self._stand_in is not None
                else JobProcess(source.store, plan, self._template, source.settler.taker.short_tasks)
            )
            self._processes.add(process)
        return process

    def _consume(self, source: _Source, process: _Process, isolation: Isolation | None) -> bool:
        """Run jobs in a process. Return whether another process should take its place."""
        runner: LocalRunner | JobProcess | Isolation
        if not isinstance(process, JobProcess):
            runner = LocalRunner(source.settler, process.run, self._options.max_jobs)
        elif isolation is None:
            runner = process
        else:
            isolation.process = process
            runner = isolation
        is_open = True

        def takes_jobs() -> bool:
            return is_open and not self._stopping.is_set()

        def await_jobs(request: Request) -> None:
            taker = source.settler.taker
            is_idle = not (request.is_busy or (isolation and isolation.is_busy))
            if is_idle and self._burst is not None:
                with self._burst.idling():
                    process.await_jobs(taker, self._stopping)
            elif (
                is_idle and not isinstance(runner, LocalRunner) and (claims := taker.take_next()) is not None
            ):
                runner.submit(source.settler.begin(claims), is_ahead=True)
                taker.pass_on(is_needed=bool(claims))
            else:
                process.await_jobs(taker, self._stopping)

        while True:
            try:
                run_jobs(runner, source.settler, takes_jobs, await_jobs)
            except Exception as error:  # noqa: BLE001 - the main thread raises it, when the running jobs have ended
                is_open &= self._goes_on_after(source, error)
            else:
                return is_open

    def _goes_on_after(self, source: _Source, error: Exception) -> bool:
        """Deal with the error of a request, and return whether more jobs may be taken."""
        if isinstance(error, ClusterReplacedError):
            is_fatal = not self._stopping.is_set()
        elif isinstance(error, StoppedError):
            is_fatal = context_of(source.store.client).core.is_closed()
        elif isinstance(error, OUTAGES) and not self._options.burst:
            if (now := time.monotonic()) >= source.outage_logged + INTERVAL:
                source.outage_logged = now
                _log.warning("waiting for the cluster: %s", error)
            self._stopping.wait(INTERVAL)
            return True
        else:
            is_fatal = True
        if is_fatal:
            self._errors.append(error)
            self._wakeups.put(None)
        return False
