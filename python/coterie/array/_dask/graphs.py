"""Running Dask's task graphs as inputs of the engine. A task that several inputs need runs once in a computation."""

from __future__ import annotations

import collections
import functools
import itertools
import math
import threading
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any, TypeGuard

import numpy as np

from coterie._base.borrowed import dask as borrowed_dask
from coterie._base.system import at_fork
from coterie._coterie import ArrayNode
from coterie._distributed.dask_graphs import in_order, keys_of as keys_of  # noqa: PLC0414 - `inputs` uses it too
from coterie.array._core.adapters import DaskInput, SharedWork
from coterie.array._core.context import current_context
from coterie.array._core.expressions import (
    Block,
    BlockFunction,
    Call,
    Opaque,
    Operation,
    View,
    flattened,
    functions_in,
    inputs_of,
    with_replaced,
)
from coterie.array._core.threads import inside
from coterie.array._core.types import NDArray
from coterie.array._sources.portable import Portable


class Chunks(Opaque, DaskInput):
    """Gives the engine the chunks of a Dask array, or the value of a delayed object as a single chunk."""

    def __init__(self, collection: Any, convert: Callable[[object, Block], NDArray]) -> None:
        self.collection = collection
        self.convert = convert
        #: The computation that this copy of the function belongs to. Without one, each chunk is computed on its own.
        self.run: Run | None = None
        #: The `distributed.Client` that computes the chunks for a computation in this process, while it is open.
        self.client: Any = None

    def __reduce__(self) -> tuple[object, ...]:
        return Chunks, (Portable(self.collection), self.convert)

    def bound(self, run: Run) -> Chunks:
        """Return a copy that takes its chunks from a computation in this process."""
        function = Chunks(self.collection, self.convert)
        function.run = run
        function.stays_here = True
        return function

    def key(self, block: Block) -> Hashable:
        """Return the key of a block's task."""
        source = self.collection
        key: Hashable = source.key if hasattr(type(source), "key") else (source.name, *block[: source.ndim])
        return key

    def call(self, block: Block, *_: object) -> NDArray:
        """Return a chunk."""
        key = self.key(block)
        run = self.run if self.run and self.run.has(key) else Run(Graph([self.collection.dask], [key]))
        # The other CPUs are busy with other chunks, so a computation inside a task uses only this thread.
        with inside(deep=True):
            return self.convert(run.get(key), block)


def _forget_clients() -> None:
    for function in DaskInput.instances:
        if isinstance(function, Chunks):
            function.client = None


# A forked child would wait forever for a client, whose thread exists only in the parent.
at_fork(after_in_child=_forget_clients)


class Argument(DaskInput):
    """A delayed object among the arguments of a user's function."""

    def __init__(self, collection: Any) -> None:
        self.collection = collection

    def __getstate__(self) -> dict[str, object]:
        return {"collection": None, "value": self.value}

    @functools.cached_property
    def value(self) -> object:
        """The computed object. Each computation sets it anew."""
        return self.collection.compute()


def layers_of(function: BlockFunction) -> list[Hashable]:
    """Return the names of the layers of Dask's tasks that a function needs."""
    inputs = [function] if isinstance(function, Chunks) else function.delayed
    graphs = [one.collection.dask for one in inputs if one.collection is not None]
    return [name for graph in graphs for name in getattr(graph, "layers", graph)]


def graphs_of(collections: Iterable[Any], shared: SharedWork | None) -> list[Any]:
    """Return the graphs of Dask's collections, as a computation runs them."""
    return [one.dask if shared is None else shared.in_graph(one) for one in collections]


def merged(inputs: Iterable[Any], keys: list[Hashable]) -> Any:
    """Return one graph that computes these keys of several graphs."""
    import dask.array
    import dask.highlevelgraph as graphs

    graph = graphs.HighLevelGraph.merge(*inputs)
    # Dask takes quadratic time for many layers, and each delayed object has one.
    if all(isinstance(layer, graphs.MaterializedLayer) for layer in graph.layers.values()):
        graph = dict(graph)
    # Optimize all graphs as one. Separately, a shared task would be fused into each of its users.
    return dask.array.Array.__dask_optimize__(graph, keys)


