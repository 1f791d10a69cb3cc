"""Tasks on a Dask cluster."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import inspect
import itertools
import logging
import math
import operator
import os
import pickle
import pkgutil
import sys
import threading
import time
import uuid
import warnings
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, NamedTuple

import distributed
from dask import config, task_spec
from distributed import Client
from tblib.pickling_support import pickle_exception

from coterie._base.address import safe_repr
from coterie._base.borrowed import dask as borrowed_dask, distributed as borrowed_distributed
from coterie._base.system import refuse_on_windows
from coterie._distributed import dask_plugin, imports
from coterie._distributed.clusters import PERSIST_AGAIN, Cluster, kept, named
from coterie._distributed.graph import (
    UNKNOWN_MEMORY,
    Handle,
    Output,
    PickledTask,
    Source,
    Task,
    call,
    calls,
    constant,
)
from coterie._distributed.imports import Program
from coterie._distributed.tasks import ENTRY, VERSIONS, failure_in, size_of, unfit
from coterie._pool import cpus
from coterie._pool.progress import INTERVAL, Watcher
from coterie._serialization.reducing import UnpickledAsCall
from coterie.exceptions import ConfigError, UnavailableError, WorkerDiedError

# Seconds that a cluster may take to answer.
_TIMEOUT = 20.0
# Seconds that the workers of a new cluster on this machine may take to start.
_STARTING = 60.0
# A shared argument smaller than this many bytes is embedded in each task, so that the task need not wait for another
# worker.
_SMALL = 1 << 14
# The scheduler unpickles every task, and a worker dies if it cannot unpickle one. So graphs contain only
# standard library functions and bytes, which any process can unpickle.
_ENTER = task_spec.Task(None, pkgutil.resolve_name, ENTRY)
_ASK_VERSIONS = "'Python %d.%d' % __import__('sys').version_info[:2] + ' and coterie ' + __import__('coterie').__version__"
# The `close` methods of the client and the cluster, if this module has created those objects.
_Closers = Sequence[Callable[[], object]]
# A function, followed by its leading arguments.
_Entry = tuple[Any, ...]


class _Started(NamedTuple):
    """The tasks that were started together: the names of their groups, and their number."""

    names: list[str]
    total: int


# Stored pickles name it.
_ReconnectingError = UnavailableError


def connect(engine: Any, processes: int | None) -> Cluster:
    """Return the cluster for a client, a cluster object or an address.

    For ``"dask"``, use the cluster of this program's default client, or else the one in Dask's settings, or else one on
    this machine.
    """
    borrowed_dask.check_release()
    if engine == "dask":
        try:
            engine = distributed.default_client()
        except ValueError:
            engine = config.get("scheduler-address", None)
    if engine is None:
        cluster = named.get(("dask", processes))
        if cluster is None or not cluster.is_open:
            cluster = named["dask", processes] = _identified(*_local(processes or cpus.available()))
            named.setdefault(("dask", None), cluster)
        return cluster
    is_client = isinstance(engine, Client)
    if is_client and not engine.asynchronous and engine.status == "connecting":
        raise UnavailableError("Dask's client has lost its scheduler: try again when it has reconnected")
    if is_client and (engine.asynchronous or engine.status != "running"):
        raise ConfigError(f"the client must be open, and not asynchronous: {safe_repr(engine)}")
    address = getattr(engine, "scheduler_address", engine)
    name = engine.id if is_client else address.replace("dask://", "tcp://")
    cluster = named.get(name)
    if cluster is None or not cluster.is_open:
        if is_client:
            # Store the `Cluster` on Dask's client, to keep the `Cluster` alive for the next use.
            cluster = _identified(engine)
            engine._coterie_cluster = cluster  # noqa: SLF001 - our own attribute
        else:
            cluster = _reached(name, getattr(engine, "security", None))
        named[name] = cluster
    cluster.adapts |= borrowed_distributed.is_adaptive(engine.cluster if is_client else engine)
    return cluster


def _reached(address: str, security: object) -> Cluster:
    client_class = borrowed_distributed.closing_client_class()
    try:
        client = client_class(address, set_as_default=False, timeout=_TIMEOUT, security=security)
    except (OSError, TimeoutError) as error:
        raise UnavailableError(f"no cluster answers at {address}: {error}") from error
    except TypeError as error:  # for example, tls:// without certificates
        raise ConfigError(f"Dask's settings do not fit {address}: {error}") from error
    cluster = _identified(client, [client.close])
    if not cluster.is_ours:
        kept[address] = cluster
    return cluster


def _identified(client: Client, closers: _Closers = ()) -> Cluster:
    """Return the open engine for a client's scheduler, or create a new engine that calls `closers` when it ends."""
    scheduler = client.scheduler_info(n_workers=0)["id"]
    cluster = named.get(scheduler)
    if cluster is not None and cluster.is_open:
        _close(client, closers, [])
    else:
        cluster = named[scheduler] = DaskCluster(client, closers)
    return cluster


