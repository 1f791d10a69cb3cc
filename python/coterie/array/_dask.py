"""Exchange with Dask: its arrays, its delayed objects, and its functions `dask.compute` and `dask.persist`."""

from __future__ import annotations

import math
import operator
import sys
import uuid
from collections.abc import Callable
from types import FrameType
from typing import Any

import numpy as np

from coterie.array import _creation as creation, _indexing as indexing
from coterie.array._base import Array
from coterie.array._blocks import blockwise, call_blocks

__all__ = ["PerformanceWarning", "array_expr_enabled", "atop", "from_dask", "from_delayed"]

# Dask's scheduler within one of our blocks: the other processors have blocks of their own.
_ALONE = "synchronous"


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

    >>> import dask.array
    >>> da.from_dask(dask.array.ones((4, 4), chunks=2)).sum().compute()
    np.float64(16.0)
    """
    if any(math.isnan(length) for length in x.shape):
        raise ValueError(f"the shape is not known yet: {x.shape}; call x.compute_chunk_sizes() first")

    def read(source: Any, part: Any) -> Any:
        return source[part].compute(scheduler=_ALONE)

    if isinstance(x._meta, np.ma.MaskedArray):
        from dask.array import ma  # noqa: PLC0415 - it is loaded already

        from coterie.array._masked import make  # noqa: PLC0415 - which needs this module

        return make(from_dask(ma.getdata(x)), from_dask(ma.getmaskarray(x)))
    return creation.from_array(x, x.chunks, getitem=read)


def from_delayed(value: Any, shape: Any, dtype: Any = None, meta: Any = None, name: Any = None) -> Array:  # noqa: ARG001 - dask's own
    """Return an array of a single chunk, which a delayed object of Dask computes. Unknown lengths are nan.

    >>> import dask, numpy as np
    >>> da.from_delayed(dask.delayed(np.ones)(5), (5,), float).sum().compute()
    np.float64(5.0)
    """
    if dtype is None and meta is None:
        raise ValueError("from_delayed() needs the argument dtype=, as the object is not computed yet")
    kind = np.dtype(meta.dtype if dtype is None else dtype)

    def call(_block: Any, _blocks: Any, /) -> Any:
        return value.compute(scheduler=_ALONE) if hasattr(value, "compute") else value.result()  # or a future

    return call_blocks(call, "from_delayed", [], range(len(shape)), [(length,) for length in shape], kind)


def to_delayed(x: Array, optimize_graph: bool = True) -> Any:  # noqa: ARG001 - dask's own
    """Return a delayed object of Dask for each chunk, in an array of objects."""
    from dask.delayed import delayed  # noqa: PLC0415 - only this function needs it

    found = np.empty(x.numblocks, object)
    for place in np.ndindex(x.numblocks):
        found[place] = delayed(indexing.Blocks(x)[place].compute)()
    return found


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
    # xarray has a chunk manager for Dask's arrays and another one for these, and refuses arrays that both claim.
    if is_xarray(sys._getframe(2)):
        return None
    return {token(x): (x.copy().compute,)}


def tasks(_: Array) -> Any:
    """Dask's graph of tasks, which these arrays lack."""
    raise AttributeError(
        "there is no graph of tasks; x.to_dask_array() returns an array of Dask, which has one"
    )


def is_xarray(caller: FrameType) -> bool:
    """Whether a function that asks what an array can do belongs to xarray."""
    return str(caller.f_globals.get("__name__")).startswith("xarray.")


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


def postpersist(x: Array) -> tuple[Callable[..., Any], tuple[Any]]:
    """Return the function that makes an array of the results of the tasks."""
    return _kept, (-1 if math.isnan(x.size) else x.chunks,)


def _kept(results: dict[str, Any], chunks: Any, rename: Any = None) -> Array:  # noqa: ARG001 - Dask's own
    (found,) = results.values()
    return creation.from_array(np.asanyarray(found), chunks)


def scheduler(*args: Any, **settings: Any) -> Any:
    """Run tasks on the threads of this process."""
    from dask.threaded import get  # noqa: PLC0415 - only Dask's functions call this

    return get(*args, **settings)
