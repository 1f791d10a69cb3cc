"""Dividing a large vector in place into consecutive ranges of values, on all threads."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterator

import numpy as np

from coterie.array._core import calls
from coterie.array._core.context import ComputeContext
from coterie.array._core.types import NDArray

# The pivot of this many samples is within about 1% of the wanted rank.
_SAMPLE = 1 << 12


def partition(context: ComputeContext, array: NDArray, count: int) -> list[NDArray]:
    """Reorder a vector, and return at most `count` views of it. No element of one view sorts after one of the next."""
    if count < 2 or len(array) <= calls.PIECE:
        return [array]
    sample = np.sort(array[np.random.default_rng(0).integers(len(array), size=_SAMPLE)])
    lower = count // 2
    end = _split(context, array, sample[_SAMPLE * lower // count])
    return partition(context, array[:end], lower) + partition(context, array[end:], count - lower)


def _split(context: ComputeContext, array: NDArray, pivot: object) -> int:
    """Move the elements that are less than `pivot` to the front, and return their number."""
    # Short enough for each thread to get a piece, and for a piece to stay in the CPU's cache.
    length = max(min(calls.PIECE // 4, len(array) // max(context.threads, 1)), 1)
    starts = range(0, len(array), length)
    pieces = (array[start : start + length] for start in starts)
    counts = list(context.map(functools.partial(_split_piece, pivot), pieces))
    end = sum(counts)
    # Each piece now has its low elements first. As many high elements are before `end` as low ones are after it.
    high = [array[start + low : min(start + length, end)] for start, low in zip(starts, counts, strict=True)]
    low = [array[max(start, end) : start + low] for start, low in zip(starts, counts, strict=True)]
    list(context.map(_swap, _pairs(high, low)))
    return end


def _split_piece(pivot: object, piece: NDArray) -> int:
    low = int(np.count_nonzero(piece < pivot))
    if 0 < low < len(piece):
        piece.partition(low)
    return low


def _pairs(first: list[NDArray], second: list[NDArray]) -> Iterator[tuple[NDArray, NDArray]]:
    """Cut two lists of views with equally many elements into pairs of equal length."""
    others = itertools.filterfalse(lambda view: not len(view), second)
    other = np.empty(0)
    for view in first:
        rest = view
        while len(rest):
            other = other if len(other) else next(others)
            length = min(len(rest), len(other))
            yield rest[:length], other[:length]
            rest = rest[length:]
            other = other[length:]


def _swap(pair: tuple[NDArray, NDArray]) -> None:
    one, other = pair
    saved = one.copy()
    one[:] = other
    other[:] = saved
