"""Exchange with Dask.

To Dask, and to libraries written for it, a Coterie array looks like a Dask array with a task for each chunk. Functions
of those libraries build Dask graphs on these tasks, whereas the array's own methods stay in this package.
"""

from __future__ import annotations

import collections
import functools
import math
import operator
import pickle
import sys
import threading
import types
import uuid
import weakref
from collections.abc import Callable, Hashable, Mapping, Sequence
from importlib import import_module
from itertools import pairwise
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from coterie._base.borrowed import dask as borrowed_dask, dask_dataframe
from coterie._engine import layers
from coterie._engine.scope import default_client, has_default_client, is_future, is_instance
from coterie.array._core import calls, chunking, dask_graphs, foreign, running
from coterie.array._core.base import Array, is_same, is_unresolved, state_of
from coterie.array._core.expressions import Block, Call, Fold, Operation, Scan, flattened, operations_of
from coterie.array._core.homes import Persisted
from coterie.array._core.masks import is_masked, parts_of
from coterie.array._core.resolver import boxed
from coterie.array._core.sources import MisdeclaredError
from coterie.array._core.threads import inside, this_thread
from coterie.array._core.types import DTypeLike, NDArray
from coterie.array._routines import creation
from coterie.array._routines.blocks import blockwise, call_blocks, promised
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from distributed import Future

    from coterie._engine.graph import Task

__all__ = ["PerformanceWarning", "array_expr_enabled", "atop", "from_dask", "from_delayed"]

atop = blockwise  # its old name

# The name prefix of a task that computes a whole array. Other tasks then slice that array into chunks.
_WHOLE = "coterie-whole-"
# The arrays that `token` has named most recently. An equal array reuses the name of one of these.
_named: collections.deque[weakref.ref[Array]] = collections.deque(maxlen=64)


class PerformanceWarning(Warning):
    """Dask's warning of many chunks, for programs that filter it. Coterie never issues it.

    >>> import warnings
    >>> warnings.simplefilter("ignore", da.PerformanceWarning)
    """


def array_expr_enabled() -> bool:
    """Tell whether dask.array's own expressions are in use: never, as this package has its own.

    >>> da.array_expr_enabled()
    False
    """
    return False


def from_dask(x: Any) -> Array:
    """Return an array that reads its chunks from an array of Dask, when they are needed.

    Other functions take Dask's arrays, too. A task that several chunks need runs once in each computation.

    Dask first computes some inputs whole, in memory, and they share no tasks with the others: those with unknown
    lengths, as in data frames, with Python objects, or with strings without a width.
    ``frame.to_dask_array(lengths=True)`` streams instead.

    After a shuffle, as in `merge`, all columns of a data frame are shuffled in memory by Dask's ``"tasks"`` method,
    so that each selection of columns has its rows in the same order. Arrays from `values` or `to_dask_array` are
    shuffled separately; estimators warn if those shuffles differ in their methods or numbers of partitions.

    >>> import dask.array
    >>> da.from_dask(dask.array.ones((4, 4), chunks=2)).sum().compute()
    np.float64(16.0)
    """
    # Our arrays also pass for Dask arrays.
    return x.copy() if isinstance(x, Array) else foreign.from_dask(x, backs_up=False)


def from_delayed(
    value: Any,
    shape: Sequence[Any],
    dtype: DTypeLike | None = None,
    meta: Any = None,
    name: object = None,  # noqa: ARG001 - dask's parameter
) -> Array:
    """Return an array of a single chunk, which a delayed object of Dask computes. Unknown lengths are nan.

    With a future of a `distributed.Client`, the array counts as persisted on that cluster.

    A task that several such arrays need runs once when they are computed together. `from_dask` lists the exceptions.

    >>> import dask, numpy as np
    >>> da.from_delayed(dask.delayed(np.ones)(5), (5,), float).sum().compute()
    np.float64(5.0)
    """
    if dtype is None and meta is None:
        raise ValueError("from_delayed() needs the argument dtype=, as the object is not computed yet")
    kind = np.dtype(meta.dtype if dtype is None else dtype)
    value = layers.started(value)
    chunks = tuple((length,) for length in shape)
    is_graph = hasattr(value, "dask") and hasattr(value, "key")
    if isinstance(meta, np.ma.MaskedArray):
        if is_graph:
            return from_dask(import_module("dask.array").from_delayed(value, tuple(shape), kind, meta))
    elif is_graph:
        return foreign.from_graph(value, chunks, kind, "from_delayed")
    elif (held := foreign.from_futures([value], chunks, kind)) is not None:
        return held

    def call(_block: Block, _blocks: list[NDArray], /) -> object:
        return value.compute() if hasattr(value, "compute") else value.result()

    return call_blocks(call, "from_delayed", [], range(len(shape)), chunks, promised(kind, [meta]))


