"""Runs jobs in the calling process, for tests."""

from __future__ import annotations

import asyncio
import atexit
import collections
import contextlib
import contextvars
import functools
import inspect
import logging
import threading
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from coterie._base import simulated
from coterie._base.system import signals
from coterie._cluster.recipes.queues.enqueue_listeners import enqueue_listeners
from coterie._cluster.recipes.queues.messages import JobDetails, MakeDue
from coterie._cluster.recipes.queues.queues_sync import WorkQueue
from coterie.exceptions import CoterieError, TaskError
from coterie.tasks import _framework as framework
from coterie.tasks._counts import log_jobs_left
from coterie.tasks._process.current import Host, JobExecutor
from coterie.tasks._process.running import Outcome, Scope, TimeIsUp, exceeded, postponement, run, within_limit
from coterie.tasks._store import TRIES_MAX, JobCall, JobStore
from coterie.tasks._testing.drained_jobs import REREAD_MAX, AllJobs, jobs_to_drain
from coterie.tasks._worker.job_loop import LocalRunner, run_jobs
from coterie.tasks._worker.settling import Settler
from coterie.tasks._worker.tries import Try

_log = logging.getLogger("coterie.tasks")
# A drain counts as endless after this many tries that enqueue a job or postpone their own, apart from those of the jobs
# that it began with. That is twice as many as a job may have arguments.
_TRIES_MAX = 20_000
# A job is left in a full store after it has run again so often, while no new try has begun.
_REPEATS_MAX = 20
# A job waits for something outside the queue, once it has postponed itself so often while nothing else has happened,
# or so often in all.
_POSTPONEMENTS_MAX = 100
_ALL_POSTPONEMENTS_MAX = 1000


class Drain:
    """Runs the jobs of some stores until none is left. Retries are due at once, and with `skips_delays`, all jobs are."""

    def __init__(self, stores: Sequence[JobStore], *, skips_delays: bool = True) -> None:
        self._stores = stores
        self._skips_delays = skips_delays
        self._stopped = threading.Event()
        # The jobs that cannot start in this process.
        self._stuck: set[str] = set()
        self._tries_left = _TRIES_MAX
        # The tries that have begun, and how often each has been repeated since the last new one.
        self._begun: set[tuple[str, int]] = set()
        self._repeats = collections.Counter[str]()
        self._postponements = collections.Counter[str]()
        self._all_postponements = collections.Counter[str]()
        self._host = Host(is_drained=True, has_one_job=simulated.current.process is None)
        self._delayed: list[tuple[JobDetails, JobStore]] = []

    def run(self) -> None:
        """Run the jobs, and the plain functions among them in this thread."""
        if _is_in_loop():
            # This thread cannot run a second event loop.
            with ThreadPoolExecutor(1) as thread:
                thread.submit(self.run).result()
        elif framework.chooses_threads():
            try:
                framework.to_sync(self.run_in_loop)()
            finally:
                self._stopped.set()
        elif threading.current_thread() is threading.main_thread() and simulated.current.process is None:
            self._run_all(LocalScope, _shared_loop().run_until_complete)
        else:
            with contextlib.closing(asyncio.new_event_loop()) as loop:
                self._run_all(LocalScope, loop.run_until_complete)

    async def run_in_loop(self) -> None:
        """Run the jobs, and the coroutines among them on the running loop."""
        loop = asyncio.get_running_loop()

        def run_coroutine(coroutine: Coroutine[Any, Any, Any]) -> Any:
            return asyncio.run_coroutine_threadsafe(coroutine, loop).result()

        try:
            await asyncio.to_thread(
                self._run_all, _FrameworkScope if framework.chooses_threads() else LocalScope, run_coroutine
            )
        finally:
            self._stopped.set()

    def _run_all(self, kind: type[LocalScope], run_coroutine: framework.LoopRunner) -> None:
        with contextlib.ExitStack() as queues:
            sources = [jobs_to_drain(store, ignores_rates=self._skips_delays) for store in self._stores]
            for source in sources:
                queues.callback(_close, source.queue)
            self._run_from(
                sources, functools.partial(kind, run_coroutine, contextvars.copy_context(), self._host)
            )
            for store in () if self._skips_delays else self._stores:
                log_jobs_left(store)

    def _run_from(self, sources: Sequence[AllJobs], new_scope: Callable[[], LocalScope]) -> None:
        settlers = {it.store: Settler(it.store, it, self._stopped, skips_delays=True) for it in sources}
        self._tries_left += sum(source.count() * source.store.tries for source in sources)
        with new_scope() as scope:
            for store in self._stores:
                for hook in store.process_hooks:
                    scope.enter(hook)
            # Several queues take turns, because a job may enqueue itself again until another queue's job has run.
            max_jobs = 1 if len(settlers) > 1 else None
            while not self._stopped.is_set():
                has_run = [self._run_queue(*each, new_scope, max_jobs) for each in settlers.items()]
                if self._is_endless():
                    raise TaskError(
                        f"jobs are left after {_TRIES_MAX:,} tries: a task keeps enqueuing or postponing"
                    )
                if not (
                    (max_jobs and any(has_run)) or (self._skips_delays and self._end_next_delay(sources))
                ):
                    return

    def _run_queue(
        self, store: JobStore, settler: Settler, new_scope: Callable[[], LocalScope], max_jobs: int | None
    ) -> bool:
        """Run the jobs of one queue that can start, and return whether there were any."""
        begun = settler.begun
        is_empty = threading.Event()
        settler.taker.look_again()
        try:
            run_jobs(
                LocalRunner(settler, lambda *run: self._run_one(store, new_scope(), *run), max_jobs),
                settler,
                lambda: not (is_empty.is_set() or self._stopped.is_set() or self._is_endless()),
                lambda _: is_empty.set(),
            )
        finally:
            settler.return_rest()  # Ctrl-C may come between any two steps
        return settler.begun != begun

    def _is_endless(self) -> bool:
        return self._tries_left < 0 and self._skips_delays

    def _run_one(
        self, store: JobStore, scope: LocalScope, current: Try, on_start: Callable[[], None]
    ) -> Outcome:
        outcome = scope.run_try(store, current, on_start)
        job = current.attempt.job
        if (key := (job, current.attempt.number)) in self._begun and not outcome.forgets_children:
            self._repeats[job] += 1
        else:
            self._begun.add(key)
            self._repeats.clear()
        if outcome.kind in ("unknown", "not started"):
            self._stuck.add(job)
        self._tries_left -= outcome.kind == "postponed" or scope.has_enqueued
        if not (outcome.forgets_children and outcome.delay and self._skips_delays):
            self._postponements.clear()
            return outcome
        self._postponements[job] += 1
        self._all_postponements[job] += 1
        if self._all_postponements[job] >= _ALL_POSTPONEMENTS_MAX:
            self._stuck.add(job)
        if not self._is_stuck(job):
            return outcome
        _log.warning(
            "%s waits, because it has postponed itself %d times",
            store.public_id(job),
            self._all_postponements[job],
        )
        return outcome._replace(delay=max(outcome.delay, 1.0))  # or it would become due by itself

    def _is_stuck(self, job: str) -> bool:
        is_polling = self._postponements[job] >= _POSTPONEMENTS_MAX
        return job in self._stuck or is_polling or self._repeats[job] >= _REPEATS_MAX

    def _end_next_delay(self, sources: Sequence[AllJobs]) -> bool:
        """Make the job with the earliest time due, and return whether there was one."""
        if len(self._delayed) < REREAD_MAX:
            paused = {source: source.store.survey().paused_tasks() for source in sources}
            self._delayed = [
                (job, source.store)
                for source in sources
                for job in source.read_waiting()
                if job.due
                and not job.consumer
                and not self._is_stuck(job.id)
                and job.task not in paused[source]
            ]
            self._delayed.sort(key=lambda each: (each[0].due, each[0].created, each[0].id), reverse=True)
        if not self._delayed:
            return False
        job, store = self._delayed.pop()
        store.change(MakeDue(job.id, job.revision))
        return True