def _local(workers: int) -> tuple[Client, _Closers]:
    """Start a cluster on this machine, and return its client and the functions that close both.

    The workers are separate commands. Dask's `LocalCluster` would run the program's main script in each worker.
    """
    # Dask's class for such workers refuses Windows.
    refuse_on_windows("Starting a Dask cluster", "create a distributed.Client, and pass it as engine=")
    # Give the workers this program's import path.
    paths = os.pathsep.join(path or os.getcwd() for path in sys.path)  # noqa: PTH109 - a str is needed, not a Path
    settings = {"host": "127.0.0.1", "nthreads": 1, "memory_limit": 0, "silence_logs": logging.CRITICAL}
    options = {"worker_kwargs": {**settings, "env": {"PYTHONPATH": paths}}}
    worker_class = borrowed_distributed.subprocess_worker_class()
    specs = {index: {"cls": worker_class, "options": options} for index in range(workers)}
    listening = {"host": "127.0.0.1", "port": 0, "dashboard": False}
    scheduler = {"cls": distributed.Scheduler, "options": listening}
    with contextlib.ExitStack() as started:
        try:
            cluster = distributed.SpecCluster(specs, scheduler, silence_logs=logging.CRITICAL)
            started.callback(cluster.close)
            client = Client(cluster, set_as_default=False)
            started.callback(client.close)
            client.wait_for_workers(workers, timeout=_STARTING)
        except (OSError, TimeoutError) as error:
            raise UnavailableError(f"a Dask cluster on this machine did not start: {error}") from error
        started.pop_all()
    return client, [client.close, cluster.close]


def _close(client: Client, closers: _Closers, plugins: list[str]) -> None:
    # The garbage collector may call this on the client's event loop, which must not block. If so, use a new thread.
    if client.status != "closed" and client.asynchronous:
        threading.Thread(target=_close, args=(client, closers, plugins)).start()
        return
    for name in plugins if client.status == "running" else ():
        with contextlib.suppress(Exception):  # the scheduler has ended or restarted
            client.sync(client.unregister_worker_plugin, name, callback_timeout=_TIMEOUT)
    for close in closers:
        close()


class _Handlers(dask_plugin.Handlers):
    def __reduce__(self) -> tuple[object, ...]:
        return eval, ("exec(source, globals()) or Handlers()", {"source": inspect.getsource(dask_plugin)})


class _Modules(distributed.WorkerPlugin):  # type: ignore[misc,unused-ignore]
    """Sends modules to each worker before the worker receives instances of their classes."""

    def __init__(self, sources: imports.Sources) -> None:
        self._pickled = pickle.dumps(UnpickledAsCall(imports.offer, sources))

    def __reduce__(self) -> tuple[object, ...]:
        # Ignore `ImportError`, because otherwise a worker without Coterie installed would fail to start.
        source = "try: loads(pickled)\nexcept ImportError: pass"
        plugin = distributed.WorkerPlugin()
        names = {"source": source, "loads": pickle.loads, "pickled": self._pickled, "plugin": plugin}
        return eval, ("exec(source, globals()) or plugin", names)


