"""Workarounds for the cases that xarray's chunk manager interface does not cover.

xarray always sees Coterie arrays as Dask collections. This module wraps the xarray functions that would therefore
mishandle them. Each wrapper changes a call only if the call involves a Coterie array. `_base/borrowed/xarray.py` lists
the wrapped functions.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import inspect
import sys
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from coterie._base.borrowed import flox as borrowed_flox, xarray as borrowed_xarray
from coterie.array._core import adapters
from coterie.array._core.base import Array
from coterie.array._dask import collection as dask
from coterie.array._io import locations
from coterie.array._runtime import foreign

# The arguments of xarray's own groupby reductions. Any other argument is meant for flox.
_OF_XARRAY = {"ddof", "dim", "fill_value", "func", "keep_attrs", "min_count", "numeric_only", "q", "skipna"}
_Function = Callable[..., Any]
# Whether all lazy variables that xarray is writing hold Coterie arrays, so that our `store` writes them.
_is_own_write = contextvars.ContextVar("is_own_write", default=False)


def install() -> None:
    """Prepare xarray for these arrays, if it is loaded."""
    if hasattr(sys.modules.get("xarray"), "Dataset"):
        _install()


@functools.cache
def _install() -> None:
    with contextlib.suppress(ImportError):
        import dask  # noqa: F401 - xarray looks for lazy arrays only once Dask is loaded
    borrowed_xarray.wrap_functions(
        {
            "chunk manager": _chunk_manager,
            "namespace": _namespace,
            "namespaces": _collect_namespaces,
            "indexable": _indexable,
            "points": _select_points,
            "indexers": _check_indexers,
            "operands": _operands,
            "ufunc": _apply_ufunc,
            "groups": _reduce_groups,
            "write": _write,
            "write several": _with_engine,
            "scheduler": _scheduler,
            "stored chunks": _choose_stored_chunks,
            "alignment": _check_alignment,
            "windows": _windows,
            "load": _loaded,
        }
    )


def _chunk_manager(choose: _Function, /, *arrays: Any) -> object:
    """Choose the chunk manager of the largest chunked array.

    Dask's manager also accepts our arrays, and xarray raises an error if two managers match.
    """
    chunked = [one for one in arrays if isinstance(one, Array) or foreign.is_dask_array(one)]
    # An unknown size (nan) counts as the largest. If the sizes are equal, our array wins.
    sizes = [(one.size if one.size >= 0 else np.inf, isinstance(one, Array)) for one in chunked]
    if sizes and max(sizes)[1]:
        return borrowed_xarray.chunk_manager("coterie")
    return choose(*[one for one in arrays if not isinstance(one, Array)])


def _namespace(choose: _Function, /, *arrays: object) -> object:
    """Make xarray call NumPy's functions, as for Dask arrays: the array API standard has too few functions."""
    return choose(*[one for one in arrays if not isinstance(one, Array)])


def _collect_namespaces(collect: _Function, /, thing: object, namespaces: object) -> object:
    """Make `xarray.ufuncs` call NumPy's functions for these arrays, as `_namespace` does for the rest of xarray."""
    return namespaces if isinstance(thing, Array) else collect(thing, namespaces)


def _indexable(adapt: _Function, /, array: object) -> object:
    """Index by NumPy's rules. Under Dask's rules, xarray would treat ``x[[0, 1], [2, 3]]`` as outer indexing."""
    if isinstance(array, Array):
        return borrowed_xarray.indexed_like_numpy(array)
    return adapt(array)


def _select_points(select: _Function, /, adapter: Any, indexer: Any) -> object:
    """Allow the lazy indices of `idxmax` and `idxmin`, which xarray passes only to Dask's arrays."""
    if isinstance(adapter.array, Array) and any(isinstance(one, Array) for one in indexer.tuple):
        return adapter.array.vindex[indexer.tuple]
    return select(adapter, indexer)


def _check_indexers(check: _Function, /, variable: object, key: Sequence[Any]) -> object:
    """Load a lazy mask, which xarray would refuse because the shape of the selection depends on it."""
    for one in key:
        data = borrowed_xarray.data_of(one)
        if data is not one and isinstance(data, Array) and one.dtype == bool and one.ndim == 1:
            one.load()
    return check(variable, key)


def _of_one_kind(operands: Sequence[object]) -> Sequence[object]:
    """Leave an operation to Dask if any operand is a Dask array, such as the result of `xarray.map_blocks`."""
    if any(foreign.is_dask_array(one) for one in operands):
        return tuple(dask.to_dask_array(one) if isinstance(one, Array) else one for one in operands)
    return operands


def _operands(broadcast: _Function, /, *variables: object) -> object:
    return _of_one_kind(broadcast(*variables))


def _apply_ufunc(apply: _Function, function: _Function, /, *args: object, **settings: object) -> object:
    has_ours = any(isinstance(borrowed_xarray.data_of(one), Array) for one in args)
    if not has_ours or settings.get("dask") != "allowed":
        return apply(function, *args, **settings)
    return apply(lambda *operands: function(*_of_one_kind(operands)), *args, **settings)