def to_delayed(x: Array, optimize_graph: bool = True) -> NDArray:  # noqa: ARG001 - dask's parameter
    """Return a delayed object of Dask for each chunk, in an array of objects.

    If chunks share work, as in ``x - x.mean()``, one task computes them all, using a temporary file if they are large.
    """
    from dask.delayed import Delayed  # noqa: PLC0415 - only this function needs it

    objects = np.empty(x.numblocks, object)
    graph = tasks(x)
    for block in np.ndindex(x.numblocks):
        objects[block] = Delayed((token(x), *block), graph, layer=token(x))  # type: ignore[no-untyped-call]
    return objects


def _shares_work(x: Array) -> bool:
    """Whether several chunks need one reduction, one cumulative sum, or one call on whole arrays."""
    if (node := state_of(x).node) is None:
        masked = parts_of(x)
        return masked is None or _shares_work(masked.data) or _shares_work(masked.mask)
    operations, results = flattened([node])
    graph = dask_graphs.graph_of(operations, results)
    return bool(graph and graph.has_shared_tasks) or any(_is_shared(one, x.ndim) for one in operations)


def _is_shared(operation: Operation, ndim: int) -> bool:
    if isinstance(operation, Fold):
        # A result with fewer axes than the final array is broadcast, so several chunks depend on it.
        return operation.reduced.count(False) < ndim
    if isinstance(operation, Call) and not operation.is_elastic:
        is_large = any(spans for _, spans in operation.inputs)
        return is_large and all(len(cuts) == 2 for cuts in operation.cuts)
    return isinstance(operation, Scan)


def to_dask_array(x: Array) -> Any:
    """Return an array of Dask with the same chunks, each of which is a task.

    If chunks share work, as in ``x - x.mean()``, one task computes them all, using a temporary file if they are large.
    The same holds for Python objects, and for chunks that cut across those of a file, as after `rechunk` or
    `map_overlap`. An array of unknown length becomes one chunk. With shifted views, each task reads the stored chunks
    that it needs.
    """
    if math.isnan(x.size) or not _is_with_default_client(x):
        reason = "Dask takes over this operation, as for flox and xarray.map_blocks, and reads its input here"
        running.warn_of_pull([x], reason, {})
    if math.isnan(x.size):
        value = import_module("dask").delayed(x.copy().compute)()
        return import_module("dask.array").from_delayed(value, x.shape, meta=_meta(x))
    return _of_tasks(x)


def _meta(x: Array) -> NDArray:
    return (np.ma if is_masked(x) else np).empty((0,) * x.ndim, x.dtype)


def _of_tasks(x: Array) -> object:
    return import_module("dask.array").Array(tasks(x), token(x), x.chunks, meta=_meta(x))


def to_dask_dataframe(x: Array, columns: object = None, index: object = None, meta: object = None) -> Any:
    """Return a DataFrame or a Series of Dask, as the method of its arrays does."""
    return x.to_dask_array().to_dask_dataframe(columns, index, meta)


# ── Dask's interface for collections: the methods `__dask_…__` of arrays ─────────────────────────────────────────────


