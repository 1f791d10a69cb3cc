"""Exchange with Dask: its arrays, its delayed objects, and its functions `dask.compute` and `dask.persist`."""

from __future__ import annotations

import collections
import functools
import math
import operator
import uuid
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from coterie._coterie import array_steps
from coterie.array._core import calls, chunking, running
from coterie.array._core.base import Array, is_same, map_arrays
from coterie.array._core.masks import is_masked, parts_of
from coterie.array._core.unresolved import AwaitsElements, promise
from coterie.array._interop import dask_tasks, xarray_callers
from coterie.array._routines import creation, indexing
from coterie.array._routines.blocks import blockwise, call_blocks, fitting, promised
from coterie.array._routines.masking import make

__all__ = ["PerformanceWarning", "array_expr_enabled", "atop", "from_dask", "from_delayed"]

atop = blockwise  # its old name

# How the name of a task begins that computes a whole array for the tasks of its chunks.
_WHOLE = "coterie-whole-"
# The arrays that were given a name last.
_named: collections.deque[weakref.ref[Array]] = collections.deque(maxlen=64)


class PerformanceWarning(Warning):
    """Dask's warning of many chunks, for programs that filter it. It is never given here.

    >>> import warnings
    >>> warnings.simplefilter("ignore", da.PerformanceWarning)
    """


def array_expr_enabled() -> bool:
    """Tell whether dask.array's own expressions are in use: never, as this package has others.

    >>> da.array_expr_enabled()
    False
    """
    return False


def from_graph(*args: Any) -> Array:
    """Return an array for the arguments of ``dask.array.Array``: a graph of tasks, its name, and the chunks."""
    import dask.array  # noqa: PLC0415 - only a few functions need it

    return from_dask(dask.array.Array(*args))  # type: ignore[no-untyped-call]


def from_dask(x: Any) -> Array:
    """Return an array that reads its chunks from an array of Dask, when they are needed.

    If a length is not known, Dask computes all chunks together, so they have to fit into memory.

    Otherwise each chunk is computed separately, so a task that several chunks need runs several times. If
    such tasks are slow or random, persist the array in Dask first.

    >>> import dask.array
    >>> da.from_dask(dask.array.ones((4, 4), chunks=2)).sum().compute()
    np.float64(16.0)
    """

    def read(source: Any, part: Any) -> Any:
        # The engine's other threads read other chunks meanwhile, so Dask must not start threads of its own.
        return source[part].compute(scheduler=dask_tasks.ALONE)

    if isinstance(x._meta, np.ma.MaskedArray):
        from dask.array import ma  # noqa: PLC0415 - it is loaded already

        return make(from_dask(ma.getdata(x)), from_dask(ma.getmaskarray(x)))
    if math.isnan(x.size):
        return promise(AwaitsElements(functools.partial(_unmasked, x), (), {}), x.chunks, x.dtype)
    if not x.dtype.hasobject and any(_has_whole_task(layer) for layer in x.dask.layers.values()):
        # Chunk by chunk, that task would run again each time.
        # A write looks for `dask_array` to learn which files the array reads.
        return calls.marked(calls.whole(x.compute, "from_dask", [], x.chunks, x.dtype), dask_array=x)
    return creation.from_array(x, x.chunks, getitem=read)


def _has_whole_task(layer: Any) -> bool:
    tasks = getattr(layer, "mapping", None)
    return isinstance(tasks, _Tasks) and tasks.is_shared


def _unmasked(x: Any) -> Any:
    """Compute an array of Dask, which may have forgotten that it has a mask."""
    elements = x.compute()
    if np.ma.is_masked(elements):
        raise TypeError(
            "the array of Dask has masked elements, but does not say so; pass x.map_blocks(np.ma.asarray, "
            "meta=np.ma.empty((0,) * x.ndim, x.dtype))"
        )
    return elements


