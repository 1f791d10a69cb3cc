"""Histograms and counts of integers, which are added up piece by piece."""

from __future__ import annotations

import builtins
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from coterie._coterie import array_bins
from coterie.array._core import calls
from coterie.array._core.base import Array, arrays_in, is_same, is_unresolved
from coterie.array._core.interface import SplitEvery
from coterie.array._core.memory import from_numpy
from coterie.array._core.resolver import Resolver, Unresolved
from coterie.array._core.types import ArrayLike, DType, NDArray, Shape
from coterie.array._core.unresolved import AwaitsElements, AwaitsLengths, Part, promise
from coterie.array._routines import ranking
from coterie.array._routines.arguments import check_split
from coterie.array._routines.elementwise import asarray, astype
from coterie.array._runtime import foreign, running
from coterie.array._runtime.containers import replaced
from coterie.array._runtime.dispatch import like
from coterie.array._runtime.running import compute

__all__ = ["bincount", "histogram", "histogram2d", "histogramdd"]


@like(np.bincount)
def bincount(
    x: ArrayLike, weights: ArrayLike | None = None, minlength: int = 0, split_every: SplitEvery = None
) -> Array:
    """Count the occurrences of each integer, as :func:`numpy.bincount` does.

    If `minlength` is given, it is assumed to be the length of the result. If some elements are too large for that
    length, the result is longer, as in NumPy, but further operations on it are refused. Without `minlength`, the length
    is not known until the result is computed.

    >>> da.bincount(da.asarray([0, 1, 1]), minlength=3).compute()
    array([1, 2, 0])
    """
    check_split(split_every)
    x = asarray(x)
    arrays = [x] if weights is None else [x, asarray(weights)]
    # A trial on one element gives the dtype and raises NumPy's errors.
    trials = [np.zeros((1,) * one.ndim, one.dtype) for one in arrays]
    dtype = np.bincount(trials[0], None if weights is None else trials[1], minlength).dtype
    if arrays[-1].shape != x.shape:
        raise ValueError(f"weights has the shape {arrays[-1].shape}, but x has {x.shape}")
    unresolved: Unresolved = AwaitsElements(np.bincount, arrays, {"minlength": minlength})
    # Counts with `minlength` share one read of their source, however small it is.
    has_source = not is_unresolved(arrays) and x.size and not calls.node(x).is_memory
    if ranking.is_large(x) or (minlength and has_source):
        unresolved = _Counts(arrays, minlength, dtype)
    return promise(unresolved, [(minlength or np.nan,)], dtype)


class _Counts(Unresolved):
    """The result of `bincount`, counted piece by piece. The pieces' counts need the same bins to be added."""

    def __init__(self, arrays: list[Array], minlength: int, dtype: DType) -> None:
        super().__init__(*arrays)
        self._minlength = minlength
        self._dtype = dtype

    def step(self, resolver: Resolver) -> Array:
        arrays = list(resolver.known(self.inputs))
        if self.has_one_pass(resolver):
            counted = _counted.setdefault(resolver, {})
            if self not in counted:
                others = (one for one in resolver.waiting() if isinstance(one, _Counts) and not one.needs)
                ready = [one for one in others if one not in counted and one.has_one_pass(resolver)]
                lengths = {one: one._minlength for one in (self, *ready)}  # noqa: SLF001 - of the same class
                counted |= _count_together(resolver, lengths)
            return resolver.keep_result(counted.pop(self).astype(self._dtype, copy=False))
        if not ranking.is_large(arrays[0]):
            whole = AwaitsElements(np.bincount, arrays, {"minlength": self._minlength})
            return promise(whole, [(np.nan,)], self._dtype)
        first = [arrays[0].max(), _counts(arrays, self._minlength, self._dtype) if self._minlength else None]
        return promise(AwaitsLengths(self._second_pass, [arrays], {}, first), [(np.nan,)], self._dtype)

    def has_one_pass(self, resolver: Resolver) -> bool:
        """Whether the counts are made in this process, with a length that is probably right."""
        return bool(self._minlength) and running.engine_for(resolver.known(self.inputs)) is None

    def _second_pass(self, arrays: list[Array], first: list[NDArray]) -> Array:
        greatest, counts = first
        fits = int(greatest) < self._minlength
        return asarray(counts) if fits else _counts(arrays, int(greatest) + 1, self._dtype)