def apparent_class(x: Array) -> type:
    """Return the class that `x.__class__` reports.

    Dask and its libraries recognize a chunked array by ``isinstance(x, dask.array.Array)``.
    """
    theirs = borrowed_dask.array_class()
    if theirs is None:  # no caller can test for Dask's class before it is loaded
        return type(x)
    # Report the real class to Dask's conversion functions, which would otherwise refuse the array or return it
    # unconverted.
    if borrowed_dask.is_converting(sys._getframe().f_back):  # noqa: SLF001 - documented by Python
        return type(x)
    return _joint_class(cast("Hashable", type(x)), cast("Hashable", theirs))


@functools.cache
def _joint_class(ours: type, theirs: type) -> type:
    members = {"__module__": ours.__module__, "__new__": lambda _, *args, **kwargs: ours(*args, **kwargs)}
    return type(ours.__name__, (ours, theirs), members)


class _DataFrames:
    """Tells `dask.dataframe`, once it is imported, that our arrays hold NumPy's."""

    def find_spec(self, *_: object) -> None:
        """Find no module. Python calls this for each import, also for those that follow Dask's dispatch module."""
        dask_dataframe.register_array_class(Array, _meta)


sys.meta_path.insert(0, _data_frames := _DataFrames())
_data_frames.find_spec()


class _Tasks(layers.Layer):
    """A task for each chunk of an array."""

    def __init__(self, x: Array) -> None:
        # Copy `x`, so that a later assignment to it does not change the tasks.
        self._name = token(x)
        self.array = x.copy()
        state_of(self.array).token = self._name
        state_of(self.array).origin = state_of(x).origin

    @functools.cached_property
    def is_shared(self) -> bool:
        """Whether the chunks are cut from the result of one task, because each would repeat the work of others."""
        x = self.array
        return x.npartitions > 1 and (x.dtype.hasobject or _shares_work(x) or _shares_reads(x))

    def local(self) -> dict[Hashable, object]:
        x = self.array
        whole = _WHOLE + self._name
        tasks: dict[Hashable, object] = {one.key: one for home in _persisted([x]) for one in _futures(home)}
        if _is_with_default_client(x) and (planned := _chunk_tasks([x])) is not None:
            return tasks | dict(import_module("coterie._engine.dask").standalone(planned))
        if x.npartitions == 1:
            return tasks | {(self._name, *(0,) * x.ndim): (_Task(x),)}
        cuts = [chunking.cuts(parts) for parts in x.chunks]
        blocks = np.ndindex(x.numblocks)
        if not self.is_shared:
            return tasks | {(self._name, *block): (_Task(x, _part(cuts, block)),) for block in blocks}
        tasks[whole] = (_Task(x),)
        return tasks | {(self._name, *block): (functools.partial(_cut, block), whole) for block in blocks}

    def remote(self) -> Mapping[Hashable, Task] | str:
        node = state_of(self.array).node
        return "" if node is not None and node.is_memory else planned([self.array])


def planned(arrays: Sequence[Array], *, may_write: bool = False) -> Mapping[Hashable, Task] | str:
    """Return the tasks of arrays for Dask's workers, or the reason why this process has to compute them."""
    is_on_dask = [is_instance(home.engine, "coterie._engine.dask.DaskCluster") for home in _persisted(arrays)]
    if all(is_on_dask) and (tasks := _chunk_tasks(arrays, may_write=may_write)) is not None:
        return tasks
    reason = "Dask's client cannot send this array to its workers"
    if any(is_on_dask):  # this process cannot fetch the elements while the client sends a graph
        raise ConfigError(f"{reason}: compute it with its own method, which runs on their cluster")
    return f"{reason}, so this process computes it"


def _chunk_tasks(arrays: Sequence[Array], *, may_write: bool = False) -> dict[Hashable, Task] | None:
    from coterie.array._core.cluster import running as cluster  # noqa: PLC0415 - it loads the pool

    if is_unresolved(list(arrays)):
        return None
    layouts = [(token(array), array.chunks, array.dtype) for array in arrays]
    return cluster.chunk_tasks(list(map(calls.node, arrays)), layouts, may_write=may_write)


