"""The one entrance for data from other libraries: `admit`.

    Dask's arrays and data frames            stay lazy, keep their chunks, and are computed together
    masked arrays of NumPy and Dask          keep their masks
    xarray objects with chunks               give their arrays
    Zarr and similar arrays                  are read lazily, in multiples of their stored chunks
    HDF5 and netCDF variables                get such chunks, but are read at once, so that their file may be closed
    units and sparse arrays                  are refused with the remedy (see `validation.check_plain`)
    delayed objects                          are refused where an array is needed, because their shape is unknown

Everything else, such as numbers, lists, NumPy arrays and pandas objects, is left to NumPy.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from coterie._base.borrowed import dask as borrowed_dask
from coterie._coterie import ArrayNode
from coterie._distributed.scope import is_future, is_instance
from coterie.array._core import adapters, calls
from coterie.array._core.base import Array, map_arrays
from coterie.array._core.expressions import (
    functions_in,
    operations_of,
)
from coterie.array._core.memory import from_numpy
from coterie.array._core.nested import with_nested
from coterie.array._core.unresolved import resolved_inputs, steps_of
from coterie.array._core.validation import check_plain, is_from
from coterie.array._sources import stored
from coterie.array._sources.reading import from_source, is_source

_FAMILIAR = frozenset({np.ndarray, int, float, complex, bool, str, slice, type(None), list, tuple, dict})


def admit(thing: Any) -> Any:
    """Return a chunked array for data that is lazy or stored, and anything else unchanged.

    Raises
    ------
    TypeError
        The elements would lose their meaning in a NumPy array, or the shape is unknown.
    """
    if type(thing) in _FAMILIAR or isinstance(thing, (Array, np.generic, type)):
        return thing
    if is_delayed(thing):
        raise TypeError("a delayed object has no shape and dtype; pass da.from_delayed(value, shape, dtype)")
    if is_lazy(thing):
        if is_from(thing, "xarray"):
            return admit(thing.data)
        return adapters.dask().admit(thing)
    check_plain(thing)
    if isinstance(thing, np.ma.MaskedArray) and thing is not np.ma.masked:
        return from_numpy(thing, copy=None)
    if isinstance(thing, np.ndarray) or is_from(thing, "xarray") or not is_source(thing):
        return thing
    array = from_source(thing)
    needs_open_file = stored.lock_of(thing) is stored.library_lock
    return from_numpy(np.asarray(array), array.chunks) if needs_open_file else array


def admit_all(things: Any) -> Any:
    """Apply `admit` to arguments, also inside nested lists, tuples and dicts."""
    return map_arrays(admit, things, lambda thing: type(thing) not in _FAMILIAR)


def admit_lazy(things: Any) -> Any:
    """Convert only what Dask would compute among the arguments for a user's function, which gets the rest unchanged."""

    def is_dasks(thing: object) -> bool:
        if type(thing) in _FAMILIAR or isinstance(thing, Array):
            return False
        return (hasattr(type(thing), "__dask_graph__") and is_from(thing, "dask")) or is_future(thing)

    return map_arrays(adapters.dask().admit_argument, things, is_dasks)


def is_delayed(thing: object) -> bool:
    """Whether an object is one of Dask's delayed objects."""
    return type(thing) not in _FAMILIAR and is_instance(thing, "dask.delayed.Delayed")


def is_dask_array(thing: object) -> bool:
    """Whether an object is a Dask array. Unlike `isinstance`, this is false for our arrays."""
    return type(thing) not in _FAMILIAR and is_dask_class(type(thing))


def is_dask_class(kind: type) -> bool:
    """Whether a class is that of Dask's arrays, or derives from it."""
    return any(one.__name__ == "Array" and one.__module__.startswith("dask.array") for one in kind.__mro__)


def is_lazy(thing: Any) -> bool:
    """Whether an object is an array or a data frame of Dask, or an xarray object that holds a chunked array."""
    if is_from(thing, "xarray"):
        return hasattr(type(thing), "data") and getattr(thing, "chunks", None) is not None
    return is_dask_array(thing) or is_from(thing, "dask.dataframe")


def has_masked_chunks(thing: Any) -> bool:
    """Whether an object is a Dask array whose chunks are NumPy's masked arrays."""
    return is_dask_array(thing) and isinstance(borrowed_dask.meta_of(thing), np.ma.MaskedArray)


def may_have_mask(thing: Any) -> bool:
    """Whether an object is a Dask array of NumPy's arrays. They may be masked, whatever the array declares."""
    return is_dask_array(thing) and type(borrowed_dask.meta_of(thing)) in (np.ndarray, np.ma.MaskedArray)


def has_dask_input(array: Array) -> bool:
    """Whether computing an array needs one of Dask's objects."""
    if not adapters.DaskInput.instances:
        return False
    has_step = any(isinstance(step, adapters.DaskInput) for step in steps_of(array))
    return has_step or bool(adapters_for(list(map(calls.node, resolved_inputs(array)))))


def adapters_for(nodes: Sequence[ArrayNode]) -> list[adapters.Adapter]:
    """Return the adapters that expressions need: none, unless they have an input from Dask."""
    functions = functions_in(operations_of(*nodes)) if adapters.DaskInput.instances else []
    return [adapters.dask()] if any(map(adapters.is_needed_by, functions)) else []


def shared_work(arrays: Sequence[object], others: Sequence[Any], room: float) -> adapters.SharedWork | None:
    """Return what arrays share with their inputs from Dask, or with Dask's `others`; None if nothing."""
    if not others and not adapters.DaskInput.instances:
        return None
    own = [one for one in arrays if isinstance(one, Array)]
    is_mixed = others or any(map(has_dask_input, with_nested(own)))
    return adapters.dask().shared_work(own, others, room) if is_mixed else None


def reads_dask_array(array: Array) -> bool:
    """Whether computing an array computes the chunks of a Dask array."""
    return has_dask_input(array) and adapters.dask().reads_array(array)


def uses_client(array: Array) -> bool:
    """Whether Dask's default client computes an input of an array."""
    return has_dask_input(array) and adapters.dask().uses_client(array)