class DaskCluster(Cluster):
    """A Dask cluster."""

    def __init__(self, client: Client, closers: _Closers) -> None:
        self._client = client
        self._plugins = list[str]()
        super().__init__(_close, client, closers, self._plugins)
        self.address = client.scheduler.address
        self.is_ours = len(closers) > 1
        # Maps each plugin's name to a pair: the connection over which it was last sent, and the version that
        # was sent. After a reconnect, the plugin is sent again, because the scheduler may have been replaced.
        self._sent: dict[str, tuple[object, object]] = {}
        self._sending = threading.Lock()
        self._sources: imports.Sources = {}
        # The last large program, and the future of its pickle.
        self._stored: tuple[Program | None, Any] = (None, None)

    @property
    def is_open(self) -> bool:
        return super().is_open and self._client.status == "running"

    def require_open(self) -> None:
        super().require_open()
        if borrowed_distributed.is_submitting(self._client):
            raise ConfigError(
                "data on the cluster cannot be fetched while Dask's client sends a graph: compute it first"
            )

    def is_submitting(self) -> bool:
        clients = filter(borrowed_distributed.is_submitting, borrowed_distributed.all_clients())
        return any(one.scheduler.address == self.address or one is self._client for one in clients)

    def _count(self) -> int:
        return sum(self._client.nthreads().values())

    @property
    def memory(self) -> float:
        with self._translating():
            workers = self._client.scheduler_info(n_workers=-1)["workers"].values()
        shares = ((each["memory_limit"] or math.inf) / each["nthreads"] for each in workers)
        return min(shares, default=UNKNOWN_MEMORY)

    def _register(self, name: str, version: object, plugin: Callable[[], object]) -> None:
        with self._sending:
            state = (borrowed_distributed.connection_of(self._client), version)
            if self._sent.get(name) == state:
                return
            for retries_left in (2, 1, 0):
                try:
                    self._client.register_plugin(plugin(), name=name)
                    break
                except OSError:
                    # Dask fails if a worker has just died. Give the scheduler time to remove that worker.
                    if not retries_left or not self.is_open:
                        raise
                    time.sleep(0.5)
            self._sent[name] = state

    def _send(self, program: Program | None) -> Any:
        """Send the plugins if they have changed. Return what stands for the program among a task's arguments."""
        self.require_open()
        self._register(_Handlers.name, None, _Handlers)
        if program is None:
            return None
        if program.sources:
            self._sources = sources = self._sources | program.sources
            self._plugins[:] = [f"coterie-modules-{self._client.id}"]
            self._register(self._plugins[0], sources, lambda: _Modules(sources))
        stored, future = self._stored
        if stored is not program or future.status == "cancelled":
            if len(pickled := pickle.dumps(program)) < _SMALL:
                return pickled
            future = self.store("program", pickled).reference
            self._stored = program, future
        return future

    def _start(
        self,
        sources: Sequence[Source],
        steps: Iterable[PickledTask],
        program: Program | None,
        options: Mapping[str, Any],
    ) -> list[Handle]:
        token = uuid.uuid4().hex
        ids = itertools.count()
        with self._translating():
            sent = self._send(program)
        entry = operator.call, _ENTER, VERSIONS, _as_argument(sent)
        graph, keys = _translated(
            sources, steps, entry, lambda name, *_: (f"{name}-{token}", next(ids)), self._key
        )
        started = [key for key, one in zip(keys, sources, strict=True) if not isinstance(one, Handle)]
        groups = Counter(key[0] for key, task in graph.items() if task.func is not operator.getitem)
        record = _Started(list(groups), groups.total())
        try:
            futures = iter(self._get(graph, started, **options) if started else ())
            return [
                one if isinstance(one, Handle) else Handle(self, next(futures), record) for one in sources
            ]
        except BaseException:
            # The graph may have been sent. A notebook keeps the traceback, whose futures would keep the tasks running.
            with contextlib.suppress(Exception):  # canceling fails if the connection is lost
                self._client.cancel([distributed.Future(key, self._client) for key in started])
            raise

    def _key(self, handle: Handle) -> object:
        future = self.own(handle)
        if future.status == "cancelled":  # for example, after the workers have restarted
            raise UnavailableError(f"the Dask cluster no longer has the input of a task. {PERSIST_AGAIN}")
        if future.client is not self._client:
            # Wait for the other client's task. Otherwise this graph could reach the scheduler before that task does.
            future.exception()  # blocks until the task has ended
        return future.key

    def _get(self, graph: Mapping[Any, task_spec.Task], keys: object, **options: object) -> Any:
        """Submit a graph.

        Dask warns about a large graph because it may contain duplicated data. That warning is suppressed for a single
        task, which duplicates nothing.
        """
        arguments = itertools.chain.from_iterable(task.args for task in graph.values())
        is_quiet = len(graph) == 1 and any(type(one) is tuple and size_of(one) > 1 << 20 for one in arguments)
        with warnings.catch_warnings() if is_quiet else contextlib.nullcontext():
            if is_quiet:
                warnings.filterwarnings("ignore", borrowed_distributed.LARGE_GRAPH)
            return self._client.get(graph, keys, sync=False, **options)

    def wait(self, handles: Sequence[Handle], progress: bool | Watcher = False) -> None:
        with contextlib.ExitStack() as afterwards:
            # If the caller is itself a Dask task, release its thread slot while it waits, or all slots could be
            # held by waiting tasks. The suppressed errors mean that the caller is not a Dask task.
            with contextlib.suppress(ValueError, AttributeError, KeyError):
                distributed.secede()
                afterwards.callback(distributed.rejoin)
            super().wait(handles, progress)

    def _poll(self, handles: Sequence[Handle]) -> bool:
        futures = [self.own(handle) for handle in handles]
        if any(future.status != "finished" for future in futures):
            self.require_open()
            self._client.sync(_wait_briefly, futures)
        for future in futures:
            if future.status in ("error", "cancelled"):
                with _raising_copies():
                    future.result()
        return all(future.status == "finished" for future in futures)

    def _unfinished(self, graphs: list[_Started]) -> int | None:
        names = [name for graph in graphs for name in graph.names]
        count: int | None = self._client.sync(self._client.scheduler.coterie_unfinished, names=names)
        return count

    def _cancel(self, handles: Sequence[Handle]) -> None:
        futures = (handle.reference for handle in handles)
        self._client.cancel([future for future in futures if future.status in ("pending", "lost")])

    def _gather(self, references: list[object]) -> list[object]:
        with _raising_copies():
            return list(self._client.gather(references))

    def prepare_calls(self) -> None:
        self._register(_Handlers.name, None, _Handlers)
        if (error := self._unfit_workers()) is not None:
            raise error

    def on_workers(self, function: Callable[..., None], *args: object) -> None:
        if self.is_open:
            with contextlib.suppress(Exception):  # the connection was lost, or a worker does not answer
                self._client.sync(self._client.run, function, *args, on_error="ignore", callback_timeout=1)

    def ask_for(self, pool: str, tasks: int) -> int:
        self._client.sync(self._client.scheduler.coterie_ask_for, pool=pool, tasks=tasks)
        return 0

    def submit(self, task: Task, program: Program | None, resources: Mapping[str, float]) -> Future[Any]:
        sent = self._send(program)
        ((_, pickled, handles),) = calls([task])
        key = f"{task.name}-{uuid.uuid4().hex}"
        inputs = [task_spec.TaskRef(self.own(handle).key) for handle in handles]  # type: ignore[arg-type]
        announce = task_spec.Task(None, pkgutil.resolve_name, f"{__name__}:_enter_once")
        graph = {
            key: task_spec.Task(
                key, operator.call, announce, key, VERSIONS, _as_argument(sent), pickled, *inputs
            )
        }
        future = self._get(graph, key, resources=dict(resources), fifo_timeout=0)

        async def result() -> object:
            try:
                return await borrowed_distributed.result_of(future)
            finally:
                future.release()  # this also cancels the task if it has not started

        return asyncio.run_coroutine_threadsafe(result(), self._client.loop.asyncio_loop)

    def translated(self, error: BaseException) -> BaseException:
        if (failure := failure_in(error)) is not None:
            return failure
        if isinstance(error, distributed.KilledWorker):
            where = getattr(error.last_worker, "address", "a worker")
            return WorkerDiedError(f"{where} died while it ran {error.task}")
        reason = getattr(error, "reason", None)
        is_lost = reason in borrowed_distributed.SCHEDULER_LOST
        if is_lost or not self.is_open or isinstance(error, distributed.comm.CommClosedError):
            what = "the connection to the Dask scheduler was lost, or the scheduler was restarted"
            return UnavailableError(f"{what}: {str(error).rstrip('.')}. {PERSIST_AGAIN}")
        if reason in borrowed_distributed.INPUT_LOST:
            return UnavailableError(f"the Dask cluster no longer has the input of a task. {PERSIST_AGAIN}")
        if str(error) == borrowed_distributed.RESULT_LOST:
            return WorkerDiedError(
                f"a worker died, and its results could not be computed again. {PERSIST_AGAIN}"
            )
        return (isinstance(error, (ImportError, AttributeError)) and self._unfit_workers()) or error

    def _unfit_workers(self) -> ConfigError | None:
        """Return an error that names the workers whose versions differ from this program's, or None if all match."""
        answers = self._client.run(eval, _ASK_VERSIONS, {}, on_error="return")
        wrong = {
            address: answer if isinstance(answer, str) else f"no coterie ({answer})"
            for address, answer in answers.items()
            # An `OSError` means that the worker has just left.
            if answer != VERSIONS and not isinstance(answer, OSError)
        }
        return unfit(wrong) if wrong else None


