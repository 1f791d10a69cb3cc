"""Medians, quantiles and the greatest elements: most are computed by NumPy on whole arrays or lines."""

from __future__ import annotations

import functools
from collections.abc import Callable
from itertools import pairwise
from typing import Any, cast

import numpy as np

from coterie.array._core import calls
from coterie.array._core.base import Array, with_chunks
from coterie.array._core.calls import node
from coterie.array._core.expressions import Block
from coterie.array._core.interface import SplitEvery
from coterie.array._core.types import ArrayLike, Axes, DType, NDArray, Shape
from coterie.array._routines import ranking, reductions
from coterie.array._routines.arguments import axes_of, check_split
from coterie.array._routines.elementwise import asarray, broadcast
from coterie.array._routines.shapes import expand_dims, moveaxis, squeeze
from coterie.array._runtime.dispatch import like

__all__ = [
    "argtopk", "median", "nanmedian", "nanpercentile", "nanquantile", "percentile", "quantile", "topk",
]  # fmt: skip


def _in_whole_lines(a: Array, axes: tuple[int, ...]) -> Array:
    """Return an array with the chunks in which Dask reduces whole lines along some axes."""
    is_divided = a.size > 0 and any(a.numblocks[one] > 1 for one in axes)
    return a.rechunk(tuple(-1 if one in axes else "auto" for one in range(a.ndim))) if is_divided else a


def _ranked(
    a: ArrayLike,
    axis: Axes | str,
    keepdims: bool,
    function: Callable[..., NDArray],
    method: str = "median",
    q: ArrayLike | None = None,
    weights: ArrayLike | None = None,
) -> Array:
    """Apply one of NumPy's median or quantile functions along axes. The axes of `q` come first in the result."""
    a = asarray(a)
    name = function.__name__
    if not name.endswith("median"):
        # Dask's `percentile` takes the method as its third argument, so a string in `axis` is really the method.
        method = axis if isinstance(axis, str) else method
        axis = None if isinstance(axis, str) else axis
        q = q.compute() if isinstance(q, Array) else q
        q = q if np.isscalar(q) else np.array(q)
        function = functools.partial(function, q=q, method=method)
    axes = axes_of(cast("Axes", axis), a.ndim)
    a = _in_whole_lines(a, axes)
    # For strings, keep the array's dtype. A trial call's dtype would only be wide enough for the trial's result.
    dtype = a.dtype if a.dtype.kind in "SU" else np.asarray(function(np.ones((1,) * a.ndim, a.dtype))).dtype
    q_shape: Shape = () if q is None else np.shape(q)
    chunks = (*((length,) for length in q_shape), *reductions.reduced_chunks(a, axes, keepdims))
    if a.size == 0:
        if q is not None and not name.startswith("nan") and not reductions.count_along(a, axes):
            raise ValueError(f"{name} of an array without elements")
        dtype = np.dtype(float) if dtype.kind in "biu" and not reductions.count_along(a, axes) else dtype
        with np.errstate(all="ignore"):
            missing = np.array(np.nan).astype(dtype)
        return with_chunks(broadcast(asarray(missing), list(map(sum, chunks))), chunks)
    if 0 < len(axes) < a.ndim and len(q_shape) < 2 and weights is None:
        one, *others = sorted(axes)

        def along(block: NDArray) -> NDArray:
            result = _of_lines(function, name, _merged(block, one, others), one, dtype, q, method)
            # `calls.along` needs a result with as many axes as the block, so the axis of `q` replaces the reduced one.
            return np.moveaxis(result, 0, one).squeeze(one + 1) if q_shape else result

        # The results are stored along the first reduced axis, and the other reduced axes get length 1.
        result = calls.along(along, name, a, [one, *others], [*(q_shape or [1]), *[1] * len(others)], dtype)
        if q_shape:
            result = expand_dims(moveaxis(result, one, 0), one + 1)
        return result if keepdims else squeeze(result, tuple(axis + len(q_shape) for axis in axes))
    if ranking.is_for(a, axes, weights, method):
        return ranking.of_all(a, name, q, method, chunks, dtype)
    given = None if axis is None else axes[0] if len(axes) == 1 else axes

    def whole(block: NDArray, weights: NDArray | None = None) -> NDArray:
        # Without weights the block is a copy, so NumPy may reorder it instead of copying it again.
        weighted = {"overwrite_input": True} if weights is None else {"weights": weights}
        return function(block, axis=given, keepdims=keepdims, **weighted)

    arrays = [a] if weights is None else [a, _broadcast_weights(weights, a, axes[0])]
    return calls.whole(whole, name, arrays, chunks, dtype, overwrites=weights is None)


def _merged(block: NDArray, axis: int, others: list[int]) -> NDArray:
    """Merge the later axes `others` into `axis`, and leave them with length 1."""
    shape = [1 if one in others else length for one, length in enumerate(block.shape)]
    shape[axis] = -1
    return np.moveaxis(block, others, range(axis + 1, axis + 1 + len(others))).reshape(shape)


