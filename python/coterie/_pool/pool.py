"""A pool of workers with the interface of `multiprocessing.Pool`."""

from __future__ import annotations

import _thread
import multiprocessing
import os
import pickle
import sys
import threading
import time
import warnings
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sized
from multiprocessing import util
from multiprocessing.context import BaseContext
from multiprocessing.reduction import ForkingPickler
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeVar, cast, overload

from coterie._base.exports import public
from coterie._coterie import PoolCore, PoolFunction, PoolJob, PoolMap
from coterie._pool import cpus, forks, progress as bars
from coterie._pool.chunks import Chunks, is_constant
from coterie._pool.copies import SharedCopies
from coterie._pool.functions import (
    CALL,
    FAILS_ONCE,
    FRESH,
    ONE,
    STAR,
    Dumper,
    InContext,
    Main,
    is_importable,
    loads,
)
from coterie._pool.method import wished
from coterie._pool.relay import Begin, Relay
from coterie._pool.results import AsyncResult, CallResult, Calls, IMapIterator, MapResult, batches, typed_as
from coterie._pool.starters import ByContext, ForkedTemplate, FreshTemplate, Late, Starter, Threads
from coterie._pool.template import Settings
from coterie._pool.timeouts import TaskTimeoutError
from coterie._pool.worker import Place
from coterie.exceptions import ConfigError, StoppedError, TaskError, WorkerDiedError

if TYPE_CHECKING:
    from concurrent import futures
    from typing import Self

    from coterie._pool import stats as statistics
    from coterie._pool.outcome import Outcome

    # Imported only where they are used: dataclasses and hashlib take longer to load than a worker takes to
    # start.
    from coterie._pool.remote.clusters import Elsewhere
    from coterie._pool.seeds import Seeds


T = TypeVar("T")
R = TypeVar("R")

# The states of `multiprocessing.pool`. That module is imported only to show a traceback: it takes as long as
# a fork.
INIT, RUN, CLOSE, TERMINATE = "INIT", "RUN", "CLOSE", "TERMINATE"
_NOTHING: Mapping[str, Any] = {}
# How many recently used functions stay defined in the workers, so that repeated single calls need not resend
# them.
_FUNCTIONS_MAX = 256
# Upper bound of settings in bytes or threads: more than any machine has.
_SANE = 1 << 47
# Seconds that an interrupted task has to end before its worker is killed.
_GRACE = 1.0


class Listener(Protocol):
    """An object that the pool's thread notifies when results of a job are available, or no more will come."""

    def _notify(self, pool: Pool) -> None: ...


# What the pools of this process have open. The child of a fork closes it: it belongs to the parent, which would wait for
# the child otherwise. No weak references to pools: the child's garbage collector may find a pool first.
_open: set[tuple[Starter | Late, Relay | None]] = set()


