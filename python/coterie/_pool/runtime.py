"""A running pool: its backend, its unfinished calls, and its end."""

from __future__ import annotations

import multiprocessing
import os
import threading
import time
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar, cast

from coterie._base.borrowed import stdlib
from coterie._base.borrowed.resource_sharer import Receipt, revoke_receipt
from coterie._pool.backends import Backend
from coterie._pool.backends.processes import ProcessBackend
from coterie._pool.failures import rebuild_error
from coterie._pool.functions import Function
from coterie._pool.host import Host
from coterie._pool.options import PoolOptions
from coterie._pool.side_effects import LateItem, call_receipts
from coterie._pool.starters import Starter
from coterie.exceptions import StoppedError, TaskError, WorkerDiedError

T = TypeVar("T")

# How many seconds an interrupted task gets to end before its worker is killed.
_GRACE = 1.0


class TerminatedError(StoppedError, multiprocessing.TimeoutError):
    """The pool was terminated before a call finished. In multiprocessing, waiting for such a call times out."""


if TYPE_CHECKING:
    from coterie._pool.backends.core import Core, Job

    class OpenFeed(Protocol):
        """A lazy map that has not ended: see `lazy.Feed`."""

        job: Job

        @property
        def is_sealed(self) -> bool: ...
        def collect(self) -> object: ...
        def exhaust(self) -> None: ...
        def cancel(self) -> None: ...


