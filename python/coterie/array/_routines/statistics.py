"""Order statistics, sets, histograms and differences: most are computed by NumPy on whole arrays or lines."""

from __future__ import annotations

import builtins
import functools
import itertools
import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any, cast

import numpy as np

from coterie._coterie import ArrayNode, array_bins
from coterie.array._core import calls
from coterie.array._core.base import Array, from_node
from coterie.array._core.deferred import (
    Deferred,
    Later,
    Part,
    Postponed,
    Run,
    arrays_in,
    is_deferred,
    like,
    node,
    promise,
)
from coterie.array._core.running import compute
from coterie.array._routines import creation, ranking, reductions
from coterie.array._routines.arguments import check_split
from coterie.array._routines.elementwise import apply, asarray, astype, broadcast, isclose, mapped
from coterie.array._routines.shapes import broadcast_to, concatenate, diagonal, expand_dims, moveaxis, squeeze

__all__ = [
    "allclose", "argtopk", "bincount", "corrcoef", "cov", "diff", "digitize", "ediff1d", "gradient",
    "histogram", "histogram2d", "histogramdd", "isin", "median", "nanmedian", "nanpercentile",
    "nanquantile", "percentile", "quantile", "searchsorted", "topk", "union1d", "unique",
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
        with np.errstate(all="ignore"):
            missing = np.array(np.nan).astype(dtype)
        return from_node(ArrayNode.memory(missing).broadcast([sum(one) for one in chunks]), chunks, dtype)
    if len(axes) == 1 and a.ndim > 1 and len(ahead) < 2 and weights is None:
        (one,) = axes

        def along(block: Any) -> Any:
            found = function(block, axis=one, keepdims=True)
            # along() needs as many axes back as it gives, so the axis of `q` takes the place of the reduced
            # one.
            return np.moveaxis(found, 0, one).squeeze(one + 1) if ahead else found

        # The axis is replaced by that of the results.
        found = calls.along(along, name, a, [one], [*ahead, 1][:1], dtype)
        if ahead:
            found = moveaxis(found, one, 0)
            return expand_dims(found, one + 1) if keepdims else found
        return found if keepdims else squeeze(found, one)
    if ranking.is_for(a, axes, weights, method):
        find = functools.partial(ranking.find, name=name, q=q, method=method, keepdims=keepdims)
        return calls.whole(find, name, [a], chunks, dtype)
    given = None if axis is None else axes if np.ndim(axis) else axes[0]

    def whole(block: Any, weights: Any = None) -> Any:
        # The block is a copy then, so NumPy may reorder it instead of making another one.
        weighted = {"overwrite_input": True} if weights is None else {"weights": weights}
        return function(block, axis=given, keepdims=keepdims, **weighted)

    arrays = [a] if weights is None else [a, _of_each(weights, a, axes[0])]
    return calls.whole(whole, name, arrays, chunks, dtype, overwrites=weights is None)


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

    # _ranked() and ranking.find() tell by the name whether nan is skipped, and whether `q` is in per cent.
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


def _top(block: Any, k: int, axis: int = -1, places: bool = False, split_every: Any = None) -> Any:  # noqa: ARG001
    """Return the greatest elements of a NumPy array, or their places."""
    count = min(abs(k), block.shape[axis])
    if not count:
        return np.take(np.arange(0) if places else block, np.arange(0), axis=axis)
    cut = -count if k > 0 else count - 1
    # Partitioning takes linear time, and only the chosen elements are sorted.
    order = np.argpartition(block, cut, axis=axis)
    order = np.take(order, range(-count, 0) if k > 0 else range(count), axis=axis)
    values = np.take_along_axis(block, order, axis)
    within = np.argsort(values, axis=axis)
    within = np.flip(within, axis) if k > 0 else within
    return np.take_along_axis(order if places else values, within, axis)


_top_places = functools.partial(_top, places=True)


def _is_large(a: Array) -> bool:
    """Whether an array is not in memory, and should not come there as a whole."""
    return a._deferred is None and a.size > calls.PIECE and not node(a).is_memory


def _along_top(a: Any, k: int, axis: int, function: Callable[..., Any], name: str, dtype: Any) -> Array:
    (one,) = reductions.axes_of(axis, a.ndim)
    length = min(abs(k), a.shape[one])
    # With a larger `k`, the candidates of all pieces would be a large part of the array.
    if a.ndim == 1 and _is_large(a) and 0 < length < calls.PIECE // 4:
        # The greatest elements are among those of each piece.
        cuts = node(a).cuts(0, calls.PIECE)
        pieces = a.rechunk((tuple(end - start for start, end in pairwise(cuts)),))
        settings = {"k": k, "axis": 0, "chunks": (tuple(min(length, part) for part in pieces.chunks[0]),)}
        best = pieces.map_blocks(_top, dtype=a.dtype, **settings)
        if function is _top:
            return calls.whole(lambda values: _top(values, k), name, [best], ((length,),), dtype)

        def places(block: Any, block_id: Any, **settings: Any) -> Any:
            return _top_places(block, **settings) + cuts[block_id[0]]

        where = pieces.map_blocks(places, dtype=dtype, **settings)
        return calls.whole(
            lambda values, where: where[_top_places(values, k)], name, [best, where], ((length,),), dtype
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


@like(_top_places)
def argtopk(a: Any, k: int, axis: int = -1, split_every: Any = None) -> Array:
    """Return the indices of the `k` greatest elements along an axis; with a negative `k`, of the least.

    >>> da.argtopk(da.asarray([5, 1, 3, 6]), 2).compute()
    array([3, 0])
    """
    check_split(split_every)
    return _along_top(asarray(a), k, axis, _top_places, "argtopk", np.int64)


@like(np.unique)
def unique(
    ar: Any,
    return_index: bool = False,
    return_inverse: bool = False,
    return_counts: bool = False,
    axis: int | None = None,
    *,
    equal_nan: bool = True,
) -> Any:
    """Return the sorted distinct elements, as :func:`numpy.unique` does.

    The length of the result is not known until it is computed.

    >>> da.unique(da.asarray([3, 1, 3])).compute()
    array([1, 3])
    """
    ar = asarray(ar)
    place = None if axis is None else reductions.axes_of(axis, ar.ndim)[0]
    wanted = {"return_index": return_index, "return_inverse": return_inverse, "return_counts": return_counts}
    # Pieces are merged by np.unique() and by sorting, and both make one element of all nan.
    is_plain = ar.dtype.kind in "biu" or (ar.dtype.kind == "f" and equal_nan)
    if place is None and ar.size > calls.PIECE and is_plain:
        return _distinct(ar, **wanted)
    if _is_large(ar) and place is None and equal_nan and not any(wanted.values()):
        ar = _distinct_of_pieces(ar)
    call = Deferred(np.unique, [ar], {**wanted, "axis": place, "equal_nan": equal_nan})
    unknown = (np.nan,)
    chunks = [unknown if one == place else (length,) for one, length in enumerate(ar.shape)]
    chunks = [unknown] if place is None else chunks
    if not any(wanted.values()):
        return promise(call, chunks, ar.dtype)
    # Only the inverse has a known length; NumPy's versions differ in its number of axes.
    ndim = np.unique(np.zeros((1,) * ar.ndim), return_inverse=True, axis=place)[1].ndim
    shape = (ar.shape[place],) if place is not None else ar.shape if ndim == ar.ndim else (ar.size,)
    inverse = [(length,) for length in shape]
    others = [inverse if name == "return_inverse" else [unknown] for name in wanted if wanted[name]]
    return (
        promise(Part(call, 0), chunks, ar.dtype),
        *(promise(Part(call, number), one, np.int64) for number, one in enumerate(others, 1)),
    )


def _distinct_of_pieces(ar: Array, most: float = math.inf) -> Array:
    """Return the distinct elements of each piece, so that only they come together, and not more than `most`."""
    counts: list[int] = []

    def find(piece: Any) -> Any:
        found = np.unique(piece)
        counts.append(len(found))
        if sum(counts) > most:
            raise ranking.TooManyError
        return found

    flat = ar.ravel().rechunk(calls.PIECE)
    return flat.map_blocks(find, dtype=ar.dtype, chunks=((np.nan,) * flat.npartitions,))


class _Distinct(Later):
    """The distinct elements of a large array of numbers, and perhaps their first places and their counts."""

    def __init__(self, ar: Array, return_index: bool, return_counts: bool) -> None:
        super().__init__(ar)
        self._index, self._counts = return_index, return_counts

    def step(self, run: Run) -> list[Any]:
        (ar,) = self.inputs
        # Joining them takes several arrays of eight bytes for each. The types that are not sorted have few values.
        most = run.limit / 128 if ranking.sorts(ar.dtype) else math.inf
        try:
            if _is_large(ar) and not (self._index or self._counts):
                return [np.unique(_distinct_of_pieces(ar, most).compute())]
            return ranking.distinct(run.compute(ar), self._index, self._counts, most)
        except ranking.TooManyError:
            pass
        # This is outside of the `except` block, whose traceback would keep the pieces found so far in memory.
        return self._by_sorting(run, ar.ravel())

    def _by_sorting(self, run: Run, flat: Array) -> list[Any]:
        """Find them with arrays of the engine alone, which may lie in files."""
        ordered = asarray(
            run.compute(calls.whole(ranking.sort, "sort", [flat], flat.chunks, flat.dtype, overwrites=True))
        )
        before = ordered[:-1]
        # nan sorts last and differs from itself, so only the first one may begin a run.
        is_first = concatenate([asarray([True]), (ordered[1:] != before) & ~apply(np.isnan, before)])
        values = asarray(run.compute(ordered[is_first]))
        found = [values]
        if self._index:
            # Each place starts beyond the end, and is lowered to the first occurrence.
            places = creation.full(values.shape, flat.size, np.int64)
            arrays = [flat, values, places]
            found.append(
                calls.whole(ranking.first_places, "unique", arrays, places.chunks, np.int64, overwrites=True)
            )
        if self._counts:
            # A value's count is the distance from the start of its run to that of the next one.
            found.append(diff(creation.arange(flat.size)[is_first], append=flat.size))
        return found


def _distinct(ar: Array, return_index: bool, return_inverse: bool, return_counts: bool) -> Any:
    """Return the distinct elements of a large array of numbers, within the memory limit."""
    call = _Distinct(ar, return_index, return_counts)
    places = itertools.count()
    values = promise(Part(call, next(places)), [(np.nan,)], ar.dtype)
    if not (return_index or return_inverse or return_counts):
        return values
    found = [values]
    if return_index:
        found.append(promise(Part(call, next(places)), [(np.nan,)], np.int64))
    if return_inverse:
        # The inverse is as large as the array, so it is not stored, but looked up piece by piece.
        found.append(searchsorted(values, ar))
    if return_counts:
        found.append(promise(Part(call, next(places)), [(np.nan,)], np.int64))
    return tuple(found)


@like(np.union1d)
def union1d(ar1: Any, ar2: Any) -> Array:
    """Return the sorted distinct elements of two arrays, as :func:`numpy.union1d` does.

    >>> da.union1d([1, 2], [2, 3]).compute()
    array([1, 2, 3])
    """
    return cast("Array", unique(concatenate([asarray(ar1).ravel(), asarray(ar2).ravel()])))


@like(np.isin)
def isin(
    element: Any, test_elements: Any, assume_unique: bool = False, invert: bool = False, *, kind: Any = None
) -> Array:
    """Test for each element whether it is in another array, as :func:`numpy.isin` does.

    >>> da.isin(da.arange(4), [1, 3]).compute()
    array([False,  True, False,  True])
    """
    element = asarray(element)
    find = functools.partial(np.isin, assume_unique=assume_unique, invert=invert, kind=kind)
    tests = asarray(test_elements)
    letters = [range(element.ndim), [None] * tests.ndim]
    return calls.in_pieces(find, "isin", [element, tests], letters, range(element.ndim), element.chunks, bool)


@like(np.searchsorted)
def searchsorted(a: Any, v: Any, side: Any = "left", sorter: Any = None) -> Array:
    """Return the indices at which values belong in a sorted array, as :func:`numpy.searchsorted` does.

    >>> da.searchsorted(da.arange(5), [2, 9]).compute()
    array([2, 5])
    """
    a, v = asarray(a), asarray(v)
    # This raises NumPy's errors for `side` and for the number of axes.
    np.searchsorted(np.zeros((1,) * a.ndim), 0, side)
    arrays = [a, v] if sorter is None else [a, v, asarray(sorter)]

    def search(a: Any, v: Any, sorter: Any = None) -> Any:
        return np.searchsorted(a, v, side, sorter)

    letters = [[None], range(v.ndim), [None]][: len(arrays)]
    return calls.in_pieces(search, "searchsorted", arrays, letters, range(v.ndim), v.chunks, np.int64)


@like(np.digitize)
def digitize(a: Any, bins: Any, right: bool = False) -> Array:
    """Return the number of the bin into which each element falls, as :func:`numpy.digitize` does.

    >>> da.digitize(da.asarray([0.5, 2.5]), [0, 1, 2]).compute()
    array([1, 3])
    """
    a = asarray(a)
    if isinstance(bins, Array):
        find = functools.partial(np.digitize, right=right)
        letters = [range(a.ndim), [None]]
        return calls.in_pieces(find, "digitize", [a, bins], letters, range(a.ndim), a.chunks, np.int64)
    edges = np.array(bins)
    np.digitize(np.zeros(1, a.dtype), edges, right)  # raises NumPy's errors for edges that are not sorted
    return mapped(lambda block: np.digitize(block, edges, right), "digitize", [a], np.int64)


@like(np.bincount)
def bincount(x: Any, weights: Any = None, minlength: int = 0, split_every: Any = None) -> Array:
    """Count the occurrences of each integer, as :func:`numpy.bincount` does.

    With `minlength`, that is taken to be the length of the result. If there are greater elements, the result is
    longer, as in NumPy, but further operations on it are refused. Without `minlength`, the length is not known
    until the result is computed.

    >>> da.bincount(da.asarray([0, 1, 1]), minlength=3).compute()
    array([1, 2, 0])
    """
    check_split(split_every)
    x = asarray(x)
    weights = None if weights is None else asarray(weights)
    one = np.zeros((1,) * x.ndim, x.dtype)
    # On one element, to get the dtype and NumPy's errors.
    found = np.bincount(
        one, None if weights is None else np.zeros((1,) * weights.ndim, weights.dtype), minlength
    )
    if weights is not None and weights.shape != x.shape:
        raise ValueError(f"weights has the shape {weights.shape}, but x has {x.shape}")
    later: Later = Deferred(np.bincount, [x, weights, minlength], {})
    if _is_large(x):
        # The counts of pieces can be added only if all have the same length, so a first pass finds the
        # greatest element.
        def count(x: Array, weights: Array | None, greatest: Any) -> Array:
            size = max(minlength, int(greatest) + 1)
            arrays = [x] if weights is None else [x, weights]
            return _summed(functools.partial(_counts, size), "bincount", arrays, (size,), found.dtype)

        later = Postponed(count, [x, weights], {}, x.max())
    return promise(later, [(minlength or np.nan,)], found.dtype)


def _counts(size: int, x: Any, weights: Any = None) -> Any:
    return np.bincount(x, weights, size)


# ── Histograms ───────────────────────────────────────────────────────────────────────────────────────────────────────


def histogram(
    a: Any,
    bins: Any = 10,
    range: Any = None,  # noqa: A002 - NumPy's own name
    normed: Any = False,
    weights: Any = None,
    density: bool = False,
) -> tuple[Array, Any]:
    """Count the elements in each bin, as :func:`numpy.histogram` does.

    Without `range`, the limits are computed immediately. If `bins` or `range` are lazy, the edges are, too.

    >>> counts, edges = da.histogram(da.arange(10), bins=2, range=(0, 10))
    >>> counts.compute(), edges
    (array([5, 5]), array([ 0.,  5., 10.]))
    """
    if normed:
        raise ValueError(
            "the argument normed= is deprecated in dask and does not exist in NumPy; use density="
        )
    if range is not None and _shape(range) != (2,):
        raise ValueError(f"range must have two items, the least and the greatest value, not {range!r}")
    a = asarray(a)
    weights = None if weights is None else asarray(weights)
    if is_deferred([a, weights]) or not a.ndim:  # otherwise the shape stays, as changing it may need a copy
        a, weights = a.ravel(), None if weights is None else weights.ravel()
    a = astype(a, np.uint8) if a.dtype == bool else a  # as NumPy does, with a warning
    if arrays_in([bins, range]):
        return _histogram_between(a, bins, range, weights, density)
    if weights is not None and weights.shape != a.shape and not is_deferred([a, weights]):
        raise ValueError("weights should have the same shape as a.")
    # All pieces are counted between the same edges, so that their counts can be added.
    a, edges, limits = _edges(a, bins, range, weights)
    size = len(edges) - 1

    # Where NumPy computes with doubles, the engine finds the same counts in a fraction of the time.
    is_native = np.ndim(bins) == 0 and (a.dtype == float or (a.dtype.kind in "iu" and a.dtype.itemsize < 8))

    def counted(block: Any, weights: Any = None) -> Any:
        if is_native and weights is None:
            # The compiled function needs contiguous, aligned doubles.
            return np.frombuffer(array_bins(np.require(block, float, ["C", "A"]).ravel(), edges), np.int64)
        if np.ndim(bins):
            return np.histogram(block, edges, weights=weights)[0]
        # NumPy finds bins faster if it spaces the edges itself, and so knows that they are even.
        return np.histogram(block, size, limits, weights=weights)[0]

    kind = np.dtype(np.int64) if weights is None else weights.dtype
    found = _summed(counted, "histogram", [a] if weights is None else [a, weights], (size,), kind)
    if density:
        found = found / np.diff(edges).astype(float) / found.sum()
    return found, edges


def _shape(thing: Any) -> tuple[Any, ...]:
    """Return the shape of an array, or the length of a sequence, whose items may be lazy."""
    return (len(thing),) if isinstance(thing, (list, tuple)) else np.shape(thing)


def _edges(a: Array, bins: Any, limits: Any, weights: Any) -> tuple[Array, Any, Any]:
    """Return the array, which may have to be computed, the edges of the bins, and their range."""
    if isinstance(bins, str):
        # A rule such as "auto" finds the number of bins from all elements.
        edges = np.histogram_bin_edges(a.compute(), bins, limits, weights)
        return a, edges, (edges[0], edges[-1])
    if np.ndim(bins) == 0 and limits is None:
        a = _countable(a)
        (limits,) = _limits([a])
    # With the limits known, NumPy needs only the dtype to give the same edges as for the whole array.
    return a, np.histogram_bin_edges(np.empty(0, a.dtype), bins, limits), limits


def _histogram_between(
    a: Array, bins: Any, limits: Any, weights: Array | None, density: bool
) -> tuple[Array, Array]:
    """Return a lazy histogram with lazy edges."""

    def count(a: Any, weights: Any, values: Any) -> Any:
        bins, limits = values
        return histogram(a, bins, limits, weights=weights, density=density)

    found = Postponed(count, [a, weights], {}, values=[bins, limits])
    shape = _shape(bins)
    if len(shape) > 1:
        raise ValueError("`bins` must be 1d, when an array")
    size: Any = shape[0] - 1 if shape else np.nan if isinstance(bins, Array) else bins
    kind = np.dtype(np.int64) if weights is None else weights.dtype
    counts = promise(Part(found, 0), [(size,)], float if density else kind)
    if shape:
        return counts, asarray(bins)
    edge = np.result_type(a.dtype, *(one.dtype for one in arrays_in(limits)))
    return counts, promise(Part(found, 1), [(size + 1,)], edge if edge.kind == "f" else float)


def _countable(a: Array) -> Array:
    """Return an array of known length, computed if necessary."""
    return asarray(a.compute()) if math.isnan(a.size) else a


def _limits(arrays: Sequence[Array]) -> list[Any]:
    """Compute the least and the greatest element of each array, in one pass over all."""
    if any(array.size == 0 for array in arrays):
        # This is NumPy's range for no elements.
        return [(0, 1)] * len(arrays)
    found = compute(*(array.min() for array in arrays), *(array.max() for array in arrays))
    return list(zip(found[: len(arrays)], found[len(arrays) :], strict=True))


def _summed(
    function: Any, name: str, arrays: Sequence[Array], shape: tuple[int, ...], dtype: np.dtype[Any]
) -> Array:
    """Return the sum of a function's results for pieces of arrays, which are cut along their first axis."""
    if is_deferred(arrays):
        later: Later = Postponed(lambda *known: _summed(function, name, known, shape, dtype), arrays, {})
        if any(array.dtype.hasobject for array in arrays):
            later = Deferred(function, arrays, {})
        return promise(later, [(length,) for length in shape], dtype)
    length = arrays[0].shape[0]
    if any(array.shape[0] != length for array in arrays):
        raise ValueError(f"{name}: the arrays have different lengths: {[array.shape[0] for array in arrays]}")
    letters = [["row", *(None,) * (one.ndim - 1)] for one in arrays]
    chunks = tuple((size,) for size in shape)
    return calls.in_pieces(function, name, arrays, letters, [], chunks, dtype)


def histogram2d(
    x: Any,
    y: Any,
    bins: Any = 10,
    range: Any = None,  # noqa: A002 - NumPy's own name
    normed: Any = None,
    weights: Any = None,
    density: Any = None,
) -> tuple[Array, Any, Any]:
    """Count points of a plane in rectangular bins, as :func:`numpy.histogram2d` does.

    >>> da.histogram2d([0, 1], [0, 1], bins=2, range=((0, 1), (0, 1)))[0].compute()
    array([[1., 0.],
           [0., 1.]])
    """
    # One sequence of edges, unless it has two entries, is for both axes.
    if np.ndim(bins) if isinstance(bins, (np.ndarray, Array)) else isinstance(bins, (list, tuple)):
        bins = bins if len(bins) in (1, 2) else [bins, bins]
    counts, (first, second) = histogramdd((x, y), bins, range, normed, weights, density)
    return counts, first, second


def histogramdd(
    sample: Any,
    bins: Any = 10,
    range: Any = None,  # noqa: A002 - NumPy's own name
    normed: Any = None,
    weights: Any = None,
    density: Any = None,
) -> tuple[Array, Any]:
    """Count points in multidimensional bins, as :func:`numpy.histogramdd` does.

    `sample` has a row for each point, or it is a sequence of arrays with a coordinate each. Without `range`, the
    limits are computed immediately.

    >>> da.histogramdd(([0, 1], [0, 1]), bins=(2, 1), range=((0, 1), (0, 1)))[0].compute()
    array([[1.],
           [1.]])
    """
    if normed and density is not None:
        raise TypeError("normed= is an old name of density=; give only one of them")
    density = normed if density is None else density
    is_listed = isinstance(sample, (list, tuple))
    arrays = [asarray(one).ravel() for one in sample] if is_listed else [asarray(sample)]
    if not is_listed and arrays[0].ndim > 2:
        raise ValueError("Single array input to histogramdd should be columnar: a row for each point")
    if not is_listed and arrays[0].ndim < 2:
        arrays = [arrays[0].reshape(-1, 1)]
    count = len(arrays) if is_listed else arrays[0].shape[1]
    bins, range = Run({}).compute([bins, range])  # they may be lazy
    each_bins: Any = [bins] * count if np.isscalar(bins) else list(bins)
    corners = np.zeros((1, count), np.result_type(*(one.dtype for one in arrays)))
    if range is None and not all(map(np.ndim, each_bins)):
        arrays = [_countable(one) for one in arrays]
        found = _limits(arrays if is_listed else [arrays[0][:, column] for column in builtins.range(count)])
        corners = np.array(found).T if arrays[0].size else corners[:0]
    # NumPy finds the edges from the two outermost points.
    edges = np.histogramdd(corners, each_bins, range)[1]
    inputs = arrays if weights is None else [*arrays, asarray(weights).ravel()]

    def counted(*blocks: Any) -> Any:
        points = blocks[:count] if is_listed else blocks[0]
        return np.histogramdd(points, edges, weights=None if weights is None else blocks[-1])[0]

    shape = tuple(len(one) - 1 for one in edges)
    counts = _summed(counted, "histogramdd", inputs, shape, np.dtype(float))
    if density:
        volume: Any = functools.reduce(np.multiply.outer, [np.diff(one) for one in edges])
        counts = counts / volume / counts.sum()
    return counts, edges


# ── Correlation and differences ──────────────────────────────────────────────────────────────────────────────────────


def _related(
    function: Any, m: Any, y: Any, rowvar: bool, weights: Sequence[Any], dtype: Any, **settings: Any
) -> Array:
    """Return the matrix that a NumPy function finds for all pairs of rows."""
    arrays = [asarray(one) for one in (m, y) if one is not None]
    if any(one.ndim > 2 for one in arrays):
        raise ValueError(f"{function.__name__}() needs arrays of at most two dimensions")
    if settings.get("ddof") not in (None, int(settings.get("ddof") or 0)):
        raise ValueError("ddof must be integer")
    rows = [one[None] if one.ndim < 2 else one if rowvar else one.T for one in arrays]
    count = sum(one.shape[0] for one in rows)
    kind = np.result_type(*(one.dtype for one in arrays), float) if dtype is None else np.dtype(dtype)
    names = [name for name, one in zip(("fweights", "aweights"), weights, strict=False) if one is not None]
    inputs = [*rows, *(asarray(one) for one in weights if one is not None)]
    for name, one in zip(names, inputs[len(rows) :], strict=True):
        if one.shape != rows[0].shape[1:]:
            raise RuntimeError(
                f"{name} needs a weight for each of {rows[0].shape[1]} observations, not {one.shape}"
            )
    # NumPy's function would need all observations in memory. Means and products work piece by piece.
    if not names and any(map(_is_large, rows)):
        x = astype(concatenate(rows), kind)
        x = x - x.mean(axis=1, keepdims=True)
        ddof = settings.get("ddof")
        free = x.shape[1] - ((0 if settings.get("bias") else 1) if ddof is None else ddof)
        found = x @ x.conj().T / builtins.max(free, 0)
        if function is np.corrcoef:
            spread = apply(np.sqrt, diagonal(found).real)
            found = found / spread[:, None] / spread
            # Rounding may take a coefficient just beyond 1, and NumPy clips it, too.
            found = found if kind.kind == "c" else found.clip(-1, 1)
        return found if count > 1 else found[0, 0]

    def relate(*blocks: Any) -> Any:
        weighted = dict(zip(names, blocks[len(rows) :], strict=True))
        return function(*blocks[: len(rows)], dtype=dtype, **settings, **weighted)

    chunks = () if count == 1 else ((count,), (count,))
    return calls.whole(relate, function.__name__, inputs, chunks, kind)


@like(np.cov)
def cov(
    m: Any,
    y: Any = None,
    rowvar: bool = True,
    bias: bool = False,
    ddof: int | None = None,
    fweights: Any = None,
    aweights: Any = None,
    *,
    dtype: Any = None,
) -> Array:
    """Return the covariance matrix of the rows, as :func:`numpy.cov` does.

    >>> da.cov(da.asarray([[1.0, 2.0], [3.0, 5.0]])).compute()
    array([[0.5, 1. ],
           [1. , 2. ]])
    """
    return _related(np.cov, m, y, rowvar, [fweights, aweights], dtype, bias=bias, ddof=ddof)


@like(np.corrcoef)
def corrcoef(x: Any, y: Any = None, rowvar: bool = True, *, dtype: Any = None) -> Array:
    """Return the correlation coefficients of the rows, as :func:`numpy.corrcoef` does.

    >>> da.corrcoef(da.asarray([[1.0, 2.0], [3.0, 1.0]])).compute().round(6)
    array([[ 1., -1.],
           [-1.,  1.]])
    """
    return _related(np.corrcoef, x, y, rowvar, [], dtype)


@like(np.diff)
def diff(a: Any, n: int = 1, axis: int = -1, prepend: Any = None, append: Any = None) -> Array:
    """Return the differences of neighbouring elements along an axis, as :func:`numpy.diff` does.

    >>> da.diff(da.asarray([1, 4, 9])).compute()
    array([3, 5])
    """
    a = asarray(a)
    if n < 0:
        raise ValueError(f"order must be non-negative but got {n}")
    if a.ndim == 0:
        raise ValueError("diff requires input that is at least one dimensional")
    if n == 0:
        return a
    (one,) = reductions.axes_of(axis, a.ndim)
    thin = [1 if place == one else size for place, size in enumerate(a.shape)]
    parts = [asarray(part) for part in (prepend, a, append) if part is not None]
    parts = [part if part.ndim else broadcast_to(part, thin) for part in parts]
    a = concatenate(parts, one) if len(parts) > 1 else a
    ahead = (slice(None),) * one
    for _ in range(n):
        later, earlier = a[(*ahead, slice(1, None))], a[(*ahead, slice(None, -1))]
        # Booleans cannot be subtracted; NumPy compares them, too.
        a = later != earlier if a.dtype == bool else later - earlier
    return a


@like(np.ediff1d)
def ediff1d(ary: Any, to_end: Any = None, to_begin: Any = None) -> Array:
    """Return the differences of neighbouring elements of the flattened array, as :func:`numpy.ediff1d` does.

    >>> da.ediff1d(da.asarray([1, 4, 9]), to_begin=0).compute()
    array([0, 3, 5])
    """
    ary = asarray(ary).ravel()
    parts = [ary[1:] - ary[:-1]]
    for name, end in (("to_end", to_end), ("to_begin", to_begin)):
        if end is None:
            continue
        end = asarray(end).ravel()  # noqa: PLW2901 - the same thing
        if not np.can_cast(end.dtype, ary.dtype, "same_kind"):
            raise TypeError(
                f"dtype of `{name}` must be compatible with input `ary` under the `same_kind` rule"
            )
        parts.insert(len(parts) if name == "to_end" else 0, astype(end, ary.dtype))
    return concatenate(parts) if len(parts) > 1 else parts[0]


@like(np.gradient)
def gradient(f: Any, *varargs: Any, axis: Any = None, edge_order: int = 1) -> Any:
    """Return the gradient along axes, as :func:`numpy.gradient` does.

    >>> da.gradient(da.asarray([1.0, 4.0, 9.0])).compute()
    array([3., 4., 5.])
    """
    f = asarray(f)
    dtype = np.gradient(np.zeros(2, f.dtype)).dtype
    axes = reductions.axes_of(axis, f.ndim)
    spacing = list(varargs) * len(axes) if len(varargs) == 1 else list(varargs) or [1.0] * len(axes)
    if len(spacing) != len(axes):
        raise TypeError("invalid number of arguments")
    found = []
    # Chunked coordinates are computed here: NumPy would pass the call of each block back to this function.
    for one, step in zip(
        axes, [np.asarray(each) if isinstance(each, Array) else each for each in spacing], strict=True
    ):
        # Defaults bind the values of this round: the function is called long after the loop has ended.
        def slope(block: Any, one: int = one, step: Any = step) -> Any:
            order: Any = edge_order
            return np.gradient(block, step, axis=one, edge_order=order)

        if f.shape[one] < edge_order + 1:
            raise ValueError(
                "Shape of array too small to calculate a numerical gradient, "
                "at least (edge_order + 1) elements are required."
            )
        found.append(calls.along(slope, "gradient", f, [one], [f.shape[one]], dtype))
    return found[0] if len(found) == 1 else found


def allclose(a: Any, b: Any, rtol: float = 1e-5, atol: float = 1e-8, equal_nan: bool = False) -> Array:
    """Test whether two arrays are nearly equal, as :func:`numpy.allclose` does.

    >>> da.allclose(da.ones(2), 1.0).compute()
    np.True_
    """
    return isclose(a, b, rtol, atol, equal_nan).all()
