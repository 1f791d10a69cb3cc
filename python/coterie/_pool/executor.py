"""The pool as a `concurrent.futures.Executor`."""

from __future__ import annotations

import _thread
import concurrent.futures
import contextlib
import functools
import itertools
import logging
import multiprocessing
import os
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import CancelledError
from concurrent.futures.process import BrokenProcessPool, ProcessPoolExecutor
from concurrent.futures.thread import BrokenThreadPool, ThreadPoolExecutor
from datetime import timedelta
from multiprocessing import TimeoutError as PoolTimeoutError
from multiprocessing.context import BaseContext
from types import SimpleNamespace
from typing import Any, Literal, ParamSpec, TypeVar

from coterie._base.borrowed import stdlib
from coterie._base.borrowed.stdlib import MaybeEncodingError, RemoteTraceback
from coterie._base.durations import in_seconds
from coterie._base.system import at_fork, workers
from coterie._coterie import PoolJob
from coterie._pool import cpus, stats as statistics
from coterie._pool.failures import set_cause
from coterie._pool.functions import ONE, STAR, Function
from coterie._pool.lazy import Feed, IMapIterator, read_results
from coterie._pool.options import FUTURES
from coterie._pool.pool import Pool, runtime_for_call, runtime_of
from coterie._pool.progress import Watcher
from coterie._pool.results import Directory, seconds_until
from coterie._pool.runtime import Calls, Runtime
from coterie.exceptions import ConfigError, StoppedError, WorkerDiedError

P = ParamSpec("P")
R = TypeVar("R")

# For this many seconds, `Future.result` waits directly on the pool's core. After that, the pool's background
# thread delivers the result. That costs two extra thread wake-ups, which are negligible for such a long call.
_DIRECT_WAIT = 0.001
# The names of the options that an executor passes on to its pool.
_POOL_OPTIONS = tuple(vars(Pool.__init__)["__wrapped__"].__kwdefaults__)


class RefusedWorkersError(ConfigError, BrokenProcessPool):
    """The workers have refused to start, as they do if a global differs from the program's."""


class BrokenWorkerError(WorkerDiedError, BrokenProcessPool):
    """A worker died while it ran a call. Unlike in `concurrent.futures`, only that call's future fails."""


class _Condition(_thread.RLock):  # type: ignore[name-defined,misc,unused-ignore]
    """A `threading.Condition` that is its own lock.

    It needs two objects instead of eight, and ``with`` runs no Python code.
    """

    __slots__ = ("_waiters",)
    _waiters: list[object]

    wait = threading.Condition.wait
    wait_for = threading.Condition.wait_for
    notify = threading.Condition.notify
    notify_all = threading.Condition.notify_all