# The counts that a computation has made along with others, until their own step takes them.
_counted: WeakKeyDictionary[Resolver, dict[_Counts, NDArray]] = WeakKeyDictionary()


def _count_together(resolver: Resolver, minlengths: dict[_Counts, int]) -> dict[_Counts, NDArray]:
    """Compute several counts in one run. Those of the same integers share a function, which gets each piece once."""
    tallies: list[_Tally] = []
    for step, minlength in minlengths.items():
        integers, *weights = resolver.known(step.inputs)
        same = (one for one in tallies if one.size == minlength and is_same(one.arrays[0], integers))
        if (tally := next(same, None)) is None:
            tallies.append(tally := _Tally(integers, minlength))
        tally.add(step, weights)
    firsts = resolver.compute([tally.first_bins() for tally in tallies])
    return {
        step: row for tally, first in zip(tallies, firsts, strict=True) for step, row in tally.rows(first)
    }


class _Tally:
    """Counts of the same integers with various weights. The engine adds the first `size` bins, and this the few others."""

    def __init__(self, integers: Array, size: int) -> None:
        self.arrays = [integers]
        self.size = size
        # For each count, the position of its weights in `arrays`, or 0 if it has none.
        self._weights: dict[_Counts, int] = {}
        self._beyond: list[tuple[NDArray, NDArray]] = []

    def add(self, step: _Counts, weights: list[Array]) -> None:
        self._weights[step] = len(self.arrays) if weights else 0
        self.arrays += weights

    def first_bins(self) -> Array:
        dtype = np.dtype(float if len(self.arrays) > 1 else np.intp)  # doubles count exactly up to 2**53
        return _summed(self._count, "bincount", self.arrays, (len(self._weights), self.size), dtype)

    def _count(self, *blocks: NDArray) -> NDArray:
        size = self.size
        counts = np.array(
            [np.bincount(blocks[0], blocks[at] if at else None, size) for at in self._weights.values()]
        )
        if (length := counts.shape[1]) > size:
            bins = np.union1d(size + np.flatnonzero(counts[:, size:].any(axis=0)), length - 1)
            self._beyond.append((bins, counts[:, bins]))
        return counts[:, :size]

    def rows(self, first: NDArray) -> Iterator[tuple[_Counts, NDArray]]:
        """Yield all bins of each count, given the elements of `first_bins`."""
        for row, step in enumerate(self._weights):
            total = first[row].copy()
            if self._beyond:
                bins = np.concatenate([bins for bins, _ in self._beyond])
                counts = np.concatenate([counts[row] for _, counts in self._beyond])
                total = np.pad(total, (0, bins.max() + 1 - self.size))
                # The pieces have finished in any order. Sort their counts, so that each run gives the same sums.
                order = np.argsort(counts)
                np.add.at(total, bins[order], counts[order])
            yield step, total


def _counts(arrays: list[Array], size: int, dtype: DType) -> Array:
    """Count the integers below `size` piece by piece. `arrays` holds the integers, and perhaps their weights."""
    count = functools.partial(np.bincount, minlength=size)
    return _summed(lambda *blocks: count(*blocks)[:size], "bincount", arrays, (size,), dtype)


