"""Pools that run their tasks on a Dask or Ray cluster.

Each thread of such a pool submits one task at a time, and waits for its result.
"""

from __future__ import annotations

import functools
import threading
import uuid
from collections.abc import Callable, Iterable
from concurrent.futures import CancelledError, Future
from typing import Any, cast

from coterie._coterie import PoolWorkerChannel
from coterie._pool.functions import CALL, CallStyle, Dumper, Main
from coterie._pool.remote.clusters import Cluster
from coterie._pool.remote.engines import open_engine
from coterie._pool.remote.graph import Task
from coterie._pool.remote.tasks import EncodedOutcome, opened, packed, run
from coterie._pool.starters.threads import Threads
from coterie._pool.worker import rebuild_error
from coterie.exceptions import TaskError, WorkerDiedError


class _Attempt:
    """The tasks of a thread's present batch, one after the other. They can be cancelled before they exist."""

    def __init__(self) -> None:
        self._task: Future[Any] | None = None
        self._is_cancelled = False
        self._changing = threading.Lock()

    def submitted(self, task: Future[Any]) -> None:
        """Record the task for which the thread waits from now on."""
        with self._changing:
            self._task = task
            # The cancellation may have come while the task was submitted.
            if self._is_cancelled:
                task.cancel()

    def cancel(self) -> None:
        """Cancel the present task, or else the next."""
        with self._changing:
            self._is_cancelled = True
            if self._task is not None:
                self._task.cancel()


class RemoteWorkers(Threads):
    """Starts the threads of a pool that runs its tasks on a cluster."""

    def __init__(
        self,
        engine: str,
        processes: int | None,
        retries: int,
        initializer: Callable[..., object] | None,
        initargs: tuple[Any, ...],
        name: str | None,
    ) -> None:
        super().__init__(None, (), name or "CoteriePoolThread")
        self._retries, self._id = retries, uuid.uuid4().hex
        self._dump = Dumper(Main())
        self._initializer_there = (
            self._dump.function(functools.partial(initializer, *initargs))[0] if initializer else None
        )
        self.engine = cast("Cluster", open_engine(engine, processes))
        self.engine.prepare_calls()
        #: The number of tasks that run at a time.
        self.size = processes or self.engine.size
        self._here = threading.local()
        self._attempts: dict[int, _Attempt] = {}

    def _work(self, worker: int, channel: PoolWorkerChannel) -> None:
        # `_run` is called with nothing but the items, and must know its thread for `cancel`.
        self._here.worker = worker
        super()._work(worker, channel)

    def batches(
        self, function: Callable[..., Any], style: CallStyle
    ) -> Callable[[list[Any]], list[tuple[bool, Any]]]:
        """Return the function that the pool's threads call with a batch of items.

        For each item it returns whether the item failed, and its value or exception.
        """
        definition = self._dump.function(function)[0]
        return functools.partial(self._run, definition, style)

    def call(self, function: Callable[..., Any], args: tuple[Any, ...], kwds: dict[str, Any]) -> Any:
        """Call a function once on the cluster, and return its result."""
        ((failed, value),) = self.batches(function, CALL)([(args, kwds)])
        if failed:
            raise value
        return value

    def cancel(self, workers: Iterable[int]) -> int:
        """Cancel the tasks for which these threads wait, and return how many there were."""
        attempts = [attempt for attempt in map(self._attempts.get, workers) if attempt is not None]
        for attempt in attempts:
            attempt.cancel()
        return len(attempts)

    def _run(self, definition: bytes, style: CallStyle, items: list[Any]) -> list[tuple[bool, Any]]:
        attempt = self._attempts[self._here.worker] = _Attempt()
        try:
            parcel = packed(self._dump, items)
            return [_read(*outcome) for outcome in self._submit(attempt, definition, style, parcel)]
        except (Exception, CancelledError) as error:  # noqa: BLE001 - it belongs to the items
            return [(True, error)] * len(items)
        finally:
            del self._attempts[self._here.worker]

    def _submit(
        self, attempt: _Attempt, definition: bytes, style: CallStyle, parcel: Any
    ) -> list[EncodedOutcome]:
        for left in reversed(range(self._retries + 1)):
            task = self.engine.submit(
                Task("call", run, self._id, self._initializer_there, definition, style, parcel), {}
            )
            attempt.submitted(task)
            if (error := task.exception()) is None:
                return cast("list[EncodedOutcome]", task.result())
            error = self.engine.translated(error)
            if not left or not isinstance(error, WorkerDiedError):
                raise error
        raise AssertionError("the last attempt returns or raises")

    def stop(self) -> None:
        """Wait until all tasks are done, and close the cluster."""
        super().stop()
        vars(self).pop("engine", None)

    def dismiss_idle(self) -> None:
        """Cancel all running tasks, and close the cluster."""
        self.cancel(list(self._attempts))
        super().dismiss_idle()
        vars(self).pop("engine", None)


def _read(failed: bool, encoded: Any) -> tuple[bool, Any]:
    """Return whether an item failed, and its value or its exception."""
    if failed:
        return True, rebuild_error(encoded, "an item")
    try:
        return False, opened(encoded)
    except Exception as why:  # noqa: BLE001 - whatever a user's class raises
        error = TaskError(f"a result cannot be unpickled: {why!r}")
        error.__cause__ = why
        return True, error
