"""Running a user's function once for each block, although Dask and the engine compute different parts of a request.

A *reader* is a part that computes all that it needs by itself: Dask's scheduler, a run of the engine, or a task that
starts one. `Survey` finds the functions and the layers of Dask that several readers need. The first reader that asks
`SharedWork` for one of their blocks computes it, and the others get a copy.
"""

from __future__ import annotations

import collections
import copy
import functools
import graphlib
import operator
import uuid
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from typing import Any, TypeVar

from coterie._base.borrowed import dask as borrowed_dask
from coterie._coterie import ArrayNode
from coterie._distributed import layers
from coterie._distributed.scope import default_client
from coterie.array._core import adapters
from coterie.array._core.base import Array
from coterie.array._core.calls import node
from coterie.array._core.expressions import (
    Block,
    BlockFunction,
    Call,
    Opaque,
    Region,
    flattened,
    functions_in,
    operations_of,
    with_replaced,
)
from coterie.array._core.nested import with_nested
from coterie.array._core.spilling import BlockStore
from coterie.array._core.unresolved import AwaitsBlocks, resolved_inputs, steps_of
from coterie.array._dask import schedulers
from coterie.array._dask.graphs import Chunks, Graph, Run
from coterie.array._dask.tasks import ArrayLayer

_T = TypeVar("_T")
_Tasks = dict[Hashable, object]


def of_request(arrays: Sequence[Array], others: Sequence[Any], room: float) -> SharedWork | None:
    """Return the shared work of a call of our own `compute`."""
    survey = Survey()
    survey.add_arrays(arrays)
    survey.add_collections(others)
    if (shared := survey.shared_work(room)) is not None:
        shared.has_owner = True
    return shared


def rebuilt(collection: Any, shared: adapters.SharedWork | None) -> Any:
    """Return one of Dask's collections that takes part in shared work. Data frames have no layers, and stay as they are."""
    if shared is None or not hasattr(type(collection), "__dask_layers__"):
        return collection
    rebuild, args = collection.__dask_postpersist__()
    return rebuild(shared.in_graph(collection), *args)


def functions_of(arrays: Sequence[Array]) -> list[BlockFunction]:
    """Return the functions that computing arrays calls."""
    nodes = [node(one) for array in with_nested(arrays) for one in resolved_inputs(array)]
    return functions_in(operations_of(*nodes))


class Survey:
    """The users' functions and the layers of Dask that the readers of one computation need."""

    def __init__(self) -> None:
        #: The number of readers of each function, and of each step that calls one.
        self.readers = collections.Counter[Hashable]()
        self.layers: dict[str, Any] = {}
        self.dependencies: dict[str, set[str]] = {}
        #: Those of `layers` that compute our arrays.
        self.members: dict[str, ArrayLayer] = {}
        # For each reader of Dask's tasks, the layers whose results it reads.
        self._entries: list[Collection[str]] = []

    def add_arrays(self, arrays: Sequence[Array]) -> None:
        """Add the readers for one request of the engine."""
        steps = {step for array in with_nested(arrays) for step in steps_of(array)}
        opaque = {one for one in functions_of(arrays) if isinstance(one, Opaque)}
        chunks = {one for one in opaque if isinstance(one, Chunks)}
        self.readers.update([*(opaque - chunks), *(one for one in steps if isinstance(one, AwaitsBlocks))])
        inputs: list[Any] = [*chunks, *(argument for one in opaque for argument in one.delayed)]
        self.add_collections([one.collection for one in inputs if one.collection is not None])
        # Dask's scheduler computes the inputs of unknown size, apart from the others.
        unresolved: list[Any] = [one for one in steps if isinstance(one, adapters.DaskInput)]
        self.add_collections([one.collection for one in unresolved])

    def add_member(self, member: ArrayLayer) -> None:
        """Add the readers for the tasks of one of our layers."""
        for _ in range(2 if member.splits_blocks else 1):
            self.add_arrays(member.arrays)

    def add_collections(self, inputs: Sequence[Any]) -> None:
        """Add one reader of Dask's collections."""
        # Only a cluster can run tasks that need its futures, and it runs each key once.
        inputs = [one for one in inputs if default_client() is None or not layers.needs_futures(one)]
        self.add_reader([name for one in inputs for name in one.__dask_layers__()])
        for graph in map(borrowed_dask.layered_graph, inputs):
            new = {name: layer for name, layer in graph.layers.items() if name not in self.layers}
            self.layers |= new
            for name, layer in new.items():
                self.dependencies[name] = graph.dependencies[name]
                if isinstance(member := borrowed_dask.mapping_of(layer), ArrayLayer):
                    self.members[name] = member
                    self.add_member(member)

    def add_reader(self, entries: Collection[str]) -> None:
        """Add one reader of these layers."""
        self._entries.append(entries)

    def tasks_of_dask(self) -> _Tasks:
        """Return the tasks of Dask's own layers."""
        own = (layer for name, layer in self.layers.items() if name not in self.members)
        return {key: task for layer in own for key, task in layer.items()}

    def shared_work(self, room: float) -> SharedWork | None:
        """Return the work that several readers need, which may keep `room` bytes in memory; None if there is none."""
        functions = {one for one, count in self.readers.items() if count > 1}
        kept = self._layers_to_keep() if sum(map(bool, self._entries)) > 1 else set()
        return SharedWork(self, functions, kept, room) if functions or kept else None

    def _layers_to_keep(self) -> set[str]:
        """Return the layers in which the needs of several readers meet. Each becomes the only reader of its inputs."""
        readers: dict[str, set[object]] = collections.defaultdict(set)
        for reader, entries in enumerate(self._entries):
            for name in entries:
                readers[name].add(reader)
        for name in reversed([*graphlib.TopologicalSorter(self.dependencies).static_order()]):
            for source in self.dependencies.get(name, ()):
                readers[source] |= {name} if len(readers[name]) > 1 else readers[name]
        return {name for name in self.layers if len(readers[name]) > 1}