def from_delayed(value: Any, shape: Any, dtype: Any = None, meta: Any = None, name: Any = None) -> Array:  # noqa: ARG001 - dask's own
    """Return an array of a single chunk, which a delayed object of Dask computes. Unknown lengths are nan.

    A task that several such arrays need runs once when they are computed together.

    The result of that task is kept until the last array has used it. Only the objects that a result needs are
    computed, in parallel. With masked elements or records, however, all objects of an expression are computed
    and held in memory together. An array of unknown length, of objects, or of strings without a width is a
    separate computation. So is each part that runs on a worker of ``engine=``.

    >>> import dask, numpy as np
    >>> da.from_delayed(dask.delayed(np.ones)(5), (5,), float).sum().compute()
    np.float64(5.0)
    """
    if dtype is None and meta is None:
        raise ValueError("from_delayed() needs the argument dtype=, as the object is not computed yet")
    kind = promised(meta.dtype if dtype is None else dtype, [meta])
    source = dask_tasks.Source(value) if hasattr(value, "dask") and hasattr(value, "key") else None

    def call(_block: Any, blocks: list[Any], /) -> Any:
        if source is not None:
            return source.compute(int(blocks[0]))
        # What cannot be computed is a future.
        return value.compute(scheduler=dask_tasks.ALONE) if hasattr(value, "compute") else value.result()

    chunks = [(length,) for length in shape]
    # The only input is the number of the running computation, under which shared tasks keep their results.
    inputs = [(dask_tasks.computation(), ())]
    if any(map(math.isnan, shape)) or kind.hasobject or calls.is_open(kind) or kind.names:
        return call_blocks(call, "from_delayed", inputs, range(len(shape)), chunks, kind)

    def first(block: Any, blocks: list[Any], /) -> Any:
        return np.expand_dims(fitting(call(block, blocks), tuple(shape), "from_delayed"), 0)

    # The engine computes an array of one block before all else, and keeps it. As the first of two blocks, the object is
    # computed when it is needed, beside others, and is dropped afterwards. Nothing can ask for the second block.
    return call_blocks(first, "from_delayed", inputs, range(len(shape) + 1), [(1, 1), *chunks], kind)[0]


def to_delayed(x: Array, optimize_graph: bool = True) -> Any:  # noqa: ARG001 - dask's own
    """Return a delayed object of Dask for each chunk, in an array of objects.

    If chunks share work, as in ``x - x.mean()``, one task computes them all: in a temporary file if they are large.
    """
    from dask.delayed import delayed  # noqa: PLC0415 - only this function needs it

    tasks = np.empty(x.numblocks, object)
    if tasks.size > 1 and _shares_work(x):
        # Otherwise the task of each chunk would repeat the shared work, such as the mean of the whole array.
        whole = delayed(functools.partial(_spilled, x.copy()))()
        cuts = [chunking.cuts(parts) for parts in x.chunks]
        for block in np.ndindex(x.numblocks):
            tasks[block] = whole[tuple(slice(*cut[at : at + 2]) for cut, at in zip(cuts, block, strict=True))]
        return tasks
    for block in np.ndindex(x.numblocks):
        tasks[block] = delayed(indexing.Blocks(x)[block].compute)()
    return tasks


def _shares_work(x: Array) -> bool:
    """Whether several chunks need one reduction, one cumulative sum, or one call on whole arrays."""
    if math.isnan(x.size):
        return False
    if x._node is None:
        masked = parts_of(x)
        return masked is None or _shares_work(masked.data) or _shares_work(masked.mask)
    steps = array_steps([x._node])[0]
    for name, parts in steps:
        # A reduction is shared if it keeps fewer axes than `x` has, because then it is broadcast.
        if name == "scan" or (name == "fold" and x.ndim > parts[2].count(False)):
            return True
        if name == "call":
            _, _, inputs, _, _, cuts, is_elastic, _ = parts
            if not is_elastic and any(spans for _, spans in inputs) and all(len(cut) == 2 for cut in cuts):
                return True
    return False


_TAKEN_OVER = "Dask takes over this operation, as for flox and xarray.map_blocks, and reads its input here"


def _spilled(x: Array) -> Any:
    with running.inside(spills=True):
        return x.compute()


