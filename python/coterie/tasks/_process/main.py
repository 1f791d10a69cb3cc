"""The main function of a job's process. `protocol` describes how it talks to the worker."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Coroutine, Sequence
from typing import Any

from coterie._base import deferred
from coterie._base.system import signals, templates, trees
from coterie._cluster.connect.hosting import never_host
from coterie._coterie import ClaimedJob, Scoreboard
from coterie.tasks import _framework as framework
from coterie.tasks._process.coroutine_jobs import CoroutineJobs, Tries
from coterie.tasks._process.current import JobExecutor, this_process
from coterie.tasks._process.protocol import WorkerConnection
from coterie.tasks._process.running import (
    Outcome,
    Scope,
    needs_only_loop,
    outcome_of,
    prepare_call,
    run_call,
    run_call_in_loop,
)
from coterie.tasks._process.shared import SharedProcess
from coterie.tasks._process.stacks import StackServer
from coterie.tasks._store import JobCall, JobStore


def main(numbers: Sequence[int], store: JobStore | None = None) -> None:
    """Run jobs until the worker has no more. `store` is given if this process was forked."""
    never_host()  # this process is killed at a job's time limit
    messages, stacks, *scoreboard = trees.enter(numbers)
    # The loop exists before the import, because a module may bind its clients to the current loop.
    runner = asyncio.Runner()
    with trees.Pipe(messages) as pipe:
        worker = WorkerConnection(pipe, Scoreboard(scoreboard))
        _Process(worker, loop := runner.get_loop(), StackServer(trees.Pipe(stacks))).serve(store)
    if not loop.is_closed():
        runner.close()


def serve(number: int) -> Sequence[int]:
    """Be the template of a worker's processes. In each of those, return the argument for `main`."""
    with deferred.suspended():
        return templates.serve(number)


_ReadyJob = tuple[ClaimedJob, JobCall]


class _Process:
    """Sets the process up. If it has only one slot, its main thread then runs one job after another."""

    _store: JobStore
    _context: contextvars.Context

    def __init__(
        self, worker: WorkerConnection, loop: asyncio.AbstractEventLoop, stacks: StackServer
    ) -> None:
        self._worker = worker
        self._stacks = stacks
        self._loop = loop
        loop.set_default_executor(JobExecutor(thread_name_prefix="asyncio"))
        # `_run`, once the loop has been used.
        self._loop_runner: framework.LoopRunner | None = None
        # The job that runs next.
        self._ready: _ReadyJob | None = None

    def serve(self, store: JobStore | None) -> None:
        worker = self._worker
        plan = worker.plan
        this_process.has_one_job = plan.slots == 1
        this_process.is_stopping = worker.is_stopping
        shared = SharedProcess(worker, self._stacks, self._loop) if plan.slots > 1 else None
        with contextlib.ExitStack() as stack:
            try:
                store = store or plan.load()
                signals.ignore_stops()  # again, because the module may have installed a handler
                self._stacks.interrupter.listen()
                if plan.forwards:
                    store.forward = worker.forward
                context = contextvars.copy_context()
                scope = stack.enter_context(Scope(self._run, context))
                scope.callback(lambda: framework.after_last_job(self._loop_runner))
                with plan.running_hooks():
                    for hook in store.process_hooks:
                        scope.enter(hook)
            except BaseException as error:  # noqa: BLE001 - the worker reports it
                for problem in plan.take_problems():
                    error.add_note(problem)
                kind = "refused" if plan.is_refusal(error) else "not ready" if store else "not imported"
                worker.send(kind, outcome_of("not started", error))
                return
            if shared is None:
                self._serve_one_by_one(store, context)
            else:
                self._run(shared.serve(store, context.copy()))
        worker.send("stopped")

    def _serve_one_by_one(self, store: JobStore, context: contextvars.Context) -> None:
        self._store = store
        self._context = context
        self._worker.refuse_calls()
        self._worker.send_ready()
        while (ready := self._ready or self._await_job()) is not None:
            self._ready = None
            if self._needs_only_loop(ready):
                self._use_loop()
                CoroutineJobs(self._loop, self._coroutines(ready)).run()
            else:
                self._run_in_scope(*ready)
        self._stacks.running = (
            None  # its thread would keep the tasks' modules alive, and their files unwritten
        )

    def _await_job(self) -> _ReadyJob | None:
        """Wait for a job. Meanwhile the loop runs, so that connection pools notice what their servers do."""
        while (ready := self._next_job()) is None:
            if self._loop_runner is not None or asyncio.all_tasks(self._loop):
                self._use_loop()
                trees.run_until_readable(self._loop, self._worker.pipe)
            if self._worker.receive()[0] == "stop":
                break
        return ready

    def _next_job(self) -> _ReadyJob | None:
        """Claim a queued job, and find its task."""
        worker = self._worker
        while (job := worker.jobs.claim()) is not None:
            if worker.plan.forwards:
                worker.accept_calls(worker.receive_reply)
            if framework.is_loaded():
                framework.before_job(self._loop_runner)
                self._context.run(framework.prepare_context)
            self._stacks.running = None
            # Not in a copy of the context, because what the import of a task's module sets must hold for all jobs.
            if not isinstance(call := prepare_call(self._store, job.attempt, self._context.run), Outcome):
                return job, call
            self._end(job, call)
        return None

    def _needs_only_loop(self, ready: _ReadyJob) -> bool:
        return needs_only_loop(self._store, ready[1]) and not framework.is_loaded()

    def _run_in_scope(self, job: ClaimedJob, call: JobCall) -> None:
        scope = self._stacks.running = Scope(self._run, self._context.copy())
        outcome = run_call(self._store, job.attempt, call, scope, job.note_stage)
        self._replace_closed_loop()
        self._end(job, outcome)

    def _coroutines(self, ready: _ReadyJob | None) -> Tries:
        """Yield a job's coroutine, and those of the queued jobs up to the first that needs more than the loop."""
        while ready is not None:
            job, call = ready
            coroutine = run_call_in_loop(self._store, job.attempt, call, None, job.note_stage)
            self._stacks.running = coroutine
            self._note_end(job, (yield coroutine, self._context.copy()))
            ready = None if framework.is_loaded() else self._next_job()
            if ready is not None and not self._needs_only_loop(ready):
                self._ready = ready
                return

    def _end(self, job: ClaimedJob, outcome: Outcome) -> None:
        self._note_end(job, outcome)
        if framework.is_loaded():
            framework.after_job(self._loop_runner)

    def _note_end(self, job: ClaimedJob, outcome: Outcome) -> None:
        worker = self._worker
        signals.cancel_alarm()  # it would kill the next job
        if worker.plan.forwards:
            worker.refuse_calls()  # a thread of the job would otherwise take the next job for its reply
        worker.end(job, outcome)
        worker.jobs.settle_if_low()

    def _replace_closed_loop(self) -> None:
        """A task or a module may have taken the loop for its own."""
        if self._loop.is_closed():
            self._loop = asyncio.new_event_loop()
            asyncio.set_event_loop(self._loop)

    def _use_loop(self) -> None:
        self._replace_closed_loop()
        self._loop_runner = self._run
        asyncio.set_event_loop(self._loop)  # `asyncio.run` in a task unsets it

    def _run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        self._use_loop()
        return self._loop.run_until_complete(coroutine)