class LocalScope(Scope):
    """A scope in a process that must not be killed."""

    #: An exception that ends the test and not only a try, such as Ctrl-C or `pytest.fail`.
    interruption: BaseException | None = None
    #: The time limit of tasks that have none of their own.
    time_limit: float | None = None
    #: Whether the try has enqueued a job.
    has_enqueued = False
    _job = ""

    def __init__(self, run: framework.LoopRunner, context: contextvars.Context, host: Host) -> None:
        super().__init__(run, context)
        self.host = host

    def call(self, function: Callable[..., Any], *args: object) -> Any:
        try:
            return super().call(function, *args)
        except (Exception, SystemExit, asyncio.CancelledError, BaseExceptionGroup):
            raise
        except BaseException as error:
            self.interruption = error
            raise

    def run_try(self, store: JobStore, current: Try, on_start: Callable[[], None]) -> Outcome:
        """Run a try of a job in this scope."""

        def report(call: JobCall, _: object) -> None:
            if not current.tries:  # only the first stage counts
                current.note_start(call.task.name, min(call.tries, TRIES_MAX))
                on_start()

        self._job = current.attempt.job
        enqueue_listeners.append(self._note_enqueued)
        try:
            outcome = run(store, current.attempt, self, report)
        finally:
            enqueue_listeners.remove(self._note_enqueued)
        if self.interruption is not None:
            raise self.interruption
        return outcome

    def _note_enqueued(self, *_: object) -> None:
        self.has_enqueued = True

    def call_task(self, call: JobCall) -> Any:
        if (process := simulated.current.process) is None:
            return self._call_within_limit(call)
        process.trace_task(call.task.function)
        try:
            value = self._call_within_limit(call)
        except Exception as error:
            if postponement(error) is None:
                process.note_try(self._job, call.task.name, error)
            raise
        process.note_try(self._job, call.task.name, None)
        return value

    def _call_within_limit(self, call: JobCall) -> Any:
        function = functools.partial(call.task.function, *call.args, **call.kwargs)
        if (limit := call.task.time_limit or self.time_limit) is None:
            return self.call(function)

        def limited() -> object:
            alarm = TimeIsUp()
            try:
                with (simulated.current.process or signals).alarm(limit, alarm):
                    value = function()
            finally:
                if alarm.__traceback__ is not None:  # it was raised, whatever the task has made of it
                    raise exceeded(limit).with_traceback(alarm.__traceback__) from None
            return within_limit(limit, value) if inspect.iscoroutine(value) else value

        return self.call(limited)


class _FrameworkScope(LocalScope):
    """Calls plain functions in the thread that holds the test's transaction."""

    def call_plain(self, function: Callable[[], Any]) -> Any:
        return self.wait(framework.to_async(function)())


def _close(queue: WorkQueue) -> None:
    with contextlib.suppress(CoterieError):  # the consumer's lease ends by itself
        queue.close()


@functools.cache
def _shared_loop() -> asyncio.AbstractEventLoop:
    """Return one loop for all tests, because the clients in a module keep connections that belong to a loop."""
    atexit.register((loop := asyncio.new_event_loop()).close)
    loop.set_default_executor(JobExecutor(thread_name_prefix="asyncio"))
    return loop


def _is_in_loop() -> bool:
    with contextlib.suppress(RuntimeError):
        return asyncio.get_running_loop() is not None
    return False
