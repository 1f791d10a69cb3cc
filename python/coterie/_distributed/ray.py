"""Tasks on a Ray cluster."""

from __future__ import annotations

import contextlib
import math
import os
import pkgutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, Future, InvalidStateError
from typing import Any, NamedTuple

import ray

from coterie._base.interrupts import FirstInterruptDelayed
from coterie._distributed import local_ray, ray_objects
from coterie._distributed.clusters import PERSIST_AGAIN, Cluster, kept, lock, named
from coterie._distributed.graph import Handle, Output, PickledTask, Source, Task, calls, constant
from coterie._distributed.imports import Program
from coterie._distributed.tasks import VERSIONS, Parcel, enter, failure_in, size_of, unfit
from coterie._pool import cpus
from coterie._pool.progress import INTERVAL
from coterie.exceptions import ConfigError, UnavailableError, WorkerDiedError

# A shared argument smaller than this many bytes is embedded in each task.
_SMALL = 1 << 12
# The id of the process that connected to Ray. A forked child inherits this value, and so can tell that the inherited
# connection is not its own.
_owner: int | None = None
# A token that identifies the connection, if this module opened it.
_opened: object = None


def connect(engine: str, processes: int | None) -> Cluster:
    """Return the cluster at an address.

    For ``"ray"``, use the cluster that this program is connected to, or else the one in ``RAY_ADDRESS``, or else one on
    this machine.
    """
    global _owner, _opened  # noqa: PLW0603 - Ray's connection is process-wide too
    if _owner not in (None, os.getpid()) and ray.is_initialized():
        raise ConfigError("Ray cannot be used in a process that was forked from one that is connected to it")
    _owner = os.getpid()
    address = engine if "://" in engine else os.environ.get("RAY_ADDRESS") or "local"
    if getattr(kept.get("ray"), "address", address) != address:
        del kept["ray"]  # this closes the cluster, unless it is in use
    cluster = named.get("ray")
    if cluster is not None and not cluster.is_open:
        cluster.close()
        cluster = None
    with _delaying_ctrl_c():
        is_connected = ray.is_initialized()
    if is_connected:
        # Ray has no public name for the address.
        connected_to = getattr(ray_objects.client_connection(), "_conn_str", "")
        if "://" in engine and engine not in (f"ray://{connected_to}", getattr(cluster, "address", None)):
            current = f"ray://{connected_to}" if connected_to else ray.get_runtime_context().gcs_address
            raise ConfigError(
                f"this program is already connected to Ray at {current}, and cannot also connect to {engine}; "
                "engine='ray' uses the existing connection"
            )
        if cluster is None:
            # Either the program called `ray.init` directly, or an earlier engine has not closed its connection yet.
            cluster = named["ray"] = RayCluster(None, _opened := _opened and object())
        return cluster
    try:
        if address == "local":
            local_ray.start(processes or cpus.available())
        else:
            ray.init(address)
    except (ConnectionError, TimeoutError) as error:
        raise UnavailableError(f"no cluster answers at {address}: {error}") from error
    _opened = object()
    cluster = named["ray"] = RayCluster(address, _opened)
    if address != "local":
        kept["ray"] = cluster
    return cluster


def _close(connection: object) -> None:
    global _opened  # noqa: PLW0603 - Ray's connection is process-wide too
    with lock:
        # A connection that the program has opened itself stays open.
        if connection is not None and connection is _opened:
            _opened = None
            ray.shutdown()


@contextlib.contextmanager
def _delaying_ctrl_c() -> Iterator[None]:
    """Keep Ctrl-C out of a request to a ``ray://`` address.

    A KeyboardInterrupt inside gRPC can leave its channel locked, and then no later request gets an answer.
    """
    with FirstInterruptDelayed() if ray.util.client.ray.is_connected() else contextlib.nullcontext():
        yield


@_delaying_ctrl_c()
def _put(value: object) -> object:
    return ray.put(value)


class _Graph:
    """The tasks of one graph.

    Each task returns an extra value as its completion marker. Waiting for the marker shows whether the task has
    finished or failed, without keeping its real results in memory.
    """

    def __init__(self) -> None:
        self.total = 0
        self.pending = list[ray.ObjectRef]()
        self.ends: dict[ray.ObjectRef, ray.ObjectRef] = {}


