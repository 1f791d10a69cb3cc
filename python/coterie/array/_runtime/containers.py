"""Finding the lazy objects among the arguments of `compute` and `persist`, so that one request serves them all."""

from __future__ import annotations

import collections
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from coterie._base.borrowed import dask as borrowed_dask, xarray as borrowed_xarray
from coterie._distributed.scope import is_instance
from coterie.array._core import adapters
from coterie.array._core.base import Array, arrays_in, map_arrays
from coterie.array._core.context import ComputeContext
from coterie.array._core.validation import is_from
from coterie.array._runtime import foreign

_Change = Callable[[list[Any]], Sequence[object]]


def replaced(change: _Change, args: Any, matches: Callable[[Any], bool] | None = None) -> Any:
    """Replace the arrays, or what `matches` accepts, in nested lists, tuples and dicts by a single call of `change`."""
    # Arrays cannot be hashed, so they are keyed by id. An array that occurs twice is changed once.
    distinct: dict[int, object] = {}
    map_arrays(lambda one: distinct.setdefault(id(one), one), args, matches)
    known = dict(zip(distinct, change(list(distinct.values())), strict=True))
    return map_arrays(lambda one: known[id(one)], args, matches)


def admit_dask_arrays(args: tuple[object, ...]) -> tuple[Any, ...]:
    """Convert the Dask arrays among the arguments, so that they are computed with ours."""
    return map_arrays(foreign.admit, args, _has_numpy_chunks)


def all_arrays_in(args: tuple[object, ...]) -> list[Array]:
    """Return the arrays among the arguments, also those in xarray's objects."""
    variables: list[Any] = []
    map_arrays(lambda one: variables.extend(_chunked_variables(one)), args, _is_collection)
    return [*arrays_in(args), *(one.data for one in variables)]


def dask_collections_in(args: tuple[object, ...]) -> list[Any]:
    """Return Dask's arrays and delayed objects among the arguments."""
    others: list[Any] = []
    map_arrays(others.append, args, lambda one: foreign.is_delayed(one) or foreign.is_dask_array(one))
    return others


def _is_collection(thing: object) -> bool:
    return hasattr(type(thing), "__dask_graph__")


def replace_all_arrays(change: _Change, args: tuple[object, ...]) -> tuple[Any, ...]:
    """Like `replaced`, but include the arrays in xarray's objects, which are copied for that."""
    variables: list[Any] = []

    def copy(labeled: Any) -> object:
        copied = labeled.copy(deep=False)
        variables.extend(_chunked_variables(copied))
        return copied

    args = map_arrays(copy, args, lambda one: bool(_chunked_variables(one)))
    results, arrays = replaced(change, (args, [one.data for one in variables]))
    for variable, array in zip(variables, arrays, strict=True):
        variable.data = array
    return tuple(results)


def _has_numpy_chunks(thing: Any) -> bool:
    return foreign.is_dask_array(thing) and type(borrowed_dask.meta_of(thing)) is np.ndarray


def _chunked_variables(thing: Any) -> list[Any]:
    """Return the variables of an xarray object that hold arrays of this package; none for any other object."""
    if not _is_collection(thing) or not is_from(thing, "xarray"):
        return []
    if hasattr(type(thing), "variables"):
        variables = thing.variables.values()
    elif hasattr(type(thing), "coords"):
        variables = [thing.variable, *thing.coords.variables.values()]
    else:
        variables = [thing]
    return [one for one in variables if isinstance(borrowed_xarray.data_of(one), Array)]


def compute_others(context: ComputeContext, args: tuple[object, ...]) -> tuple[Any, ...]:
    """Compute bags and Dask's collections among the arguments. Those of one kind are computed together."""

    def compute(others: list[Any]) -> list[object]:
        kinds = collections.defaultdict(list)
        for one in others:
            kinds[_computer_of(one)].append(one)
        values: dict[int, object] = {}
        for computer, group in kinds.items():
            values.update(zip(map(id, group), computer(context, group), strict=True))
        return [values[id(one)] for one in others]

    return tuple(replaced(compute, args, _is_collection))


def _computer_of(collection: object) -> Callable[[ComputeContext, list[Any]], Sequence[object]]:
    if foreign.is_delayed(collection) or foreign.is_dask_array(collection):
        return adapters.dask().compute
    if is_from(collection, "dask.dataframe"):
        return _compute_frames
    return _compute_bags if is_instance(collection, "coterie.bag._lazy.Lazy") else _compute_each


def _compute_frames(context: ComputeContext, group: list[Any]) -> Sequence[object]:
    """Compute Dask's data frames, apart from its other collections: it warns of a mixture, and optimizes less."""
    return adapters.dask().compute(context, group)


def _compute_bags(_context: ComputeContext, group: list[Any]) -> Sequence[object]:
    from coterie.bag import compute

    return compute(*group)


def _compute_each(_context: ComputeContext, group: list[Any]) -> Sequence[object]:
    return [one.compute() for one in group]