class SharedWork:
    """Implements `adapters.SharedWork`, which describes the methods."""

    def __init__(self, survey: Survey, functions: set[Hashable], kept: set[str], room: float) -> None:
        self._survey = survey
        self._functions = functions
        self._kept = kept
        self._room = room
        #: Whether a request will call `clear`. Otherwise, the first scheduler that runs one of the tasks does.
        self.has_owner = False
        self._store = BlockStore(room)

    def clear(self) -> None:
        self._store = BlockStore(self._room)
        self.has_owner = False

    def once(self, step: Hashable, compute: Callable[[], _T]) -> _T:
        if step not in self._functions:
            return compute()
        # Two results must not share memory.
        return tuple(map(copy.copy, self._store.get(step, compute)))  # type: ignore[return-value]

    def in_nodes(self, nodes: list[ArrayNode]) -> list[ArrayNode]:
        operations, results = flattened(nodes)
        calls = {
            slot: one._replace(function=self._stored(one.function))
            for slot, one in enumerate(operations)
            if isinstance(one, Call) and one.function in self._functions
        }
        return with_replaced(operations, results, calls)

    def _stored(self, function: BlockFunction) -> BlockFunction:
        def call(block: Block, region: Region, blocks: Any) -> Any:
            return self._store.get((function, block), lambda: function(block, region, blocks))

        stored = copy.copy(function)
        stored.call = call
        stored.stays_here = True
        return stored

    def in_graph(self, collection: Any) -> Any:
        names = collection.__dask_layers__()
        return self._graph(names) if self._survey.layers.keys() >= {*names} else collection.dask

    def in_tasks(self, tasks: Mapping[Hashable, object], entries: Iterable[str] = ()) -> _Tasks:
        """Return the local tasks of our layers as part of this work, and tasks that read the layers `entries`."""
        reads = {key: task for name in entries for key, task in self._reads(name).items()}
        # Only the tasks without arguments compute arrays. The others cut their results into chunks.
        return reads | {
            key: (_TaskHere(self, task[0]),) if type(task) is tuple and len(task) == 1 else task
            for key, task in tasks.items()
        }

    def _graph(self, names: Iterable[str], computed: str | None = None) -> Any:
        """Return the graph of some layers. It reads the kept layers from the store, except the one that it computes."""
        from dask.highlevelgraph import HighLevelGraph

        own: dict[str, Any] = {}
        dependencies: dict[str, set[str]] = {}
        waiting = list(names)
        while waiting:
            if (name := waiting.pop()) in own:
                continue
            is_read = name in self._kept and name != computed
            own[name] = self._reads(name) if is_read else self._layer(name)
            dependencies[name] = set() if is_read else self._survey.dependencies[name]
            waiting += dependencies[name]
        return HighLevelGraph(own, dependencies)

    def _layer(self, name: str) -> Any:
        member = self._survey.members.get(name)
        return self._survey.layers[name] if member is None else self.in_tasks(member)

    def _reads(self, name: str) -> _Tasks:
        keys = self._survey.layers[name].get_output_keys()
        return {key: (_TaskHere(self, functools.partial(self._result, name, key)),) for key in keys}

    def _result(self, name: str, key: Hashable) -> object:
        def start() -> Run:
            # A layer may also have tasks for intermediate results, which nobody reads.
            keys = list(self._survey.layers[name].get_output_keys())
            outputs = [one for one in keys if (one[0] if type(one) is tuple else one) == name]
            return Run(Graph([self._graph([name], name)], outputs if key in outputs else keys))

        return self._store.get((name, key), lambda: self._store.get(name, start).get(key))


class _TaskHere:
    """A Dask task that takes part in shared work, and so runs in this process."""

    def __init__(self, shared: SharedWork, function: Callable[[], object]) -> None:
        self._shared = shared
        self._function = function

    def __call__(self) -> object:
        shared = self._shared
        if not shared.has_owner:
            shared.has_owner = True
            schedulers.at_end(shared.clear)
        token = schedulers.shared_work.set(shared)
        try:
            return self._function()
        finally:
            schedulers.shared_work.reset(token)

    def __dask_tokenize__(self) -> str:
        return uuid.uuid4().hex

    def __reduce__(self) -> tuple[object, ...]:
        return functools.partial, (operator.getitem, [self()], 0)