class Graph:
    """The tasks that some keys need, and how often the result of each is used."""

    def __init__(self, inputs: Iterable[Any], keys: list[Hashable]) -> None:
        specs = borrowed_dask.task_spec()
        self.tasks: Mapping[Hashable, Any] = borrowed_dask.as_tasks(dict(merged(inputs, keys)))
        self._keys = keys
        needed = (key for task in self.tasks.values() for key in task.dependencies)
        self.uses = collections.Counter(itertools.chain(keys, needed))
        shared = (self.tasks.get(key) for key, count in self.uses.items() if count > 1)
        self.has_shared_tasks = not all(isinstance(task, specs.DataNode) for task in shared)

    def run_on(self, client: Any) -> None:
        """Run the tasks on a Dask cluster, and replace them by tasks that fetch the results."""
        futures = client.get(dict(self.tasks), self._keys, sync=False)
        try:
            import distributed

            # Wait on this thread, where Ctrl-C arrives.
            for future in distributed.as_completed(futures, loop=client.loop):
                if future.status != "finished":
                    future.result()
        except BaseException:
            for future in futures:  # the traceback would keep them
                future.release()
            raise
        task = borrowed_dask.task_spec().Task
        self.tasks = {key: task(key, future.result) for key, future in zip(self._keys, futures, strict=True)}
        self.uses = collections.Counter(self._keys)


class Run:
    """One computation of a graph, by whichever threads ask for its keys. A result is kept until its last use."""

    def __init__(self, graph: Graph) -> None:
        self._graph = graph
        self._changed = threading.Condition()
        self._started: set[Hashable] = set()
        self._finished: set[Hashable] = set()
        self._results: dict[Hashable, object] = {}
        self._used: collections.Counter[Hashable] = collections.Counter()
        self._error: BaseException | None = None
        # The engine's threads do not inherit the caller's settings.
        self._errstate: dict[str, Any] = {
            kind: mode for kind, mode in np.geterr().items() if mode in ("raise", "ignore")
        }

    def has(self, key: Hashable) -> bool:
        """Whether a task is part of this computation."""
        return key in self._graph.uses

    def get(self, key: Hashable) -> object:
        """Return the result of a task."""
        # First run what needs no waiting, so that threads which need the same tasks divide them.
        blocked = [one for one in in_order(self._graph.tasks, [key], self._finished) if not self._try(one)]
        for one in blocked:
            self._try(one)
            with self._changed:
                while one not in self._finished:
                    if self._error is not None:
                        raise self._error
                    self._changed.wait()
        with self._changed:
            if key in self._results:
                return self._take(key)
        return Run(self._graph).get(key)  # the engine asks for a chunk again after its last use

    def remaining(self) -> dict[Hashable, Any]:
        """Return the graph's tasks, with the results that exist already in place of theirs."""
        known = borrowed_dask.task_spec().DataNode
        return {**self._graph.tasks, **{key: known(key, value) for key, value in self._results.items()}}

    def _try(self, key: Hashable) -> bool:
        """Run a task, unless another thread has started it or an input is missing; return whether it has finished."""
        task = self._graph.tasks[key]
        with self._changed:
            if key in self._started or not self._finished.issuperset(task.dependencies):
                return key in self._finished
            self._started.add(key)
            inputs = {one: self._take(one) for one in task.dependencies}
        try:
            with np.errstate(**self._errstate):
                self._results[key] = task(inputs)
            self._finished.add(key)
        except BaseException as error:
            self._error = error
            raise
        finally:
            with self._changed:
                self._changed.notify_all()
        return True

    def _take(self, key: Hashable) -> object:
        self._used[key] += 1
        return self._results[key] if self._used[key] < self._graph.uses[key] else self._results.pop(key)


def reads_chunks(operation: Operation) -> TypeGuard[Call]:
    """Whether an operation is an input from Dask."""
    return isinstance(operation, Call) and isinstance(operation.function, Chunks)