def _persisted(arrays: Sequence[Array]) -> list[Persisted]:
    """Return the inputs of arrays that are persisted on a cluster."""
    return [home for home in running.homes_of(arrays) if isinstance(home, Persisted)]


def _futures(home: Persisted) -> Sequence[Future]:
    """Return the futures that hold a persisted input. Dask's client waits for them, and keeps them when publishing."""
    references: list[Any] = [getattr(piece, "reference", None) for piece in home.pieces.values()]
    return home.futures or [one for one in references if is_future(one) and one.client is default_client()]


def stand_in(x: Array) -> object:
    """Return a Dask array to pickle in place of `x`, or None if no stand-in is needed.

    xarray puts its arrays into Dask's graph beside their tasks, so Dask's client pickles `x` when it sends the graph.
    If that cluster holds inputs of `x`, pickling `x` itself would fetch them, which is not possible at that moment.
    """
    return _of_tasks(x) if any(home.engine.is_submitting() for home in _persisted([x])) else None


def _is_with_default_client(x: Array) -> bool:
    """Whether an array has persisted inputs, all of which are on the cluster of Dask's default client."""
    addresses = {home.engine.address for home in _persisted([x])}
    return len(addresses) == 1 and has_default_client(*addresses)


class _Task:
    """A Dask task that computes either a part of an array or the whole array.

    For a whole array of several chunks, the task also returns the chunk boundaries.
    """

    def __init__(self, x: Array, part: tuple[slice, ...] | None = None) -> None:
        self._x = x
        self._part = part

    def __call__(self) -> object:
        # When computing one part, use no extra threads, because Dask's other threads compute the other parts. Use
        # none on the main thread either: Dask runs a task there only if the user chose a single-threaded scheduler.
        is_alone = self._part is not None or threading.current_thread() is threading.main_thread()
        with inside(deep=is_alone or this_thread.deep):
            try:
                return self._computed()
            except MisdeclaredError as error:
                origin = state_of(self._x).origin
                if origin is None or not error.is_masked:
                    raise
                return _Task(origin.masked.rechunk(self._x.chunks), self._part)()

    def _computed(self) -> object:
        x = self._x if self._part is None else self._x[self._part]
        if self._part is None and x.npartitions > 1:
            with inside(spills=True):
                known = x.copy().compute_chunk_sizes() if math.isnan(x.size) else x
                return known.compute(), [*map(chunking.cuts, chunking.with_counts(known.chunks, x.numblocks))]
        elements = x.compute()
        if elements is np.ma.masked:  # this constant does not carry the dtype
            return np.ma.masked_all((), x.dtype)
        return np.asanyarray(elements) if x.ndim or not x.dtype.hasobject else boxed(elements)

    def __dask_tokenize__(self) -> object:
        return token(self._x), self._part

    def __reduce__(self) -> tuple[object, ...]:
        from coterie.array._io import pickling  # noqa: PLC0415 - it loads the pool

        # Send the expression if a worker can compute it. Otherwise compute the elements here, and send those.
        x = self._x if self._part is None else self._x[self._part]
        if default_client() is not None and (expression := pickling.expression(x)) is not None:
            return functools.partial, (_computed_there, expression, self._part is not None)
        return functools.partial, (operator.getitem, [self._computed()], 0)


def _computed_there(expression: bytes, is_part: bool) -> object:
    x = pickle.loads(expression)  # noqa: S301 - from the worker's client
    return _Task(x, () if is_part else None)()


def _part(cuts: list[list[int]], block: tuple[int, ...]) -> tuple[slice, ...]:
    return tuple(slice(*cut[at : at + 2]) for cut, at in zip(cuts, block, strict=True))


def _cut(block: tuple[int, ...], whole: tuple[NDArray, list[list[int]]]) -> NDArray:
    elements, cuts = whole
    return elements[_part(cuts, block)].copy()  # a copy, because a later task may modify its chunk