class RayCluster(Cluster):
    """A Ray cluster."""

    def __init__(self, address: str | None, connection: object) -> None:
        super().__init__(_close, connection)
        self.address = address
        self.is_ours = address == "local"
        self._session = _session()
        ray_objects.register()
        entry = f"{__name__}:run_task"

        # A nested function is pickled by value, so a worker without Coterie can load it and report the import error.
        def coterie(*args: object) -> object:
            return pkgutil.resolve_name(entry)(*args)

        self._function = ray.remote(coterie)
        self._variants: dict[tuple[str, int, str], Any] = {}
        # The last program, and its reference.
        self._stored: tuple[Program | None, object] = (None, None)

    @property
    def is_open(self) -> bool:
        return super().is_open and _session() is self._session

    @_delaying_ctrl_c()
    def _count(self) -> int:
        return int(ray.cluster_resources().get("CPU", 0))

    @property
    def memory(self) -> float:
        with self._translating(), _delaying_ctrl_c():
            return float(ray.cluster_resources().get("memory", math.inf)) / self.size

    def _remote(
        self,
        task: Task,
        program: object,
        pickled: Parcel,
        inputs: list[object],
        count: int,
        options: Mapping[str, object],
    ) -> list[ray.ObjectRef]:
        """Submit a task, and return `count` references: one for each value of `run_task`, or one for all."""
        variant = (task.name, count, repr(options))
        if variant not in self._variants:
            self._variants[variant] = self._function.options(name=task.name, num_returns=count, **options)
        # A worker unpickles arguments in order: the program first, and then the values that may need its modules.
        args = VERSIONS, program, pickled, *inputs
        references = self._variants[variant].remote(task.outputs, options.get("max_retries", 0), *args)
        return references if count > 1 else [references]

    def _send(self, program: Program | None) -> object:
        """Return what stands for the program among a task's arguments."""
        self.require_open()
        stored, reference = self._stored
        if stored is not program:
            reference = program and _put(program)
            self._stored = program, reference
        return reference

    def _start(
        self,
        sources: Sequence[Source],
        steps: Iterable[PickledTask],
        program: Program | None,
        options: Mapping[str, Any],
    ) -> list[Handle]:
        sent = self._send(program)
        graph = _Graph()
        results = dict[Task, list[object]]()
        options = _options(**options)

        def value(source: Source) -> object:
            if isinstance(source, Handle):
                return self.own(source)
            return results[source.task][source.position] if isinstance(source, Output) else results[source][0]

        wanted = {source for source in sources if type(source) is Task}
        try:
            for task, pickled, dependencies in steps:
                parcel = constant(task)
                if parcel is None or task in wanted:
                    inputs = list(map(value, dependencies))
                    count = 1 + (1 if task.outputs is None else task.outputs)
                    with _delaying_ctrl_c():
                        results[task] = self._remote(task, sent, pickled, inputs, count, options)
                        graph.pending.append(results[task][-1])
                else:
                    results[task] = [parcel if size_of(parcel) < _SMALL else _put(parcel)]
        except BaseException:
            self._cancel([Handle(self, None, graph)])
            raise
        graph.total = len(graph.pending)
        for source in sources:
            if not isinstance(source, Handle):
                graph.ends[value(source)] = results[source.task if isinstance(source, Output) else source][-1]
        return [one if isinstance(one, Handle) else Handle(self, value(one), graph) for one in sources]

    @_delaying_ctrl_c()
    def _poll(self, handles: Sequence[Handle]) -> bool:
        self.require_open()
        ends = list({handle.graph.ends[self.own(handle)] for handle in handles})
        try:
            markers = ray.get(ends, timeout=INTERVAL)
        except ray.exceptions.GetTimeoutError:
            # Check all finished tasks for exceptions. An exception does not reach a dependent task until all of that
            # task's other arguments exist.
            _check(_take_markers(handles))
            return False
        _check(markers)
        return True

    def _unfinished(self, graphs: list[_Graph]) -> int | None:
        return sum(len(graph.pending) for graph in graphs)

    def _cancel(self, handles: Sequence[Handle]) -> None:
        for graph in {handle.graph for handle in handles if handle.graph.pending}:
            # Ray aborts this process if a task is canceled just after it has delivered its results.
            with _delaying_ctrl_c():
                _, unfinished = ray.wait(graph.pending, num_returns=len(graph.pending), timeout=0)
            for end in reversed(unfinished):
                with _delaying_ctrl_c():
                    ray.cancel(end)

    @_delaying_ctrl_c()
    def _gather(self, references: list[object]) -> list[object]:
        values = list(ray.get(references))
        _check(values)
        return values

    def ask_for(self, pool: str, tasks: int) -> int:  # noqa: ARG002 - Ray's autoscaler counts the tasks that wait
        return 0 if self.is_ours else max(0, min(self.size, tasks - self.size))

    def submit(self, task: Task, program: Program | None, resources: Mapping[str, float]) -> Future[object]:
        sent = self._send(program)
        ((_, pickled, handles),) = calls([task])
        inputs = [self.own(handle) for handle in handles]  # type: ignore[arg-type]
        # Disable Ray's retries, because the pool retries tasks itself.
        references = self._remote(task, sent, pickled, inputs, 1, _options(resources) | {"max_retries": 0})
        result: Future[object] = Future()

        def arrived(future: Future[Any]) -> None:
            with contextlib.suppress(InvalidStateError):  # `result` was canceled
                try:
                    value, marker = future.result()
                    _check([marker])
                except Exception as error:  # noqa: BLE001 - it is the task's outcome
                    result.set_exception(error)
                else:
                    result.set_result(value)

        def ended(future: Future[object]) -> None:
            reference = references.pop()
            if future.cancelled():
                # `force=True` kills the worker, which stops the task even if it is running compiled code.
                ray.cancel(reference, force=True)

        references[0].future().add_done_callback(arrived)
        result.add_done_callback(ended)
        return result

    def translated(self, error: BaseException) -> BaseException:
        errors = ray.exceptions
        if (failure := failure_in(error)) is not None:
            return failure
        if isinstance(error, errors.RayTaskError):
            if isinstance(error.cause, (ImportError, AttributeError)):
                return unfit({f"{error.pid} on {error.ip}": f"no or another coterie ({error.cause})"})
            error = error.cause
        if isinstance(error, errors.TaskCancelledError):
            return CancelledError()
        died = (errors.WorkerCrashedError, errors.NodeDiedError, errors.OutOfMemoryError)
        if isinstance(error, (*died, errors.ObjectLostError)):
            advice = "" if isinstance(error, died) else f". {PERSIST_AGAIN}"
            return WorkerDiedError(
                f"a worker of the cluster died while it ran this task or held its data: {error}{advice}"
            )
        if isinstance(error, ConnectionError):
            return UnavailableError(f"the connection to the Ray cluster was lost: {error}. {PERSIST_AGAIN}")
        return error


