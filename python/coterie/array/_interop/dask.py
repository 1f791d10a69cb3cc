"""Exchange with Dask: its arrays, its delayed objects, and its functions `dask.compute` and `dask.persist`."""

from __future__ import annotations

import functools
import math
import operator
import uuid
from collections.abc import Callable
from typing import Any

import numpy as np

from coterie._coterie import array_steps
from coterie.array._core import chunking, running
from coterie.array._core.base import Array
from coterie.array._core.masks import is_masked, parts_of
from coterie.array._core.unresolved import AwaitsElements, promise
from coterie.array._interop import dask_tasks, xarray_callers
from coterie.array._routines import creation, indexing
from coterie.array._routines.blocks import blockwise, call_blocks, promised
from coterie.array._routines.masking import make

__all__ = ["PerformanceWarning", "array_expr_enabled", "atop", "from_dask", "from_delayed"]

atop = blockwise  # its old name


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
    return creation.from_array(x, x.chunks, getitem=read)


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
    return call_blocks(
        call, "from_delayed", [(dask_tasks.computation(), ())], range(len(shape)), chunks, kind
    )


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


def _spilled(x: Array) -> Any:
    with running.inside(spills=True):
        return x.compute()


def to_dask_array(x: Array) -> Any:
    """Return an array of Dask with the same chunks. The elements are computed together, so they have to fit into memory."""
    import dask.array  # noqa: PLC0415 - only this function needs it
    from dask.delayed import delayed  # noqa: PLC0415 - the same

    whole = dask.array.from_delayed(delayed(x.compute)(), x.shape, x.dtype)  # type: ignore[no-untyped-call]
    return whole if math.isnan(x.size) else whole.rechunk(x.chunks)


def to_dask_dataframe(x: Array, columns: Any = None, index: Any = None, meta: Any = None) -> Any:
    """Return a DataFrame or a Series of Dask, as the method of its arrays does."""
    return x.to_dask_array().to_dask_dataframe(columns, index, meta)


# ── What Dask's functions ask of a collection: the methods `__dask_…__` of arrays. It computes one as a single task. ───────


def graph(x: Array) -> Any:
    """Return the task that computes an array; None if xarray asks, which then would take it for one of Dask's."""
    if xarray_callers.hides_dask_graph(x.dtype):
        return None
    # The task gets a copy, so that a later assignment to `x` does not change it.
    return {token(x): (x.copy().compute,)}


def tasks(_: Array) -> Any:
    """Dask's graph of tasks, which these arrays lack."""
    raise AttributeError(
        "there is no graph of tasks; x.to_dask_array() returns an array of Dask, which has one"
    )


def token(x: Array) -> str:
    """Return a name that no other array has: equal arrays are not recognized."""
    x._token = x._token or f"coterie-{uuid.uuid4()}"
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
