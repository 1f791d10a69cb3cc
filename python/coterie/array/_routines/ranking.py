"""Quantiles, sorting and distinct elements of large arrays, computed piece by piece.

NumPy's functions need two to four copies of the whole array. The functions here need little more than a piece for each
thread, so the array can stay in a file, and they use all CPUs.
"""

from __future__ import annotations

import contextlib
import functools
import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, NamedTuple, TypeVar

import numpy as np

from coterie._coterie import array_sort
from coterie.array._core import calls
from coterie.array._core.base import Array, is_unresolved
from coterie.array._core.calls import node
from coterie.array._core.context import current_context
from coterie.array._core.expressions import Ranks
from coterie.array._core.ranks import in_two_passes
from coterie.array._core.types import Chunks, DType, NDArray
from coterie.array._routines.partitioning import partition

_T = TypeVar("_T")
# How each method rounds a position in the sorted array. None means interpolating between the two neighbours.
METHODS: dict[str, Callable[[NDArray], NDArray] | None] = {
    "linear": None,
    "midpoint": None,
    "lower": np.floor,
    "higher": np.ceil,
    "nearest": np.around,
}
_SAMPLE = 1 << 18  # the size of the sample that estimates the values near a rank
_SORTED = 1 << 21  # the maximum number of elements around a rank that the last round sorts
_SAMPLED = 1 / 6  # the largest fraction to sample; above it, `in_two_passes` needs as much memory as a copy
_LEAST = 1 << 10  # the minimum sample size; a smaller sample would hardly narrow the range around a rank
_PIECE_MIN = 1 << 16  # with smaller pieces, the calls would cost more than the work
_LONG_LINE = 1 << 10  # NumPy sorts shorter lines quickly on every CPU
_RADIX_LINE = 64  # in shorter lines, a radix sort spends most of its time on its 256 counters


def _pieces(array: NDArray, size: int, start: int = 0) -> Iterator[tuple[int, NDArray]]:
    """Yield views of an array in C order, each with the flat index of its first element."""
    if array.size <= size or not array.ndim:
        yield start, array
        return
    row = array.size // len(array)
    step = size // row
    # If a single row is larger than a piece, divide each row.
    for first in range(0, len(array), step or 1):
        yield from _pieces(array[first : first + step] if step else array[first], size, start + first * row)


def _fold(
    function: Callable[[NDArray, int], _T],
    merge: Callable[[_T, _T], _T],
    array: NDArray,
    piece_max: float = math.inf,
) -> _T:
    """Call a function for the elements of each piece, and join the results in their order."""
    # Merge two results only if they cover the same number of pieces. The merges then form a balanced binary
    # tree, so no result is copied many times.
    joined: list[tuple[int, _T]] = []
    size = int(min(calls.PIECE, piece_max))
    results = current_context().map(lambda piece: function(piece[1].ravel(), piece[0]), _pieces(array, size))
    with contextlib.closing(results):
        for result in results:
            joined.append((1, result))
            while len(joined) > 1 and joined[-2][0] == joined[-1][0]:
                joined[-2:] = [(2 * joined[-1][0], merge(joined[-2][1], joined[-1][1]))]
    return functools.reduce(merge, (result for _, result in joined))


# ── Quantiles ────────────────────────────────────────────────────────────────────────────────────────────────────────


class _Span(NamedTuple):
    """A range of values that includes both of its ends."""

    low: Any
    high: Any
    below: int  # how many elements are less than `low`
    size: int  # how many are in the range
    known: NDArray  # some or all of the elements in the range, sorted


class _Tally(NamedTuple):
    """How many elements of some pieces are below a span and within it, and each piece's sample of the span."""

    below: int
    size: int
    samples: list[NDArray]

    def span(self, low: object, high: object) -> _Span:
        return _Span(low, high, self.below, self.size, _sort_lines(np.concatenate(self.samples)))


def sorts(dtype: DType) -> bool:
    """Whether NumPy's quick, unstable sort is safe for a dtype. On some CPUs it sorts float16 wrongly."""
    return dtype.kind in "iuf" and dtype != np.float16


def is_for(array: Array, axes: Sequence[int], weights: object, method: str) -> bool:
    """Whether :func:`of_all` applies: to unweighted quantiles of all elements of a large array."""
    is_plain = len(axes) == array.ndim and weights is None and sorts(array.dtype)
    return is_plain and array.size > calls.PIECE and method in (*METHODS, "median")