class _Marker(NamedTuple):
    """The last value of a task. If the task or one of its inputs has failed, it also takes the place of the results."""

    failure: RuntimeError | None


def run_task(outputs: int | None, retries: int, *args: Any) -> object:
    """Run a task on a worker, and return its results and its marker.

    An exception is not raised, because Ray would log each reference to it that the program does not read.
    """
    ray_objects.register()
    count = 1 if outputs is None else outputs
    result: Any = None
    marker = next((one for one in args if isinstance(one, _Marker)), None)
    if marker is None:
        result, failure = _attempt(retries, *args)
        marker = _Marker(failure)
    if not count:
        return marker
    if marker.failure is not None:
        return (marker,) * (count + 1)
    return (result, marker) if outputs is None else (*result, marker)


def _attempt(retries: int, *args: Any) -> tuple[Any, RuntimeError | None]:
    """Return the result of `enter`, or its last exception."""
    while True:
        try:
            return enter(*args), None
        except RuntimeError as carrier:
            # Ray cancels a task with a KeyboardInterrupt.
            if not retries or isinstance(failure_in(carrier), KeyboardInterrupt):
                return None, carrier.with_traceback(None)
        retries -= 1


def _take_markers(handles: Sequence[Handle]) -> list[Any]:
    """Return the markers of the tasks that have ended since the last call."""
    markers = []
    for graph in {handle.graph for handle in handles if handle.graph.pending}:
        ended, graph.pending = ray.wait(graph.pending, num_returns=len(graph.pending), timeout=0)
        markers += ray.get(ended)
    return markers


def _check(values: Iterable[object]) -> None:
    """Raise the first failure that the markers among values report."""
    for marker in values:
        if isinstance(marker, _Marker) and marker.failure is not None:
            raise marker.failure


def _options(resources: Mapping[str, float] | None = None, retries: int = 0) -> dict[str, object]:
    """Return Ray's options for a task."""
    own = {"CPU": "num_cpus", "GPU": "num_gpus", "memory": "memory"}
    amounts = (resources or {}).items()
    options: dict[str, object] = {own[name]: amount for name, amount in amounts if name in own}
    options["resources"] = {name: amount for name, amount in amounts if name not in own}
    return options | ({"max_retries": retries} if retries else {})


def _session() -> object:
    """Return an object that stays the same as long as this process has the same connection."""
    if (connection := ray_objects.client_connection()) is not None:
        return connection
    return ray._private.worker.global_worker.node if ray.is_initialized() else None  # noqa: SLF001 - Ray has no public name for it