def _shares_reads(x: Array) -> bool:
    """Whether an array's chunks overlap or split its input chunks, so that those would be read more than twice."""
    if (node := state_of(x).node) is None or (grid := node.grid()) is None:
        return False
    inputs = (pair for one in operations_of(node) if isinstance(one, Call) for pair in one.inputs)
    spans = (span for _, own in inputs for span in own)
    neighbors = (pair for span in spans if isinstance(span, tuple) for pair in pairwise(span[1]))
    if any(start < start2 < end or start2 < end < end2 for (start, end), (start2, end2) in neighbors):
        return True
    pieces = [len({*cuts, *chunking.cuts(parts)}) - 1 for cuts, parts in zip(grid, x.chunks, strict=True)]
    return math.prod(pieces) > 2 * math.prod(len(cuts) - 1 for cuts in grid)


def tasks(x: Array) -> Any:
    """Return the graph of the tasks that compute the chunks."""
    return _Tasks(x).graph(token(x))


def token(x: Array) -> str:
    """Return a name for an array. An array that was built in the same way as a recently named one gets the same name.

    xarray compares the names of lazy coordinates in each operation, and computes their elements if these differ.
    """
    state = state_of(x)
    if state.token is None:
        recent = [other for reference in _named.copy() if (other := reference()) is not None]
        same = (one for one in recent if is_same(one, x) and (one.chunks, one.dtype) == (x.chunks, x.dtype))
        tokens = filter(None, (state_of(one).token for one in same))
        state.token = next(tokens, None) or f"coterie-{uuid.uuid4()}"
        _named.append(weakref.ref(x))
    return state.token


def keys(x: Array, *block: int) -> list[Any]:
    """Return the names of the chunks' tasks, in a list for each axis."""
    if len(block) + 1 < x.ndim:
        return [keys(x, *block, at) for at in range(len(x.chunks[len(block)]))]
    return [(token(x), *block, at) for at in range(len(x.chunks[-1]))] if x.ndim else [(token(x),)]


def layer_names(x: Array) -> tuple[str]:
    """Return the names of the graph's layers."""
    return (token(x),)


def postcompute(_: Array) -> tuple[Callable[..., Any], tuple[()]]:
    """Return the function that combines the results of the tasks into one result."""
    return _joined, ()


def _joined(chunks: Any) -> Any:
    first = chunks
    while isinstance(first, list) and len(first) == 1:
        first = first[0]
    if isinstance(first, list):
        return borrowed_dask.joined(chunks)
    return first if first.ndim else first[()]


def postpersist(x: Array) -> tuple[Callable[..., Array], tuple[()]]:
    """Return the function that builds an array from the tasks' results or from a new graph."""
    return functools.partial(_rebuilt, token(x), x.copy()), ()


def _rebuilt(
    name: str, x: Array, results: Mapping[Hashable, Any], rename: Mapping[str, str] | None = None
) -> Array:
    from dask.delayed import Delayed  # noqa: PLC0415 - only Dask's functions call this

    def each(function: Callable[[tuple[object, ...]], object]) -> object:
        return borrowed_dask.map_nested(lambda key: function((name, *key[1:])), keys(x))

    # `results` holds elements, futures or tasks. That depends on the calling Dask function and its scheduler.
    name = (rename or {}).get(name, name)
    first = results[name, *(0,) * x.ndim]
    if isinstance(first, np.ndarray):
        elements = first if x.npartitions == 1 else _joined(each(results.__getitem__))
        return creation.from_array(elements, -1 if math.isnan(x.size) else x.chunks)
    value: object
    if is_future(first):
        futures = [results[name, *block] for block in np.ndindex(x.numblocks)]
        if not is_masked(x) and (held := foreign.from_futures(futures, x.chunks, x.dtype)) is not None:
            return held
        value = types.SimpleNamespace(result=lambda: _joined(each(lambda key: results[key].result())))
    elif rename:
        value = Delayed(name, {**results, name: (_joined, each(tuple))})  # type: ignore[no-untyped-call]
    else:  # dask.optimize() cannot improve these tasks
        return x.copy()
    whole = from_delayed(value, x.shape, x.dtype, np.ma.empty(0) if is_masked(x) else None)
    return whole if math.isnan(x.size) else whole.rechunk(x.chunks)