def _of_lines(
    function: Callable[..., NDArray], name: str, block: NDArray, axis: int, dtype: DType, q: Any, method: str
) -> NDArray:
    """Compute the median or the quantiles of each line, and keep the axis."""
    skips_nan = name.startswith("nan")
    if q is None and ranking.sorts(block.dtype):
        return _medians(block, axis, dtype, skips_nan=skips_nan)
    if skips_nan and block.dtype.kind == "f":
        return _without_nan(getattr(np, name.removeprefix("nan")), block, axis, dtype, q, method)
    return function(block, axis=axis, keepdims=True)


def _medians(block: NDArray, axis: int, dtype: DType, *, skips_nan: bool) -> NDArray:
    """Return the median of each line, and keep the axis.

    NumPy sorts numbers of 32 and 64 bits with vector instructions, several times as fast as its median selects them.
    """
    kind = block.dtype if block.itemsize >= 4 else np.int32
    lines = np.moveaxis(block, axis, -1).astype(kind, order="C").reshape(-1, block.shape[axis])
    lines.sort()  # nan comes last
    length = lines.shape[1]
    medians = _middle(lines[:, (length - 1) // 2], lines[:, length // 2], length, dtype)
    incomplete = np.flatnonzero(np.isnan(lines[:, -1]))
    if skips_nan:
        counts = length - np.count_nonzero(np.isnan(lines[incomplete]), axis=1)
        low = lines[incomplete, (counts - 1) // 2]
        medians[incomplete] = _middle(low, lines[incomplete, counts // 2], counts, dtype)
    else:
        medians[incomplete] = np.nan
    return medians.reshape(*block.shape[:axis], 1, *block.shape[axis + 1 :])


def _middle(low: NDArray, high: NDArray, count: int | NDArray, dtype: DType) -> NDArray:
    """Return medians from the middle elements of `count` numbers. One element is not added to itself: that may overflow."""
    return np.where(count % 2, low, np.add(low, high, dtype=dtype) / 2)


def _without_nan(
    function: Callable[..., NDArray], block: NDArray, axis: int, dtype: DType, q: Any, method: str
) -> NDArray:
    """Compute a median or quantile of each line, ignoring nan, and keep the axis.

    NumPy's own nan-skipping functions would loop over the lines in Python.
    """
    settings = {} if q is None else {"q": q, "method": method}
    lines = np.moveaxis(block, axis, -1).copy().reshape(-1, block.shape[axis])
    lines.sort()  # nan comes last
    counts = lines.shape[1] - np.count_nonzero(np.isnan(lines), axis=1)
    result = np.full((*np.shape(q), len(lines)), np.nan, dtype)
    for count in np.unique(counts[counts > 0]):
        chosen = counts == count
        numbers = lines[:, :count] if chosen.all() else lines[chosen, :count]
        result[..., chosen] = function(numbers, axis=1, overwrite_input=True, **settings)
    return result.reshape(*np.shape(q), *block.shape[:axis], 1, *block.shape[axis + 1 :])


def _broadcast_weights(weights: ArrayLike, a: Array, axis: int) -> Array:
    """Broadcast weights to one per element, as NumPy's nan-skipping functions require."""
    weights = asarray(weights)
    if weights.shape != (a.shape[axis],):
        return weights
    return broadcast(weights[tuple(slice(None) if one == axis else None for one in range(a.ndim))], a.shape)


@like(np.median)
def median(a: ArrayLike, axis: Axes = None, keepdims: bool = False) -> Array:
    """Return the median along axes, as :func:`numpy.median` does.

    >>> da.median(da.asarray([5, 1, 2])).compute()
    np.float64(2.0)
    """
    return _ranked(a, axis, keepdims, np.median)


@like(np.nanmedian)
def nanmedian(a: ArrayLike, axis: Axes = None, keepdims: bool = False) -> Array:
    """Return the median along axes without nan, as :func:`numpy.nanmedian` does.

    >>> da.nanmedian(da.asarray([5, da.nan, 1, 2])).compute()
    np.float64(2.0)
    """
    return _ranked(a, axis, keepdims, np.nanmedian)


@like(np.percentile)
def percentile(
    a: ArrayLike,
    q: ArrayLike,
    axis: Axes | str = None,
    method: str = "linear",
    keepdims: bool = False,
    *,
    weights: ArrayLike | None = None,
    internal_method: str | None = None,
) -> Array:
    """Return exact percentiles along axes, as :func:`numpy.percentile` does.

    >>> da.percentile(da.arange(11), [10, 50]).compute()
    array([1., 5.])
    """
    if internal_method not in (None, "default", "dask", "tdigest"):  # validated, but not used
        raise ValueError(f"internal_method= must be 'default', 'dask' or 'tdigest', not {internal_method!r}")
    return _ranked(a, axis, keepdims, np.percentile, method, q, weights)


@like(np.nanpercentile)
def nanpercentile(
    a: ArrayLike,
    q: ArrayLike,
    axis: Axes | str = None,
    method: str = "linear",
    keepdims: bool = False,
    *,
    weights: ArrayLike | None = None,
) -> Array:
    """Return percentiles along axes without nan, as :func:`numpy.nanpercentile` does.

    >>> da.nanpercentile(da.asarray([1, da.nan, 3]), 50).compute()
    np.float64(2.0)
    """
    return _ranked(a, axis, keepdims, np.nanpercentile, method, q, weights)


@like(np.quantile)
def quantile(
    a: ArrayLike,
    q: ArrayLike,
    axis: Axes | str = None,
    method: str = "linear",
    keepdims: bool = False,
    *,
    weights: ArrayLike | None = None,
) -> Array:
    """Return exact quantiles along axes, as :func:`numpy.quantile` does.

    >>> da.quantile(da.arange(11), 0.5).compute()
    np.float64(5.0)
    """
    return _ranked(a, axis, keepdims, np.quantile, method, q, weights)


@like(np.nanquantile)
def nanquantile(
    a: ArrayLike,
    q: ArrayLike,
    axis: Axes | str = None,
    method: str = "linear",
    keepdims: bool = False,
    *,
    weights: ArrayLike | None = None,
) -> Array:
    """Return quantiles along axes without nan, as :func:`numpy.nanquantile` does.

    >>> da.nanquantile(da.asarray([1, da.nan, 3]), 0.5).compute()
    np.float64(2.0)
    """
    return _ranked(a, axis, keepdims, np.nanquantile, method, q, weights)


def _top(
    block: NDArray,
    k: int,
    axis: int = -1,
    as_indices: bool = False,
    split_every: object = None,  # noqa: ARG001 - `@like` passes all arguments of topk()
) -> NDArray:
    """Return the greatest elements of a NumPy array, or their indices."""
    count = min(abs(k), block.shape[axis])
    if not count:
        return np.take(np.arange(0) if as_indices else block, np.arange(0), axis=axis)
    # Partitioning takes linear time, and only the chosen elements are sorted.
    order = np.argpartition(block, -count if k > 0 else count - 1, axis=axis)
    order = np.take(order, range(-count, 0) if k > 0 else range(count), axis=axis)
    values = np.take_along_axis(block, order, axis)
    within = np.argsort(values, axis=axis)
    within = np.flip(within, axis) if k > 0 else within
    return np.take_along_axis(order if as_indices else values, within, axis)


_top_indices = functools.partial(_top, as_indices=True)


def _along_top(a: Array, k: int, axis: int, as_indices: bool) -> Array:
    name = "argtopk" if as_indices else "topk"
    dtype = np.dtype(np.int64) if as_indices else a.dtype
    (one,) = axes_of(axis, a.ndim)
    length = min(abs(k), a.shape[one])
    # Work piece by piece only if `k` is small. Otherwise, taking `k` from each piece would keep much of the array.
    if not (a.ndim == 1 and ranking.is_large(a) and 0 < length < calls.PIECE // 4):
        return calls.along(lambda block: _top(block, k, one, as_indices), name, a, [one], [length], dtype)
    # Take the top `k` elements of each piece. The top `k` of the whole array must be among them.
    cuts = node(a).cuts(0, calls.PIECE)
    pieces = a.rechunk((tuple(end - start for start, end in pairwise(cuts)),))
    chunks = (tuple(min(length, part) for part in pieces.chunks[0]),)
    best = pieces.map_blocks(_top, k, dtype=a.dtype, chunks=chunks)
    if not as_indices:
        return calls.whole(lambda values: _top(values, k), name, [best], ((length,),), dtype)

    def best_indices(block: NDArray, block_id: Block) -> NDArray:
        return _top_indices(block, k) + cuts[block_id[0]]

    both = [best, pieces.map_blocks(best_indices, dtype=dtype, chunks=chunks)]
    return calls.whole(lambda values, where: where[_top_indices(values, k)], name, both, ((length,),), dtype)


@like(_top)
def topk(a: ArrayLike, k: int, axis: int = -1, split_every: SplitEvery = None) -> Array:
    """Return the `k` greatest elements along an axis, in descending order.

    With a negative `k`, return the ``-k`` least elements in ascending order.

    >>> da.topk(da.asarray([5, 1, 3, 6]), 2).compute()
    array([6, 5])
    """
    check_split(split_every)
    return _along_top(asarray(a), k, axis, as_indices=False)


@like(_top_indices)
def argtopk(a: ArrayLike, k: int, axis: int = -1, split_every: SplitEvery = None) -> Array:
    """Return the indices of the `k` greatest elements along an axis; with a negative `k`, of the least.

    >>> da.argtopk(da.asarray([5, 1, 3, 6]), 2).compute()
    array([3, 0])
    """
    check_split(split_every)
    return _along_top(asarray(a), k, axis, as_indices=True)