def _reduce_groups(reduce: _Function, groups: Any, /, **arguments: object) -> object:
    """Let this package reduce the groups instead of flox, unless the call has options that only flox knows."""
    variables = _variables(borrowed_xarray.grouped_object(groups))
    chunked = [borrowed_xarray.data_of(one) for one in variables if one.chunks is not None]
    is_ours = [isinstance(one, Array) for one in chunked]
    if chunked and all(is_ours) and arguments["func"] == "median" and arguments.get("method") == "blockwise":
        del arguments["method"]  # this is xarray's default, and would sort the elements first
    has_fill_value = "fill_value" in arguments and arguments["func"] not in ("first", "last")
    if not any(is_ours) or has_fill_value or not arguments.keys() <= _OF_XARRAY:
        return reduce(groups, **arguments)
    from coterie.array._interop import flox  # it imports xarray

    borrowed_flox.wrap_reduction(flox.groupby_reduce)
    context = contextvars.copy_context()
    context.run(flox.reduction.set, arguments)
    return context.run(reduce, groups, **arguments)


def _windows(
    view: _Function, /, array: object, window_shape: Any, axis: Any = None, **settings: Any
) -> object:
    """Keep an earlier xarray from calling Dask's `sliding_window_view`, which fails on these arrays."""
    if not isinstance(array, Array):
        return view(array, window_shape, axis, **settings)
    settings.pop("automatic_rechunk", None)  # as xarray does for non-Dask arrays
    return np.lib.stride_tricks.sliding_window_view(array, window_shape, axis, **settings)


def _loaded(function: _Function, /, array: object, *args: object, **settings: object) -> object:
    """Load the array, because older xarray passes it to Dask, which fails in `ffill` and misreads missing dates."""
    if not isinstance(array, Array):
        return function(array, *args, **settings)
    message = "ffill, bfill and .dt load the whole variable; to keep it lazy: pip install 'xarray>=2026.7'"
    warnings.warn(message, stacklevel=1)
    return function(array.compute(), *args, **settings)


def _write(write: _Function, /, *args: object, **settings: object) -> object:
    """Refuse to overwrite a source of the data, because xarray empties the target before it calls a chunk manager."""
    call = inspect.signature(write).bind(*args, **settings)
    call.apply_defaults()
    given = call.arguments
    data, target, *_ = given.values()
    if given.get("mode") == "w":
        # Writing a netCDF file truncates the whole file, so the group matters only for Zarr.
        is_zarr = write.__name__ == "to_zarr"
        group = given.get("group") if is_zarr else None
        options = given.get("kwargs", given).get("storage_options")
        target = borrowed_xarray.normalize_path(target)
        for variable in _variables(data):
            locations.refuse_to_replace(
                borrowed_xarray.data_of(variable), target, group, options, is_zarr=is_zarr
            )
    lazy = [borrowed_xarray.data_of(one) for one in _variables(data) if one.chunks is not None]
    context = contextvars.copy_context()
    context.run(_is_own_write.set, all(isinstance(one, Array) for one in lazy))
    return context.run(_with_engine, write, *args, **settings)


def _scheduler(find: _Function, /, *args: object, **settings: object) -> object:
    """Keep a write to netCDF from importing `distributed` to look for a client, which can take longer than the write."""
    may_have_client = sys.modules.get("distributed") is not None
    if args or settings or not _is_own_write.get() or may_have_client or adapters.setting("scheduler"):
        return find(*args, **settings)
    return "threaded"


def _choose_stored_chunks(
    choose: _Function, /, enc_chunks: object, var_chunks: Any, *args: object, **settings: object
) -> object:
    """Give a new Zarr array the variable's longest chunks, as `da.to_zarr` does. xarray would refuse uneven ones."""
    if _is_own_write.get() and var_chunks:
        var_chunks = tuple((max(parts),) for parts in var_chunks)
    return choose(enc_chunks, var_chunks, *args, **settings)


def _check_alignment(check: _Function, /, *args: object, **settings: Any) -> object:
    """Check only the edges of the written region. Inside it, `store` gives each Zarr chunk a single writer."""
    for name in borrowed_xarray.CHUNKS_TO_ALIGN:
        if _is_own_write.get() and settings.get(name):
            settings[name] = tuple((sum(parts),) for parts in settings[name])
    return check(*args, **settings)


def _with_engine(write: _Function, /, *args: object, **settings: object) -> object:
    """Let the `compute` of a lazy write take `engine=`."""
    result = write(*args, **settings)
    if hasattr(result, "__dask_graph__"):
        from coterie.array._dask.lazy_writes import with_engine

        return with_engine(result)
    return result


def _variables(data: Any) -> list[Any]:
    # Check the class, because on an instance, a variable or an `attrs` entry of that name would also match.
    if hasattr(type(data), "variable"):
        return [data.variable, *data.coords.variables.values()]
    parts = data.subtree if hasattr(type(data), "subtree") else [data]
    return [variable for part in parts for variable in part.variables.values()]
