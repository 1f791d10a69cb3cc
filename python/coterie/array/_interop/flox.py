"""xarray's reductions of groups, which it passes to flox.

flox would compute these reductions with Dask's scheduler, outside of any memory limit, so this module replaces it. With
few groups, xarray's own reduction is applied to each group, which needs little memory. With many groups, a single
operation applies flox to blocks of whole groups.

The single operation gives flox's results, and fewer groups give those of xarray without flox. The two differ in the
`std` of a group with inf, the `max` of dates with NaT, and the dtype if a group of integers is empty.
"""

from __future__ import annotations

import contextvars
import functools
import math
from collections.abc import Callable
from typing import Any

import numpy as np
import pandas as pd  # type: ignore[import-untyped]
import xarray as xr

from coterie._base.borrowed import xarray as borrowed_xarray
from coterie.array._core import calls, chunking
from coterie.array._core.base import Array, state_of
from coterie.array._core.expressions import Block, Region, View, last_operation
from coterie.array._core.types import Function, NDArray, Span
from coterie.array._routines import creation, shapes
from coterie.array._routines.groups import group_runs

FEW_GROUPS = 400  # enough for the days of a year
# The arguments of the xarray reduction being built. They are saved here because flox does not forward them all.
reduction: contextvars.ContextVar[dict[str, Any]] = contextvars.ContextVar("reduction")


def groupby_reduce(flox_reduce: Function, x: object, /, *by: NDArray, **settings: Any) -> object:
    """Stand in for flox's `groupby_reduce` in xarray. Each label in `by` is a group index, or -1."""
    arguments = reduction.get(None)
    is_in_memory = all(isinstance(one, np.ndarray) for one in by)
    if not (arguments and isinstance(x, Array) and is_in_memory and len(settings["axis"]) == by[0].ndim):
        return flox_reduce(x, *by, **settings)
    counts = [len(groups) for groups in settings["expected_groups"]]
    has_group = functools.reduce(np.logical_and, (one >= 0 for one in by))
    codes = np.full(has_group.shape, -1)
    labels = np.ravel_multi_index(by, counts, "clip")[has_group]
    present, codes[has_group] = np.unique(labels, return_inverse=True)
    # The only axis along which the labels differ, if there is one.
    axis = int(np.argmax(codes.shape)) - codes.ndim if max(codes.shape) == codes.size else None
    # Use flox only for real numbers. It treats NaT as a number, and differs from xarray on complex numbers and text.
    if x.dtype.kind in "biuf" and x.size and (axis is None or len(present) > FEW_GROUPS):
        reduce = functools.partial(flox_reduce, **settings | {"isbin": False, "method": None})
        result = _in_blocks(reduce, x, codes, axis)
    else:
        if axis is None:
            codes = np.broadcast_to(codes, x.shape[-codes.ndim :]).ravel()
            axis = -1
            x = shapes.reshape(x, (*x.shape[: -by[0].ndim], codes.size))
        groups = (_take(x, axis, np.flatnonzero(codes == code)) for code in range(len(present)))
        reduce = functools.partial(_reduced, _stored_order(x), codes.ndim, arguments, settings["min_count"])
        result = shapes.stack(list(map(reduce, groups)), -1)
    if len(present) < math.prod(counts):
        dims = [*map(str, range(result.ndim - 1)), "group"]
        result = xr.DataArray(result, {"group": present}, dims).reindex(group=range(math.prod(counts))).data
    return shapes.reshape(result, (*result.shape[:-1], *counts)), *settings["expected_groups"]


def _stored_order(x: Array) -> list[int]:
    """Return the axes in their order before xarray moved the grouped ones to the end. This order is faster to read."""
    view = last_operation(node) if (node := state_of(x).node) is not None else None
    axes = [one[0] for one in view.axes if isinstance(one, tuple)] if isinstance(view, View) else []
    return [*dict.fromkeys([*axes, *range(x.ndim)])]


def _reduced(order: list[int], ndim: int, arguments: dict[str, Any], min_count: Any, group: Array) -> Any:
    """Apply xarray's reduction to the last axes of one group."""
    variable = xr.Variable([*map(str, range(group.ndim))], group)
    func = arguments["func"]
    kept = variable.dims[:-ndim]
    dims = variable.dims[-ndim:]
    options = {name: arguments[name] for name in ("skipna", "ddof", "q") if name in arguments}
    if func in ("first", "last"):
        return variable.reduce(borrowed_xarray.first_or_last(func), dims[0], **options).data
    variable = variable.transpose(*map(str, order))
    numbers = variable.astype(int) if func == "quantile" and group.dtype == bool else variable
    result = getattr(numbers, func)(dim=dims, **options)
    is_masked = min_count and func in ("count", "prod", "sum")
    result = result.where(variable.count(dims) >= min_count) if is_masked else result
    return result.transpose(..., *kept).data


def _in_blocks(reduce: Callable[..., Any], x: Array, codes: NDArray, axis: int | None) -> Array:
    """Apply flox to blocks of whole groups. A block spans the grouped axes, unless the groups are consecutive."""

    def apply(_block: Block, region: Region, blocks: list[NDArray]) -> NDArray:
        first, end = region[-1]
        with np.errstate(all="ignore"):
            numbers = np.maximum(blocks[1] - first, -1)
            return reduce(blocks[0], numbers, expected_groups=(pd.RangeIndex(end - first),))[0]

    sample = apply((), ((0, 1),), [np.ones((1,) * x.ndim, x.dtype), np.zeros((1,) * codes.ndim, int)])
    kept = x.ndim - codes.ndim
    count = int(codes.max()) + 1
    added = sample.shape[: -1 - kept]  # the extra axis that several quantiles add
    spans: list[Span] = [None] * codes.ndim
    firsts = [0]
    longest = x
    if axis is not None and (runs := group_runs(x, axis, codes.ravel())):
        firsts, ranges = runs
        spans[axis] = (len(added) + kept, ranges)
        longest = _take(x, axis, range(np.diff(ranges).max()))
    kept_spans = range(len(added), len(added) + kept)
    inputs: calls.Inputs = [(x, [*kept_spans, *spans]), (creation.from_array(codes, copy=False), spans)]
    kept_cuts = calls.block_cuts(longest, range(kept, x.ndim))[:kept]
    cuts = [*([0, one] for one in added), *kept_cuts, [*firsts, count]]
    chunks = [*zip(added), *x.chunks[:kept], chunking.uniform(count, math.ceil(count / len(firsts)))]
    return calls.on_blocks(apply, "reduction of groups", inputs, cuts, sample.dtype, chunks)


def _take(x: Array, axis: int, positions: range | NDArray) -> Array:
    """Select ascending positions along an axis, which counts from the end."""
    is_run = positions[-1] - positions[0] < len(positions)
    key = slice(positions[0], positions[-1] + 1) if is_run else positions
    return x[..., key, *(slice(None),) * (-axis - 1)]