def of_all(array: Array, name: str, q: Any, method: str, chunks: Chunks, dtype: DType) -> Array:
    """Return the result of the NumPy function `name` for all elements."""
    q = np.true_divide(q, 100) if name.endswith("percentile") else q
    # Convert to native byte order. Otherwise the tasks on a cluster would receive the numbers as raw bytes.
    array = array.astype(array.dtype.newbyteorder("="))
    least = 1 if name.startswith("nan") else array.size
    ranks = Ranks(functools.partial(_wanted, q, method), functools.partial(_statistic, q, method, least))
    # A larger sample narrows the range around each rank, so the second pass keeps fewer elements. `share` is chosen
    # so that the sample and the kept elements are about equal in size, which roughly minimizes the total memory.
    share = (15 * np.size(q)) ** (2 / 3) / array.size ** (1 / 3)
    if is_large(array) and array.size > 8 * calls.PIECE and 0 < share <= _SAMPLED:
        return in_two_passes(array, name, ranks, share, chunks, dtype)

    def find(elements: NDArray) -> object:
        span = _whole(elements)
        wanted = ranks.wanted(span.size) if span.size >= least else []
        return ranks.result(span.size, _at(elements, span, wanted))

    result = calls.whole(find, name, [array], chunks, dtype)
    calls.function_of(result).ranks = ranks
    return result


def _neighbours(q: Any, method: str, count: int) -> tuple[NDArray, NDArray]:
    """Return the positions of quantiles among sorted elements, and the ranks before and after them."""
    # NumPy multiplies in the precision of `q`. Clamp the positions, as float32 may round up past the last element.
    q = np.array(q, np.float32 if np.asarray(q).dtype == np.float32 else float)
    positions = np.minimum(((count - 1) * q).astype(float), count - 1)
    if method == "midpoint":
        positions = (np.floor(positions) + np.ceil(positions)) / 2
    rounded = METHODS[method]
    before = (rounded or np.floor)(positions).astype(int)
    after: NDArray = before if rounded else np.minimum(before + 1, count - 1)
    return positions, np.stack([before, after])


