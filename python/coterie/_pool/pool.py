"""A pool of workers with the interface of `multiprocessing.Pool`."""

from __future__ import annotations

import multiprocessing.pool
import os
import warnings
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from multiprocessing.context import BaseContext
from typing import TYPE_CHECKING, Any, Literal, TypeVar, overload

from coterie._base.borrowed.stdlib import CLOSE, INIT, RUN, TERMINATE
from coterie._base.durations import in_seconds
from coterie._pool import forks, progress as bars
from coterie._pool.functions import ONE, STAR, loads
from coterie._pool.options import (
    DASK_BAG,
    MULTIPROCESSING,
    PoolOptions,
    check_options,
    parse_memory_limit,
    parse_settings,
)
from coterie._pool.remedies import refuses_max_workers
from coterie._pool.results import AsyncResult, CallResult, Directory, MapResult, typed_as, wait_for
from coterie._pool.runtime import Runtime
from coterie.exceptions import StoppedError

if TYPE_CHECKING:
    from concurrent import futures

    # Imported only where they are used, so that a pool starts sooner.
    from coterie._pool import stats as statistics
    from coterie._pool.lazy import IMapIterator
    from coterie._pool.outcome import Outcome
    from coterie._pool.starters.interpreters import Interpreter


T = TypeVar("T")
R = TypeVar("R")

_NOTHING: Mapping[str, object] = {}