def _first_slots(operations: Sequence[Operation]) -> dict[int, int]:
    """Map the slot of each input from Dask to the first slot that reads the same chunks."""
    firsts: dict[Hashable, int] = {}
    return {
        slot: firsts.setdefault((one.function.key((0,) * len(one.shape)), one.dtype, *one.shape), slot)
        for slot, one in enumerate(operations)
        if isinstance(one, Call) and isinstance(one.function, Chunks)
    }


def _viewed_blocks(view: View, cuts: list[list[int]]) -> Iterable[Block]:
    """Return the blocks of an input that a view of it may read."""
    numbers = []
    for axis, bounds in zip(view.axes, cuts, strict=True):
        if isinstance(axis, int):
            indices: Any = [axis]
        else:
            indices = axis[1] if len(axis) == 2 else axis[1] + axis[2] * np.arange(view.shape[axis[0]])
        numbers.append((np.unique(np.searchsorted(bounds, indices, "right")) - 1).tolist())
    return itertools.product(*numbers)


def graph_of(
    operations: Sequence[Operation], results: Sequence[int], shared: SharedWork | None = None
) -> Graph | None:
    """Return the graph of all inputs from Dask that expressions have; None if they have none."""
    firsts = _first_slots(operations)
    users: dict[int, list[Operation | None]] = {first: [] for first in firsts.values()}
    uses = [(slot, one) for one in operations for slot in inputs_of(one)]
    for slot, user in (*uses, *((slot, None) for slot in results)):
        if slot in firsts:
            users[firsts[slot]].append(user)
    inputs = [one.collection for one in _arguments(operations)]
    keys = [one.key for one in inputs]
    for slot, own in users.items():
        call: Any = operations[slot]
        inputs.append(call.function.collection)
        # Leave out the chunks that no selection needs. A large input may have millions.
        views = [one for one in own if isinstance(one, View) and math.prod(one.shape) < math.prod(call.shape)]
        if len(views) < len(own):
            keys += keys_of(inputs[-1])
        else:
            keys += {call.function.key(block) for one in views for block in _viewed_blocks(one, call.cuts)}
    return Graph(graphs_of(inputs, shared), keys) if inputs else None


def _arguments(operations: Sequence[Operation]) -> list[Argument]:
    return [
        one for function in functions_in(operations) for one in function.delayed if one.collection is not None
    ]


def client_of(operations: Sequence[Operation]) -> Any:
    """Return the open client that computes the inputs from Dask, if there is one."""
    clients = (one.client for one in functions_in(operations) if isinstance(one, Chunks))
    return next((client for client in clients if client is not None and client.status == "running"), None)


def prepare(nodes: Sequence[ArrayNode], engine: Any = None) -> list[ArrayNode]:
    """Return expressions whose inputs from Dask belong to one new computation, which runs on `engine` or here."""
    operations, results = flattened(nodes)
    shared = current_context().shared
    if (graph := graph_of(operations, results, shared)) is None:
        return list(nodes)
    if shared is not None:
        engine = None  # only this process has the shared results
    elif engine is None and (client := client_of(operations)) is not None:
        graph.run_on(client)
    run = Run(graph)
    for argument in _arguments(operations):
        argument.value = run.get(argument.collection.key)
    firsts = _first_slots(operations)
    # The engine keeps the chunks of one input within its memory limit, so let it see that inputs are the same.
    bound: dict[int, Operation] = {}
    for slot, first in firsts.items():
        call: Any = operations[slot]
        same = View(first, call.shape, [(axis, 0, 1) for axis in range(len(call.shape))])
        if slot != first:
            bound[slot] = same
        elif engine is None:
            bound[slot] = call._replace(function=call.function.bound(run))
    # Otherwise workers compute each chunk on its own, which is right only if the chunks share no task.
    if engine is not None and graph.has_shared_tasks:
        from coterie.array._distributed.running import dask_sources  # it loads the pool

        bound |= dask_sources({slot: operations[slot] for slot in firsts.values()}, run.remaining(), engine)
    return with_replaced(operations, results, bound)
