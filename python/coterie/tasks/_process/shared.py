"""Runs many jobs at a time in a job's process: coroutines on its event loop, and functions in threads."""

from __future__ import annotations

import asyncio
import collections
import contextvars
import functools
import inspect
import os
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from math import inf
from queue import SimpleQueue
from typing import Any

from coterie._coterie import ClaimedJob
from coterie.exceptions import StoppedError
from coterie.tasks import _framework as framework
from coterie.tasks._process.coroutine_jobs import task_options
from coterie.tasks._process.current import JobExecutor, Run
from coterie.tasks._process.protocol import WorkerConnection
from coterie.tasks._process.running import (
    SHARED_LIMIT_STEPS,
    Outcome,
    Scope,
    needs_only_loop,
    prepare_call,
    run_call,
    run_call_in_loop,
    within_limit,
)
from coterie.tasks._process.stacks import Place, StackServer
from coterie.tasks._store import JobCall, JobStore

# Seconds between two checks whether the threads of a canceled job have ended.
_THREAD_INTERVAL = 0.05
# The place of a job that has not begun.
_NOWHERE: Place = None, None


class SharedProcess:
    """The main thread runs the event loop. One more thread receives the messages of the worker."""

    _store: JobStore
    _context: contextvars.Context

    def __init__(
        self, worker: WorkerConnection, stacks: StackServer, loop: asyncio.AbstractEventLoop
    ) -> None:
        self._worker = worker
        self._stacks = stacks
        self._loop = loop
        self._loop_thread = threading.get_ident()
        self._threads = _JobThreads()
        # `asyncio.to_thread` and the resolution of host names would otherwise limit the coroutines.
        self._executor = _LoopExecutor(worker.plan.slots + 32)
        loop.set_default_executor(self._executor)
        # The loop keeps only weak references to its tasks.
        self._tasks: set[asyncio.Task[None]] = set()
        # The asyncio task that awaits the coroutine of each job, and the jobs that the worker has asked to stop.
        self._awaiting: dict[str, asyncio.Task[Any] | None] = {}
        self._canceled: set[str] = set()
        # Held while jobs are claimed, and guards the number of free slots.
        self._starting = threading.Lock()
        self._free = worker.plan.slots
        # The jobs whose asyncio tasks the loop is about to create, and whether it has been told to.
        self._coroutines = collections.deque[tuple[ClaimedJob, JobCall, float | None]]()
        self._is_loop_told = False
        # The slots of the coroutines that have ended in this turn of the loop.
        self._freed = 0
        self._replies: SimpleQueue[object] = SimpleQueue()

    async def serve(self, store: JobStore, context: contextvars.Context) -> None:
        """Run jobs until the worker has no more. Each gets a copy of the context."""
        self._store = store
        self._context = context
        stopped = asyncio.Event()

        def receive() -> None:
            self._receive()
            self._loop.call_soon_threadsafe(stopped.set)

        self._worker.accept_calls(self._replies.get)
        self._worker.send_ready()
        threading.Thread(target=_exit_on_error, args=[receive], name="coterie-pipe", daemon=True).start()
        await stopped.wait()
        self._threads.close()

    def _receive(self) -> None:
        while (message := self._worker.receive())[0] != "stop":
            kind, content = message
            if kind == "reply":
                self._replies.put(content)
            elif kind == "cancel":
                self._loop.call_soon_threadsafe(self._cancel, content)
            else:
                self._fill_slots()
        # A thread that a job has left may be waiting for a reply, which this thread no longer passes on.
        self._replies.put(
            StoppedError("the jobs have ended, and the client of their worker cannot leave the worker")
        )
        self._worker.refuse_calls()

    def _cancel(self, job: str) -> None:
        """Cancel the coroutine of a job, if it has one. From now on, the job is past its time limit."""
        if job in self._stacks.places:
            self._canceled.add(job)
        if (task := self._awaiting.get(job)) is not None:
            task.cancel()

    def _fill_slots(self, freed: int = 0) -> None:
        """Start queued jobs while there are free slots."""
        store, jobs, places = self._store, self._worker.jobs, self._stacks.places
        with self._starting:
            self._free += freed
            while self._free and (job := jobs.claim()) is not None:
                if isinstance(call := prepare_call(store, job.attempt, self._context.run), Outcome):
                    self._worker.end(job, call)
                    jobs.settle_if_low()
                    continue
                self._free -= 1
                limit = job.note_stage(call, "failed")
                places[job.attempt.job] = _NOWHERE
                if call.task.is_coroutine and framework.is_loaded():
                    call.hooks += framework.concurrent_coroutine_hooks()
                if needs_only_loop(store, call):
                    self._coroutines.append((job, call, limit))
                else:
                    self._threads.start(
                        functools.partial(self._run_in_thread, job, call, limit, self._context.copy())
                    )
        if self._coroutines and not self._is_loop_told:
            self._is_loop_told = True
            self._loop.call_soon_threadsafe(_exit_on_error, self._create_tasks)

    def _create_tasks(self) -> None:
        """Fill the slots that coroutines have freed, and start the coroutines of the claimed jobs."""
        if self._freed:
            freed, self._freed = self._freed, 0
            self._fill_slots(freed)
            self._worker.jobs.settle_if_low()
        self._is_loop_told = False
        for _ in range(len(self._coroutines)):  # later ones wait for the next turn of the loop
            coroutine = self._run_in_loop(*self._coroutines.popleft())
            task = self._loop.create_task(coroutine, context=self._context.copy(), **task_options(self._loop))
            if not task.done():
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)

    async def _run_in_loop(self, job: ClaimedJob, call: JobCall, limit: float | None) -> None:
        attempt = job.attempt
        coroutine = run_call_in_loop(self._store, attempt, call, limit, _ignore_stage)
        self._stacks.places[attempt.job] = self._loop_thread, coroutine
        self._awaiting[attempt.job] = asyncio.current_task()
        deadline = inf if limit is None else time.monotonic() + limit
        self._end_in_loop(job, await coroutine, deadline)

    def _run_in_thread(
        self, job: ClaimedJob, call: JobCall, limit: float | None, context: contextvars.Context
    ) -> None:
        attempt = job.attempt
        note_task = functools.partial(self._awaiting.__setitem__, attempt.job)
        scope = _ThreadScope(self._run_coroutine, context, limit, note_task)
        self._stacks.places[attempt.job] = threading.get_ident(), scope
        framework.before_job()
        deadline = inf if limit is None else time.monotonic() + limit
        outcome = run_call(self._store, attempt, call, scope, _ignore_stage)
        framework.after_job()
        self._threads.note_idle()  # before the next job needs a thread
        if self._end(job, outcome, deadline):
            self._fill_slots(1)
            self._worker.jobs.settle_if_low()

    def _run_coroutine(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def _end_in_loop(self, job: ClaimedJob, outcome: Outcome, deadline: float) -> None:
        if not self._end(job, outcome, deadline):
            return
        self._worker.jobs.settle_if_low()  # now, because another job may block the loop
        self._freed += 1
        if self._freed == 1:
            self._is_loop_told = True
            self._loop.call_soon(_exit_on_error, self._create_tasks)

    def _end(self, job: ClaimedJob, outcome: Outcome, deadline: float) -> bool:
        """Note the end of a try and return True, or else look again later."""
        id = job.attempt.job
        self._awaiting.pop(id, None)
        # Canceling `asyncio.to_thread` does not stop the thread. Such a job still runs, until the worker kills it.
        is_overdue = outcome.kind == "failed" and (id in self._canceled or time.monotonic() >= deadline)
        if is_overdue and (thread := self._executor.find_thread(id)) is not None:
            self._stacks.places[id] = thread, None
            self._loop.call_soon_threadsafe(
                self._loop.call_later, _THREAD_INTERVAL, self._end_in_loop, job, outcome, deadline
            )
            return False
        del self._stacks.places[id]
        self._canceled.discard(id)
        _exit_on_error(self._worker.end, job, outcome)
        return True


class _JobThreads:
    """As many threads as functions have run at a time. The futures of an executor would double the cost of a short job."""

    def __init__(self) -> None:
        self._functions: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._threads: list[threading.Thread] = []
        # One entry for each thread that has ended its function, and that no new function counts on.
        self._idle: list[None] = []

    def start(self, function: Callable[[], None]) -> None:
        """Call a function in a thread. Only one thread at a time may call this method."""
        self._functions.put(function)
        if self._idle:
            self._idle.pop()
        else:
            self._threads.append(
                threading.Thread(target=_exit_on_error, args=[self._serve], name="coterie-job", daemon=False)
            )
            self._threads[-1].start()

    def note_idle(self) -> None:
        """Note that the calling thread is about to return from its function."""
        self._idle.append(None)

    def close(self) -> None:
        """End the threads."""
        for _ in self._threads:
            self._functions.put(None)
        for thread in self._threads:
            thread.join()

    def _serve(self) -> None:
        while (function := self._functions.get()) is not None:
            function()


class _LoopExecutor(JobExecutor):
    """The default executor of the event loop. It knows for which job each thread works."""

    def __init__(self, threads: int) -> None:
        super().__init__(threads, "asyncio")
        self._jobs: dict[int, str] = {}

    def find_thread(self, job: str) -> int | None:
        """Return a thread that works for a job."""
        return next((thread for thread, owner in self._jobs.copy().items() if owner == job), None)

    def _call(self, run: Run | None, function: Callable[[], object]) -> object:
        self._jobs[threading.get_ident()] = run.name if run else ""
        try:
            return super()._call(run, function)
        finally:
            del self._jobs[threading.get_ident()]


class _ThreadScope(Scope):
    """The scope of a job that has a thread. It cancels the task's coroutine at the time limit."""

    def __init__(
        self,
        run: Callable[[Coroutine[Any, Any, Any]], Any],
        context: contextvars.Context,
        limit: float | None,
        note_task: Callable[[asyncio.Task[Any] | None], None],
    ) -> None:
        super().__init__(run, context)
        self._limit = limit
        self._note_task = note_task

    def call_task(self, call: JobCall) -> Any:
        value = self.call_plain(functools.partial(call.task.function, *call.args, **call.kwargs))
        if inspect.iscoroutine(value):
            return self.wait(self._await(value))
        return value

    async def _await(self, coroutine: Coroutine[Any, Any, Any]) -> object:
        self._note_task(asyncio.current_task())
        try:
            return await within_limit(self._limit, coroutine, steps=SHARED_LIMIT_STEPS)
        finally:
            self._note_task(None)


def _ignore_stage(_call: JobCall, _stage: object) -> None:
    """Do nothing: if this process dies, its jobs start again whatever their stages."""


def _exit_on_error(function: Callable[..., None], *args: object) -> None:
    """Call a function whose failure would leave the worker waiting for ever."""
    try:
        function(*args)
    except BaseException as error:  # noqa: BLE001 - the worker tries the jobs again
        if not isinstance(error, (EOFError, OSError)):
            sys.excepthook(type(error), error, error.__traceback__)
        os._exit(1)
