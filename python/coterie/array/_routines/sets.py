"""Distinct elements, and searching for elements."""

from __future__ import annotations

import contextlib
import functools
import math
import operator
from collections.abc import Sequence
from typing import Any, Literal, overload

import numpy as np

from coterie.array._core import calls
from coterie.array._core.base import Array, arrays_in, is_unresolved
from coterie.array._core.memory import from_numpy
from coterie.array._core.resolver import Resolver, Unresolved
from coterie.array._core.types import ArrayLike, NDArray
from coterie.array._core.unresolved import AwaitsElements, Part, promise
from coterie.array._routines import creation, ranking
from coterie.array._routines.arguments import axes_of
from coterie.array._routines.differences import diff
from coterie.array._routines.elementwise import apply, asarray, mapped
from coterie.array._routines.shapes import concatenate
from coterie.array._runtime import running
from coterie.array._runtime.dispatch import like

__all__ = ["digitize", "isin", "searchsorted", "union1d", "unique"]

# Up to this many values, `isin` compares each element with all of them.
_FEW_TESTS = 8


@overload
def unique(ar: ArrayLike, *, axis: int | None = None, equal_nan: bool = True) -> Array: ...
@overload
def unique(
    ar: ArrayLike,
    return_index: bool = False,
    return_inverse: bool = False,
    return_counts: bool = False,
    axis: int | None = None,
    *,
    equal_nan: bool = True,
) -> Any: ...
@like(np.unique)
def unique(
    ar: ArrayLike,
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
    along = None if axis is None else axes_of(axis, ar.ndim)[0]
    wanted = {"return_index": return_index, "return_inverse": return_inverse, "return_counts": return_counts}
    # Floats can be processed in pieces only with `equal_nan`, because merging pieces collapses all nan into one.
    is_plain = ar.dtype.kind in "biu" or (ar.dtype.kind == "f" and equal_nan)
    if along is None and ar.size > calls.PIECE and is_plain:
        return _distinct(ar, **wanted)
    if ranking.is_large(ar) and along is None and equal_nan and not any(wanted.values()):
        ar = _distinct_of_pieces(ar)
    call = AwaitsElements(np.unique, [ar], {**wanted, "axis": along, "equal_nan": equal_nan})
    unknown = (np.nan,)
    chunks = [unknown if one == along else (length,) for one, length in enumerate(ar.shape)]
    chunks = [unknown] if along is None else chunks
    if not any(wanted.values()):
        return promise(call, chunks, ar.dtype)
    # Only the inverse indices have a known length. Their `ndim` depends on the NumPy version, so make a trial call.
    ndim = np.unique(np.zeros((1,) * ar.ndim), return_inverse=True, axis=along)[1].ndim
    shape = (ar.shape[along],) if along is not None else ar.shape if ndim == ar.ndim else (ar.size,)
    inverse = list(ar.chunks) if shape == ar.shape else [(length,) for length in shape]
    others = [inverse if name == "return_inverse" else [unknown] for name in wanted if wanted[name]]
    values = promise(Part(call, 0), chunks, ar.dtype)
    return values, *(promise(Part(call, number), one, np.int64) for number, one in enumerate(others, 1))


def _distinct_of_pieces(ar: Array, most: float = math.inf) -> Array:
    """Return the distinct elements of each piece, concatenated.

    Computing the result raises `TooManyError` if it has more than `most` elements.
    """
    counts: list[int] = []

    def find(piece: NDArray) -> NDArray:
        values = np.unique(piece)
        counts.append(len(values))
        if sum(counts) > most:
            raise ranking.TooManyError
        return values

    flat = ar.ravel().rechunk(calls.PIECE)
    return flat.map_blocks(find, dtype=ar.dtype, chunks=((np.nan,) * flat.npartitions,))


def _counted_by_pieces(ar: Array) -> list[NDArray]:
    """Return the distinct elements and their counts, from those of each piece."""
    record = np.dtype([("value", ar.dtype), ("count", np.int64)])

    def find(piece: NDArray) -> NDArray:
        return np.asarray(np.rec.fromarrays(np.unique(piece, return_counts=True), record)).view(record)

    flat = ar.ravel().rechunk(calls.PIECE)
    records = flat.map_blocks(find, dtype=record, chunks=((np.nan,) * flat.npartitions,)).compute()
    values, positions = np.unique(records["value"], return_inverse=True)
    counts = np.zeros(len(values), np.int64)
    np.add.at(counts, positions, records["count"])
    return [values, counts]


class _Distinct(Unresolved):
    """The distinct elements of a large array of numbers, and perhaps their first indices and their counts."""

    def __init__(self, ar: Array, return_index: bool, return_counts: bool) -> None:
        super().__init__(ar)
        self._index = return_index
        self._counts = return_counts

    def step(self, resolver: Resolver) -> Sequence[Array | NDArray]:
        (ar,) = resolver.known(self.inputs)
        # Limit the number of distinct values, because merging needs several arrays, each with eight bytes per value.
        # `ranking.sorts` is false for booleans and float16, which have too few possible values to need a limit.
        most = resolver.context.room / 128 if ranking.sorts(ar.dtype) else math.inf
        with contextlib.suppress(ranking.TooManyError):
            if ranking.is_large(ar) and not (self._index or self._counts):
                return [np.unique(_distinct_of_pieces(ar, most).compute())]
            if ranking.is_large(ar) and not self._index and running.engine_for([ar]) is not None:
                return _counted_by_pieces(ar)
            return ranking.distinct(resolver.compute(ar), self._index, self._counts, most)
        # Fall back to sorting here, not in an `except` block, where the traceback would keep partial results in memory.
        return self._by_sorting(resolver, ar.ravel())

    def _by_sorting(self, resolver: Resolver, flat: Array) -> list[Array]:
        """Find the distinct elements using only the engine's arrays, which can spill to files."""
        ordered = calls.whole(ranking.sort, "sort", [flat], flat.chunks, flat.dtype, overwrites=True)
        ordered = from_numpy(resolver.compute(ordered))
        before = ordered[:-1]
        # Mark where each run of equal values starts. nan sorts last and never equals itself, so mark only the first.
        is_first = concatenate([asarray([True]), (ordered[1:] != before) & ~apply(np.isnan, before)])
        values = from_numpy(resolver.compute(ordered[is_first]))
        outputs = [values]
        if self._index:
            # Initialize each index to `flat.size`. `first_indices` then lowers it to the value's first occurrence.
            first = creation.full(values.shape, flat.size, np.int64)
            arrays = [flat, values, first]
            first = calls.whole(ranking.first_indices, "unique", arrays, first.chunks, "i8", overwrites=True)
            outputs.append(first)
        if self._counts:
            # A value's count is the distance from the start of its run to that of the next one.
            outputs.append(diff(creation.arange(flat.size)[is_first], append=flat.size))
        return outputs


def _distinct(
    ar: Array, return_index: bool, return_inverse: bool, return_counts: bool
) -> Array | tuple[Array, ...]:
    """Return the distinct elements of a large array of numbers, within the memory limit."""
    call = _Distinct(ar, return_index, return_counts)
    dtypes = [ar.dtype, *(np.dtype(np.int64) for is_wanted in (return_index, return_counts) if is_wanted)]
    values, *others = (promise(Part(call, part), [(np.nan,)], dtype) for part, dtype in enumerate(dtypes))
    if return_inverse:
        # The inverse is as large as the array, so it is not stored, but looked up piece by piece.
        others.insert(1 if return_index else 0, searchsorted(values, ar))
    return (values, *others) if others else values


@like(np.union1d)
def union1d(ar1: ArrayLike, ar2: ArrayLike) -> Array:
    """Return the sorted distinct elements of two arrays, as :func:`numpy.union1d` does.

    >>> da.union1d([1, 2], [2, 3]).compute()
    array([1, 2, 3])
    """
    return unique(concatenate([ar1, ar2], axis=None))


@like(np.isin)
def isin(
    element: ArrayLike,
    test_elements: object,
    assume_unique: bool = False,
    invert: bool = False,
    *,
    kind: Literal["sort", "table"] | None = None,
) -> Array:
    """Test for each element whether it is in another array, as :func:`numpy.isin` does.

    >>> da.isin(da.arange(4), [1, 3]).compute()
    array([False,  True, False,  True])
    """
    element = asarray(element)
    tests = asarray(test_elements)
    are_plain = all(x.dtype.kind in "biuf" and not is_unresolved(x) for x in (element, tests))
    if are_plain and kind is None and 0 < tests.size <= _FEW_TESTS and not arrays_in(test_elements):
        # NumPy compares with each of a few values, too. Here the comparisons become part of the surrounding pass.
        found = functools.reduce(operator.or_, (element == value for value in tests.ravel()))
        return ~found if invert else found
    find = functools.partial(np.isin, assume_unique=assume_unique, invert=invert, kind=kind)
    letters = [range(element.ndim), [None] * tests.ndim]
    return calls.in_pieces(find, "isin", [element, tests], letters, range(element.ndim), element.chunks, bool)


@like(np.searchsorted)
def searchsorted(
    a: ArrayLike, v: object, side: Literal["left", "right"] = "left", sorter: ArrayLike | None = None
) -> Array:
    """Return the indices at which values belong in a sorted array, as :func:`numpy.searchsorted` does.

    >>> da.searchsorted(da.arange(5), [2, 9]).compute()
    array([2, 5])
    """
    a = asarray(a)
    v = asarray(v)
    # Make a trial call, so that NumPy rejects an invalid `side` or a wrong number of axes.
    np.searchsorted(np.zeros((1,) * a.ndim), 0, side)
    arrays = [a, v] if sorter is None else [a, v, asarray(sorter)]

    def search(a: NDArray, v: NDArray, sorter: NDArray | None = None) -> NDArray:
        return np.searchsorted(a, v, side, sorter)

    letters = [[None], range(v.ndim)]
    if sorter is not None:
        letters.append([None])
    return calls.in_pieces(search, "searchsorted", arrays, letters, range(v.ndim), v.chunks, np.int64)


@like(np.digitize)
def digitize(a: ArrayLike, bins: ArrayLike, right: bool = False) -> Array:
    """Return the index of the bin into which each element falls, as :func:`numpy.digitize` does.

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
