"""A running pool: starts its workers, defines the functions that they call, and interrupts them."""

from __future__ import annotations

import functools
import itertools
import multiprocessing
import operator
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from importlib import import_module
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar, cast

from coterie._base.borrowed import stdlib
from coterie._base.system.threads import status as thread_status
from coterie._base.system.workers import is_background_thread
from coterie._coterie import PoolCore, PoolFunction, PoolJob, PoolMap
from coterie._pool import cpus, forks, notebooks
from coterie._pool.chunks import Chunks, EncodedFunction, is_constant
from coterie._pool.failures import rebuild_error
from coterie._pool.functions import CALL, ONE, CallStyle, Function, dump_by_name
from coterie._pool.host import Host
from coterie._pool.reach import is_importable
from coterie._pool.relay import Relay
from coterie._pool.starters import Starter
from coterie._pool.starters.choice import choose_starter, chosen_method
from coterie._pool.starters.templates import ForkedTemplate, ReserveTemplate
from coterie._pool.worker import WorkerSetup
from coterie.exceptions import ConfigError, StoppedError, TaskError, WorkerDiedError

T = TypeVar("T")

# How many recently used functions stay defined in the workers, so that repeated calls need not resend them.
_FUNCTIONS_MAX = 256
# How many seconds an interrupted task gets to end before its worker is killed. New workers also wait this long for idle
# old workers to exit.
_GRACE = 1.0


class TerminatedError(StoppedError, multiprocessing.TimeoutError):
    """The pool was terminated before a call finished. In multiprocessing, waiting for such a call times out."""


if TYPE_CHECKING:
    from coterie._pool.changes import Snapshot

    class ClusterCore(Protocol):
        """What the core for Dask and Ray provides in addition to the `PoolCore` and `Starter` interfaces."""

        size: int
        expected_size: int
        own_settings: list[str]
        engine: Any
        new_map: Callable[..., PoolMap]
        define: Callable[[CallStyle, Function], PoolFunction]

    class OpenFeed(Protocol):
        """A lazy map that has not ended: see `lazy.Feed`."""

        job: PoolJob

        @property
        def is_sealed(self) -> bool: ...
        def collect(self) -> object: ...
        def exhaust(self) -> None: ...
        def cancel(self) -> None: ...


