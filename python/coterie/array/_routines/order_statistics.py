"""Medians, quantiles and the greatest elements: most are computed by NumPy on whole arrays or lines."""

from __future__ import annotations

import functools
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core import calls
from coterie.array._core.base import Array, from_node
from coterie.array._core.calls import node
from coterie.array._core.dispatch import like
from coterie.array._routines import ranking, reductions
from coterie.array._routines.arguments import check_split
from coterie.array._routines.elementwise import asarray, broadcast
from coterie.array._routines.shapes import expand_dims, moveaxis, squeeze

__all__ = [
    "argtopk", "median", "nanmedian", "nanpercentile", "nanquantile", "percentile", "quantile", "topk",
]  # fmt: skip


def _ranked(
    a: Any,
    axis: Any,
    keepdims: bool,
    function: Callable[..., Any],
    method: str = "median",
    q: Any = None,
    weights: Any = None,
) -> Array:
    """Apply a NumPy function that needs all elements along axes; several `q` add axes in front."""
    a = asarray(a)
    name = function.__name__
    if q is not None:
        function = functools.partial(function, q=q)
    axes = reductions.axes_of(axis, a.ndim)
    # Of texts, a single result would have a dtype of its own length.
    dtype = a.dtype if a.dtype.kind in "SU" else np.asarray(function(np.ones((1,) * a.ndim, a.dtype))).dtype
    ahead = np.shape(q)
    chunks = (*((length,) for length in ahead), *reductions._kept(a, axes, keepdims))
    if a.size == 0:
        if q is not None and not name.startswith("nan") and not reductions._count(a, axes):
            raise ValueError(f"{name} of an array without elements")
        dtype = np.dtype(float) if dtype.kind in "biu" and not reductions._count(a, axes) else dtype
        with np.errstate(all="ignore"):
            missing = np.array(np.nan).astype(dtype)
        return from_node(ArrayNode.memory(missing).broadcast([sum(one) for one in chunks]), chunks, dtype)
    if 0 < len(axes) < a.ndim and len(ahead) < 2 and weights is None:
        one, *others = sorted(axes)

        def along(block: Any) -> Any:
            block = _merged(block, one, others)
            if name.startswith("nan") and block.dtype.kind == "f":
                result = _without_nan(getattr(np, name.removeprefix("nan")), block, one, dtype, q, method)
            else:
                result = function(block, axis=one, keepdims=True)
            # along() needs as many axes back as it gives, so the axis of `q` takes the place of the reduced
            # one.
            return np.moveaxis(result, 0, one).squeeze(one + 1) if ahead else result

        # The first axis is replaced by that of the results.
        result = calls.along(along, name, a, [one, *others], [*(ahead or [1]), *[1] * len(others)], dtype)
        if ahead:
            result = expand_dims(moveaxis(result, one, 0), one + 1)
        return result if keepdims else squeeze(result, tuple(axis + len(ahead) for axis in axes))
    if ranking.is_for(a, axes, weights, method):
        return ranking.of_all(a, name, q, method, chunks, dtype)
    given = None if axis is None else axes if np.ndim(axis) else axes[0]

    def whole(block: Any, weights: Any = None) -> Any:
        # The block is a copy then, so NumPy may reorder it instead of making another one.
        weighted = {"overwrite_input": True} if weights is None else {"weights": weights}
        return function(block, axis=given, keepdims=keepdims, **weighted)

    arrays = [a] if weights is None else [a, _of_each(weights, a, axes[0])]
    return calls.whole(whole, name, arrays, chunks, dtype, overwrites=weights is None)


def _merged(block: Any, axis: int, others: list[int]) -> Any:
    """Move the elements along later axes into one axis; these keep the length 1."""
    shape = [1 if one in others else length for one, length in enumerate(block.shape)]
    shape[axis] = -1
    return np.moveaxis(block, others, range(axis + 1, axis + 1 + len(others))).reshape(shape)


def _without_nan(function: Callable[..., Any], block: Any, axis: int, dtype: Any, q: Any, method: str) -> Any:
    """Apply a median or quantile to the numbers of each line, and keep the axis. NumPy's own functions loop over lines in Python."""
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


def _of_each(weights: Any, a: Array, axis: int) -> Array:
    """Return the weight of each element: NumPy's functions that skip nan need them."""
    weights = asarray(weights)
    if weights.shape != (a.shape[axis],):
        return weights
    return broadcast(weights[tuple(slice(None) if one == axis else None for one in range(a.ndim))], a.shape)


@like(np.median)
def median(a: Any, axis: Any = None, keepdims: bool = False) -> Array:
    """Return the median along axes, as :func:`numpy.median` does.

    >>> da.median(da.asarray([5, 1, 2])).compute()
    np.float64(2.0)
    """
    return _ranked(a, axis, keepdims, np.median)


@like(np.nanmedian)
def nanmedian(a: Any, axis: Any = None, keepdims: bool = False) -> Array:
    """Return the median along axes without nan, as :func:`numpy.nanmedian` does.

    >>> da.nanmedian(da.asarray([5, da.nan, 1, 2])).compute()
    np.float64(2.0)
    """
    return _ranked(a, axis, keepdims, np.nanmedian)


def _quantile(
    a: Any, q: Any, axis: Any, method: str, keepdims: bool, weights: Any, function: Callable[..., Any]
) -> Array:
    if isinstance(axis, str):  # dask's third argument of percentile() is the method
        axis, method = None, axis

    q = q.compute() if isinstance(q, Array) else q

    def find(block: Any, **settings: Any) -> Any:
        return function(block, method=method, **settings)

    # _ranked() and ranking.of_all() tell by the name whether nan is skipped, and whether `q` is in per cent.
    find.__name__ = function.__name__
    return _ranked(a, axis, keepdims, find, method, q if np.ndim(q) == 0 else np.asarray(q), weights)


