"""Runs one coroutine after another on an event loop. Starting the loop for each would take longer than a short job."""

from __future__ import annotations

import asyncio
import contextvars
import sys
from collections.abc import Coroutine, Generator
from typing import Any

from coterie.tasks._process.running import Outcome, outcome_of

#: Yields the coroutine of each try with its context, and is sent the outcome.
Tries = Generator[tuple[Coroutine[Any, Any, Outcome], contextvars.Context], Outcome, None]


def task_options(loop: asyncio.AbstractEventLoop) -> dict[str, Any]:
    """Return options for `create_task` with which a coroutine that never waits needs no turn of the loop, if possible."""
    return {"eager_start": True} if sys.version_info >= (3, 14) and loop.get_task_factory() is None else {}


class CoroutineJobs:
    """It has no asyncio task of its own, which a job could cancel along with all others."""

    def __init__(self, loop: asyncio.AbstractEventLoop, tries: Tries) -> None:
        self._loop = loop
        self._tries = tries
        self._task: asyncio.Task[None] | None = None
        self._outcome: Outcome | None = None
        # What has escaped from the loop during the present try, such as the exception of a signal handler.
        self._interruption: BaseException | None = None
        self._is_over = False
        self._error: BaseException | None = None

    def run(self) -> None:
        """Run the loop until the tries have ended."""
        self._loop.call_soon(self._advance)
        while not self._is_over:
            try:
                self._loop.run_forever()
            except BaseException as error:  # noqa: BLE001 - it fails the try
                if self._task is not None and self._task.cancel():
                    self._interruption = error
        if self._error is not None:
            raise self._error

    def _advance(self, _task: object = None) -> None:
        try:
            while self._task is None or self._task.done():
                coroutine, context = (
                    next(self._tries) if self._task is None else self._tries.send(self._end())
                )
                options = task_options(self._loop)
                self._task = self._loop.create_task(self._await(coroutine), context=context, **options)
        except BaseException as error:  # noqa: BLE001 - the loop would only log it
            self._error = None if isinstance(error, StopIteration) else error
            self._is_over = True
            self._loop.stop()
        else:
            self._task.add_done_callback(self._advance)

    async def _await(self, coroutine: Coroutine[Any, Any, Outcome]) -> None:
        self._outcome = await coroutine  # a task that has canceled itself has no result

    def _end(self) -> Outcome:
        outcome, self._outcome = self._outcome, None
        interruption, self._interruption = self._interruption, None
        if outcome is None:
            return outcome_of("not started", interruption or asyncio.CancelledError())
        return outcome_of("failed", interruption) if interruption and outcome.kind == "failed" else outcome