def _as_argument(value: object) -> object:
    """Replace a future by its key. The caller keeps the future until it has submitted the task."""
    return task_spec.TaskRef(value.key) if isinstance(value, distributed.Future) else value


def _translated(
    sources: Sequence[Source],
    steps: Iterable[PickledTask],
    entry: _Entry,
    new_key: Callable[..., Any],
    key_of: Callable[[Handle], Any],
) -> tuple[dict[Any, task_spec.Task], list[Any]]:
    """Return Dask's graph for some values, and their keys.

    Every task calls `entry`. `new_key` creates a task's key from the task's name and its remaining arguments.
    """
    graph: dict[Hashable, task_spec.Task] = {}
    values: dict[Task | Output, Any] = {}

    def add(name: str, function: _Entry, *args: object) -> task_spec.TaskRef:
        key = new_key(name, *args)
        graph[key] = task_spec.Task(key, *function, *args)
        return task_spec.TaskRef(key)

    def value(source: Source) -> Any:
        if isinstance(source, Handle):
            return task_spec.TaskRef(key_of(source))
        if isinstance(source, Output) and source not in values:
            name = f"{source.task.name}-part"
            values[source] = add(name, (operator.getitem,), values[source.task], source.position)
        return values[source]

    wanted = {source for source in sources if type(source) is Task}
    for task, pickled, dependencies in steps:
        parcel = constant(task)
        if parcel is None:
            values[task] = add(task.name, entry, pickled, *map(value, dependencies))
        elif size_of(parcel) < _SMALL and task not in wanted:
            values[task] = parcel
        else:
            values[task] = add(task.name, (tuple,), parcel)
    return graph, [value(source).key for source in sources]