@public("coterie")
class Pool:
    """A pool of workers that run functions in parallel: a drop-in replacement for `multiprocessing.Pool`.

    Parameters
    ----------
    processes : int, optional
        Number of workers. By default the number of processors that this process may use, which its CPU
        affinity and its control group may limit.
    initializer : callable, optional
        Called in each worker when it starts. If it raises, the pool fails with that exception.
    initargs : tuple
        The initializer's arguments.
    maxtasksperchild : int, optional
        Number of tasks (for a map: chunks) after which a worker is replaced by a new one.
    context : multiprocessing context, optional
        How workers start. By default the method given to `multiprocessing.set_start_method`. If it was not
        called, or was called with Python's own default, workers are forked from this process; from a new
        interpreter if native threads are there that a fork may not survive, which is logged as a warning. On
        macOS, where a fork is not safe, workers are spawned.
    backend : {"process", "thread"}
        Whether workers are processes, or threads of this process.
    retries : int, default 0
        How often an item is retried after the worker that ran it died.
    task_timeout : float, optional
        Seconds that an item may run. After that its worker is killed and replaced, and the item fails with
        `TaskTimeoutError`. Not available for threads.
    seed : int, optional
        Seed of the workers' random numbers. Before each item, Python's `random` and NumPy's global generator
        are seeded with this value, the number of the pool's call, and the item's index, so the same program
        draws the same numbers whichever worker runs an item. Without a seed each worker has generators of its
        own. Not available for threads.
    blas_threads : int, optional
        Number of threads that NumPy's BLAS and other numeric libraries use in each worker. By default the
        processors of this process divided by the number of workers, unless a variable like
        ``OMP_NUM_THREADS`` is set. Libraries that a forked worker has already loaded are limited through
        `threadpoolctl` if it is installed. 0 leaves the libraries' own settings.
    memory_limit : int, optional
        Bytes of shared memory that large arguments and results may take together; by default a quarter of the
        memory of the machine, or of the control group. Once the limit is reached, they are copied instead;
        with 0 always. Arguments of waiting calls and maps are pickled ahead only until there are enough to
        keep the workers busy, and 64 MiB of them (or `memory_limit`, if that is less).
    engine : str, optional
        A cluster that runs the tasks instead of workers of this pool: ``"dask://host:port"`` or
        ``"ray://host:port"``. ``"dask"`` or ``"ray"`` alone uses the cluster that this program is connected
        to, or else starts a cluster on this machine that ends with the pool.
    progress : bool or callable, optional
        Whether maps draw a progress bar while a caller waits for them (tqdm's, if it is installed; else a
        line on the standard error). A callable is called with the number of finished items and the total
        (None if unknown).
    name : str, optional
        Prefix of the workers' names; a number follows.
    logs : bool, default True
        Whether log records and warnings of worker processes are passed to the handlers of this process;
        otherwise the handlers of the worker process apply.

    Raises
    ------
    ValueError, TypeError
        As `multiprocessing.Pool` does.
    ConfigError
        A setting is wrong; no worker was started.

    Notes
    -----
    When a worker dies, only the item that it ran is affected: the item is retried (`retries`) or fails with
    `WorkerDiedError`, and a new worker replaces the dead one. The pool fails after more than ten deaths
    within ten seconds during which no item was finished.

    A worker may create a pool of its own, up to three levels deep; by default that pool uses the worker's
    share of the processors.

    Threads run each call in a copy of the caller's context (`contextvars`).

    Functions that workers can import are sent by name. Lambdas, closures and functions that are defined in a
    notebook or at a prompt are sent by value, once for each map.

    Examples
    --------
    >>> from coterie import Pool
    >>> with Pool(2) as pool:
    ...     print(pool.map(lambda x: x * x, range(5)))
    ...     print(pool.apply(max, (3, 7)))
    [0, 1, 4, 9, 16]
    7
    """

    # Whether workers start with the first call (`_begin`), as those of an executor do.
    _is_late = False
    # A class attribute, so that `__del__` and `__repr__` work when `__init__` has refused its arguments.
    _state = INIT

    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        context: BaseContext | None = None,
        *,
        backend: Literal["process", "thread"] = "process",
        retries: int = 0,
        task_timeout: float | None = None,
        memory_limit: int | None = None,
        seed: int | None = None,
        progress: bool | bars.Watcher | None = None,
        name: str | None = None,
        engine: str | None = None,
        blas_threads: int | None = None,
        logs: bool = True,
    ) -> None:
        # At this point the local variables are just the parameters.
        _check(dict(locals()))
        self._cluster: Elsewhere | None = None
        if engine is not None:
            from coterie._pool.remote.clusters import Elsewhere  # noqa: PLC0415 - few need one

            self._cluster = Elsewhere(engine, processes, retries, initializer, tuple(initargs), name)
            processes = self._cluster.size
        processes = processes or cpus.available()
        self._seeds: Seeds | None = None
        if seed is not None:
            from coterie._pool.seeds import Seeds  # noqa: PLC0415 - see TYPE_CHECKING

            self._seeds = Seeds(seed)
        self._owner = os.getpid()
        self._processes = processes
        self._progress, self._name = progress or False, name
        self._functions: OrderedDict[tuple[Any, int], PoolFunction] = OrderedDict()
        self._lock = threading.RLock()
        # By the number of the job.
        self._listeners: dict[int, Listener] = {}
        self._lazy: weakref.WeakSet[IMapIterator[Any]] = weakref.WeakSet()
        # For a cluster, each thread of this process submits a task and waits for it.
        threads = backend == "thread" or engine is not None
        self._relay: Relay | None = None
        # A weak reference: the core's threads keep the host alive, and a pool that is dropped must still be
        # collected.
        host = _Host(weakref.ref(self))
        self._core = PoolCore(
            host,
            processes,
            retries=retries,
            task_timeout=task_timeout,
            tasks_max=maxtasksperchild,
            threads=threads,
            memory_limit=memory_limit,
        )
        # The single calls whose results are fetched one by one, and those with callbacks, from the first one on.
        self._calls = self._core.open_calls(False)
        self._told_calls: Calls | None = None
        initargs = tuple(initargs)
        if threads:
            members = self._cluster or Threads(initializer, initargs, name or "CoteriePoolThread")
            members.core = self._core
            starter: Starter | Late = Late(lambda: members, None) if self._is_late else members
        else:
            relay = self._relay = Relay() if logs else None
            files = [tuple(self._core.files(worker)) for worker in range(processes)]

            def choose(*, is_reserve: bool = False) -> Starter:
                place = Place.below(processes, blas_threads)
                begin = Begin(relay, initializer)
                return _starter(context, files, place, begin, initargs, name, is_reserve=is_reserve)

            if self._is_late:
                # Native threads may forbid a fork by the time of the first call, so a template is forked now.
                needs_reserve = wished(context) is None and forks.is_alone()
                starter = Late(choose, choose(is_reserve=True) if needs_reserve else None)
            else:
                starter = choose()
        self._host, self._starter, self._threads, self._copies = host, starter, threads, host.copies
        # As in multiprocessing, with the same priority: it runs once, on `terminate`, when the pool is
        # collected, or at exit. Its arguments must not refer to the pool.
        # Since Python 3.15, the garbage collector clears a reference before finalizers run only if it has a callback.
        parts = (weakref.ref(self, id), self._core, starter, self._owner, self._relay)
        self._terminate = util.Finalize(self, _end, args=parts, exitpriority=15)
        if not isinstance(starter, Late):
            self._start_workers(starter)
        # Only now, or the template that was just forked would have closed these descriptors.
        _open.add((starter, self._relay))
        self._state = RUN

    def _begin(self) -> None:
        """Start the workers, if they start with the first call and this is it."""
        starter = self._starter
        if not isinstance(starter, Late) or starter.has_begun:
            return
        with self._lock:
            # Checked again, because another thread may have made the first call meanwhile.
            if not starter.has_begun:
                # The workers need what other children of this process close.
                _open.discard((starter, self._relay))
                self._start_workers(starter.begin())
                _open.add((starter, self._relay))

    def _start_workers(self, starter: Starter) -> None:
        self._host.begin(starter)
        self._dumps = self._host.dumps
        try:
            # Some starters have begun to start their first workers already: the pool only waits for those.
            (self._core.expect if starter.starts_early else self._core.populate)()
        except BaseException:
            # Some workers may have started. Only the core's threads end them, so those must run too.
            self._core.terminate()
            self._core.watch()
            self._terminate()
            raise
        self._core.watch()
        if self._relay is not None:
            self._relay.listen()

    @property
    def _pool(self) -> list[Any]:
        return self._starter.members()

    def _repopulate_pool(self) -> None:
        self._core.populate()

    def __repr__(self) -> str:
        kind = type(self)
        return f"<{kind.__module__}.{kind.__qualname__} state={self._state} pool_size={self._processes}>"

    def __reduce__(self) -> Any:
        raise NotImplementedError("pool objects cannot be passed between processes or pickled")

    def __enter__(self) -> Self:
        self._check_running()
        return self

    def __exit__(self, *_: object) -> None:
        self.terminate()

    def __del__(self, _warn: Any = warnings.warn, _run: str = RUN) -> None:
        if self._state == _run and self._owner == os.getpid():
            _warn(f"unclosed running multiprocessing pool {self!r}", ResourceWarning, source=self)

    # Calls

    def apply(
        self, func: Callable[..., R], args: Iterable[Any] = (), kwds: Mapping[str, Any] = _NOTHING
    ) -> R:
        """Return `func(*args, **kwds)`, called in a worker.

        Raises
        ------
        Exception
            The exception that `func` raised, with the worker's traceback as its cause.
        WorkerDiedError, TaskTimeoutError
            The worker died while it ran the call, or the call ran longer than `task_timeout`.
        """
        return self._await_result(self._call(func, args, kwds, waits=True))

    def apply_async(
        self,
        func: Callable[..., R],
        args: Iterable[Any] = (),
        kwds: Mapping[str, Any] = _NOTHING,
        callback: Callable[[R], object] | None = None,
        error_callback: Callable[[BaseException], object] | None = None,
    ) -> AsyncResult[R]:
        """Call `func(*args, **kwds)` in a worker, without waiting for the result.

        Returns
        -------
        AsyncResult
            The result to come, with `get`, `wait`, `ready` and `successful` as in multiprocessing.
        """
        return self._call(func, args, kwds, callback, error_callback)

    def submit(self, func: Callable[..., R], /, *args: Any, **kwds: Any) -> futures.Future[R]:
        """Call `func(*args, **kwds)` in a worker, and return a future, as executors do.

        For code that expects one: ``dask.compute(x, pool=pool)``, `asyncio.wrap_future`.
        """
        from concurrent.futures import Future  # noqa: PLC0415 - few want one, and it loads slowly

        future: Future[R] = Future()
        # The call cannot be withdrawn, so the future must refuse to be cancelled.
        future.set_running_or_notify_cancel()
        self.apply_async(func, args, kwds, future.set_result, future.set_exception)
        return future

    @property
    def _max_workers(self) -> int:
        # dask reads this attribute of an executor.
        return self._processes

    def map(self, func: Callable[[T], R], iterable: Iterable[T], chunksize: int | None = None) -> list[R]:
        """Apply `func` to each item, and return the results in input order.

        If items fail, raise the exception that came first. `chunksize` does not make the map faster. It says how many
        items count as one task for `maxtasksperchild`, and which share objects: what an item changes in the function, or
        in an object that others refer to, is seen by the later items of its chunk, as in multiprocessing.
        """
        return self._await_result(self._map(func, iterable, ONE, chunksize, waits=True))

    def map_async(
        self,
        func: Callable[[T], R],
        iterable: Iterable[T],
        chunksize: int | None = None,
        callback: Callable[[list[R]], object] | None = None,
        error_callback: Callable[[BaseException], object] | None = None,
    ) -> AsyncResult[list[R]]:
        """Apply `func` to each item as `map` does, without waiting for the results."""
        return self._map(func, iterable, ONE, chunksize, callback, error_callback)

    def starmap(
        self, func: Callable[..., R], iterable: Iterable[Iterable[Any]], chunksize: int | None = None
    ) -> list[R]:
        """Call `func(*item)` for each item, and return the results in input order."""
        return self._await_result(self._map(func, iterable, STAR, chunksize, waits=True))

    def starmap_async(
        self,
        func: Callable[..., R],
        iterable: Iterable[Iterable[Any]],
        chunksize: int | None = None,
        callback: Callable[[list[R]], object] | None = None,
        error_callback: Callable[[BaseException], object] | None = None,
    ) -> AsyncResult[list[R]]:
        """Call `func(*item)` for each item as `starmap` does, without waiting for the results."""
        return self._map(func, iterable, STAR, chunksize, callback, error_callback)

    @overload
    def imap(
        self,
        func: Callable[[T], R],
        iterable: Iterable[T],
        chunksize: int = 1,
        *,
        outcomes: Literal[False] = False,
    ) -> IMapIterator[R]: ...
    @overload
    def imap(
        self, func: Callable[[T], R], iterable: Iterable[T], chunksize: int = 1, *, outcomes: Literal[True]
    ) -> IMapIterator[Outcome[R]]: ...
    def imap(
        self, func: Callable[[T], Any], iterable: Iterable[T], chunksize: int = 1, *, outcomes: bool = False
    ) -> IMapIterator[Any]:
        """Apply `func` to each item lazily, and yield the results in input order; the input may be endless.

        Returns
        -------
        iterator
            Its `next(timeout)` waits at most `timeout` seconds. The exception of a failed item is raised in
            place of its result, and the iterator goes on with the next item. With `outcomes` no exception is
            raised: each item gives an `Outcome`.
        """
        return self._imap(func, iterable, chunksize, outcomes=outcomes)

    @typed_as(imap)
    def imap_unordered(
        self, func: Callable[[T], Any], iterable: Iterable[T], chunksize: int = 1, *, outcomes: bool = False
    ) -> IMapIterator[Any]:
        """Apply `func` to each item as `imap` does, and yield results as soon as they arrive."""
        return self._imap(func, iterable, chunksize, is_sorted=False, outcomes=outcomes)

    def stats(self) -> statistics.PoolStats:
        """Return the pool's counters, and how its time was spent.

        Returns
        -------
        PoolStats
            The numbers of `done` and `waiting` items; `workers`, each with the share of time in which it was
            `busy`; seconds spent in `user_code`, `pickling` and `transport`; bytes sent each way. Printing it
            gives a summary, in a notebook a table.
        """
        from coterie._pool import stats as statistics  # noqa: PLC0415 - see TYPE_CHECKING

        return statistics.read(self._core.statistics(), self._name or type(self).__name__)

    @overload
    def share(self, thing: bytes | bytearray | memoryview) -> memoryview: ...
    @overload
    def share(self, thing: T) -> T: ...
    def share(self, thing: Any) -> Any:
        """Copy an array or bytes into shared memory once, so that any number of tasks can read it there.

        Parameters
        ----------
        thing : array, bytes, or an object that contains some
            Any object whose buffers `pickle` can send out of band: NumPy arrays, and objects that contain
            them.

        Returns
        -------
        object
            A read-only copy of `thing`; a memoryview for bytes. Wherever this object appears in a task of
            this pool, in an argument or among the objects that a function refers to, the worker reads the
            same memory and nothing is copied. The memory is freed once no object refers to it any more, here
            and in the workers.

        Raises
        ------
        TypeError
            `thing` contains no buffer.
        MemoryError
            The pool's shared memory has no room for it: see `memory_limit`.

        Notes
        -----
        For any other destination (another pool, a file) the shared object is pickled by value, like any
        array. A worker that returns a part of it returns a copy.

        Examples
        --------
        >>> from coterie import Pool
        >>> with Pool(2) as pool:
        ...     text = pool.share(b"to be or not to be")
        ...     pool.starmap(lambda text, at: bytes(text[at : at + 2]), [(text, 0), (text, 3)])
        [b'to', b'be']
        """
        self._check_running()
        if isinstance(thing, (bytes, bytearray, memoryview)):
            # The shared memory holds plain bytes, whatever the format and shape of a view.
            return self._placed(memoryview(thing).cast("B"))
        body, views = self._dumps.parted(thing)
        if not views:
            raise TypeError(
                f"there is no buffer in this {type(thing).__name__} to share; pass bytes, an array, or an object that contains arrays"
            )
        # The object is rebuilt around the shared copies. When it is pickled for a task, their addresses
        # identify them.
        return loads(body, buffers=[self._placed(view) for view in views])

    def _placed(self, view: memoryview) -> memoryview:
        if self._cluster is not None:
            raise ConfigError(
                "workers on a cluster cannot share this machine's memory: pass the array to each call"
            )
        if self._threads:
            return memoryview(bytes(view))
        placed = self._core.place(view)
        if placed is None:
            raise MemoryError(
                f"the pool's shared memory has no room for {view.nbytes} bytes: delete shared objects, or set a larger memory_limit"
            )
        return placed

    # Shutdown

    def close(self) -> None:
        """Accept no more work. Workers end when all accepted work is done."""
        # Before the first call there is no work to finish, and no thread of the core that would stop the
        # pool.
        if isinstance(self._starter, Late) and not self._starter.has_begun:
            self.terminate()
        elif self._state == RUN:
            self._state = CLOSE
            self._core.close()

    def terminate(self) -> None:
        """End all workers at once. Results that have not arrived yet are lost."""
        self._state = TERMINATE
        self._terminate()

    def join(self) -> None:
        """Wait until all workers have ended, after `close` or `terminate`."""
        if self._state == RUN:
            raise ValueError("Pool is still running")
        if self._state not in (CLOSE, TERMINATE):
            raise ValueError("In unknown state")
        if self._state == CLOSE:
            # A lazy map draws its input only while it is read, and a closing pool waits until all input is
            # there.
            for iterator in list(self._lazy):
                iterator._exhaust()
        self._core.wait_stopped()
        self._core.join_threads()
        self._starter.stop()
        if self._relay is not None:
            self._relay.stop()
        _open.discard((self._starter, self._relay))
        # Nothing is left for the finalizer to end.
        self._terminate.cancel()

    # Internals

    def _check_running(self) -> None:
        if self._state != RUN:
            raise ValueError("Pool not running")
        if self._owner != os.getpid():
            raise StoppedError("this pool belongs to the parent process; make a new one here")

    def _chunks(self, func: Callable[..., Any], style: int, items: Iterable[Any], size: int) -> Chunks | None:
        """Return how the items of a map share objects; None if they do not.

        A `style` with `FAILS_ONCE` is that of a map, which raises only one failure.
        """
        if self._threads or size <= 1:
            return None
        chunks = Chunks(self._dumps, self._core.define, func, style, size)
        # The numbers of a range share nothing, so only the function could keep a chunk together.
        return chunks if chunks.is_always or type(items) is not range else None

    def _function_of_map(self, func: Callable[..., Any], style: int, size: int) -> PoolFunction:
        """Do the same as `_function`. If each item is a chunk, none sees what others have changed in the function."""
        is_fresh = size <= 1 and not self._threads and not is_constant(func, self._starter.main)
        return self._function(func, style, is_fresh=is_fresh)

    def _function(self, func: Callable[..., Any], style: int, *, is_fresh: bool = False) -> PoolFunction:
        """Define a function that tasks call.

        With `is_fresh` the function is loaded for each call, unless it is found by name.
        """
        core = self._core
        if self._cluster is not None:
            return core.define(ONE, self._cluster.batches(func, style & ~FAILS_ONCE))
        if self._threads:
            return core.define(style, InContext(func))
        if not is_importable(func, self._starter.main):
            return core.define(style | FRESH if is_fresh else style, *self._dumps.function(func))
        if style & FAILS_ONCE:
            # Workers repeat the first failure of such a definition, so no other map may use it.
            return core.define(style, _by_name(func))
        return self._cached_function(func, style, _by_name)

    def _cached_function(
        self, func: Callable[..., Any], style: int, definition: Callable[[Callable[..., Any]], Any]
    ) -> PoolFunction:
        """Do the same as `_function`, but keep the function defined: it is likely to be called again."""
        with self._lock:
            found = self._functions.get((func, style))
            if found is None:
                found = self._functions[func, style] = self._core.define(style, definition(func))
                if len(self._functions) > _FUNCTIONS_MAX:
                    # Unfinished calls keep their function defined, so this is safe at any time.
                    self._functions.popitem(last=False)
            return found

    def _spread(self, items: Iterable[Any], chunksize: int) -> tuple[Iterable[Any], int]:
        """Return the tasks to hand out, and the number of items in each: for a cluster a task is a chunk."""
        if self._cluster is None:
            return items, 1
        return batches(items, max(1, chunksize)), max(1, chunksize)

    def _with_seeds(
        self, func: Callable[..., Any], style: int, items: Iterable[Any]
    ) -> tuple[Callable[..., Any], int, Iterable[Any]]:
        """With a seed, wrap `func` so that it seeds the random generators, and number the items."""
        if self._seeds is None:
            return func, style, items
        return self._seeds.of(func, style), ONE, enumerate(items)

    def _prepare(
        self, func: Callable[..., Any], args: Iterable[Any], kwds: Mapping[str, Any]
    ) -> tuple[PoolFunction, Any]:
        """Return a single call's function, and the call's item."""
        args, kwds = tuple(args), dict(kwds)
        if self._cluster is not None:
            if self._seeds is not None:
                func, args, kwds = self._seeds.of(func, CALL), ((0, (args, kwds)),), {}
            remote: tuple[Any, ...] = (self._cluster.call, (func, args, kwds), {})
            return self._cached_function(_call, ONE, lambda call: call), remote
        if self._threads:
            # The function is sent along with its arguments, so that nothing refers to it after the call.
            return self._cached_function(_call, ONE, lambda call: call), (InContext(func), args, kwds)
        # A single positional argument is sent as it is, which saves pickling a pair.
        style, item = (ONE, args[0]) if len(args) == 1 and not kwds else (CALL, (args, kwds))
        if self._seeds is not None:
            func, style, item = self._seeds.of(func, style), ONE, (0, item)
        return self._function(func, style, is_fresh=True), item

    def _call(
        self,
        func: Callable[..., R],
        args: Iterable[Any],
        kwds: Mapping[str, Any],
        callback: Any = None,
        error_callback: Any = None,
        *,
        waits: bool = False,
    ) -> CallResult[R]:
        self._check_running()
        result: CallResult[R] = CallResult(self, callback, error_callback)
        try:
            # Without callbacks the caller fetches the result itself, and the pool's thread need not run
            # Python.
            if result._callback_done is None:
                function, item = self._prepare(func, args, kwds)
                result._job, result._index = self._calls, self._calls.offer_call(function, item, waits)
            else:
                with self._lock:
                    self._told_calls = calls = self._told_calls or Calls(self)
                calls.submit(self, func, args, kwds, result)
        except Exception as error:  # noqa: BLE001 - it belongs to the result, as in multiprocessing
            result._receive(True, error)
        return result

    def _map(
        self,
        func: Callable[..., Any],
        iterable: Iterable[Any],
        style: int,
        chunksize: int | None,
        callback: Any = None,
        error_callback: Any = None,
        *,
        waits: bool = False,
    ) -> MapResult[list[Any]]:
        self._check_running()
        items = iterable if isinstance(iterable, Sized) else list(iterable)
        result: MapResult[list[Any]] = MapResult(self, callback, error_callback)
        try:
            function, items, chunks = self._open_map(result, func, items, style, chunksize, waits=waits)
            if not waits:
                result._hand_out(function, items, chunks)
        except BaseException as error:
            result._drop()
            result._receive(True, error)
            if not isinstance(error, Exception):  # others belong to the result, as in multiprocessing
                raise
        return result

    def _open_map(
        self,
        result: MapResult[Any],
        func: Callable[..., Any],
        items: Any,
        style: int,
        chunksize: int | None,
        *,
        waits: bool = False,
    ) -> tuple[PoolFunction, Any, Chunks | None]:
        """Open the job of a map, and return what to hand out; if the caller `waits`, `result` does so meanwhile."""
        result._count, result._is_fed = len(items), waits
        func, style, items = self._with_seeds(func, style, items)
        style |= FAILS_ONCE
        if chunksize is None:
            # The default of multiprocessing: four chunks for each worker, rounded up.
            chunksize = -(-result._count // (4 * self._processes))
        function = self._function_of_map(func, style, chunksize)
        is_observed = result._callback_done is not None
        # Results are taken as they arrive, because each has its place in the list already.
        result._job = job = self._core.open_map(max(1, chunksize), False, is_observed)
        chunks = self._chunks(func, style, items, chunksize)
        items, result._of_each = self._spread(items, chunksize)
        items = items if isinstance(items, Sized) else list(items)
        result._is_list = isinstance(items, (list, tuple))
        result._bar = bars.bar(self._progress, result._count, self._name)
        result._map = PoolMap(job, function, len(items), items if waits else None, chunks)
        if is_observed:
            # Before any item is handed out, so that no notice is missed.
            self._listeners[job.id] = result
        return function, items, chunks

    def _imap(
        self,
        func: Callable[..., Any],
        iterable: Iterable[Any],
        chunksize: int,
        *,
        is_sorted: bool = True,
        is_observed: bool = False,
        outcomes: bool = False,
        style: int = ONE,
        window: int | None = None,
        keeps: bool = False,
    ) -> IMapIterator[Any]:
        self._check_running()
        if chunksize < 1:
            raise ValueError(f"Chunksize must be 1+, not {chunksize!r}")
        func, style, iterable = self._with_seeds(func, style, iterable)
        function = self._function_of_map(func, style, chunksize)
        job = self._core.open_map(chunksize, is_sorted, is_observed)
        chunks = self._chunks(func, style, iterable, chunksize)
        total = len(iterable) if isinstance(iterable, Sized) else None
        iterable, of_each = self._spread(iterable, chunksize)
        bar = bars.bar(self._progress, total, self._name)
        iterator: IMapIterator[Any] = IMapIterator(
            self,
            job,
            function,
            iterable,
            chunksize if self._cluster is None else 1,
            chunks,
            outcomes=outcomes,
            window=window,
            bar=bar,
            keeps=keeps,
            of_each=of_each,
        )
        self._lazy.add(iterator)
        return iterator

    def _await_result(self, result: AsyncResult[R]) -> R:
        """Wait for a result. On Ctrl-C interrupt its tasks and drop the result."""
        try:
            return result.get()
        except KeyboardInterrupt:
            # The exception may instead be the result itself: a task can raise KeyboardInterrupt too.
            if not result._done and result._job is not None:
                try:
                    self._interrupt(result._job, result._index)
                finally:
                    result._drop()
                    result._receive(True, KeyboardInterrupt())
            raise

    def _interrupt(self, job: PoolJob, item: int | None) -> None:
        """End a job, or one single call: stop its running tasks within a second, and never start the others.

        Another Ctrl-C stops the running tasks at once.
        """
        # A call that has not begun needs no signal.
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
            self._end_runners(job, item)

    def _end_runners(self, job: PoolJob, item: int | None) -> int:
        """End the workers that run a job, or one single call, and return how many there were."""
        if self._cluster is not None:
            return self._cluster.cancel(job.runners(item))
        return job.kill_runners(item)

    def _drop(self, job: PoolJob) -> None:
        """Forget a job: its items that no worker has started, and its results."""
        self._listeners.pop(job.id, None)
        job.cancel()

    def _catch_up(self) -> None:
        """Pass on the text that tasks have printed, before their results are used."""
        if self._relay is not None:
            self._relay.catch_up()

    def _is_alive(self) -> bool:
        return not self._core.is_stopped() and self._state != TERMINATE and self._core.failure() is None

    def _termination_error(self) -> BaseException:
        """Return the error that says why a result will never arrive."""
        failure = self._core.failure()
        if self._state == TERMINATE or failure is None:
            return StoppedError("the pool was terminated before this was done")
        word, value = failure
        if word == "initializer":
            return rebuilt(value, "the pool's initializer")
        if word == "object":
            return cast("BaseException", value)
        if word == "hopeless":
            pid, signal = value
            return WorkerDiedError(
                "more than ten workers died within ten seconds and nothing was finished: the pool has given up",
                pid=pid,
                signal=signal or None,
            )
        return TaskError(f"the pool does not work: {value}")


class _Host:
    """The callbacks through which the pool's core uses Python."""

    loads = staticmethod(loads)

    def __init__(self, pool: weakref.ref[Pool]) -> None:
        self._pool = pool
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
            pool = self._pool()
            if pool is None or not isinstance(self._starter, (ForkedTemplate, FreshTemplate)):
                raise
            descriptors = (pool._starter, pool._relay)
            _open.discard(descriptors)  # as in `_begin`
            try:
                self._starter.renew()
            finally:
                _open.add(descriptors)
            return self._starter.start(worker)

    def _core(self) -> PoolCore | None:
        pool = self._pool()
        return None if pool is None or pool._owner != os.getpid() else pool._core

    def _is_placed(self, view: memoryview) -> bool:
        pool = self._pool()
        return pool is not None and pool._core.is_placed(view)

    def notify(self, job: int) -> None:
        pool = self._pool()
        if pool is not None and (listener := pool._listeners.get(job)) is not None:
            listener._notify(pool)

    def serve(self, job: int) -> None:
        pool = self._pool()
        if pool is not None:
            with self.copies.unchanged():
                pool._core.serve(job)

    @staticmethod
    def failed(index: int, told: bytes) -> BaseException:
        return rebuilt(told, f"item {index}", index)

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


def _call(call: tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]) -> Any:
    """Run a single call. Worker threads, and those that wait for a cluster, call this for each."""
    function, args, kwds = call
    return function(*args, **kwds)


