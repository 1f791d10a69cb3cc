"""Stands in for a job's process when a worker is an actor of `coterie.testing`."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import threading
from collections.abc import Callable, Coroutine
from math import inf
from typing import Any, cast

from coterie._base import simulated
from coterie.tasks._process.current import Host
from coterie.tasks._process.plans import StartupPlan
from coterie.tasks._process.running import Outcome, outcome_of
from coterie.tasks._store import JobStore
from coterie.tasks._testing.draining import LocalScope
from coterie.tasks._values import plain_call, to_json
from coterie.tasks._worker.taking import Taker
from coterie.tasks._worker.tries import Try


class SimulatedJobProcess:
    """Runs jobs in the worker's thread. It starts and stops as `JobProcess` does."""

    early_death = ""
    import_error = ""
    refusal = ""
    warnings = ()

    def __init__(self, store: JobStore, plan: StartupPlan) -> None:
        self._time_limit = plan.time_limit
        self._store = store
        self._resources = contextlib.ExitStack()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._host = Host()
        self._new_scope = functools.partial(
            LocalScope, self._run_coroutine, contextvars.Context(), self._host
        )

    def _run_coroutine(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        self._loop = self._loop or asyncio.new_event_loop()
        return self._loop.run_until_complete(coroutine)

    def prepare(self, stopping: threading.Event) -> str:
        """Run the hooks of the process. Return why they have failed, or ""."""
        self._host.is_stopping = stopping.is_set
        scope = self._resources.enter_context(self._new_scope())
        try:
            for hook in self._store.process_hooks:
                scope.enter(hook)
        except Exception as error:  # noqa: BLE001 - the worker reports it
            return outcome_of("not started", error).trace
        return ""

    def run(self, current: Try, on_start: Callable[[], None]) -> Outcome:
        """Run a try."""
        scope = self._new_scope()
        scope.time_limit = self._time_limit
        process = cast("simulated.SimulatedProcess", simulated.current.process)
        attempt = current.attempt

        def note_start() -> None:
            on_start()
            process.note(
                f"starts try {attempt.number} of {to_json(plain_call(attempt.value)).decode()[:100]}"
            )
            if current.task in self._store.tasks:
                process.make_interruptible(self._store.tasks[current.task].function)

        outcome = scope.run_try(self._store, current, note_start)
        process.note(
            "the task has returned" if outcome.kind == "done" else f"{outcome.kind}: {outcome.reason}"
        )
        return outcome

    def await_jobs(self, taker: Taker, stopping: threading.Event) -> None:
        """Wait for a job that can start."""
        taker.await_jobs(inf, stopping.is_set)

    def stop(self) -> None:
        """Run the ends of the hooks."""
        try:
            self._resources.close()
        finally:
            if self._loop is not None:
                self._loop.close()

    def kill(self) -> None:
        """Do nothing: the job ends with its actor."""
