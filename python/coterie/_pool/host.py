"""The part of a pool that its core refers to: the core's callbacks, and the pool's shutdown."""

from __future__ import annotations

import _thread
import contextlib
import functools
import os
import time
import weakref
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Protocol

from coterie._base.system import at_fork
from coterie._coterie import PoolCore
from coterie._pool.failures import rebuild_error
from coterie._pool.functions import Dumper, loads
from coterie._pool.relay import Relay
from coterie._pool.shared_copies import SharedCopies
from coterie._pool.side_effects import fetch_descriptors
from coterie._pool.starters import Starter
from coterie._pool.starters.templates import Template
from coterie._serialization.namespaces import WorkerNamespace
from coterie.exceptions import TaskError, TaskTimeoutError, WorkerDiedError

# The pools that have open file descriptors. A forked child must close the descriptors, or readers would not see
# EOF until the child exits. The references are strong, so that the child cannot garbage collect a pool first.
_open: set[Host] = set()
# Seconds for which the garbage collector waits for the workers of an unreferenced pool.
_COLLECTOR_TIMEOUT = 1.0


if TYPE_CHECKING:
    from coterie._pool.backends.core import Core

    class _Runtime(Protocol):
        core: Core

        def notify(self, job: int) -> None: ...


class Host:
    """The object that the core's threads call to start and end workers, announce results, and build errors."""

    loads = staticmethod(loads)

    def __init__(self, runtime: _Runtime, *, whole_chunks: bool) -> None:
        # What the core's indexes count.
        self._unit = "chunk" if whole_chunks else "item"
        # Use a weak reference, because the core's threads keep this `Host` alive, and an unused pool must
        # still be garbage collected. Pass `id` as a dummy callback: since Python 3.15, a weak reference
        # without a callback is not cleared until after finalizers have run.
        self._runtime = weakref.ref(runtime, id)
        self._owner = os.getpid()
        self.dumps = Dumper(WorkerNamespace())
        self.copies = SharedCopies(self._core)
        self.starter = Starter()
        self.has_begun = False
        self.relay: Relay | None = None
        # Before `begin` there are no workers to dismiss.
        self.dismiss: Callable[[], None] = lambda: None

    def begin(self) -> None:
        """Let the core use `starter`, which is now final."""
        self.reap = self.starter.reap
        self.dismiss = self.starter.dismiss
        self.dumps = Dumper(self.starter.main, self._is_placed, self.copies)
        self.has_begun = True

    @contextlib.contextmanager
    def forking(self) -> Iterator[None]:
        """Let a template that is forked inside the block keep this pool's descriptors. Later children close them."""
        _open.discard(self)
        yield
        _open.add(self)

    def start(self, worker: int) -> int:
        try:
            return self.starter.start(worker)
        except ChildProcessError:
            # The template process has died. Replace it, and try once more.
            if self._runtime() is None or not isinstance(self.starter, Template):
                raise
            with self.forking():
                self.starter.renew()
            return self.starter.start(worker)

    def end(self, core: Core) -> None:
        """End the workers and wait until they have ended. Do nothing in a forked child: it has no workers."""
        if self._owner != os.getpid():
            return
        finish = functools.partial(self.release, core, waits_for_tasks=False)
        core.terminate()
        if not self.has_begun:
            core.watch()  # only the core's watcher thread can stop the core
        # The garbage collector may run on the thread that reaps the workers, or on a thread that holds a lock which the
        # reaping thread needs. The pool then cannot stop until this call returns, so the wait has a deadline.
        deadline = time.monotonic() + _COLLECTOR_TIMEOUT
        while self._runtime() is None and not core.is_stopped():
            if time.monotonic() > deadline:
                # Use `_thread`, because this thread may also hold a lock of `threading`.
                _thread.start_new_thread(finish, ())
                return
            time.sleep(0.0005)
        finish()

    def release(self, core: Core, *, waits_for_tasks: bool) -> None:
        """Wait until the workers have ended, then end the pool's threads and its template."""
        core.wait_stopped()
        core.join_threads()
        self.dumps.descriptors.close()
        (self.starter.stop if waits_for_tasks else self.starter.stop_now)()
        if self.relay is not None:
            self.relay.stop()
        _open.discard(self)

    def _core(self) -> PoolCore | None:
        runtime = self._runtime()
        if runtime is None or self._owner != os.getpid():
            return None
        return runtime.core if isinstance(runtime.core, PoolCore) else None

    def _is_placed(self, view: memoryview) -> bool:
        core = self._core()
        return core is not None and core.is_placed(view)

    def notify(self, job: int) -> None:
        if (runtime := self._runtime()) is not None:
            runtime.notify(job)

    def serve(self, job: int) -> None:
        if (core := self._core()) is not None:
            with self.copies.unchanged():
                core.serve(job)

    def fetch_descriptors(self, report: bytes) -> None:
        fetch_descriptors(report, owner=self)

    @staticmethod
    def warn_of_repeats(class_name: str) -> None:
        import logging  # it loads slowly

        logging.getLogger("coterie.pool").warning(
            "Many results of a map refer to the same large %s, and each result gets its own copy, which costs time and "
            "memory. Leave it out of the results, or create the pool with whole_chunks=True, so that the results of a "
            "chunk share one copy, as in multiprocessing.",
            class_name,
        )

    @staticmethod
    def failed(index: int, failure: bytes) -> BaseException:
        return rebuild_error(failure, f"item {index}", index)

    @staticmethod
    def cannot_load(index: int, why: BaseException) -> BaseException:
        error = TaskError(f"the result of item {index} cannot be unpickled: {why!r}", index=index)
        error.__cause__ = why
        return error

    def died(self, index: int, pid: int, signal: int) -> BaseException:
        how = f"by signal {signal}" if signal else "by itself"
        return WorkerDiedError(
            f"worker {pid} ended {how} while it ran {self._unit} {index}",
            index=index,
            pid=pid,
            signal=signal or None,
        )

    def timed_out(self, index: int, pid: int) -> BaseException:
        return TaskTimeoutError(
            f"{self._unit} {index} ran longer than it may (see task_timeout); worker {pid} was ended",
            index=index,
        )


def _forked() -> None:
    while _open:
        host = _open.pop()
        host.starter.leave()
        if host.relay is not None:
            host.relay.leave()


at_fork(after_in_child=_forked)