def _by_name(function: Callable[..., Any]) -> bytes:
    return bytes(ForkingPickler.dumps(function))


def rebuilt(told: bytes, what: str, index: int | None = None) -> BaseException:
    """Return a worker's exception as it was raised, with the worker's traceback as its cause."""
    # The exception has a pickle of its own inside, so the text survives even if it cannot be rebuilt.
    text, summary, body = loads(told)
    error: BaseException
    try:
        error = loads(body)
        if not isinstance(error, BaseException):
            raise TypeError(f"{error!r} is not an exception")  # noqa: TRY301 - said below
    except Exception as why:  # noqa: BLE001 - whatever a user's class raises
        error = TaskError(
            f"{what} raised an exception that cannot be rebuilt here ({why!r}): {summary}", index=index
        )
    from multiprocessing.pool import RemoteTraceback  # type: ignore[attr-defined]  # noqa: PLC0415 - see INIT

    error.__cause__ = RemoteTraceback(text)
    return error


_SIZES = ("retries", "memory_limit", "blas_threads")


def _has(method: str) -> Callable[[object], bool]:
    return lambda value: hasattr(value, method)


def _is_positive_int(value: Any) -> bool:
    return isinstance(value, int) and value > 0


def _is_bool_or_callable(value: Any) -> bool:
    return isinstance(value, bool) or callable(value)