def _wanted(q: Any, method: str, count: int) -> list[int]:
    """Return the ranks of the elements that determine the quantiles."""
    if method == "median":
        return sorted({(count - 1) // 2, count // 2})
    return np.unique(_neighbours(q, method, count)[1]).tolist()


def _statistic(q: Any, method: str, least: int, count: int, elements: NDArray) -> object:
    """Return quantiles from the wanted elements, or nan if fewer than `least` elements are not nan."""
    if count < least:
        return np.full(np.shape(q), np.nan)
    if method == "median":
        return np.mean(elements)
    positions, neighbours = _neighbours(q, method, count)
    low, high = elements[np.searchsorted(np.unique(neighbours), neighbours)]
    if METHODS[method]:
        return low
    # Interpolate with NumPy's formula, so that the results are bit-identical.
    share = positions - neighbours[0] if np.ndim(q) else float(positions - neighbours[0])
    apart = high - low
    return np.where(np.asarray(share) < 0.5, low + apart * share, high - apart * (1 - share))


def _whole(array: NDArray) -> _Span:
    """Return the span that covers all elements except nan."""
    is_float = array.dtype.kind == "f"
    limits = (-np.inf, np.inf) if is_float else (np.iinfo(array.dtype).min, np.iinfo(array.dtype).max)
    low, high = map(array.dtype.type, limits)
    share = _share(array.size, 1)

    def look(piece: NDArray, start: int) -> _Tally:
        numbers = piece[~np.isnan(piece)] if is_float and np.isnan(piece.min()) else piece
        return _Tally(0, len(numbers), [_sample(numbers, share, np.random.default_rng(start))])

    return _fold(look, _added, array).span(low, high)


def _sample(elements: NDArray, share: float, random: np.random.Generator) -> NDArray:
    """Return a random sample of the elements, as a copy, because a view would keep the whole piece in memory."""
    if share == 1 or not len(elements):
        return elements.copy()
    return elements[random.integers(0, len(elements), math.ceil(len(elements) * share))]


def _added(one: _Tally, other: _Tally) -> _Tally:
    return _Tally(one.below + other.below, one.size + other.size, one.samples + other.samples)


def _at(array: NDArray, span: _Span, ranks: list[int]) -> NDArray:
    """Return the elements that have these ranks in the sorted array, all of which are in `span`."""
    if len(span.known) == span.size:
        return span.known[ranks]
    by_rank: dict[int, object] = {}
    near = dict.fromkeys(ranks, span)
    # Each round makes one pass over the array. It uses the sample to guess a narrow range of values for each rank,
    # and checks the guess with exact counts. A bad sample thus costs another round, but never gives a wrong result.
    while near:
        wanted = {rank: _narrowed(one, rank) for rank, one in near.items()}
        spans = sorted(set(wanted.values()))
        shares = [_share(_count(span, *one), len(spans)) for one in spans]
        seen = _look(array, spans, shares)
        for rank, ends in wanted.items():
            index = spans.index(ends)
            one = seen[index]
            if not one.below <= rank < one.below + one.size:
                near[rank] = _outside(near[rank], one, is_below=rank < one.below)
            elif one.low == one.high:
                by_rank[rank] = one.low
            elif shares[index] == 1:
                # The pass kept every element of this span, so look up the element by its rank.
                by_rank[rank] = one.known[rank - one.below]
            else:
                near[rank] = one
        near = {rank: one for rank, one in near.items() if rank not in by_rank}
    return np.array([by_rank[rank] for rank in ranks], array.dtype)


def _count(span: _Span, low: float, high: float) -> float:
    """Estimate how many elements of a span are between two values."""
    return span.size * float(np.mean((span.known >= low) & (span.known <= high)))


def _share(count: float, spans: int) -> float:
    """Return the share of a span's `count` elements to keep: all of them, or a sample if there are many."""
    # The spans share the budgets `_SORTED` and `_SAMPLE`, so that many quantiles need little more memory than one.
    return 1 if count <= max(_SORTED / spans, 4 * _LEAST) else max(_SAMPLE / spans, _LEAST) / count


def _narrowed(span: _Span, rank: int) -> tuple[Any, Any]:
    """Return the ends of a narrower span that almost certainly contains the element with this rank."""
    low, high, below, count, known = span
    if len(known) < _LEAST // 4:
        return low, high  # too few sampled values are left in this span, so it gets a new sample
    # The rank's position in the sample is binomially distributed, with a standard deviation of at most √n / 2.
    middle = int((rank - below) / count * len(known))
    step = math.isqrt(len(known)) // 4
    # Put the ends of the new span at least three standard deviations from `middle`. Round them to multiples
    # of `step`, so that neighbouring ranks get the same span.
    first = (middle // step - 6) * step
    last = first + 13 * step
    ends = known[first] if first >= 0 else low, known[last] if last < len(known) else high
    # With many equal elements, `ends` may be no narrower than the span. In that case, try the single likeliest value.
    likely = known[middle]
    return (likely, likely) if likely in ends or ends == (low, high) else ends


def _outside(span: _Span, one: _Span, is_below: bool) -> _Span:
    """Return the part of `span` that is below, or above, the inner span `one`."""
    low, high, below, count, known = span
    if is_below:
        return _Span(low, _next(one.low, low), below, one.below - below, known[known < one.low])
    passed = one.below + one.size
    return _Span(_next(one.high, high), high, passed, below + count - passed, known[known > one.high])


def _next(value: Any, towards: Any) -> Any:
    """Return the next number of the same dtype, in the direction of `towards`."""
    if value.dtype.kind == "f":
        return np.nextafter(value, towards)
    return value.dtype.type(int(value) + (1 if towards > value else -1))


def _look(array: NDArray, spans: Sequence[tuple[Any, Any]], shares: Sequence[float]) -> list[_Span]:
    """Count the elements below and within each span, and sample those within it."""

    def look(piece: NDArray, start: int) -> list[_Tally]:
        # Each span costs several comparisons of the whole piece. For many spans, sorting and searching is faster.
        many = len(spans) > 8
        piece = sorted_along(piece, 0) if many else piece
        # The seed depends on the piece alone, so the samples are the same with any number of threads.
        random = np.random.default_rng(start)
        tallies = []
        for (low, high), share in zip(spans, shares, strict=True):
            if many:
                first = int(np.searchsorted(piece, low))
                inside = piece[first : np.searchsorted(piece, high, "right")]
            else:
                is_below = piece < low
                first = int(np.count_nonzero(is_below))
                inside = piece[np.flatnonzero((piece <= high) ^ is_below)]
            # If `low == high`, all elements in the span are equal, so count them without keeping a sample.
            kept = _sample(inside, 0 if low == high else share, random)
            tallies.append(_Tally(first, len(inside), [kept]))
        return tallies

    totals = _fold(look, lambda one, other: list(map(_added, one, other)), array)
    return [tally.span(*ends) for ends, tally in zip(spans, totals, strict=True)]


# ── Sorting ──────────────────────────────────────────────────────────────────────────────────────────────────────────


def sort(array: NDArray) -> NDArray:
    """Sort a vector in place, on the request's threads. They run in parallel, because sorting releases the GIL."""
    context = current_context()
    # Partition first, so that the parts hold consecutive ranges of values and need no merge after sorting.
    list(context.map(_sort_lines, partition(context, array)))
    return array


def sorted_along(array: NDArray, axis: int) -> NDArray:
    """Return a copy of an array of numbers that is sorted along an axis."""
    if not _is_for_engine(array.dtype, array.shape[axis]):
        return np.sort(array, axis, _kind(array.dtype, array.shape[axis]))
    return np.moveaxis(_sort_lines(np.moveaxis(array, axis, -1).copy()), -1, axis)


def _sort_lines(array: NDArray) -> NDArray:
    """Sort numbers along the last axis, in place."""
    if array.size and array.flags.carray and _is_for_engine(array.dtype, array.shape[-1]):
        array_sort(array)
    else:
        array.sort(kind=_kind(array.dtype, array.shape[-1]))
    return array


def _kind(dtype: DType, length: int) -> Literal["stable"] | None:
    """Return NumPy's fastest way to sort such lines. For small integers, its stable sort is a radix sort."""
    return "stable" if dtype.kind in "iu" and dtype.itemsize <= 2 and length >= _RADIX_LINE else None


def _is_for_engine(dtype: DType, length: int) -> bool:
    """Whether the engine sorts such lines faster than NumPy."""
    return length >= _LONG_LINE and dtype in (np.float64, np.int64, np.uint64) and _is_numpy_slow()


@functools.cache
def _is_numpy_slow() -> bool:
    """Whether NumPy's sort is clearly slower than the engine's; finding out takes about a millisecond.

    With vector instructions, NumPy's sort is usually twice as fast as the engine's, but its AVX-512 code takes twice as
    long on AMD's Zen 4.
    """
    samples = np.random.default_rng(0).random((3, 8 * _LONG_LINE))

    def seconds(function: Callable[[NDArray], None], line: NDArray) -> float:
        start = time.thread_time()
        function(line)
        return time.thread_time() - start

    numpy = min(seconds(np.ndarray.sort, line) for line in samples.copy())
    return numpy > 1.25 * min(seconds(array_sort, line) for line in samples)


# ── Distinct elements ────────────────────────────────────────────────────────────────────────────────────────────────


class TooManyError(Exception):
    """The distinct elements do not fit in memory."""


def first_indices(array: NDArray, values: NDArray, indices: NDArray) -> NDArray:
    """Lower each entry of `indices` to the index at which its value first occurs in `array`."""
    for start, piece in _pieces(array, calls.PIECE):
        distinct_values, first = np.unique(piece, return_index=True)
        np.minimum.at(indices, np.searchsorted(values, distinct_values), first + start)
    return indices


def distinct(
    array: NDArray, return_index: bool, return_counts: bool, most: float = math.inf
) -> list[NDArray]:
    """Return the results of :func:`numpy.unique`; raise `TooManyError` if a merge has more than `most` values."""

    def find(piece: NDArray, start: int) -> list[NDArray]:
        outputs: Any = np.unique(piece, return_index=return_index, return_counts=return_counts)  # type: ignore[call-overload]
        outputs = list(outputs) if isinstance(outputs, tuple) else [outputs]
        if return_index:
            outputs[1] += start
        return outputs

    def merge(one: list[NDArray], other: list[NDArray]) -> list[NDArray]:
        if len(one[0]) + len(other[0]) > most:
            raise TooManyError
        both = np.concatenate([one[0], other[0]])
        values, first, where = np.unique(both, return_index=True, return_inverse=True)
        merged = [values]
        if return_index:
            # This keeps the smallest index, because `one` precedes `other` and unique() finds first occurrences.
            merged.append(np.concatenate([one[1], other[1]])[first])
        if return_counts:
            counts = np.zeros(len(values), np.int64)
            np.add.at(counts, where, np.concatenate([one[-1], other[-1]]))
            merged.append(counts)
        return merged

    # All elements of a piece may be distinct, so a small memory limit needs small pieces.
    return _fold(find, merge, array, max(most, _PIECE_MIN))


def is_large(a: Array) -> bool:
    """Whether an array is not in memory, and is too large to load whole."""
    return not is_unresolved(a) and a.size > calls.PIECE and not node(a).is_memory
