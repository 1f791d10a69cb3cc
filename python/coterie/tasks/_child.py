"""The main function of a job's process.

The worker sends a `Plan`, then an `Attempt` for each job, and None at the end. The process answers the plan with
"ready" and its warnings, an attempt with a "stage" for each step and then "ended", and None with "stopped". It may send
"call" to enqueue through the worker. A process with several slots gets its jobs as `_shared_child` describes.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import sys
import threading
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from coterie._base.system import signals, trees
from coterie._cluster.member.hosting import never_host
from coterie.exceptions import StoppedError
from coterie.tasks._databases import close_connections, uses_databases
from coterie.tasks._plans import Plan
from coterie.tasks._running import Outcome, Scope, Stage, flush_streams, outcome_of, run
from coterie.tasks._shared_child import SharedChild
from coterie.tasks._stacks import Place, StackServer
from coterie.tasks._store import Attempt, Call, JobStore

_log = logging.getLogger("coterie.tasks")


def main(numbers: Sequence[int], store: JobStore | None = None) -> None:
    """Run jobs until the worker has no more. `store` is given if this process was forked."""
    never_host()  # this process is killed at a job's time limit
    connection, stacks = trees.enter(numbers)
    # The loop exists before the import, because a module may bind its clients to the current loop.
    runner = asyncio.Runner()
    with connection:
        _Child(connection, loop := runner.get_loop(), StackServer(stacks)).serve(store)
    if not loop.is_closed():
        runner.close()


class _Child:
    def __init__(self, connection: trees.Pipe, loop: asyncio.AbstractEventLoop, stacks: StackServer) -> None:
        self._connection = connection
        self._stacks = stacks
        self._loop = loop
        self._is_loop_used = False
        # Guards the connection while a job runs, because each of the job's threads may enqueue.
        self._lock = threading.Lock()
        self._is_idle = False

    def serve(self, store: JobStore | None) -> None:
        plan: Plan = self._connection.recv()
        shared = SharedChild(self._connection, self._stacks, plan, self._loop) if plan.slots > 1 else None
        with contextlib.ExitStack() as stack:
            try:
                store = store or plan.load()
                signals.ignore_stops()  # again, because the module may have installed a handler
                if plan.forwards:
                    store.forward = self._forward
                context = contextvars.copy_context()
                scope = stack.enter_context(Scope(self._run, context))
                scope.callback(self._close_databases, lambda _: True)
                with plan.running_hooks():
                    for hook in store.process_hooks:
                        scope.enter(hook)
            except BaseException as error:  # noqa: BLE001 - the worker reports it
                for problem in plan.take_problems():
                    error.add_note(problem)
                self._connection.send(
                    ("ended" if store else "not imported", outcome_of("not started", error))
                )
                return
            self._connection.send(("ready", plan.take_problems()))
            if shared is None:
                self._serve_one_by_one(store, plan, context)
            else:
                if plan.forwards:
                    store.forward = shared.forward
                self._run(shared.serve(store, context.copy()))
        self._connection.send(("stopped", None))

    def _serve_one_by_one(self, store: JobStore, plan: Plan, context: contextvars.Context) -> None:
        while (attempt := self._next()) is not None:
            # The server may have restarted since the last job, and Django would notice only by a failed query.
            self._close_databases(lambda database: not database.is_usable())
            context.run(_create_caches)
            outcome = self._run_job(store, attempt, Scope(self._run, context))
            signals.cancel_alarm()  # it would kill the next job
            if self._loop.is_closed():  # by a task that took it for its own
                self._loop = asyncio.new_event_loop()
                asyncio.set_event_loop(self._loop)
            for problem in plan.take_problems():  # of the modules that the job has imported
                _log.warning("%s", problem)
            flush_streams()
            with self._lock:
                self._is_idle = True
                self._connection.send(("ended", outcome))
            self._close_databases(lambda _: False)

    def _run_job(self, store: JobStore, attempt: Attempt, scope: Scope) -> Outcome:
        self._stacks.places = {attempt.job: Place(threading.get_ident(), lambda: scope.awaited)}
        return run(store, attempt, scope, self._report)

    def _next(self) -> Attempt | None:
        """Wait for the worker. Meanwhile the loop runs, so that connection pools notice what their servers do."""
        if self._is_loop_used or asyncio.all_tasks(self._loop):
            self._run(trees.readable(self._connection))
        attempt: Attempt | None = self._connection.recv()
        self._is_idle = False
        return attempt

    def _run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        self._is_loop_used = True
        asyncio.set_event_loop(self._loop)  # `asyncio.run` in a task unsets it
        return self._loop.run_until_complete(coroutine)

    def _report(self, call: Call, stage: Stage) -> None:
        with self._lock:
            self._connection.send(("stage", (stage, call.task.name, call.tries, call.task.time_limit)))

    def _forward(self, method: str, *args: object) -> object:
        with self._lock:
            if self._is_idle:
                raise StoppedError("the job has ended, and the client of its worker cannot leave the worker")
            self._connection.send(("call", (method, args)))
            reply: object = self._connection.recv()
        if isinstance(reply, Exception):
            raise reply
        return reply

    def _close_databases(self, should_close: Callable[[Any], bool]) -> None:
        """Close Django's old database connections, as Django does around a request, and those that `should_close`."""
        if not uses_databases():
            return
        close_connections(should_close)
        if self._is_loop_used:
            import asgiref.sync

            # Asynchronous code makes its queries in another thread, which has connections of its own.
            self._run(asgiref.sync.sync_to_async(close_connections)(should_close))


def _create_caches() -> None:
    """Create Django's cache backends. They are kept in a context variable, so each job would otherwise connect anew."""
    if "django.core.cache" in sys.modules:
        with contextlib.suppress(Exception):  # a job that uses the cache gets the same error
            sys.modules["django.core.cache"].caches.all()