# What each setting must be, unless it is None, and the error otherwise. Those of multiprocessing keep its errors.
_RULES: tuple[tuple[str, Callable[[Any], bool], type[Exception], str], ...] = (
    *((name, _has("__index__"), ConfigError, "an int") for name in ("processes", "seed", *_SIZES)),
    ("task_timeout", _has("__float__"), ConfigError, "a number of seconds"),
    ("task_timeout", lambda value: value > 0, ConfigError, "positive"),
    ("context", _has("get_start_method"), ConfigError, "one like multiprocessing.get_context('spawn')"),
    ("progress", _is_bool_or_callable, ConfigError, "a bool or a function"),
    ("backend", lambda value: value in ("process", "thread"), ConfigError, "'process' or 'thread'"),
    *((name, lambda value: 0 <= value < _SANE, ConfigError, "0 or more") for name in _SIZES),
    ("processes", lambda value: value >= 1, ValueError, "Number of processes must be at least 1"),
    ("maxtasksperchild", _is_positive_int, ValueError, "maxtasksperchild must be a positive int or None"),
    ("initializer", callable, TypeError, "initializer must be a callable"),
)
# Settings that threads, and workers on a cluster, do not have.
_NOT_FOR_THREADS = {"task_timeout": "a thread cannot be ended", "seed": "threads share one random generator"}
_NOT_FOR_CLUSTERS = ("backend", "context", "maxtasksperchild", "task_timeout", "memory_limit", "blas_threads")