class Future(concurrent.futures.Future[R]):
    """The future that `Executor.submit` returns: it can be cancelled even while its call runs.

    Examples
    --------
    >>> import time
    >>> import coterie
    >>> with coterie.Executor(1) as executor:
    ...     future = executor.submit(time.sleep, 60)
    ...     while not future.running():
    ...         time.sleep(0.01)
    ...     print(future.cancel(), future.cancel(force=True))
    False True
    """

    def __init__(self) -> None:
        # Skip the base class's `__init__`. Creating its `Condition` would take as long as the rest of `submit`.
        condition = _Condition()
        condition._waiters = []  # noqa: SLF001 - the methods of `threading.Condition` use it
        self._condition: Any = condition
        self._state = stdlib.PENDING
        self._result = None
        self._exception = None
        self._waiters = []
        self._done_callbacks: list[Function] = []
        self._calls: _ExecutorCalls | None = None
        self._index = -1

    def result(self, timeout: float | timedelta | None = None) -> R:
        """Return the call's value, or raise its exception; raise `TimeoutError` after `timeout` seconds."""
        if timeout is not None:
            timeout = in_seconds(timeout)
        try:
            calls = self._calls
            if calls is not None and (timeout is None or timeout > _DIRECT_WAIT):
                began = time.monotonic()
                calls.wait_directly(self._index, self._accept)
                timeout = timeout and timeout - (time.monotonic() - began)
            del calls
            if not workers.ARE_WAITS_INTERRUPTIBLE:
                with self._condition:
                    workers.wait_in_slices(functools.partial(self._condition.wait_for, self.done), timeout)
                timeout = 0
            return super().result(timeout)
        finally:
            # Break a reference cycle: the exception's traceback refers to this frame, and the future refers to the
            # exception.
            del self

    def exception(self, timeout: float | timedelta | None = None) -> BaseException | None:
        """Return the call's exception, or None; raise `TimeoutError` after `timeout` seconds."""
        return super().exception(in_seconds(timeout))

    def _accept(self, value: R) -> bool:
        """Finish the future in the thread that waits for it, unless it has callbacks or other waiters.

        Callbacks and other waiters are left to the pool's thread, because Ctrl-C cannot interrupt that thread halfway.
        """
        with self._condition:
            is_watched = self._done_callbacks or self._waiters or self._condition._waiters  # noqa: SLF001 - as in `__init__`
            if is_watched or self._state != stdlib.PENDING:
                return False
            self._result = value
            self._state = stdlib.FINISHED
            self._calls = None
        return True

    def cancel(self, *, force: bool = False) -> bool:
        """Cancel the call, if no worker has started it.

        Parameters
        ----------
        force : bool
            Cancel the call even while it runs: its worker process is killed and replaced by a new one.

        Returns
        -------
        bool
            Whether the call is cancelled now. A call that runs in a thread, or has finished, cannot be
            cancelled.
        """
        calls = self._calls
        if calls is not None and not self.done() and not calls.withdraw(self._index, force=force):
            return False
        self._calls = None
        if not super().cancel():
            return False
        with contextlib.suppress(concurrent.futures.InvalidStateError):
            # Notify at once, because `wait` and `as_completed` see a cancellation only after this call.
            # CPython's executors notify only when the canceled future reaches the front of the queue.
            if self._state == stdlib.CANCELLED:
                self.set_running_or_notify_cancel()
        return True

    def running(self) -> bool:
        """Return whether a worker runs the call now."""
        # Ask the pool. The future's own state is never RUNNING, because workers do not report when they begin a call.
        calls = self._calls
        return not self.done() and calls is not None and bool(calls.job.runners(self._index))

    def _start(
        self, calls: _ExecutorCalls, function: Function, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> None:
        """Submit the call."""
        self._calls = calls
        runtime = calls.runtime
        if runtime.backend.shares_objects:
            args = (function, args, kwargs)
            kwargs = {}
            function = self._run
        try:
            self._index = calls.offer(runtime, function, args, kwargs)
            calls.register(runtime, self._index, self)
        except Exception as error:
            if runtime.backend.shares_objects:
                raise
            self._receive(True, error)  # a function that cannot be pickled fails only its future
        runtime.backend.grow()

    def _run(self, function: Callable[..., R], args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        """Make the call in a worker thread, which also runs the callbacks, as in `ThreadPoolExecutor`."""
        try:
            value = function(*args, **kwargs)
        except BaseException as error:  # noqa: BLE001 - `result` raises it
            self.set_exception(error)
            del self  # break the reference cycle, as in `result`
        else:
            self.set_result(value)

    def _receive(self, failed: bool, value: Any) -> None:
        calls = self._calls
        self._calls = None
        # If the executor broke but a worker thread is still running the call, ignore the error. `_run` sets the result.
        if self._state == stdlib.FINISHED or (
            calls and calls.runtime.backend.shares_objects and calls.job.runners(self._index)
        ):
            return
        try:
            if failed:
                self.set_exception(as_in_futures(value))
            else:
                self.set_result(value)
        except concurrent.futures.InvalidStateError:
            pass  # it was cancelled meanwhile, or `_accept` was faster


class _ExecutorCalls(Calls[Future[Any]]):
    """The pool and the open futures of an executor. Outlives the executor while calls are unfinished."""

    def __init__(self, pool: Pool, previous: _ExecutorCalls | None) -> None:
        self.pool = pool
        self.runtime = runtime_of(pool)
        # In a notebook: the calls of earlier cells, which keep running on their own workers.
        replaced = () if previous is None else (*previous.earlier, previous)
        self.earlier: list[_ExecutorCalls] = [each for each in replaced if each.runtime.is_alive()]
        # `closed` is why the executor was shut down, and `ended` is why its workers were stopped. Both start as None.
        self.closed: str | None = None
        self.ended: str | None = None
        super().__init__(self.runtime, Future._receive)  # noqa: SLF001 - private so that users cannot set a future's result

    def _termination_error(self, runtime: Runtime) -> BaseException:
        return self.broken() or super()._termination_error(runtime)

    def wait_directly(self, index: int, accept: Callable[[R], bool]) -> None:
        """Wait briefly for a call, and pass its value to `accept` in this thread.

        That is faster than going through the pool's thread.

        Only small plain values take this path. The pool's thread delivers all other values, and those that `accept`
        rejects.
        """
        runtime = self.runtime
        if len(self._receivers) != 1 or runtime.backend.shares_objects or not isinstance(self.job, PoolJob):
            return
        try:
            if not self.job.wait_directly(index, _DIRECT_WAIT, accept):
                return
            # Do not take the lock, because Ctrl-C could leave it locked.
            self._receivers.pop(index, None)
            self._receipts.pop(index, None)
        except BaseException:
            # Unregister a finished future even after an exception, or later calls could not use this fast path.
            if (future := self._receivers.get(index)) is not None and future.done():
                self._receivers.pop(index, None)
            raise
        runtime.backend.catch_up()
        runtime.copies.release()

    def futures(self) -> dict[int, Future[Any]]:
        """Return the futures of the unfinished calls, by the index of each call."""
        with self._lock:
            return {index: future for index, future in self._receivers.items() if not future.done()}

    def workers(self) -> list[Any]:
        """Return the pool's current workers."""
        return runtime_of(self.pool).starter.workers()

    def broken(self) -> BaseException | None:
        """Return the error that says why the executor accepts no more calls, or None while it works."""
        if self.ended is not None:
            return BrokenProcessPool(self.ended)
        if self.runtime.core.failure() is None:
            return None
        why = self.runtime.termination_error()
        of_processes = RefusedWorkersError if isinstance(why, ConfigError) else BrokenProcessPool
        kind = BrokenThreadPool if self.runtime.backend.shares_objects else of_processes
        error: BaseException = kind(f"the executor is broken: {why}")
        # Do not print the same explanation twice.
        if self.runtime.starter.start_failure is None:
            error.__cause__ = why
        return error

    def close(self, why: str, *, cancel: bool = False) -> None:
        self.closed = self.closed or why
        if cancel:
            self.cancel_waiting()
        self.pool.close()

    def leave(self, why: str, *, cancel: bool = False) -> None:
        """Close the executor, and release the workers' resources in the background once they have ended."""
        if self.runtime.owner == os.getpid():
            self.close(why, cancel=cancel)
            # Use `_thread`, because the garbage collector may call this method while a lock of `threading` is held.
            _thread.start_new_thread(self._join_in_background, ())

    def _join_in_background(self) -> None:
        self.join()
        stdlib.forget_current_thread()

    def interrupt(self) -> None:
        """Cancel waiting calls and interrupt running ones, after Ctrl-C.

        The workers of CPython's executor receive the signal directly, but this executor's workers do not.
        """
        jobs = [self.job, *(feed.job for feed in self.runtime.open_feeds())]
        if not any(map(self.runtime.backend.ignores_ctrl_c, jobs)):
            self.cancel_waiting(interrupt=True)
            for calls in (self, *self.earlier):
                calls.runtime.interrupt(calls.job, None)

    def cancel_waiting(self, *, interrupt: bool = False) -> None:
        """Cancel the calls and items that no worker has started. With `interrupt`, also stop running items of maps."""
        for calls in self.earlier:
            calls.cancel_waiting(interrupt=interrupt)
        with self._lock:
            futures = list(self._receivers.values())
        # Cancel the newest calls first, because they have not been sent to workers yet.
        for future in reversed(futures):
            future.cancel()
        for feed in self.runtime.open_feeds():
            try:
                if interrupt:
                    self.runtime.interrupt(feed.job, None)
            finally:
                feed.cancel()

    def join(self) -> None:
        self.pool.join()
        self.runtime.listeners.clear()  # breaks the reference cycle through the pool
        _unfinished.discard(self)


# The executors that may have unfinished calls: `_at_exit` waits for these before the interpreter ends.
_unfinished: set[_ExecutorCalls] = set()
_exits = False
# Held while an executor is recreated in a forked process, or for another cell of a notebook.
_renewal = threading.Lock()


class _ExecutorPool(Pool):
    """A pool whose workers start with the first call."""

    _is_executor = True
    _conventions = FUTURES


class _Computed:
    """A read-only attribute that, unlike a property, a subclass can replace by assigning its own."""

    def __init__(self, read: Callable[[Any], object]) -> None:
        self._read = read

    def __get__(self, executor: object, kind: type | None = None) -> Any:
        return self if executor is None else self._read(executor)


class Executor(ProcessPoolExecutor):
    """A `concurrent.futures.ProcessPoolExecutor` on a `Pool`: calls return futures.

    Parameters
    ----------
    max_workers : int, optional
        Number of workers. By default as many processes as `Pool` starts. For threads, which often wait, the
        default is four more than that, and 32 at most.
    mp_context : multiprocessing context, optional
        A context whose start method the workers use. A string counts as `thread_name_prefix`, which is the second
        parameter of `ThreadPoolExecutor`.
    initializer : callable, optional
        Called in each worker when it starts. If it raises, the executor is broken.
    initargs : tuple
        The initializer's arguments.
    max_tasks_per_child : int, optional
        Number of calls after which a worker is replaced by a new one; works with every start method.
    thread_name_prefix : str, optional
        Worker threads are called ``prefix_0``, ``prefix_1`` and so on, as those of `ThreadPoolExecutor` are.
    backend : {"process", "thread"}
        Whether workers are processes, or threads of this process.
    retries, task_timeout, memory_limit, seed, progress, name, engine, resources, blas_threads, logs, keep_workers
        As for `Pool`.
    settings : list of str, optional
        As for `Pool`. With `max_tasks_per_child` and no `mp_context`, workers are spawned. Then only a changed
        setting is refused, and globals such as a start time or a memo are each process's own.
    whole_chunks : bool, default False
        As for `Pool`. It applies to a `map` with a `chunksize`.

    Notes
    -----
    A process that is forked before the first call, like those of ``gunicorn --preload``, has an executor of its own.

    When a worker dies, only the future of the call that it ran fails, with an error that is both a
    `WorkerDiedError` and a `BrokenProcessPool`. These are the smaller differences from `ProcessPoolExecutor`:

    - All worker processes start with the first call, and each runs the initializer. Threads start when calls need them.
    - A call or a chunk can be canceled until a worker starts it.
    - An argument or result that cannot be unpickled fails only the future of its own call.
    - `terminate_workers`, `kill_workers` and the `buffersize` of `map` are available on every version of Python. The
      first two wait until the workers have ended.

    With ``backend="thread"``, the executor is a `ThreadPoolExecutor` instead, so you can pass it to
    ``loop.set_default_executor``.

    Examples
    --------
    >>> import coterie
    >>> with coterie.Executor(2) as executor:
    ...     future = executor.submit(pow, 2, 10)
    ...     print(future.result(), list(executor.map(lambda x: x + 1, [1, 2, 3])))
    1024 [2, 3, 4]
    """

    def __init__(
        self,
        max_workers: int | None = None,
        mp_context: BaseContext | str | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[object, ...] = (),
        *,
        max_tasks_per_child: int | None = None,
        thread_name_prefix: str = "",
        backend: Literal["process", "thread"] = "process",
        retries: int = 0,
        task_timeout: float | timedelta | None = None,
        memory_limit: int | str | None = None,
        seed: int | None = None,
        progress: bool | Watcher | None = None,
        name: str | None = None,
        engine: object = None,
        resources: Mapping[str, float] | None = None,
        blas_threads: int | None = None,
        logs: bool = True,
        keep_workers: bool = False,
        whole_chunks: bool = False,
        settings: bool | Iterable[str] = True,
    ) -> None:
        task_timeout = in_seconds(task_timeout)
        # Save the arguments for `_check`. If the executor is first used in a forked process, it is recreated there.
        self._settings = dict(locals())
        del self._settings["self"]
        self._is_used = False
        if isinstance(mp_context, str):
            thread_name_prefix = mp_context
            mp_context = None
        if backend == "thread":
            # asyncio accepts only a `ThreadPoolExecutor` as its default executor.
            kind: type = type(self)
            self.__class__ = _with_threads(kind)
            max_workers = min(32, cpus.available() + 4) if max_workers is None else max_workers
            if not thread_name_prefix and not name:
                thread_name_prefix = f"ThreadPoolExecutor-{stdlib.next_executor_number(ThreadPoolExecutor)}"
        elif thread_name_prefix:
            raise ConfigError(
                f"the thread name prefix {thread_name_prefix!r} needs backend='thread'; name= names worker processes, "
                "and mp_context=multiprocessing.get_context('spawn') chooses how they start"
            )
        if max_workers is not None and max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        # The pool cannot check the initializer, because it receives only the `_initialize` wrapper.
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        logged = initializer and functools.partial(_initialize, initializer)
        options = {key: self._settings[key] for key in _POOL_OPTIONS}
        pool = _ExecutorPool(max_workers, logged, initargs, max_tasks_per_child, mp_context, **options)
        if thread_name_prefix:
            threads: Any = runtime_of(pool).starter
            threads.names = (f"{thread_name_prefix}_{number}" for number in itertools.count())
            self._settings["thread_name_prefix"] = thread_name_prefix
        self._use(_ExecutorCalls(pool, None))
        self._max_workers = self._calls.runtime.backend.size
        default = multiprocessing if max_tasks_per_child is None else multiprocessing.get_context("spawn")
        self._mp_context: Any = mp_context or default

    def _use(self, calls: _ExecutorCalls) -> None:
        _unfinished.add(calls)
        # As in `concurrent.futures`, calls that are already submitted still run even if the executor is
        # garbage collected.
        self._finalizer = weakref.finalize(self, _ExecutorCalls.leave, calls, "the executor is gone")
        self._finalizer.atexit = False
        self._calls = calls

    # Libraries and recipes read these private attributes of the standard library's executors. The base class's
    # `__init__` is never called, and all its public methods are replaced.
    _executor_manager_thread: Any = None
    _initializer: Any = _Computed(lambda self: self._settings["initializer"])
    _initargs: Any = _Computed(lambda self: self._settings["initargs"])
    _max_tasks_per_child: Any = _Computed(lambda self: self._settings["max_tasks_per_child"])
    _thread_name_prefix: Any = _Computed(lambda self: self._settings["thread_name_prefix"])
    _broken: Any = _Computed(lambda self: self._calls.runtime.core.failure() is not None)
    _shutdown: Any = _Computed(lambda self: self._calls.closed is not None)
    _shutdown_thread: Any = _shutdown
    _processes: Any = _Computed(lambda self: _processes_of(self._calls))
    _threads: Any = _Computed(lambda self: _threads_of(self._calls))
    _pending_work_items: Any = _Computed(lambda self: _work_items_of(self._calls))
    _work_queue: Any = _Computed(lambda self: _work_queue_of(self._calls))

    def submit(self, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        """Call `fn(*args, **kwargs)` in a worker, and return a future for the result.

        Returns
        -------
        Future
            Its `cancel(force=True)` cancels the call even while it runs, by killing the worker.

        Raises
        ------
        RuntimeError
            The executor was shut down.
        BrokenExecutor
            The executor has failed.
        """
        future: Future[R] = Future()
        future._start(self._check(), fn, args, kwargs)  # noqa: SLF001 - private so that users cannot start a future
        return future

    def map(
        self,
        fn: Callable[..., R],
        *iterables: Iterable[object],
        timeout: float | timedelta | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
        checkpoint: Directory | None = None,
    ) -> Iterator[R]:
        """Apply `fn` to the items of the iterables, and yield the results in order, like the builtin `map`.

        Parameters
        ----------
        fn : callable
            The function; it takes as many arguments as there are iterables.
        *iterables : iterable
            The input. It is consumed at once, unless `buffersize` is given.
        timeout : float or timedelta, optional
            Seconds from now within which all results must have arrived; after that the iterator raises
            `TimeoutError`.
        chunksize : int
            How many consecutive items one worker process runs, as in `Pool.map`. It does not make the map faster.
        buffersize : int, optional
            Maximum number of chunks that are read from the input before their results are consumed.
        checkpoint : str or path, optional
            A directory that stores the results, so that the same call can resume the map: see `Pool.map`.

        Returns
        -------
        iterator
            The results. The first exception ends the iterator, and items that no worker has started are
            cancelled.
        """
        if self._calls.runtime.backend.shares_objects:
            chunksize = 1  # as in `ThreadPoolExecutor`
        if chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        if buffersize is not None and not isinstance(buffersize, int):
            raise TypeError("buffersize must be an integer or None")
        if buffersize is not None and buffersize < 1:
            raise ValueError("buffersize must be None or > 0")
        calls = self._check()
        deadline = None if timeout is None else time.monotonic() + in_seconds(timeout)
        # Subclasses and tqdm may replace `submit` to count calls. In that case, pass every item through `submit`.
        if getattr(self.submit, "__func__", None) is not Executor.submit:
            if checkpoint is not None:
                raise ConfigError(
                    "a map with a checkpoint cannot go through this executor's own submit: use a plain coterie.Executor"
                )
            futures = (self.submit(fn, *call) for call in zip(*iterables))  # noqa: B905 - as `map` does
            return _results_of(deque(itertools.islice(futures, buffersize)), futures, deadline)
        items: Iterable[object] = iterables[0] if len(iterables) == 1 else zip(*iterables)  # noqa: B905 - as `map` does
        style = ONE if len(iterables) == 1 else STAR
        if style == STAR and not buffersize and all(type(each) in (list, tuple, range) for each in iterables):
            items = list(items)  # A list is submitted in batches, but an iterator is submitted item by item.
        try:
            feed = Feed(
                calls.runtime, fn, items, chunksize, style=style, window=buffersize, checkpoint=checkpoint
            )
        except ValueError:
            self._check()  # another thread may have shut the executor down
            raise
        results: IMapIterator[R] = read_results(feed)
        # As in `concurrent.futures`, all calls are submitted before the first result is asked for.
        submit = feed.top_up if buffersize else feed.exhaust
        submit()
        calls.runtime.backend.grow()
        if feed.submitter.error is not None:
            feed.exhaust()  # The items that were read before the input raised its exception still run.
            raise feed.submitter.error
        return _results_until(deadline, results, feed)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more calls.

        Parameters
        ----------
        wait : bool
            Whether to return only when all calls are done and the workers have ended.
        cancel_futures : bool
            Whether to cancel the calls that no worker has started.
        """
        why = "cannot schedule new futures after shutdown"
        if wait:
            self._calls.close(why, cancel=cancel_futures)
            self._calls.join()
        else:
            self._calls.leave(why, cancel=cancel_futures)

    def terminate_workers(self) -> None:
        """End the workers at once, as in Python 3.14: by SIGTERM, and 30 seconds later by SIGKILL.

        Calls that no worker has started are cancelled; running calls fail with `BrokenProcessPool`.

        Raises
        ------
        ConfigError
            The workers are threads, which cannot be ended.
        """
        self._end_workers()

    def kill_workers(self) -> None:
        """End the workers as `terminate_workers` does, but by SIGKILL, which a worker cannot delay."""
        self._end_workers(kill=True)

    def _end_workers(self, *, kill: bool = False) -> None:
        calls = self._calls
        if not calls.runtime.backend.owns_processes:
            raise ConfigError(
                "threads and workers of other engines cannot be ended, only processes on this machine"
            )
        # Set `ended` before shutting down, so that running calls fail with `BrokenProcessPool` and not with the pool's
        # own error.
        for each in (calls, *calls.earlier):
            each.ended = "the executor's workers were ended"
        self.shutdown(wait=False, cancel_futures=True)
        for each in (calls, *calls.earlier) if kill else ():
            each.job.kill_runners(None)
            for process in each.workers():  # also kill the idle workers
                process.kill()
        calls.pool.terminate()

    def __exit__(self, kind: type[BaseException] | None, error: object, trace: object) -> None:
        if kind is not None and issubclass(kind, KeyboardInterrupt):
            self._calls.interrupt()
        self.shutdown(wait=True)

    def stats(self) -> statistics.PoolStats:
        """Return the executor's counters, and how its time was spent; see `Pool.stats`."""
        runtime = self._calls.runtime
        return statistics.read(runtime.core.statistics(), runtime.name or type(self).__name__)

    def _check(self) -> _ExecutorCalls:
        """Return the `_ExecutorCalls` that takes the next call, or raise an error if no more calls are accepted."""
        if self._calls.runtime.owner != os.getpid():
            if self._is_used:
                raise StoppedError("this executor belongs to the parent process; make a new one here")
            with _renewal:
                if self._calls.runtime.owner != os.getpid():
                    Executor.__init__(self, **self._settings)
        self._is_used = True
        calls = self._calls
        follows_cells = calls.runtime.backend.notebook is not None and not calls.closed
        if follows_cells and runtime_for_call(calls.pool) is not calls.runtime:
            with _renewal:
                if self._calls is calls:
                    self._finalizer.detach()
                    self._use(_ExecutorCalls(calls.pool, calls))
                    _unfinished.discard(calls)
                    calls.earlier = []
            calls = self._calls
        if (broken := calls.broken()) is not None:
            raise broken
        if _exits:
            raise RuntimeError("cannot schedule new futures after interpreter shutdown")
        if calls.closed is not None:
            raise RuntimeError(calls.closed)
        if not calls.runtime.host.has_begun:
            calls.runtime.begin()
        return calls

    def __repr__(self) -> str:
        state = "shut down" if self._shutdown else "running"
        backend = self._settings["backend"]
        return f"<{type(self).__name__} max_workers={self._max_workers} backend={backend!r}: {state}>"


def _processes_of(calls: _ExecutorCalls) -> dict[int, object]:
    calls.runtime.begin()
    return {worker.pid: worker for worker in calls.workers() if hasattr(worker, "pid")}


def _threads_of(calls: _ExecutorCalls) -> set[threading.Thread]:
    return {worker for worker in calls.workers() if isinstance(worker, threading.Thread)}


def _work_items_of(calls: _ExecutorCalls) -> dict[int, object]:
    return {index: SimpleNamespace(future=future) for index, future in calls.futures().items()}


def _work_queue_of(calls: _ExecutorCalls) -> object:
    def qsize() -> int:
        unfinished: int = calls.runtime.core.statistics()["waiting"]
        jobs = [calls.job, *(feed.job for feed in calls.runtime.open_feeds())]
        return max(0, unfinished - sum(len(job.runners(None)) for job in jobs))

    return SimpleNamespace(qsize=qsize, empty=lambda: not qsize())


@functools.cache
def _with_threads(kind: type) -> type:
    """Return a subclass that is a `ThreadPoolExecutor`, and no `ProcessPoolExecutor`, for `isinstance` checks."""

    def mro(subclass: type) -> list[type]:
        return [base for base in type.mro(subclass) if base is not ProcessPoolExecutor]

    metaclass = type("_WithoutProcesses", (type(kind),), {"mro": mro})
    attributes = {"__module__": kind.__module__, "__doc__": kind.__doc__}
    subclass: type = metaclass(kind.__name__, (kind, ThreadPoolExecutor), attributes)
    return subclass


def _initialize(initializer: Callable[..., object], *arguments: object) -> None:
    """Call the user's initializer, and log the exception that it raises, as `concurrent.futures` does."""
    try:
        initializer(*arguments)
    except BaseException:
        logging.getLogger("concurrent.futures").critical("Exception in initializer:", exc_info=True)
        raise


def _results_of(futures: deque[Future[R]], later: Iterator[Future[R]], deadline: float | None) -> Iterator[R]:
    """Yield the results of `futures` in order. For each result, take one more future from `later`."""
    try:
        while futures:
            value = [futures[0].result(seconds_until(deadline))]
            futures.popleft()
            futures.extend(itertools.islice(later, 1))
            yield value.pop()  # this generator keeps no reference to the value
    finally:
        for future in futures:
            future.cancel()


def _results_until(deadline: float | None, results: IMapIterator[R], feed: Feed) -> Iterator[R]:
    try:
        while True:
            try:
                value = [results.next(seconds_until(deadline))]
            except StopIteration:
                return
            # Pop the value, so that this generator keeps no reference to it.
            yield value.pop()
    # Convert multiprocessing's `TimeoutError` to the builtin one, which `concurrent.futures` raises.
    except PoolTimeoutError:
        raise TimeoutError from None
    except CancelledError:
        raise
    except Exception as error:
        expected = as_in_futures(error)
        if expected is error:
            raise
        raise expected from error
    finally:
        feed.cancel()


def as_in_futures(error: BaseException) -> BaseException:
    """Return a pool's error as the type that `concurrent.futures` raises."""
    if isinstance(remote := error.__cause__, RemoteTraceback):
        renamed = stdlib.executor_traceback(remote.tb)
        renamed.__cause__ = remote.__cause__
        set_cause(error, renamed)
    if type(error) is WorkerDiedError:
        expected = BrokenWorkerError(str(error), pid=error.pid, signal=error.signal, index=error.index)
        expected.__cause__ = error.__cause__
        return expected
    if type(error) is MaybeEncodingError and isinstance(reason := vars(error).get("reason"), BaseException):
        set_cause(reason, error.__cause__)
        return reason
    return error


def _at_exit() -> None:
    """Finish all submitted calls before the interpreter ends."""
    global _exits  # noqa: PLW0603 - there is one interpreter
    _exits = True
    ours = [calls for calls in _unfinished if calls.runtime.owner == os.getpid()]
    # Close all executors before joining any, so that their workers shut down in parallel.
    for calls in ours:
        calls.close("the interpreter ends")
    # Check whether the program ends because of Ctrl-C. At an interactive prompt (`ps1`), `last_type` does not show
    # that, because it is the exception of some earlier line.
    if issubclass(getattr(sys, "last_type", None) or object, KeyboardInterrupt) and not hasattr(sys, "ps1"):
        for calls in ours:
            calls.interrupt()
    for calls in ours:
        calls.join()


stdlib.before_joining_threads(_at_exit)
at_fork(after_in_child=_unfinished.clear)