class Runtime:
    """The backend and the open calls of a pool. `Pool`, its results, `Executor` and `aio.Pool` work through it.

    An executor's first workers start when `begin` is called. In a notebook, a pool gets a new runtime for each cell
    that uses it, and `previous` is the runtime being replaced.
    """

    def __init__(self, pool: object, options: PoolOptions, *, previous: Runtime | None = None) -> None:
        # The runtimes of earlier notebook cells that are still finishing their calls.
        replaced = () if previous is None else (*previous.earlier, previous)
        self.earlier: list[Runtime] = [each for each in replaced if not each.core.is_stopped()]
        # The reference is weak, because the pool owns the runtime. Unfinished results refer to both the pool and the
        # runtime.
        self.pool = weakref.ref(pool)
        self.owner = os.getpid()
        self.progress = options.progress or False
        self.name = options.name
        self.lock = threading.RLock()
        # For each job id, the function that the pool's thread calls when results arrive, or when no more will.
        self.listeners: dict[int, Callable[[Runtime], None]] = {}
        self.feeds: weakref.WeakValueDictionary[int, OpenFeed] = weakref.WeakValueDictionary()
        # `unread` holds the single calls whose results may still be requested. `terminate` puts results in `_saved`.
        self.unread: set[int] = set()
        self._saved: dict[int, list[tuple[int, bool, object]]] = {}
        self._is_terminated = False
        self.host = Host(self, whole_chunks=options.whole_chunks)
        self.copies = self.host.copies
        self.backend: Backend = _new_backend(
            self.host, options, None if previous is None else previous.backend
        )
        self.core: Core = self.backend.core
        # `calls` is the job for single calls whose results are fetched one by one. `observed_calls` holds the calls
        # with callbacks, and is opened on first use.
        self.calls = self.core.open_calls(False)
        self.observed_calls: Calls[Any] | None = None
        # This finalizer works as in multiprocessing, and has the same priority. It runs once: on `terminate`, when the
        # pool is garbage collected, or at exit. Its arguments must not refer to the pool or its runtime.
        self.finalizer = stdlib.Finalize(self, self.host.end, args=(self.core,), exitpriority=15)
        with self.host.forking():
            if not self.backend.starts_late:
                self._start_workers()

    @property
    def starter(self) -> Starter:
        """The object that starts the workers."""
        return self.host.starter

    def begin(self) -> None:
        """Start the workers, unless they have been started."""
        with self.lock:
            if self.host.has_begun:
                return
            with self.host.forking():
                self.backend.prepare_late_start()
                self._start_workers()

    def _start_workers(self) -> None:
        self.host.begin()
        try:
            self.backend.start()
        except BaseException:
            self.finalizer()
            raise

    def terminate(self) -> None:
        """End all workers at once. Results that have arrived stay readable."""
        try:
            if self.owner == os.getpid() and not self._is_terminated:
                # Save the results of unfinished jobs first, because the core drops these jobs when it is terminated.
                self.calls.progress()  # reads what the workers have written
                with self.lock:
                    self._saved.update({index: self.calls.outcomes(index) for index in list(self.unread)})
                for feed in self.open_feeds():
                    feed.collect()
        finally:
            self._is_terminated = True
            self.finalizer()
            for runtime in self.earlier:
                runtime.terminate()

    def take_saved(self, index: int) -> list[tuple[int, bool, object]]:
        """Return the outcome of a single call in a list, if `terminate` has saved one."""
        with self.lock:
            return self._saved.pop(index, [])

    def open_feeds(self) -> list[OpenFeed]:
        """Return the lazy maps that have not ended. Other threads may add some meanwhile."""
        return [feed for reference in self.feeds.valuerefs() if (feed := reference()) is not None]

    def join(self) -> None:
        """Wait until all workers have ended, and release their resources."""
        runtimes = [*self.earlier, self]
        for runtime in runtimes:
            for feed in runtime.open_feeds() if runtime.is_alive() else ():
                feed.exhaust()
        for runtime in runtimes:
            runtime.release()

    def release(self) -> None:
        """Wait for the workers of this runtime, but not for those of `earlier`, and release their resources."""
        self.host.release(self.core, waits_for_tasks=True)
        # Nothing is left for the finalizer to end.
        self.finalizer.cancel()

    def observe_calls(self, deliver: Callable[[T, bool, Any], None]) -> Calls[T]:
        """Return the `Calls` for single calls that have callbacks. It is created, with its job, on first use."""
        with self.lock:
            self.observed_calls = self.observed_calls or Calls(self, deliver)
            return self.observed_calls

    def notify(self, job: int) -> None:
        """Call the listener of a job, if it has one."""
        if (listener := self.listeners.get(job)) is not None:
            listener(self)

    def interrupt(self, job: Job, item: int | None) -> None:
        """End a job, or one single call: stop its running tasks within a second, and never start the others.

        Another Ctrl-C stops the running tasks at once.
        """
        # A call that no worker has started is simply withdrawn.
        if item is not None and job.withdraw(item):
            return
        try:
            # A task first gets KeyboardInterrupt, so that its `finally` blocks run. Only then is its worker
            # killed.
            if job.interrupt(item):
                end = time.monotonic() + _GRACE
                while job.runners(item) and time.monotonic() < end:
                    time.sleep(0.005)
        finally:
            job.kill_runners(item)

    def drop(self, job: Job) -> None:
        """Forget a job: its items that no worker has started, and its results."""
        self.listeners.pop(job.id, None)
        job.cancel()

    def is_alive(self) -> bool:
        """Return whether results can still arrive."""
        return not self.core.is_stopped() and not self._is_terminated and self.core.failure() is None

    def termination_error(self) -> BaseException:
        """Return the error that says why a result will never arrive."""
        failure = self.core.failure()
        if self._is_terminated or failure is None:
            return TerminatedError("the pool was terminated before this was done")
        kind, value = failure
        if kind == "initializer":
            return rebuild_error(value, "the pool's initializer")
        if kind == "object":
            return cast("BaseException", value)
        if kind == "hopeless":
            pid, number = value
            return WorkerDiedError(
                "workers keep dying while they start, so the pool has given up: check the initializer and the free memory",
                pid=pid,
                signal=number or None,
            )
        return TaskError(f"the pool does not work: {self.starter.start_failure or value}")


def _new_backend(host: Host, options: PoolOptions, previous: Backend | None) -> Backend:
    if options.engine is not None:
        from coterie._distributed.pool_backend import ClusterBackend

        return ClusterBackend(host, options)
    if options.backend == "thread":
        from coterie._pool.backends.threads import ThreadBackend  # processes start sooner without it

        return ThreadBackend(host, options)
    return ProcessBackend(host, options, previous)