def _check(given: Mapping[str, Any]) -> None:
    """Refuse settings that are wrong, before any worker is started."""
    for name, is_right, error, what in _RULES:
        if given[name] is not None and not is_right(given[name]):
            raise error(f"{name} must be {what}, not {given[name]!r}" if error is ConfigError else what)
    for name, why in _NOT_FOR_THREADS.items() if given["backend"] == "thread" else ():
        if given[name] is not None:
            raise ConfigError(f"{name} needs processes: {why}")
    for name in _NOT_FOR_CLUSTERS if given["engine"] is not None else ():
        if given[name] not in (None, "process"):
            raise ConfigError(f"{name} is for workers on this machine; it cannot be combined with engine=")
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and any(map(monkey.is_module_patched, ("threading", "socket"))):
        raise ConfigError(
            "pools do not work after gevent's monkey.patch_all(): use concurrent.futures.ProcessPoolExecutor there, or a "
            "server with threads, like gunicorn -k gthread"
        )
    cpus.check_depth()


def _starter(
    context: Any,
    files: list[tuple[int, ...]],
    place: Place,
    initializer: Begin,
    initargs: tuple[Any, ...],
    name: str | None,
    *,
    is_reserve: bool = False,
) -> Starter:
    method = wished(context)
    if method is None and sys.platform == "darwin":
        # Apple's libraries do not survive a fork, so workers are new interpreters, as multiprocessing does it
        # there.
        method = "spawn"
    context = context or multiprocessing.get_context(method or "fork")
    if method in ("spawn", "forkserver"):
        return ByContext(context, files, place, initializer, initargs)
    process = context.Process
    names = f"{name}-{{}}" if name else f"{process.__name__.replace('Process', 'PoolWorker')}-{{}}"
    settings = Settings(files, place, initializer, initargs, names, process)
    # A frozen program has no interpreter executable that could be started for a template.
    if method == "fork" or is_reserve or getattr(sys, "frozen", False):
        return ForkedTemplate(settings, starts_early=not is_reserve)
    while (obstacle := forks.obstacle()) is None:
        try:
            return ForkedTemplate(settings, is_checked=True)
        except forks.ImportStartedError:
            continue  # wait until the module is there
        except forks.StuckError:
            obstacle = "another thread that held a lock without which workers cannot start"
            break
    try:
        fresh = FreshTemplate(settings)
    except (RuntimeError, TypeError, AttributeError, pickle.PicklingError) as error:
        if isinstance(error, RuntimeError) and "fork context" not in str(error):
            raise
        # Objects that cannot be pickled, like tqdm's lock, reach only workers that are forked from this process, as
        # those of multiprocessing's own pool are.
        return ForkedTemplate(settings)
    forks.warn(obstacle)
    return fresh