class Pool(multiprocessing.pool.Pool):
    """A pool of workers that run functions in parallel: a drop-in replacement for `multiprocessing.Pool`.

    Parameters
    ----------
    processes : int, optional
        Number of workers. By default the number of CPUs that this process may use, which its CPU
        affinity, its control group or job, and ``PYTHON_CPU_COUNT`` may limit.
    initializer : callable, optional
        Called in each worker when it starts. If it raises, the pool fails with that exception.
    initargs : tuple
        The initializer's arguments.
    maxtasksperchild : int, optional
        Number of tasks (for a map: chunks) after which a worker is replaced by a new one.
    context : multiprocessing context, optional
        How workers start. By default the method given to `multiprocessing.set_start_method`. If it was not
        called, or was called with Python's own default, workers are forked from this process. If this process
        has native threads that make a fork unsafe, the pool starts the workers from a fresh
        interpreter: see `settings`. On macOS and Windows, workers are spawned. On Python 3.14 and later, a pool that
        forks by default issues a `RuntimeWarning` if its workers inherit an open connection. The way of starting is
        decided once, when the pool is created.
    backend : {"process", "thread"}
        Whether workers are processes, or threads of this process.
    retries : int, default 0
        How many times an item is retried after the worker that ran it died.
    task_timeout : float or timedelta, optional
        Seconds that an item may run. After that its worker is killed and replaced, and the item fails with
        `TaskTimeoutError`. A worker that is frozen and starts no item for that long is replaced, and its items run on
        another. Not available for threads.
    seed : int, optional
        Seed of the workers' random numbers. Before each item, Python's `random` and NumPy's global generator are seeded
        from this value, the sequence number of the call on the pool, and the item's index. So the same program gets the
        same random numbers, whichever worker runs an item. Not available for threads.
    blas_threads : int, optional
        Number of threads that NumPy's BLAS and other numeric libraries use in each worker. By default the
        CPUs of this process divided by the number of workers, unless a variable like
        ``OMP_NUM_THREADS`` is set. Libraries that a forked worker has already loaded are limited through
        `threadpoolctl` if it is installed. 0 leaves the libraries' own settings.
    memory_limit : int or str, optional
        The maximum shared memory for large arguments and results, such as ``"2 GiB"``. The default is a quarter of the
        memory of the machine, or of the control group. Once the limit is reached, arguments and results are copied
        instead. With 0, they are always copied. The pool also pickles the arguments of waiting calls and maps in
        advance. It stops doing so once it has enough to keep the workers busy and those pickles take up 64 MiB (or
        `memory_limit`, if that is less).
    engine : str or distributed.Client, optional
        A cluster that runs the tasks instead of this pool's own workers: an address that begins with ``dask://``,
        ``tcp://``, ``tls://`` or ``ray://``, or a Dask client or cluster object. ``"dask"`` or ``"ray"`` alone uses the
        cluster that this program is connected to, or the one named by ``DASK_SCHEDULER_ADDRESS`` or ``RAY_ADDRESS``. If
        there is none, it starts a cluster on this machine that ends with the pool.
    resources : mapping of str to float, optional
        The cluster resources that each task needs, such as ``{"GPU": 1}``. Tasks wait for a worker that has them.
    progress : bool or callable, optional
        Whether maps draw a progress bar while a caller waits for them (tqdm's, if it is installed; else a
        line on the standard error). A callable is called with the number of finished items and the total
        (None if unknown).
    name : str, optional
        Prefix of the workers' names; a number follows.
    logs : bool, default True
        Whether workers forward output to this process: printed text that a notebook would otherwise not show, and log
        records that a non-forked worker has no handler for.
    keep_workers : bool, default False
        Whether a pool in a notebook keeps its workers from cell to cell. By default, the first call after another cell
        has run gets fresh workers, which see your edits and run the initializer again.
    whole_chunks : bool, default False
        Whether each chunk of a map is one task, whose results are pickled together, as in multiprocessing. They then
        share one copy of a common object, as it is at the end of the chunk. A chunk also fails, times out and is
        retried as a whole, and errors and `stats` count it as one item. Only for worker processes on this machine.
    settings : list of str, optional
        The modules or globals, such as ``"shop.config.RATE"``, whose values reach workers that import your modules
        again. Without it, a pool that cannot fork raises `ConfigError` if a global differs from the workers'. ``[]``
        says that no difference matters. The values must be picklable. Each is a copy, which fills the import's object
        if that is mutable and has the same class and names; otherwise the global is assigned. Environment variables,
        logging, Django's settings and libraries' options reach local workers without a name, unless this is False.

    Raises
    ------
    ValueError, TypeError
        As `multiprocessing.Pool` does.
    ConfigError
        A setting is wrong; no worker was started.

    Notes
    -----
    The manual's page on pools gives the rules. These are the details.

    **Failures.** When a worker dies, only the item that it ran is retried (`retries`) or fails with `WorkerDiedError`.
    The pool fails only if no worker is left and new ones keep dying while they start. A part of an exception that
    cannot be pickled is replaced by its text. To limit a worker's memory on Linux, call
    ``resource.setrlimit(resource.RLIMIT_AS, ...)`` in the initializer; an item that needs more raises `MemoryError`.
    When the pool kills a worker, daemons that have detached from it keep running.

    **Ctrl-C.** A second one kills the workers at once. If the workers are threads, ignore ``SIGINT`` or have their own
    handler for it, Ctrl-C only ends the wait, and all items still run. An item whose result was being unpickled fails
    with `KeyboardInterrupt`, and an `imap` that was submitting a chunk is canceled.

    **Pipes, sockets and PyTorch's tensors** travel as file descriptors. As in multiprocessing, a task shares a
    tensor's memory with your process, even if the tensor is a global of a lambda. If a worker dies, a retry and the
    rest of its chunk fail with `TaskError`, because a descriptor can be received only once. So pass a model in
    `initargs`.

    **Notebooks.** Calls from earlier cells finish on the old workers. To notice that a global has changed, the pool
    compares 64 KiB of its value (a map also 8 MiB of its arrays) and a sample of the rest. A task that uses a changed
    global which cannot be sent fails with `ConfigError`. If a fork has become unsafe, the pool keeps its workers and
    warns; it raises `ConfigError` if they would miss a reloaded module or a new working directory.

    **Clusters.** `name` labels the tasks on the dashboard. With `seed`, a worker runs one task at a time. The globals
    that the initializer assigns belong to this pool, but a module's object that it modifies is shared with other
    pools. A worker keeps the globals of at most 8 pools.

    **Windows.** Workers can only be spawned, and `terminate` kills them at once. The standard library's limit of 61
    workers does not apply. Each call copies a large array unless you `share` it. Once shared memory has been used, it
    counts toward the system's commit limit (RAM plus page file) until the pool ends.

    **Differences from multiprocessing.**

    - When an item fails, the other items of its chunk still run, and iterators yield their results.
    - Each result is pickled when its item ends, so it has its own copy of a mutable object that several refer to.
      For a large object that is far slower, and the pool logs a warning: see `whole_chunks`.
    - An ``np.memmap`` or a view of it arrives read-only, and maps the same file. Parts below 32 KiB are copied.
      So is a map in mode ``"c"`` or of a deleted file, and one that a task returns or that goes to a cluster.
    - A call may overtake the items that an `imap` has not read yet, and calls whose arguments wait for memory.
    - A forked worker that replaces another is a copy of the program as it was when the pool started.
    - Workers inherit ``np.random.set_state`` only if ``np.random.seed`` was called before.
    - A ``SIGINT`` that reaches only this process cancels the map.
    - Workers are not daemonic. They can create pools, up to three levels deep, which share their CPUs.
    - ``os.getppid()`` in a worker may not be this process. Use `multiprocessing.parent_process`.
    - Private attributes such as ``_cache`` and ``_taskqueue`` do not exist, so recipes like ``istarmap`` fail.
      ``stats().waiting`` counts the unfinished items.
    - On macOS, each worker uses four file descriptors of this process. A shell there allows 256 by default.

    Examples
    --------
    >>> from coterie import Pool
    >>> with Pool(2) as pool:
    ...     print(pool.map(lambda x: x * x, range(5)))
    ...     print(pool.apply(max, (3, 7)))
    [0, 1, 4, 9, 16]
    7
    """

    # True for an executor's pool: its workers start with the first call, and are named as in `concurrent.futures`.
    _is_executor = False
    _conventions = MULTIPROCESSING
    # If it is set, workers start from such an interpreter, as loky's do, whatever multiprocessing's start method is.
    _interpreter: Interpreter | None = None
    # This is a class attribute, so that `__del__` and `__repr__` work even if `__init__` has rejected its arguments.
    _state = INIT

    @refuses_max_workers
    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[object] = (),
        maxtasksperchild: int | None = None,
        context: BaseContext | None = None,
        *,
        backend: Literal["process", "thread"] = "process",
        retries: int = 0,
        task_timeout: float | timedelta | None = None,
        memory_limit: int | str | None = None,
        seed: int | None = None,
        progress: bool | bars.Watcher | None = None,
        name: str | None = None,
        engine: object = None,
        resources: Mapping[str, float] | None = None,
        blas_threads: int | None = None,
        logs: bool = True,
        keep_workers: bool = False,
        whole_chunks: bool = False,
        settings: bool | Iterable[str] = True,
    ) -> None:
        options = PoolOptions(
            processes=processes,
            initializer=initializer,
            initargs=tuple(initargs),
            maxtasksperchild=maxtasksperchild,
            context=context,
            backend=backend,
            retries=retries,
            task_timeout=in_seconds(task_timeout),
            memory_limit=parse_memory_limit(memory_limit),
            seed=seed,
            progress=progress,
            name=name,
            engine=engine,
            resources=resources,
            blas_threads=blas_threads,
            logs=logs,
            keep_workers=keep_workers,
            whole_chunks=whole_chunks,
            settings=parse_settings(settings),
            is_executor=self._is_executor,
            conventions=self._conventions,
            interpreter=self._interpreter,
        )
        check_options(options)
        runtime = Runtime(self, options)
        self._runtime = runtime
        self._processes = runtime.backend.size
        self._max_workers = runtime.backend.size  # dask reads `_max_workers` of an executor
        self._state = RUN

    @property
    def _terminate(self) -> Callable[[], object]:
        return self._runtime.finalizer

    @property
    def _pool(self) -> list[Any]:
        return self._runtime.starter.workers()

    def _repopulate_pool(self) -> None:
        self._runtime.core.populate(self._processes)

    def __repr__(self) -> str:
        kind = type(self)
        name = "coterie.Pool" if kind is Pool else f"{kind.__module__}.{kind.__qualname__}"
        return f"<{name} state={self._state} pool_size={self._processes}>"

    def __exit__(self, *_: object) -> None:
        self.terminate()

    def __del__(self, _warn: Callable[..., None] = warnings.warn, _run: str = RUN) -> None:
        if self._state == _run and self._runtime.owner == os.getpid():
            _warn(f"unclosed running multiprocessing pool {self!r}", ResourceWarning, source=self)

    # Calls

    def apply(
        self, func: Callable[..., R], args: Iterable[object] = (), kwds: Mapping[str, object] = _NOTHING
    ) -> R:
        """Return `func(*args, **kwds)`, called in a worker.

        Raises
        ------
        Exception
            The exception that `func` raised, with the worker's traceback as its cause.
        WorkerDiedError, TaskTimeoutError
            The worker died while it ran the call, or the call ran longer than `task_timeout`.
        """
        # As in multiprocessing, a subclass that overrides `apply_async` sees all calls.
        if type(self).apply_async is not Pool.apply_async:
            return self.apply_async(func, args, kwds).get()
        result: CallResult[R] = CallResult(self._runtime_for_call())
        return wait_for(result.start(func, args, kwds, waits=True))

    def apply_async(
        self,
        func: Callable[..., R],
        args: Iterable[object] = (),
        kwds: Mapping[str, object] = _NOTHING,
        callback: Callable[[R], object] | None = None,
        error_callback: Callable[[BaseException], object] | None = None,
    ) -> AsyncResult[R]:
        """Call `func(*args, **kwds)` in a worker, without waiting for the result.

        Returns
        -------
        AsyncResult
            The pending result, with `get`, `wait`, `ready` and `successful` as in multiprocessing.
        """
        return CallResult(self._runtime_for_call(), callback, error_callback).start(func, args, kwds)

    def submit(self, func: Callable[..., R], /, *args: object, **kwds: object) -> futures.Future[R]:
        """Call `func(*args, **kwds)` in a worker, and return a plain `concurrent.futures.Future`.

        Use this with code that expects an executor, such as ``dask.compute(x, pool=pool)``. The future cannot
        be canceled. For futures that can, use `Executor`.
        """
        from concurrent.futures import Future  # seldom needed, and it loads slowly

        future: Future[R] = Future()
        # The call cannot be withdrawn, so the future must refuse to be cancelled.
        future.set_running_or_notify_cancel()
        runtime = self._runtime_for_call()
        result = CallResult(runtime, future.set_result, future.set_exception, reports_loss=True)
        result.start(func, args, kwds)
        return future

    def map(
        self,
        func: Callable[[T], R],
        iterable: Iterable[T],
        chunksize: int | None = None,
        *,
        checkpoint: Directory | None = None,
    ) -> list[R]:
        """Apply `func` to each item, and return the results in input order.

        If items fail, the exception that occurred first is raised.

        If you pass `chunksize`, one worker runs each chunk of that many items, in order, and their results arrive
        together. Without it, items are spread over the workers, unless they share an object. Those that do run in
        chunks of multiprocessing's size, and see the changes that earlier items of their chunk have made to it.

        With `checkpoint`, each result is stored in that directory as it arrives. If the map fails or the program is
        killed, the same call runs only the missing items. The checkpoint is deleted when the map has succeeded.

        Raises
        ------
        ConfigError
            The checkpoint has the results of another function, other bound arguments, another `seed` or other
            `initargs`. Code is not compared.
        LockTimeoutError
            Another map is using the checkpoint.
        StorageError
            The checkpoint cannot be read or written. Its results are kept.

        Examples
        --------
        >>> import tempfile
        >>> from coterie import Pool
        >>> with Pool(2) as pool, tempfile.TemporaryDirectory() as directory:
        ...     pool.map(abs, [-1, -2], checkpoint=directory)
        [1, 2]
        """
        result: MapResult[R] = MapResult(self._runtime_for_call())
        if checkpoint is not None:
            return result.run_resumable(func, iterable, ONE, chunksize, checkpoint)
        return wait_for(result.start(func, iterable, ONE, chunksize, waits=True))

    def map_async(  # type: ignore[override]  # the result is not a `multiprocessing.pool.MapResult`
        self,
        func: Callable[[T], R],
        iterable: Iterable[T],
        chunksize: int | None = None,
        callback: Callable[[list[R]], object] | None = None,
        error_callback: Callable[[BaseException], object] | None = None,
    ) -> AsyncResult[list[R]]:
        """Apply `func` to each item as `map` does, without waiting for the results."""
        result = MapResult(self._runtime_for_call(), callback, error_callback)
        return result.start(func, iterable, ONE, chunksize)

    def starmap(
        self,
        func: Callable[..., R],
        iterable: Iterable[Iterable[object]],
        chunksize: int | None = None,
        *,
        checkpoint: Directory | None = None,
    ) -> list[R]:
        """Call `func(*item)` for each item, and return the results in input order. For `checkpoint`, see `map`."""
        result: MapResult[R] = MapResult(self._runtime_for_call())
        if checkpoint is not None:
            return result.run_resumable(func, iterable, STAR, chunksize, checkpoint)
        return wait_for(result.start(func, iterable, STAR, chunksize, waits=True))

    def starmap_async(
        self,
        func: Callable[..., R],
        iterable: Iterable[Iterable[object]],
        chunksize: int | None = None,
        callback: Callable[[list[R]], object] | None = None,
        error_callback: Callable[[BaseException], object] | None = None,
    ) -> AsyncResult[list[R]]:
        """Call `func(*item)` for each item as `starmap` does, without waiting for the results."""
        result = MapResult(self._runtime_for_call(), callback, error_callback)
        return result.start(func, iterable, STAR, chunksize)

    @overload  # type: ignore[override]  # the stubs allow `chunksize=None`, which multiprocessing refuses
    def imap(
        self,
        func: Callable[[T], R],
        iterable: Iterable[T],
        chunksize: int = 1,
        *,
        outcomes: Literal[False] = False,
        checkpoint: Directory | None = None,
    ) -> IMapIterator[R]: ...
    @overload
    def imap(
        self,
        func: Callable[[T], R],
        iterable: Iterable[T],
        chunksize: int = 1,
        *,
        outcomes: Literal[True],
        checkpoint: Directory | None = None,
    ) -> IMapIterator[Outcome[R]]: ...
    def imap(
        self,
        func: Callable[[T], R],
        iterable: Iterable[T],
        chunksize: int = 1,
        *,
        outcomes: bool = False,
        checkpoint: Directory | None = None,
    ) -> IMapIterator[R] | IMapIterator[Outcome[R]]:
        """Apply `func` to each item in the background, and yield the results in input order; the input may be endless.

        Returns
        -------
        iterator
            Its `next(timeout)` waits at most `timeout` seconds. The exception of a failed item is raised in
            place of its result, and the iterator goes on with the next item. With `outcomes` no exception is
            raised: each item gives an `Outcome`.

        Notes
        -----
        As in multiprocessing, another thread reads the input, and the map runs to its end even if you drop the
        iterator. If `func` raises `StopIteration`, that item fails with `RuntimeError` and the map continues.

        A list, set, dict or deque is copied when the map starts. With worker processes, a generator's chunk is sent as
        it was when its last item was yielded. So without `chunksize`, a generator may reuse its object.

        While you hold the iterator, the map pauses when its unread results take about 64 MiB, or number about 250,000.
        It goes on when you read them or call `join`. If the input has a length of up to 16 million, it also goes on
        when you have read nothing for a second. A map over a generator stays paused, even after `close`, so read the
        results while you feed it from a bounded queue.

        `checkpoint` works as in `map`. It is deleted when you take the last result, if no item has failed.
        """
        return self._imap(func, iterable, chunksize, outcomes=outcomes, checkpoint=checkpoint)

    @typed_as(imap)
    def imap_unordered(  # type: ignore[override]  # as for `imap`
        self,
        func: Callable[[T], R],
        iterable: Iterable[T],
        chunksize: int = 1,
        *,
        outcomes: bool = False,
        checkpoint: Directory | None = None,
    ) -> IMapIterator[R] | IMapIterator[Outcome[R]]:
        """Apply `func` to each item as `imap` does, and yield results as soon as they arrive."""
        return self._imap(
            func, iterable, chunksize, is_sorted=False, outcomes=outcomes, checkpoint=checkpoint
        )

    def stats(self) -> statistics.PoolStats:
        """Return the pool's counters, and how its time was spent.

        Returns
        -------
        PoolStats
            The numbers of `done` and `waiting` items; `workers`, each with the share of time in which it was
            `busy`; seconds spent in `user_code`, `pickling` and `transport`; bytes sent each way. Printing it
            gives a summary, in a notebook a table.
        """
        from coterie._pool import stats as statistics  # see TYPE_CHECKING

        return statistics.read(self._runtime.core.statistics(), self._runtime.name or type(self).__name__)

    @overload
    def share(self, thing: bytes | bytearray | memoryview) -> memoryview: ...
    @overload
    def share(self, thing: T) -> T: ...
    def share(self, thing: object) -> object:
        """Copy an array or bytes into shared memory once, so that any number of tasks can read it there.

        Parameters
        ----------
        thing : array, bytes, or an object that contains them
            Any object whose buffers `pickle` can send out of band: NumPy arrays, and objects that contain
            them.

        Returns
        -------
        object
            A read-only copy of `thing`; a memoryview for bytes. Wherever this object appears in a task of
            this pool, in an argument or among the objects that a function refers to, the worker reads the
            same memory and nothing is copied. The memory is freed once no object refers to it any more, here
            and in the workers. An ``np.memmap`` is not copied: the result maps the same file.

        Raises
        ------
        TypeError
            `thing` contains no buffer.
        MemoryError
            The pool's shared memory has no room for it: see `memory_limit`.

        Notes
        -----
        For any other destination (another pool, a file) the shared object is pickled by value, like any
        array. A worker that returns a part of it returns a copy. In a notebook's later cells, use it as a global:
        forked workers inherit it, whereas an argument would be copied.

        Examples
        --------
        >>> from coterie import Pool
        >>> with Pool(2) as pool:
        ...     text = pool.share(b"to be or not to be")
        ...     pool.starmap(lambda text, at: bytes(text[at : at + 2]), [(text, 0), (text, 3)])
        [b'to', b'be']
        """
        runtime = self._check_running()
        if isinstance(thing, (bytes, bytearray, memoryview)):
            # Cast to plain bytes, because the shared memory does not preserve a view's format or shape.
            return runtime.backend.shared_copy(memoryview(thing).cast("B"))
        body, views, has_files = runtime.host.dumps.parted(thing)
        if not views and not has_files:
            raise TypeError(
                f"there is no buffer in this {type(thing).__name__} to share; pass bytes, an array, or an object that contains arrays"
            )
        # Rebuild the object around the shared copies. When it is later pickled for a task, these buffers are
        # recognized by their addresses and are not copied again.
        return loads(body, buffers=[runtime.backend.shared_copy(view) for view in views])

    # Shutdown

    def close(self) -> None:
        """Stop accepting work. Workers exit when all accepted work is done."""
        # If no call was ever made, terminate the pool instead. There is no work to finish, and the core has
        # no thread yet that could stop the pool.
        if not self._runtime.host.has_begun:
            self.terminate()
        elif self._state == RUN:
            self._state = CLOSE
            self._runtime.core.close()

    def terminate(self) -> None:
        """Send SIGTERM to all workers, and SIGKILL 30 seconds later. Results that have not arrived yet are lost.

        On Windows, workers are killed at once. Threads cannot be killed: they finish their running items.
        """
        self._state = TERMINATE
        self._runtime.terminate()

    def join(self) -> None:
        """Wait until all workers have exited, after `close` or `terminate`."""
        if self._state == RUN:
            raise ValueError("Pool is still running")
        if self._state not in (CLOSE, TERMINATE):
            raise ValueError("In unknown state")
        self._runtime.join()

    # Internals

    def _imap(
        self, func: Callable[[T], object], iterable: Iterable[T], chunksize: int, **settings: Any
    ) -> IMapIterator[Any]:
        from coterie._pool.lazy import Feed, read_results  # see TYPE_CHECKING

        return read_results(Feed(self._runtime_for_call(), func, iterable, chunksize, **settings).start())

    def _runtime_for_call(self) -> Runtime:
        """Return the runtime that takes the next call: in a notebook, a new one if another cell has run."""
        runtime = self._check_running()
        workers = runtime.backend.notebook
        if workers is None or not workers.are_outdated():
            return runtime
        with runtime.lock:
            # Check again, because another thread may have replaced the runtime in the meantime.
            if self._runtime is runtime and workers.are_outdated():
                try:
                    self._runtime = Runtime(self, runtime.backend.options, previous=runtime)
                except forks.UnsafeForkError as obstacle:
                    workers.keep(str(obstacle))
                else:
                    workers.hand_over(runtime, self._runtime)
        return self._runtime

    def _check_running(self) -> Runtime:
        """Return the runtime, if the pool accepts work."""
        if self._state != RUN:
            raise ValueError("Pool not running")
        if self._runtime.owner != os.getpid():
            raise StoppedError("this pool belongs to the parent process; make a new one here")
        return self._runtime


def runtime_of(pool: Pool) -> Runtime:
    """Return the current runtime of a pool, even if the pool is closed."""
    return pool._runtime  # noqa: SLF001 - the package's accessor for this private attribute


#: Returns the runtime that takes a pool's next call, or raises an error if the pool accepts no work.
runtime_for_call = Pool._runtime_for_call  # noqa: SLF001 - the package's alias for this private method


class BagPool(Pool):
    """The pool of one computation of bags."""

    _conventions = DASK_BAG