@like(np.percentile)
def percentile(
    a: Any,
    q: Any,
    axis: Any = None,
    method: str = "linear",
    keepdims: bool = False,
    *,
    weights: Any = None,
    internal_method: Any = None,
) -> Array:
    """Return exact percentiles along axes, as :func:`numpy.percentile` does.

    >>> da.percentile(da.arange(11), [10, 50]).compute()
    array([1., 5.])
    """
    if internal_method not in (None, "default", "dask", "tdigest"):  # dask's approximations
        raise ValueError(f"internal_method= must be 'default', 'dask' or 'tdigest', not {internal_method!r}")
    return _quantile(a, q, axis, method, keepdims, weights, np.percentile)


@like(np.nanpercentile)
def nanpercentile(
    a: Any, q: Any, axis: Any = None, method: str = "linear", keepdims: bool = False, *, weights: Any = None
) -> Array:
    """Return percentiles along axes without nan, as :func:`numpy.nanpercentile` does.

    >>> da.nanpercentile(da.asarray([1, da.nan, 3]), 50).compute()
    np.float64(2.0)
    """
    return _quantile(a, q, axis, method, keepdims, weights, np.nanpercentile)


@like(np.quantile)
def quantile(
    a: Any, q: Any, axis: Any = None, method: str = "linear", keepdims: bool = False, *, weights: Any = None
) -> Array:
    """Return exact quantiles along axes, as :func:`numpy.quantile` does.

    >>> da.quantile(da.arange(11), 0.5).compute()
    np.float64(5.0)
    """
    return _quantile(a, q, axis, method, keepdims, weights, np.quantile)


@like(np.nanquantile)
def nanquantile(
    a: Any, q: Any, axis: Any = None, method: str = "linear", keepdims: bool = False, *, weights: Any = None
) -> Array:
    """Return quantiles along axes without nan, as :func:`numpy.nanquantile` does.

    >>> da.nanquantile(da.asarray([1, da.nan, 3]), 0.5).compute()
    np.float64(2.0)
    """
    return _quantile(a, q, axis, method, keepdims, weights, np.nanquantile)


def _top(block: Any, k: int, axis: int = -1, as_indices: bool = False, split_every: Any = None) -> Any:  # noqa: ARG001
    """Return the greatest elements of a NumPy array, or their indices."""
    count = min(abs(k), block.shape[axis])
    if not count:
        return np.take(np.arange(0) if as_indices else block, np.arange(0), axis=axis)
    cut = -count if k > 0 else count - 1
    # Partitioning takes linear time, and only the chosen elements are sorted.
    order = np.argpartition(block, cut, axis=axis)
    order = np.take(order, range(-count, 0) if k > 0 else range(count), axis=axis)
    values = np.take_along_axis(block, order, axis)
    within = np.argsort(values, axis=axis)
    within = np.flip(within, axis) if k > 0 else within
    return np.take_along_axis(order if as_indices else values, within, axis)


_top_indices = functools.partial(_top, as_indices=True)


def _along_top(a: Any, k: int, axis: int, function: Callable[..., Any], name: str, dtype: Any) -> Array:
    (one,) = reductions.axes_of(axis, a.ndim)
    length = min(abs(k), a.shape[one])
    # With a larger `k`, the candidates of all pieces would be a large part of the array.
    if a.ndim == 1 and ranking.is_large(a) and 0 < length < calls.PIECE // 4:
        # The greatest elements are among those of each piece.
        cuts = node(a).cuts(0, calls.PIECE)
        pieces = a.rechunk((tuple(end - start for start, end in pairwise(cuts)),))
        settings = {"k": k, "axis": 0, "chunks": (tuple(min(length, part) for part in pieces.chunks[0]),)}
        best = pieces.map_blocks(_top, dtype=a.dtype, **settings)
        if function is _top:
            return calls.whole(lambda values: _top(values, k), name, [best], ((length,),), dtype)

        def best_indices(block: Any, block_id: Any, **settings: Any) -> Any:
            return _top_indices(block, **settings) + cuts[block_id[0]]

        where = pieces.map_blocks(best_indices, dtype=dtype, **settings)
        return calls.whole(
            lambda values, where: where[_top_indices(values, k)], name, [best, where], ((length,),), dtype
        )
    return calls.along(lambda block: function(block, k, one), name, a, [one], [length], dtype)


@like(_top)
def topk(a: Any, k: int, axis: int = -1, split_every: Any = None) -> Array:
    """Return the `k` greatest elements along an axis, in descending order.

    With a negative `k`, return the ``-k`` least elements in ascending order.

    >>> da.topk(da.asarray([5, 1, 3, 6]), 2).compute()
    array([6, 5])
    """
    check_split(split_every)
    a = asarray(a)
    return _along_top(a, k, axis, _top, "topk", a.dtype)


@like(_top_indices)
def argtopk(a: Any, k: int, axis: int = -1, split_every: Any = None) -> Array:
    """Return the indices of the `k` greatest elements along an axis; with a negative `k`, of the least.

    >>> da.argtopk(da.asarray([5, 1, 3, 6]), 2).compute()
    array([3, 0])
    """
    check_split(split_every)
    return _along_top(asarray(a), k, axis, _top_indices, "argtopk", np.int64)