# Seconds for which the garbage collector waits for the workers of a pool that nobody refers to.
_COLLECTOR_TIMEOUT = 1.0
# Seconds for which the program's exit waits for a pool that another thread is ending.
_EXIT_TIMEOUT = 10.0


def _end(
    pool: weakref.ref[Pool], core: PoolCore, starter: Starter | Late, owner: int, relay: Relay | None
) -> None:
    """End the workers and wait until they have ended. Do nothing in a forked child: it has no workers."""
    if owner != os.getpid():
        return
    # The program's exit waits for this: a thread of the pool would crash an interpreter that is shutting down.
    ending = _thread.allocate_lock()
    ending.acquire()
    exit_wait = util.Finalize(None, ending.acquire, args=(True, _EXIT_TIMEOUT), exitpriority=-1)

    def release() -> None:
        try:
            _release(core, starter, relay)
        finally:
            exit_wait.cancel()
            ending.release()

    core.terminate()
    if isinstance(starter, Late) and not starter.has_begun:
        core.watch()  # the core stops only if it is watched
    # The garbage collector may run on the thread that reaps the workers, or on one that holds a lock which that thread
    # needs. Then the pool stops only after this call has returned.
    deadline = time.monotonic() + _COLLECTOR_TIMEOUT
    while pool() is None and not core.is_stopped():
        if time.monotonic() > deadline:
            # Not by `threading`, whose locks this thread may hold too.
            _thread.start_new_thread(release, ())
            return
        time.sleep(0.0005)
    release()


def _release(core: PoolCore, starter: Starter | Late, relay: Relay | None) -> None:
    """Wait until the workers have ended, then end the pool's threads and its template."""
    core.wait_stopped()
    core.join_threads()
    chosen = starter.chosen if isinstance(starter, Late) else starter
    if isinstance(chosen, Threads):
        # A thread cannot be killed, and `stop` would wait for its task.
        chosen.dismiss_idle()
    else:
        starter.stop()
    if relay is not None:
        relay.stop()
    _open.discard((starter, relay))


def _forked() -> None:
    for starter, relay in _open:
        starter.leave()
        if relay is not None:
            relay.leave()
    _open.clear()


os.register_at_fork(after_in_child=_forked)