def histogram(
    a: ArrayLike,
    bins: Any = 10,
    range: Any = None,  # noqa: A002 - NumPy's own name
    normed: bool = False,
    weights: ArrayLike | None = None,
    density: bool = False,
) -> tuple[Array, Any]:
    """Count the elements in each bin, as :func:`numpy.histogram` does.

    Without `range`, the limits are computed immediately. If your own function later returns elements beyond them,
    computing the counts raises ``ValueError``. Elements that come from a Dask array are computed once, into a
    temporary file if there are many, and counted immediately. If `bins` or `range` are lazy, the edges are, too.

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
    a = calls.unmasked(asarray(a), histogram)
    range = foreign.admit_all(range)
    weights = None if weights is None else calls.unmasked(asarray(weights), histogram)
    if is_unresolved([a, weights]) or not a.ndim:  # flatten only if needed, as it may copy
        a = a.ravel()
        weights = None if weights is None else weights.ravel()
    a = astype(a, np.uint8) if a.dtype == bool else a  # NumPy converts booleans too, but warns
    if arrays_in([bins, range]):
        return _histogram_between(a, bins, range, weights, density)
    if weights is not None and weights.shape != a.shape and not is_unresolved([a, weights]):
        raise ValueError("weights should have the same shape as a.")
    covers_all = range is None and np.ndim(bins) == 0
    is_eager = covers_all and foreign.reads_dask_array(a)
    if is_eager:
        a, weights = _computed_once(a, weights)
    elif covers_all or isinstance(bins, str):
        a, weights = _countable(a, weights)
    # Use the same bin edges for all pieces, so that their counts can be added.
    edges, limits = _edges(a, bins, range, weights)
    size = len(edges) - 1
    counted = _block_counter(a.dtype, bins, edges, limits, covers_all)
    kind = np.dtype(np.int64) if weights is None else weights.dtype
    counts = _summed(counted, "histogram", [a] if weights is None else [a, weights], (size,), kind)
    if is_eager:
        counts = from_numpy(counts.compute(), -1)
    if density:
        counts = counts / np.diff(edges).astype(float) / counts.sum()
    return counts, edges


def _computed_once(*inputs: object) -> tuple[Any, ...]:
    """Compute the arrays among the inputs together, so that the edges and the counts come from the same elements."""

    def computed(arrays: list[Array]) -> list[Array]:
        if is_unresolved(arrays):
            return list(map(from_numpy, compute(*arrays)))
        with running.request(arrays) as context:
            return running.keep(context, arrays)

    return replaced(computed, inputs)


def _block_counter(
    dtype: DType, bins: Any, edges: NDArray, limits: Any, covers_all: bool
) -> Callable[..., NDArray]:
    """Return a function that computes the histogram of one block."""
    # `array_bins` is much faster than NumPy, and gives the same counts whenever NumPy would use double precision.
    is_exact = dtype == np.float64 or (dtype.kind in "iu" and dtype.itemsize < 8)
    is_exact &= edges.dtype == float
    if dtype == np.float32 and edges.dtype.char in "fd":
        # Both correct their estimate by one bin at most, which is enough if rounding hardly moves the edges.
        is_exact = bool((np.diff(edges) > 64 * np.spacing(np.abs(edges).max())).all())
    is_native = np.ndim(bins) == 0 and is_exact

    def counted(block: NDArray, weights: NDArray | None = None) -> NDArray:
        if covers_all:
            block = _within(block, edges)
        if is_native and weights is None:
            # The compiled function needs contiguous, aligned doubles.
            numbers = np.require(block, float, ["C", "A"]).ravel()
            return np.frombuffer(array_bins(numbers, edges.astype(float)), np.int64)
        if np.ndim(bins):
            return np.histogram(block, edges, weights=weights)[0]
        # Pass the bin count and limits, not the edges, because NumPy is faster if it knows that the bins are equal.
        return np.histogram(block, len(edges) - 1, limits, weights=weights)[0]

    return counted


def _within(block: NDArray, edges: NDArray) -> NDArray:
    """Return a block that lies within edges from an earlier computation of its array, or raise an error."""
    low = edges[0]
    high = edges[-1]
    if not block.size or low <= block.min() <= block.max() <= high:
        return block
    if block.dtype.kind == "f":
        # A sum in the expression may be rounded differently this time, for example on a cluster.
        epsilon = np.finfo(block.dtype).eps
        clipped = block.clip(low, high)
        if np.allclose(block, clipped, rtol=8 * epsilon, atol=np.sqrt(epsilon) * (high - low)):
            return clipped
    raise ValueError(
        "the histogram would lose elements, because the array had other values when the edges were computed; "
        "call persist() on the array first, or pass range="
    )


def _shape(thing: ArrayLike) -> Shape:
    """Return the shape of an array, or the length of a sequence, whose items may be lazy."""
    return (len(thing),) if isinstance(thing, (list, tuple)) else np.shape(thing)


def _edges(a: Array, bins: Any, limits: Any, weights: Array | None) -> tuple[NDArray, Any]:
    """Return the edges of the bins, and their range."""
    if isinstance(bins, str):
        # A binning rule such as "auto" needs all elements to choose the number of bins.
        edges = np.histogram_bin_edges(a.compute(), bins, limits, weights)
        return edges, (edges[0], edges[-1])
    if np.ndim(bins) == 0 and limits is None:
        (limits,) = _limits([a])
    # With the limits known, NumPy needs only the dtype to give the same edges as for the whole array.
    return np.histogram_bin_edges(np.empty(0, a.dtype), bins, limits).copy(), deepcopy(limits)


def _histogram_between(
    a: Array, bins: Any, limits: Any, weights: Array | None, density: bool
) -> tuple[Array, Array]:
    """Return a lazy histogram with lazy edges."""

    def count(a: Array, weights: Array | None, values: list[Any]) -> object:
        bins, limits = values
        return histogram(a, bins, limits, weights=weights, density=density)

    call = AwaitsLengths(count, [a, weights], {}, values=[bins, limits])
    shape = _shape(bins)
    if len(shape) > 1:
        raise ValueError("`bins` must be 1d, when an array")
    size = shape[0] - 1 if shape else np.nan if isinstance(bins, Array) else bins
    kind = np.dtype(np.int64) if weights is None else weights.dtype
    counts = promise(Part(call, 0), [(size,)], float if density else kind)
    if shape:
        return counts, asarray(bins)
    edge = np.result_type(a.dtype, *(one.dtype for one in arrays_in(limits)))
    return counts, promise(Part(call, 1), [(size + 1,)], edge if edge.kind == "f" else float)


def _countable(*inputs: object) -> tuple[Any, ...]:
    """Return the inputs with arrays of known length. Those of unknown length are computed together."""
    is_unknown = any(math.isnan(array.size) for array in arrays_in(inputs))
    return _computed_once(*inputs) if is_unknown else inputs


def _limits(arrays: Sequence[Array]) -> list[tuple[float, float]]:
    """Compute the least and the greatest element of each array, in one pass over all."""
    if any(array.size == 0 for array in arrays):
        # NumPy uses the range (0, 1) for an empty array.
        return [(0, 1)] * len(arrays)
    return list(compute(*((array.min(), array.max()) for array in arrays)))


def _summed(
    function: Callable[..., NDArray], name: str, arrays: Sequence[Array], shape: tuple[int, ...], dtype: DType
) -> Array:
    """Return the sum of a function's results for pieces of arrays, which are cut along their first axis."""
    chunks = tuple((size,) for size in shape)
    if is_unresolved(arrays):
        if any(array.dtype.hasobject for array in arrays):
            return promise(AwaitsElements(function, arrays, {}), chunks, dtype)
        again = AwaitsLengths(lambda *known: _summed(function, name, known, shape, dtype), arrays, {})
        return promise(again, chunks, dtype)
    if len(set(lengths := [array.shape[0] for array in arrays])) > 1:
        raise ValueError(f"{name}: the arrays have different lengths: {lengths}")
    letters = [["row", *(None,) * (one.ndim - 1)] for one in arrays]
    return calls.in_pieces(function, name, arrays, letters, [], chunks, dtype)