def standalone(tasks: Mapping[Any, Task]) -> dict[Hashable, object]:
    """Convert tasks into a graph with the same keys, for Dask's own functions to submit. Errors are not wrapped."""

    # Derive each key from its task's content, because the scheduler treats tasks with the same key as the same task.
    def new_key(name: str, *args: object) -> str:
        content = [one.key if isinstance(one, task_spec.TaskRef) else one for one in args]
        return f"{name}-{hashlib.sha256(pickle.dumps((next(iter(tasks)), content))).hexdigest()[:32]}"

    sources = list(tasks.values())
    graph, keys = _translated(sources, calls(sources), (call,), new_key, lambda handle: handle.reference.key)
    aliases = {alias: task_spec.Alias(alias, key) for alias, key in zip(tasks, keys, strict=True)}
    return {**graph, **aliases}


@contextlib.contextmanager
def _raising_copies() -> Iterator[None]:
    """Raise a copy of a future's exception.

    Dask's client keeps the original until the future is dropped. If the original's traceback held the callers' frames,
    their futures would never be dropped, and the workers would keep the data.
    """
    try:
        yield
    except Exception as error:  # noqa: BLE001 - whatever a task has raised
        # Dask has sent the exception with this reducer. Unlike `copy.copy`, it works with any constructor.
        create, args, *states = pickle_exception(error)
        copy = create(*args)
        error.__traceback__ = None
        for state in filter(None, states):
            copy.__setstate__(state)
        raise copy from error.__cause__


async def _wait_briefly(futures: list[distributed.Future]) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(INTERVAL):
            for future in futures:
                if future.status != "finished" and await future.exception(asynchronous=True) is not None:
                    return


def has_changed(name: str, checksums: Iterable[int]) -> bool:
    """Return whether an earlier run of the calling task had other checksums. The scheduler stores the first ones."""
    try:
        worker = distributed.get_worker()
    except ValueError:  # not on a Dask worker, so the task is never repeated
        return False
    keys = ["coterie-checksums", name]
    digest = hash(tuple(checksums))
    earlier = distributed.utils.sync(worker.loop, worker.scheduler.get_metadata, keys=keys, default=None)
    if earlier is None:
        distributed.utils.sync(worker.loop, worker.scheduler.set_metadata, keys=keys, value=digest)
    return earlier not in (None, digest)


def _enter_once(key: str, *args: object) -> object:
    """Run a pool's task on a worker, after telling the scheduler not to repeat it."""
    worker = distributed.get_worker()
    distributed.utils.sync(worker.loop, worker.scheduler.coterie_run_once, key=key)
    return pkgutil.resolve_name(ENTRY)(*args)