class Runtime:
    """The core and the workers of a pool. `Pool`, its results, `Executor` and `aio.Pool` work through it.

    An executor's first workers start when `begin` is called. In a notebook, a pool gets a new runtime for each cell
    that uses it, and `previous` is the runtime being replaced.
    """

    def __init__(self, pool: object, options: SimpleNamespace, *, previous: Runtime | None = None) -> None:
        self.options = options
        options.initargs = tuple(options.initargs)
        # The notebook cell in which the workers were started; None if the workers are never replaced.
        self.cell: object | None = None
        # How many runtimes the pool has had before, and the notebook's variables when the workers were started.
        self.generation: int = 0 if previous is None else previous.generation + 1
        self._snapshot: Snapshot | None = None
        # The runtimes of earlier notebook cells that are still finishing their calls.
        replaced = () if previous is None else (*previous.earlier, previous)
        self.earlier: list[Runtime] = [each for each in replaced if not each.core.is_stopped()]
        # The reference is weak, because the pool owns the runtime. Unfinished results refer to both the pool and the
        # runtime.
        self.pool = weakref.ref(pool)
        host = Host(self)
        self.host = host
        remote: Any = None
        if options.engine is None:
            options.processes = options.processes or cpus.available()
        else:
            # The engines are a plugin of the pool. They use its pickling and its `Starter`, but nothing that uses them.
            remote = import_module("coterie._engine.pool_core").RemoteCore(host.notify, options)
        self.cluster: ClusterCore | None = remote
        self.processes: int = options.processes or remote.size
        self.new_map: Callable[..., PoolMap] = PoolMap if self.cluster is None else self.cluster.new_map
        # Gives each call a number, so that a seeded program draws the same random numbers on every run.
        self.call_numbers: Iterator[int] = itertools.count() if previous is None else previous.call_numbers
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
        self.threads = options.backend == "thread"
        self.copies = host.copies
        self.relay: Relay | None = None
        self.core: PoolCore = remote or PoolCore(
            host,
            self.processes,
            retries=options.retries,
            task_timeout=options.task_timeout,
            tasks_max=options.maxtasksperchild,
            threads=self.threads,
            memory_limit=options.memory_limit,
        )
        self._cached_function = _function_cache(self.core, threads=self.threads)
        # `calls` is the job for single calls whose results are fetched one by one. `observed_calls` holds the calls
        # with callbacks, and is opened on first use.
        self.calls = self.core.open_calls(False)
        self.observed_calls: Calls[Any] | None = None
        is_late = options.is_executor and previous is None
        host.starter = remote or self._new_starter(previous, is_late=is_late)
        self._is_terminated = False
        # This finalizer works as in multiprocessing, and has the same priority. It runs once: on `terminate`, when the
        # pool is garbage collected, or at exit. Its arguments must not refer to the pool or its runtime.
        self.finalizer = stdlib.Finalize(self, host.end, args=(self.core,), exitpriority=15)
        with host.forking():
            if not is_late or self.cluster is not None:
                self._start_workers()

    @property
    def starter(self) -> Starter:
        """The object that starts the workers."""
        return self.host.starter

    def _new_starter(self, previous: Runtime | None, *, is_late: bool) -> Starter:
        options = self.options
        if self.threads:
            from coterie._pool.starters.threads import Threads  # noqa: PLC0415 - processes start sooner without it

            return Threads(self.core, options)
        relay = Relay(forwards=options.logs)
        self.relay = relay
        self.host.relay = relay
        if previous is not None and previous.relay is not None:
            relay.streams = previous.relay.streams
            relay.admit(0)
        if not is_late:
            try:
                return self._choose(None if previous is None else previous.starter.way)
            except BaseException:
                relay.leave()
                raise
        # An executor starts its workers on the first call, because web applications create the executor
        # before they define their functions. By then, native threads may make forking unsafe. So fork a
        # template process now, and keep it in reserve to fork the workers from.
        needs_reserve = chosen_method(options.context) is None and forks.is_single_threaded()
        return self._choose(is_reserve=True) if needs_reserve else Starter()

    def _choose(self, way: str | None = None, *, is_reserve: bool = False) -> Starter:
        """Return a starter of worker processes. In a notebook, first record the state that they start from."""
        options = self.options
        relay = cast("Relay", self.relay)
        files = [tuple(self.core.files(worker)) for worker in range(self.processes)]
        setup = WorkerSetup(options, files, relay)
        # The pools of joblib and of bags get all their globals with each call, or last for only one call.
        if not options.is_multiprocessing or notebooks.cell() is None:
            return choose_starter(options, setup, relay, way, is_reserve=is_reserve)
        from coterie._pool import changes, generators  # noqa: PLC0415 - only notebooks need them

        snapshot = changes.Snapshot()
        if not options.keep_workers:
            setup.draws = generators.Draws(snapshot.generators(), self.generation)
        starter = choose_starter(options, setup, relay, way, is_reserve=is_reserve)
        snapshot.describe_workers(starter.main, is_forked=isinstance(starter, ForkedTemplate))
        self._snapshot = snapshot
        return starter

    def begin(self) -> None:
        """Start the workers, unless they have been started."""
        with self.lock:
            if (host := self.host).has_begun:
                return
            with host.forking():
                if not self.threads and (type(host.starter) is Starter or forks.obstacle() is None):
                    # Stop the reserve template first, or the next forked process would hold its channel open.
                    host.starter.stop()
                    host.starter = Starter()  # a placeholder, in case `_choose` fails
                    host.starter = self._choose()
                elif isinstance(host.starter, ReserveTemplate):
                    forks.warn_of_connections(host.starter.servers)
                self._start_workers()

    def _start_workers(self) -> None:
        if self.relay is not None and not self.options.keep_workers:
            self.cell = notebooks.cell()
        self.host.begin()
        try:
            # The template process is already starting the first workers, so the core only has to wait for them.
            if self.starter.starts_early:
                self.core.expect()
            else:  # a thread executor starts with one thread, and adds more as calls need them
                self.core.populate(1 if self.threads and self.options.is_executor else self.processes)
        except BaseException:
            # Some workers may have started. Only the core's threads can stop them, so those threads must be started
            # too.
            self.core.terminate()
            self.core.watch()
            self.finalizer()
            raise
        self.core.watch()
        if self.relay is not None:
            self.relay.listen()

    def is_outdated(self) -> bool:
        """Return whether another cell of the notebook has run since the workers were started."""
        cell = notebooks.cell()
        if cell is None or cell is self.cell:
            return False
        # Keep the current workers if the call comes from a callback. Such a call continues earlier work, and new
        # workers would inherit the callback thread's signal mask.
        return not is_background_thread()

    def keep_workers(self, obstacle: str) -> None:
        """Let the running cell use these workers, because `obstacle` prevents a fork of new ones."""
        forks.warn_caller(
            f"The pool keeps the workers of an earlier cell, because this process now has {obstacle}. They see your "
            "current functions and globals, but not reloaded modules, library settings or a new working directory. "
            "Create a new pool for those, or pass keep_workers=True to do without them."
        )
        self.cell = notebooks.cell()

    def retire(self, successor: Runtime) -> None:
        """Finish all calls in the background, while `successor` takes the new ones."""
        arguments = (successor.earlier, successor.relay)
        threading.Thread(target=self._retire, args=arguments, name="coterie-retire", daemon=True).start()

    def _retire(self, earlier: list[Runtime], relay: Relay) -> None:
        """Finish all calls. Each time a worker of the `earlier` runtimes becomes idle, let one new worker begin."""
        self.core.close()
        admitted = 0
        deadline = time.monotonic() + _GRACE
        is_finished = False
        # Do not wait for a lazy map that still has input, because it may never end.
        while all(feed.is_sealed for each in earlier for feed in each.open_feeds()):
            busy = sum(each.core.statistics()["waiting"] for each in earlier if each.is_alive())
            # Give idle workers a moment to exit, because the new workers' initializer may need their resources, such as
            # a port or a GPU.
            if not busy and (self.core.is_stopped() or time.monotonic() > deadline):
                is_finished = True
                break
            if busy and self.processes - busy > admitted:
                relay.admit(admitted := self.processes - busy)
            time.sleep(0.02 if busy else 0.002)
        # The old workers have reported which random generators they have drawn from.
        for each in earlier:
            cast("Relay", each.relay).catch_up(always=True)
        relay.admit(None, is_complete=is_finished)
        self.earlier = []
        self.release()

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

    def ignores_ctrl_c(self, job: PoolJob) -> bool:
        """Return whether the workers ignore Ctrl-C.

        They do if they are threads, which get no SIGINT, or if the initializer or a task has changed the SIGINT
        handler.
        """
        if self.relay is None:
            return bool(self.threads)
        workers = self.starter.workers()
        statuses = (thread_status(workers[each].pid) for each in job.runners(None))
        return self.relay.ignores_ctrl_c() or any(each and each.ignores_sigint for each in statuses)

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

    def shared_copy(self, view: memoryview) -> memoryview:
        """Return a read-only copy of bytes, which workers read in place."""
        if self.cluster is not None:
            raise ConfigError(
                "workers on a cluster cannot share this machine's memory: pass the array to each call"
            )
        if self.threads:
            return memoryview(bytes(view))
        placed = self.core.place(view)
        if placed is None:
            raise MemoryError(
                f"the pool's shared memory has no room for {view.nbytes} bytes: delete shared objects, or set a larger memory_limit"
            )
        return placed

    def with_changes(self, func: Function, items: object) -> Function:
        """In a notebook, wrap a map's function so that it carries the globals that have changed."""
        return func if self._snapshot is None else self._snapshot.for_map(func, items)

    def define_map(
        self, func: Function, style: CallStyle, items: object, size: int, *, fails_once: bool
    ) -> tuple[PoolFunction, Chunks | None]:
        """Return the function for a map with chunk size `size`, and the map's `Chunks` if items may share objects."""
        if self.cluster is not None:
            return self._function(func, style), None
        dumper = self.host.dumps
        define = functools.partial(self.core.define, fails_once=fails_once)
        if self.threads or is_importable(func, dumper.main):
            function = self._function(func, style, fails_once=fails_once)
        else:
            encoded = EncodedFunction(func, dumper)
            if encoded.definition is None or not is_constant(func, dumper.main):
                # The function's state must not carry over from one chunk to the next. Without a definition, each chunk
                # brings its own, and the map's is never loaded.
                chunks = Chunks(dumper, define, func, style, max(size, 1), encoded)
                return define(style, *(encoded.definition or (b"", [])), calls=1), chunks
            function = define(style, *encoded.definition)
        # The integers in a range share no objects.
        if self.threads or size <= 1 or type(items) is range:
            return function, None
        return function, Chunks(dumper, define, func, style, size, None)

    def _function(
        self, func: Function, style: CallStyle, *, is_fresh: bool = False, fails_once: bool = False
    ) -> PoolFunction:
        """Define a function that tasks call.

        With `is_fresh`, the function is unpickled again for each call, unless it is found by name. With `fails_once`,
        the function belongs to a map that raises only its first failure.
        """
        core = self.core
        if self.cluster is not None:
            return self.cluster.define(style, func)
        if self.threads:
            return core.define(style, func, fails_once=fails_once)
        if not is_importable(func, self.host.starter.main):
            definition = self.host.dumps.encode(func) or self.host.dumps.function(func)
            return core.define(style, *definition, calls=int(is_fresh), fails_once=fails_once)
        if fails_once:
            # Do not cache this definition. With `fails_once`, workers repeat its first failure for every
            # later item, so no other map may use it.
            return core.define(style, bytes(dump_by_name(func)), fails_once=True)
        return self._cached_function(func, style)

    @property
    def expected_size(self) -> int:
        """The number of workers for which a map is split."""
        return self.processes if self.cluster is None else self.cluster.expected_size

    def with_seeds(
        self, func: Function, style: CallStyle, items: Iterable[object]
    ) -> tuple[Function, CallStyle, Iterable[object]]:
        """With a seed, wrap `func` so that it seeds the random generators, and number the items."""
        if self.options.seed is None:
            return func, style, items
        from coterie._pool.seeds import call_seeded  # noqa: PLC0415 - hashlib loads slowly

        call = f"{self.options.seed}/{next(self.call_numbers)}"
        return functools.partial(call_seeded, func, style, call), ONE, enumerate(items)

    def prepare(
        self, func: Function, args: Iterable[object], kwds: Mapping[str, object]
    ) -> tuple[PoolFunction, object]:
        """Return a single call's function, and the call's item."""
        args = tuple(args)
        kwds = dict(kwds)
        if self._snapshot is not None:
            func = self._snapshot.for_call(func, (*args, *kwds.values()))
        if self.threads:
            # Pass the function as an argument instead of caching it, so that nothing refers to it after the call.
            return self._cached_function(operator.call, CALL), ((func, *args), kwds)
        is_named = self.cluster is not None or is_importable(func, self.host.starter.main)
        encoded = None if is_named else EncodedFunction(func, self.host.dumps)
        definition = None if encoded is None else encoded.definition
        if encoded is not None and (definition is None or encoded.shares_objects([*args, *kwds.values()])):
            func = functools.partial(func, *args, **kwds)
            args = ()
            kwds = {}
            definition = None
            if self.host.dumps.descriptors.are_scarce:
                # Unlike a function, an argument is not pickled while the call has to wait.
                args = (func,)
                func = operator.call
        # Send a single positional argument by itself, which is cheaper than pickling `(args, kwds)`.
        is_single = len(args) == 1 and not kwds
        style = ONE if is_single else CALL
        item = args[0] if is_single else (args, kwds)
        if self.options.seed is not None:
            func, style, (item,) = self.with_seeds(func, style, [item])
        elif definition is not None:
            return self.core.define(style, *definition, calls=1), item
        return self._function(func, style, is_fresh=True), item

    def observe_calls(self, deliver: Callable[[T, bool, Any], None]) -> Calls[T]:
        """Return the `Calls` for single calls that have callbacks. It is created, with its job, on first use."""
        with self.lock:
            self.observed_calls = self.observed_calls or Calls(self, deliver)
            return self.observed_calls

    def notify(self, job: int) -> None:
        """Call the listener of a job, if it has one."""
        if (listener := self.listeners.get(job)) is not None:
            listener(self)

    def interrupt(self, job: PoolJob, item: int | None) -> None:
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

    def drop(self, job: PoolJob) -> None:
        """Forget a job: its items that no worker has started, and its results."""
        self.listeners.pop(job.id, None)
        job.cancel()

    def catch_up(self) -> None:
        """Pass on the text that tasks have printed, before their results are used."""
        if self.relay is not None:
            self.relay.catch_up()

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
        return TaskError(f"the pool does not work: {value}")


def _function_cache(core: PoolCore, *, threads: bool) -> Callable[[Function, CallStyle], PoolFunction]:
    """Return a function that defines the functions that workers look up by name, and remembers the latest.

    An entry can be evicted at any time, because an unfinished call keeps its own definition alive.
    """

    def define(func: Function, style: CallStyle) -> PoolFunction:
        return core.define(style, func if threads else bytes(dump_by_name(func)))

    return functools.lru_cache(_FUNCTIONS_MAX)(define)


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
        runtime.listeners[self.job.id] = self.notify

    def register(self, runtime: Runtime, index: int, receiver: T) -> None:
        """Set the receiver of a call that was offered to `job`."""
        # Calls are submitted outside the lock, because pickling may be slow. So the result may have arrived already.
        with self._lock:
            early = self._early.pop(index, None)
            if early is None:
                self._receivers[index] = receiver
        if early is not None:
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
                if index in self._killed:
                    self._killed.remove(index)
                elif receiver is None:
                    self._early[index] = (failed, value)
                else:
                    received.append((receiver, failed, value))
        del outcomes
        if received:
            runtime.catch_up()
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