class Calls(Generic[T]):
    """Single calls whose results are passed on as they arrive: to callbacks, futures and event loops.

    The pool's thread calls `deliver` with a call's receiver, whether the call failed, and its value or exception.
    """

    def __init__(self, runtime: Runtime, deliver: Callable[[T, bool, Any], None]) -> None:
        self.job = runtime.core.open_calls(True)
        self._deliver = deliver
        self._lock = threading.Lock()
        self._receivers: dict[int, T] = {}
        # Results that arrived before their receivers were registered.
        self._early: dict[int, tuple[bool, object]] = {}
        # Calls that were cancelled by killing their worker. Their results still arrive, and are dropped.
        self._killed: set[int] = set()
        # The descriptors that were sent with each call, if there are any.
        self._receipts: dict[int, list[Receipt]] = {}
        runtime.listeners[self.job.id] = self.notify

    def offer(
        self, runtime: Runtime, func: Function, args: tuple[object, ...], kwds: dict[str, object]
    ) -> int:
        """Submit a call that may be withdrawn, and return its index."""
        receipts: list[Receipt] = []
        is_late = runtime.host.dumps.descriptors.are_scarce
        token = call_receipts.set(receipts)
        try:
            function, item = runtime.backend.define_call(func, args, kwds)
            index = self.job.offer_call(function, LateItem(item, receipts) if is_late else item, False)
        finally:
            call_receipts.reset(token)
        if receipts or is_late:
            self._receipts[index] = receipts
        return index

    def register(self, runtime: Runtime, index: int, receiver: T) -> None:
        """Set the receiver of a call that was offered to `job`."""
        # Calls are submitted outside the lock, because pickling may be slow. So the result may have arrived already.
        with self._lock:
            early = self._early.pop(index, None)
            if early is None:
                self._receivers[index] = receiver
        if early is not None:
            self._receipts.pop(index, None)
            self._deliver(receiver, *early)
        elif not runtime.is_alive():
            self.notify(runtime)  # the pool ended before this call was registered: fail it here

    def withdraw(self, index: int, *, force: bool = False) -> bool:
        """Cancel a call, by killing its worker if `force`; return whether the call was cancelled in time."""
        # Hold the lock, so that `notify` cannot deliver the result at the same time.
        with self._lock:
            if index not in self._receivers:
                return False
            if not self.job.withdraw(index):
                if not force or not self.job.kill_runners(index):
                    return False
                self._killed.add(index)
            self._receivers.pop(index, None)
        for receipt in self._receipts.pop(index, ()):
            revoke_receipt(receipt)
        return True

    def notify(self, runtime: Runtime) -> None:
        """Pass on the results that have arrived; if the pool has ended, fail all other calls."""
        self._pass_on(runtime)
        if not runtime.is_alive():
            # Check for results again. While a callback was running, a closing pool may have finished its other calls
            # and stopped.
            self._pass_on(runtime)
            with self._lock:
                unfinished = self._receivers
                self._receivers = {}
            for receiver in list(unfinished.values()):
                self._deliver(receiver, True, self._termination_error(runtime))

    def _pass_on(self, runtime: Runtime) -> None:
        outcomes = self.job.outcomes()
        received = []
        with self._lock:
            for index, failed, value in outcomes:
                receiver = self._receivers.pop(index, None)
                self._receipts.pop(index, None)
                if index in self._killed:
                    self._killed.remove(index)
                elif receiver is None:
                    self._early[index] = (failed, value)
                else:
                    received.append((receiver, failed, value))
        del outcomes
        if received:
            runtime.backend.catch_up()
        # Receivers run the user's callbacks, so the lock is released first. Values are popped one by one, so
        # that only the receiver keeps a reference to its value.
        received.reverse()
        deliver = self._deliver
        while received:
            receiver, failed, value = received.pop()
            deliver(receiver, failed, value)
            del receiver, value
        runtime.copies.release()

    def _termination_error(self, runtime: Runtime) -> BaseException:
        return runtime.termination_error()
