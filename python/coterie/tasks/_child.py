"""The main function of a job's process. `_protocol` describes how it talks to the worker."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import threading
from collections.abc import Coroutine, Sequence
from typing import Any

from coterie._base.system import signals, trees
from coterie._cluster.connect.hosting import never_host
from coterie._coterie import Journal
from coterie.tasks import _framework as framework
from coterie.tasks._protocol import ClaimedJob, WorkerConnection
from coterie.tasks._running import Outcome, Scope, outcome_of, run
from coterie.tasks._shared_child import SharedChild
from coterie.tasks._stacks import Place, StackServer
from coterie.tasks._store import JobStore


def main(numbers: Sequence[int], store: JobStore | None = None) -> None:
    """Run jobs until the worker has no more. `store` is given if this process was forked."""
    never_host()  # this process is killed at a job's time limit
    messages, stacks, *journal = trees.enter(numbers)
    # The loop exists before the import, because a module may bind its clients to the current loop.
    runner = asyncio.Runner()
    with trees.Pipe(messages) as pipe:
        worker = WorkerConnection(pipe, Journal(journal))
        _Child(worker, loop := runner.get_loop(), StackServer(trees.Pipe(stacks))).serve(store)
    if not loop.is_closed():
        runner.close()


class _Child:
    """Sets the process up. If it has only one slot, its main thread then runs one job after another."""

    def __init__(
        self, worker: WorkerConnection, loop: asyncio.AbstractEventLoop, stacks: StackServer
    ) -> None:
        self._worker = worker
        self._stacks = stacks
        self._loop = loop
        # `_run`, once the loop has been used.
        self._loop_runner: framework.LoopRunner | None = None

    def serve(self, store: JobStore | None) -> None:
        worker = self._worker
        plan = worker.plan
        shared = SharedChild(worker, self._stacks, self._loop) if plan.slots > 1 else None
        with contextlib.ExitStack() as stack:
            try:
                store = store or plan.load()
                signals.ignore_stops()  # again, because the module may have installed a handler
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
        worker.send("stopped", None)

    def _serve_one_by_one(self, store: JobStore, context: contextvars.Context) -> None:
        worker = self._worker
        worker.refuse_calls()
        worker.send_ready()
        while (job := self._next_job()) is not None:
            if worker.plan.forwards:
                worker.accept_calls(worker.receive_reply)
            if framework.is_loaded():
                framework.before_job(self._loop_runner)
                context.run(framework.prepare_context)
            outcome = self._run_job(store, job, Scope(self._run, context))
            signals.cancel_alarm()  # it would kill the next job
            if self._loop.is_closed():  # by a task that took it for its own
                self._loop = asyncio.new_event_loop()
                asyncio.set_event_loop(self._loop)
            if worker.plan.forwards:
                worker.refuse_calls()  # a thread of the job would otherwise take the next job for its reply
            worker.end(job, outcome)
            worker.settle_if_low()
            if framework.is_loaded():
                framework.after_job(self._loop_runner)

    def _run_job(self, store: JobStore, job: ClaimedJob, scope: Scope) -> Outcome:
        self._stacks.places = {job.attempt.job: Place(threading.get_ident(), lambda: scope.awaited)}
        return run(store, job.attempt, scope, functools.partial(self._worker.note_stage, job))

    def _next_job(self) -> ClaimedJob | None:
        """Wait for a job. Meanwhile the loop runs, so that connection pools notice what their servers do."""
        worker = self._worker
        while (job := worker.claim()) is None:
            if self._loop_runner is not None or asyncio.all_tasks(self._loop):
                self._run(trees.readable(worker.pipe))
            if worker.receive()[0] == "stop":
                break
        return job

    def _run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        self._loop_runner = self._run
        asyncio.set_event_loop(self._loop)  # `asyncio.run` in a task unsets it
        return self._loop.run_until_complete(coroutine)