def histogram2d(
    x: ArrayLike,
    y: ArrayLike,
    bins: Any = 10,
    range: Any = None,  # noqa: A002 - NumPy's own name
    normed: bool | None = None,
    weights: ArrayLike | None = None,
    density: bool | None = None,
) -> tuple[Array, NDArray, NDArray]:
    """Count points of a plane in rectangular bins, as :func:`numpy.histogram2d` does.

    >>> da.histogram2d([0, 1], [0, 1], bins=2, range=((0, 1), (0, 1)))[0].compute()
    array([[1., 0.],
           [0., 1.]])
    """
    # A single sequence of edges applies to both axes, unless it has exactly two entries.
    if np.ndim(bins) if isinstance(bins, (np.ndarray, Array)) else isinstance(bins, (list, tuple)):
        bins = bins if len(bins) in (1, 2) else [bins, bins]
    counts, (first, second) = histogramdd((x, y), bins, range, normed, weights, density)
    return counts, first, second


def histogramdd(
    sample: Any,
    bins: Any = 10,
    range: Any = None,  # noqa: A002 - NumPy's own name
    normed: bool | None = None,
    weights: ArrayLike | None = None,
    density: bool | None = None,
) -> tuple[Array, list[NDArray]]:
    """Count points in multidimensional bins, as :func:`numpy.histogramdd` does.

    `sample` has a row for each point, or it is a sequence of arrays with a coordinate each. Without `range`, the
    limits are computed immediately, as in `histogram`. So are lazy `bins` and a lazy `range`.

    >>> da.histogramdd(([0, 1], [0, 1]), bins=(2, 1), range=((0, 1), (0, 1)))[0].compute()
    array([[1.],
           [1.]])
    """
    if normed and density is not None:
        raise TypeError("normed= is an old name of density=; give only one of them")
    density = normed if density is None else density
    is_listed = isinstance(sample, (list, tuple))
    arrays = [asarray(one).ravel() for one in sample] if is_listed else [_as_rows(asarray(sample))]
    arrays = [calls.unmasked(one, histogramdd) for one in arrays]
    count = len(arrays) if is_listed else arrays[0].shape[1]
    weights = None if weights is None else calls.unmasked(asarray(weights).ravel(), histogramdd)
    (bins, range), (arrays, weights) = running.compute_before(
        foreign.admit_all((bins, range)), (arrays, weights)
    )
    each_bins: Any = [bins] * count if np.isscalar(bins) else list(bins)
    corners = np.zeros((1, count), np.result_type(*(one.dtype for one in arrays)))
    # The axes whose limits come from the elements. NumPy checks the lengths of the arguments below.
    pairs = zip(each_bins, [None] * count if range is None else range, strict=False)
    open_axes = [axis for axis, (number, span) in enumerate(pairs) if span is None and not np.ndim(number)]
    is_eager = open_axes and any(map(foreign.reads_dask_array, arrays))
    if is_eager:
        arrays, weights = _computed_once(arrays, weights)
    if open_axes:
        arrays, weights = _countable(arrays, weights)
        limits = _limits(arrays if is_listed else [arrays[0][:, column] for column in builtins.range(count)])
        corners = np.array(limits).T if arrays[0].size else corners[:0]
    # Let NumPy find the edges. It needs only `corners`, which has the least and the greatest coordinates.
    edges = np.histogramdd(corners, deepcopy(each_bins), range)[1]
    inputs = arrays if weights is None else [*arrays, weights]
    has_weights = weights is not None  # `counted` must not hold them, because it is pickled for a cluster

    def counted(*blocks: NDArray) -> NDArray:
        points: Any = blocks[:count] if is_listed else blocks[0]
        if open_axes:
            points = list(points if is_listed else points.T)
        for axis in open_axes:
            points[axis] = _within(points[axis], edges[axis])
        return np.histogramdd(points, edges, weights=blocks[-1] if has_weights else None)[0]

    shape = tuple(len(one) - 1 for one in edges)
    counts = _summed(counted, "histogramdd", inputs, shape, np.dtype(float))
    if is_eager:
        counts = from_numpy(counts.compute(), -1)
    if density:
        volume = functools.reduce(np.multiply.outer, [np.diff(one) for one in edges])
        counts = counts / volume / counts.sum()
    return counts, edges


def _as_rows(sample: Array) -> Array:
    """Return a matrix with a row for each point."""
    if sample.ndim > 2:
        raise ValueError("Single array input to histogramdd should be columnar: a row for each point")
    return sample if sample.ndim == 2 else sample.reshape(-1, 1)
