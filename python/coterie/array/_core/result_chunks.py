"""The chunks of the results of operations. Users' functions and files see them, so they are the same as in Dask."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from coterie.array._core.chunking import TOLERANCE, check_count, cuts, uniform
from coterie.array._core.types import Chunks, NDArray, Shape


def between(bounds: Sequence[int]) -> tuple[int, ...]:
    """Return the chunks that have these ascending bounds; bounds that coincide count once."""
    return tuple(end - start for start, end in itertools.pairwise(bounds) if end > start) or (0,)


def _even(length: int, count: int) -> list[int]:
    """Divide a length into `count` nearly equal parts that are not empty, the shorter ones first."""
    count = max(min(count, length), 1)
    check_count(count)
    size, longer = divmod(length, count)
    return [size] * (count - longer) + [size + 1] * longer


def _size(chunks: Sequence[Shape]) -> int:
    return math.prod(map(max, chunks))


def reshaped(chunks: Chunks, shape: Sequence[int], merges: bool = True) -> Chunks:
    """Return the chunks after a change of shape: each is a run of consecutive elements, about as large as before.

    If axes are lost and `merges` is false, as many leading axes are first divided into single rows.
    """
    if 0 in shape or all(len(parts) == 1 for parts in chunks):
        return tuple((length,) for length in shape)
    lost = 0 if merges else len(chunks) - len(shape)
    old = [uniform(sum(parts), 1) if axis < lost else parts for axis, parts in enumerate(chunks)]
    new = list(shape)
    result: list[Shape] = []
    while new:
        if new[-1] == 1 and not (old and sum(old[-1]) == 1):
            result.insert(0, (new.pop(),))
            continue
        if sum(old[-1]) == 1 != new[-1]:
            old.pop()
            continue
        # Take the fewest trailing axes on both sides that hold the same elements.
        sources = [old.pop()]
        lengths = [new.pop()]
        while (count := math.prod(map(sum, sources))) != math.prod(lengths):
            if count < math.prod(lengths):
                sources.insert(0, old.pop())
            else:
                lengths.insert(0, new.pop())
        are_rows = all(len(parts) == sum(parts) for parts in (*old, *sources[:-1]))
        if are_rows or not sources[1:]:
            check_count(math.prod(map(len, sources)))
            flat = sources[-1] * math.prod(map(len, sources[:-1]))
        else:
            flat = _merged(sources)
        result[:0] = _split(flat, lengths) if lengths[1:] else [flat]
    return tuple(result)


def _merged(chunks: list[Shape]) -> Shape:
    """Return the chunks of several axes that become one."""
    first, *others = chunks
    # The other axes become whole, so divide the first one as often as they were divided.
    times = math.prod(map(len, others))
    check_count(math.prod(map(sum, chunks)) // (2 * _size(chunks)))  # a lower bound, known before any work
    rows = tuple(piece for length in first for piece in _pieces(length, max(length / times, 1)))
    boxes = _bounded([rows, *((sum(parts),) for parts in others)], _size(chunks))
    check_count(math.prod(map(len, boxes)))
    return tuple(map(math.prod, itertools.product(*boxes)))


def _pieces(length: int, size: float) -> Iterator[int]:
    while length >= 2 * size:
        length -= int(size)
        yield int(size)
    if length:
        yield length


def _split(chunks: Shape, lengths: list[int]) -> list[Shape]:
    """Return the chunks of the axes into which one axis is split."""
    row = math.prod(lengths[1:])
    rows = between([cut // row for cut in cuts(chunks)])
    return _bounded([rows, *((length,) for length in lengths[1:])], max(chunks))


def _bounded(chunks: list[Shape], limit: int) -> list[Shape]:
    """Divide the leading axes until a chunk has about `limit` elements at most."""
    for axis, parts in enumerate(chunks):
        row = _size(chunks[axis + 1 :])
        chunks[axis] = tuple(piece for length in parts for piece in _even(length, -(-length * row // limit)))
        if max(chunks[axis]) > 1:
            break
    return chunks


def shrunk(chunks: Chunks, axes: Sequence[int], factor: float) -> Chunks:
    """Divide some axes alike, so that a chunk becomes smaller by about `factor`."""
    result = list(chunks)
    free = list(axes)
    limit = max(_size(chunks) / factor, 1)
    while free and (excess := _size(result) / limit) > 1:
        share = excess ** (1 / len(free))
        for axis in free.copy():
            before = result[axis]
            size = max(before) / share
            counts = (math.ceil(length / size) if length > TOLERANCE * size else 1 for length in chunks[axis])
            pieces = map(_even, chunks[axis], counts)
            result[axis] = tuple(piece for several in pieces for piece in reversed(several))
            if result[axis] == before or max(result[axis]) == 1:
                free.remove(axis)
    return tuple(result)


def repeated(chunks: Shape, times: int) -> Shape:
    """Return the chunks of an axis whose elements are repeated: each is cut into ``times - 1`` parts first."""
    if times < 2:
        return chunks if times else (0,)
    check_count(sum(min(times - 1, length) for length in chunks))
    spans = itertools.pairwise(cuts(chunks))
    # With more parts than elements, each element is a part.
    bounds = (np.linspace(start, end, min(times, end - start + 1)).round() for start, end in spans)
    return between([int(bound) * times for several in bounds for bound in several])


def border_indices(length: int, before: int, after: int, mode: Any) -> tuple[NDArray, NDArray]:
    """Return the indices of the elements that `pad` repeats before and after an axis."""
    # Let NumPy pad the indices, but leave out those in the middle, which no border reaches.
    reach = min(max(before, after) + 1, length)
    ends = np.r_[:reach, max(reach, length - reach) : length]
    indices = np.pad(ends, (before, after), mode)
    return indices[:before], indices[len(indices) - after :]


def padded(chunks: Shape, before: int, after: int, mode: object) -> Shape:
    """Return the chunks of an axis that `pad` extends."""
    if mode in ("reflect", "symmetric", "wrap") and 0 < max(before, after) <= sum(chunks):
        # A border has the chunks of the elements that it repeats.
        indices = border_indices(sum(chunks), before, after, mode)
        borders = (np.searchsorted(cuts(chunks), one, "right") for one in indices)
        first, last = (
            between([0, *(np.flatnonzero(np.diff(one)) + 1).tolist(), len(one)]) for one in borders
        )
    else:
        size = max(chunks) if mode == "constant" or callable(mode) else 0
        first, last = (uniform(width, size or width) for width in (before, after))
    return between(cuts((*first, *chunks, *last)))


def selected(chunks: Shape, chosen: range) -> tuple[int, ...]:
    """Return how many elements of a slice come from each chunk, in the slice's order; zeros are left out."""
    ascending = chosen if chosen.step > 0 else chosen[::-1]
    # For each chunk boundary, the number of the slice's elements that come before it.
    before = [len(range(ascending.start, min(cut, ascending.stop), ascending.step)) for cut in cuts(chunks)]
    counts = [end - start for start, end in itertools.pairwise(before) if end > start]
    return tuple(counts if chosen.step > 0 else counts[::-1]) or (0,)


def taken(chunks: Shape, count: int) -> tuple[int, ...]:
    """Return chunks for `count` elements picked by index: about as long as the mean chunk of their source."""
    if not count:
        return (0,)
    limit = int(sum(chunks) / len(chunks) * TOLERANCE)
    size = max(sum(chunks) // len(chunks), min(limit, 2), 1)
    result = list(uniform(count, size))
    # A short remainder joins the chunk before it.
    if len(result) > 1 and size <= limit / TOLERANCE and size + result[-1] <= limit:
        result[-2:] = [result[-2] + result[-1]]
    return tuple(result)
