"""Dividing a large vector in place into consecutive ranges of values, on all threads."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from coterie.array._core import calls
from coterie.array._core.context import ComputeContext
from coterie.array._core.types import NDArray

# The pivot of this many samples is within about 1% of the wanted rank.
_SAMPLE = 1 << 12


class _Part(NamedTuple):
    """A view of the vector, and the number of threads that it is meant for."""

    elements: NDArray
    threads: int


def partition(context: ComputeContext, array: NDArray) -> list[NDArray]:
    """Reorder a vector, and return a view of it for each thread. Sorting each view then sorts the vector."""
    parts = [_Part(array, context.threads)]
    finished = []
    while parts:
        finished += [part.elements for part in parts if not _is_divisible(part)]
        parts = _halves(context, list(filter(_is_divisible, parts)))
    return finished


def _is_divisible(part: _Part) -> bool:
    return part.threads > 1 and len(part.elements) > calls.PIECE


def _halves(context: ComputeContext, parts: list[_Part]) -> list[_Part]:
    """Divide each part at a pivot. All threads work on pieces of all parts, so no step is left to one thread."""
    size = calls.PIECE
    pieces = (
        (part.elements[start : start + size], pivot)
        for part, pivot in zip(parts, map(_pivot, parts), strict=True)
        for start in range(0, len(part.elements), size)
    )
    counts = iter(list(context.map(_split_piece, pieces)))
    halves = []
    swaps: list[tuple[NDArray, NDArray]] = []
    for elements, threads in parts:
        lows = {start: next(counts) for start in range(0, len(elements), size)}
        end = sum(lows.values())
        # Each piece now has its low elements first. As many high elements are before `end` as low ones are after it.
        early = [elements[start + low : min(start + size, end)] for start, low in lows.items()]
        late = [elements[max(start, end) : start + low] for start, low in lows.items()]
        swaps += _pairs(early, late)
        halves += [_Part(elements[:end], threads // 2), _Part(elements[end:], threads - threads // 2)]
    list(context.map(_swap, swaps))
    return halves


def _pivot(part: _Part) -> object:
    """Return a value that gives the lower half of a part its share of the threads."""
    elements, threads = part
    sample = np.sort(elements[np.random.default_rng(0).integers(len(elements), size=_SAMPLE)])
    return sample[_SAMPLE * (threads // 2) // threads]


def _split_piece(job: tuple[NDArray, object]) -> int:
    """Move the elements of a piece that are less than a pivot to its front, and return their number."""
    piece, pivot = job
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