def to_dask_array(x: Array) -> Any:
    """Return an array of Dask with the same chunks, each of which is a task.

    If chunks share work, as in ``x - x.mean()``, one task computes them all: in a temporary file if they are large.
    With an unknown length they have to fit into memory.

    One task also computes the whole array if it holds objects, or if its chunks cut across those of its file,
    as after `rechunk`. Shifted views and overlaps read a stored chunk again for each task that needs it.
    """
    import dask.array  # noqa: PLC0415 - only this function needs it
    from dask.delayed import delayed  # noqa: PLC0415 - the same

    running.warn_of_pull([x], _TAKEN_OVER, {})
    meta = np.ma.empty((0,) * x.ndim, x.dtype) if is_masked(x) else x._meta
    if math.isnan(x.size):
        return dask.array.from_delayed(delayed(x.copy().compute)(), x.shape, meta=meta)  # type: ignore[no-untyped-call]
    return dask.array.Array(_graph(x), token(x), x.chunks, meta=meta)  # type: ignore[no-untyped-call]


def is_array_class(kind: type) -> bool:
    """Whether a class is that of Dask's arrays."""
    return kind.__name__ == "Array" and kind.__module__.startswith("dask.array")


def takes_over(operands: Sequence[Any]) -> bool:
    """Whether to leave an operation to Dask: xarray combines its arrays, which flox and `map_blocks` return, with ours."""
    return any(is_array_class(type(one)) for one in operands) and xarray_callers.is_within_xarray()


def as_dask(things: Any) -> Any:
    """Convert the arrays among arguments to Dask's."""
    return map_arrays(to_dask_array, things)


def to_dask_dataframe(x: Array, columns: Any = None, index: Any = None, meta: Any = None) -> Any:
    """Return a DataFrame or a Series of Dask, as the method of its arrays does."""
    return x.to_dask_array().to_dask_dataframe(columns, index, meta)


# ── What Dask's functions ask of a collection: the methods `__dask_…__` of arrays ────────────────────────────────────


class _Tasks(Mapping[Any, Any]):
    """The tasks of an array, made when they are first needed: most callers only ask whether there are any.

    `dask.compute` runs the one under the array's name, which computes all elements. Libraries that build on the graph,
    such as xarray's `map_blocks`, expect one for each chunk, under the name and the chunk's numbers.
    """

    def __init__(self, x: Array) -> None:
        # With a copy, a later assignment to `x` does not change the tasks.
        self.array, self._name = x.copy(), token(x)

    @functools.cached_property
    def is_shared(self) -> bool:
        """Whether the chunks are cut from the result of one task, because each would repeat the work of others."""
        x = self.array
        return x.npartitions > 1 and (x.dtype.hasobject or _shares_work(x) or _shares_reads(x))

    @functools.cached_property
    def _tasks(self) -> dict[Any, Any]:
        x, whole = self.array, _WHOLE + self._name
        tasks: dict[Any, Any] = {self._name: (x.compute,)}
        if math.isnan(x.size):
            return tasks
        if self.is_shared:
            tasks[whole] = (functools.partial(_spilled, x),)
        cuts = [chunking.cuts(parts) for parts in x.chunks]
        for block in np.ndindex(x.numblocks):
            part = tuple(slice(*cut[at : at + 2]) for cut, at in zip(cuts, block, strict=True))
            tasks[self._name, *block] = (
                (functools.partial(_cut, part), whole) if self.is_shared else (_ChunkTask(x, part),)
            )
        return tasks

    def __getitem__(self, key: Any) -> Any:
        return self._tasks[key]

    def __iter__(self) -> Iterator[Any]:
        return iter(self._tasks)

    def __len__(self) -> int:
        return len(self._tasks)


class _ChunkTask:
    """Computes a part of an array on the calling thread: Dask's other threads compute other parts."""

    def __init__(self, x: Array, part: tuple[slice, ...]) -> None:
        self._x, self._part = x, part

    def __call__(self) -> Any:
        elements = self._x[self._part].compute(scheduler=dask_tasks.ALONE)
        return elements if self._part else np.asanyarray(elements, self._x.dtype)

    def __dask_tokenize__(self) -> Any:
        return token(self._x), self._part

    def __reduce__(self) -> Any:
        # A pickle of an array has its elements, so a worker in another process gets only those of the part.
        return _ChunkTask, (self._x[self._part], (slice(None),) * len(self._part))


