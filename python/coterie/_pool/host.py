"""The callbacks through which a pool's core uses Python."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING

from coterie._coterie import PoolCore
from coterie._pool.copies import SharedCopies
from coterie._pool.functions import Dumper, Main, loads
from coterie._pool.shutdown import open_pools
from coterie._pool.starters import Starter
from coterie._pool.starters.templates import ForkedTemplate, FreshTemplate
from coterie._pool.worker import rebuild_error
from coterie.exceptions import TaskError, TaskTimeoutError, WorkerDiedError

if TYPE_CHECKING:
    from coterie._pool.runtime import Runtime


class Host:
    """Starts workers, passes on notices, and builds the errors of items. The core calls it from its threads."""

    loads = staticmethod(loads)

    def __init__(self, runtime: weakref.ref[Runtime]) -> None:
        self._runtime = runtime
        self.dumps = Dumper(Main())
        self.copies = SharedCopies(self._core)
        self._starter: Starter
        # Before `begin` there are no workers to dismiss.
        self.dismiss: Callable[[], None] = lambda: None

    def begin(self, starter: Starter) -> None:
        self._starter, self.reap, self.dismiss = starter, starter.reap, starter.dismiss
        self.dumps = Dumper(starter.main, self._is_placed, self.copies)

    def start(self, worker: int) -> int:
        try:
            return self._starter.start(worker)
        except ChildProcessError:
            # The template has died. It is replaced, and the start is tried once more.
            runtime = self._runtime()
            if runtime is None or not isinstance(self._starter, (ForkedTemplate, FreshTemplate)):
                raise
            descriptors = (runtime.starter, runtime.relay)
            open_pools.discard(descriptors)  # as in `Runtime.begin`
            try:
                self._starter.renew()
            finally:
                open_pools.add(descriptors)
            return self._starter.start(worker)

    def _core(self) -> PoolCore | None:
        runtime = self._runtime()
        return None if runtime is None or runtime.owner != os.getpid() else runtime.core

    def _is_placed(self, view: memoryview) -> bool:
        runtime = self._runtime()
        return runtime is not None and runtime.core.is_placed(view)

    def notify(self, job: int) -> None:
        runtime = self._runtime()
        if runtime is not None and (listener := runtime.listeners.get(job)) is not None:
            listener._notify(runtime)

    def serve(self, job: int) -> None:
        runtime = self._runtime()
        if runtime is not None:
            with self.copies.unchanged():
                runtime.core.serve(job)

    @staticmethod
    def failed(index: int, failure: bytes) -> BaseException:
        return rebuild_error(failure, f"item {index}", index)

    @staticmethod
    def cannot_load(index: int, why: BaseException) -> BaseException:
        error = TaskError(f"the result of item {index} cannot be unpickled: {why!r}", index=index)
        error.__cause__ = why
        return error

    @staticmethod
    def died(index: int, pid: int, signal: int) -> BaseException:
        how = f"by signal {signal}" if signal else "by itself"
        return WorkerDiedError(
            f"worker {pid} ended {how} while it ran item {index}", index=index, pid=pid, signal=signal or None
        )

    @staticmethod
    def timed_out(index: int, pid: int) -> BaseException:
        return TaskTimeoutError(
            f"item {index} ran longer than it may (see task_timeout); worker {pid} was ended", index=index
        )