def _cut(part: tuple[slice, ...], whole: Any) -> Any:
    return whole[part].copy()  # a function on the chunk may change it


def _shares_reads(x: Array) -> bool:
    """Whether the chunks of an array cut through those that it reads, so that these would be read more than twice."""
    grid = None if x._node is None else x._node.grid()
    if grid is None:
        return False
    pieces = math.prod(
        len({*cuts, *chunking.cuts(parts)}) - 1 for cuts, parts in zip(grid, x.chunks, strict=True)
    )
    return pieces > 2 * math.prod(len(cuts) - 1 for cuts in grid)


def _graph(x: Array) -> Any:
    from dask.highlevelgraph import HighLevelGraph, MaterializedLayer  # noqa: PLC0415 - only Dask asks for this

    return HighLevelGraph({token(x): MaterializedLayer(_Tasks(x))}, {token(x): set()})


def graph(x: Array) -> Any:
    """Return the tasks that compute an array; None where xarray must not take it for one of Dask's."""
    if sources := xarray_callers.sources_for_dask():
        sources[:] = as_dask(sources)
    return None if xarray_callers.hides_dask_graph() else _graph(x)


def optimize(tasks: Any, keys: Any, **_: Any) -> Any:
    """Drop the tasks that are not needed."""
    from dask.core import flatten  # noqa: PLC0415 - only Dask's functions call this
    from dask.optimization import cull  # noqa: PLC0415 - the same

    return cull(dict(tasks), list(flatten(keys)))[0]  # type: ignore[no-untyped-call]


def tasks(_: Array) -> Any:
    """Dask's graph of tasks, which these arrays lack."""
    raise AttributeError(
        "there is no graph of tasks; x.to_dask_array() returns an array of Dask, which has one"
    )


def token(x: Array) -> str:
    """Return a name for an array. One that was built in the same way as a recent one gets the name of that.

    xarray compares the names of lazy coordinates in each operation, and computes their elements if these differ.
    """
    if x._token is None:
        recent = [other for reference in _named.copy() if (other := reference()) is not None]
        same = (one for one in recent if is_same(one, x) and (one.chunks, one.dtype) == (x.chunks, x.dtype))
        x._token = next((one._token for one in same if one._token), None) or f"coterie-{uuid.uuid4()}"
        _named.append(weakref.ref(x))
    return x._token


def keys(x: Array) -> list[str]:
    """Return the names of the tasks."""
    return [token(x)]


def layers(x: Array) -> tuple[str]:
    """Return the names of the graph's layers."""
    return (token(x),)


def postcompute(_: Array) -> tuple[Callable[..., Any], tuple[()]]:
    """Return the function that makes one result of those of the tasks."""
    return operator.itemgetter(0), ()


def postpersist(x: Array) -> tuple[Callable[..., Any], tuple[()]]:
    """Return the function that makes an array of the results of the tasks, or of a new graph."""
    return functools.partial(_rebuilt, x.copy(), token(x)), ()


def _rebuilt(x: Array, key: str, results: Any, rename: Any = None) -> Array:
    from dask.core import istask  # noqa: PLC0415 - only Dask's functions call this
    from dask.delayed import Delayed  # noqa: PLC0415 - the same

    # Depending on the function of Dask and its scheduler, `results` has the elements, a task or a future.
    key = (rename or {}).get(key, key)
    result = results[key]
    is_task = istask(result)  # type: ignore[no-untyped-call]
    if is_task and not rename:  # dask.optimize() cannot improve a single task
        return x.copy()
    if is_task or type(result).__module__.startswith("distributed."):  # or a future
        delayed = Delayed(key, results) if is_task else result  # type: ignore[no-untyped-call]
        whole = from_delayed(delayed, x.shape, x.dtype, np.ma.empty(0) if is_masked(x) else None)
        return whole if math.isnan(x.size) else whole.rechunk(x.chunks)
    return creation.from_array(np.asanyarray(result), -1 if math.isnan(x.size) else x.chunks)


def scheduler(_: Array) -> Any:
    """Dask's function that runs tasks on threads: collections that are computed together must have the same one."""
    from dask.threaded import get  # noqa: PLC0415 - only Dask's functions ask for this

    return get
