"""Parts of an array, given by ascending indices along each axis."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Sequence

import numpy as np

from coterie.array._core.types import NDArray

#: A non-empty sequence of distinct indices in ascending order.
Indices = range | NDArray
#: The indices along each axis. The selected elements are those at all combinations of these indices.
Selection = tuple[Indices, ...]


def everything(shape: Sequence[int]) -> Selection:
    """Return the selection of a whole array."""
    return tuple(map(range, shape))


def lengths(selection: Selection) -> list[int]:
    """Return the shape of a selection."""
    return list(map(len, selection))


def volume(selection: Selection) -> int:
    """Return the number of elements in a selection."""
    return math.prod(map(len, selection))


def listed(indices: Indices) -> NDArray:
    """Return indices as an array."""
    return np.arange(indices.start, indices.stop, indices.step) if isinstance(indices, range) else indices


def compact(indices: NDArray) -> Indices:
    """Convert indices to a range if they are evenly spaced."""
    first = int(indices[0])
    last = int(indices[-1])
    step = int(indices[1]) - first if len(indices) > 1 else 1
    is_even = last - first == step * (len(indices) - 1) and (step == 1 or (np.diff(indices) == step).all())
    return range(first, last + 1, step) if is_even else indices


def moved(indices: Indices, start: int, step: int = 1) -> Indices:
    """Return ``start + step * indices`` in ascending order. The step must not be 0."""
    indices = indices if step > 0 else indices[::-1]
    if isinstance(indices, range):
        return range(start + step * indices[0], start + step * indices[-1] + 1, step * indices.step)
    return start + step * indices


def between(indices: Indices, start: int, end: int) -> tuple[int, int]:
    """Return the bounds of the slice of `indices` whose values are at least `start` and less than `end`."""
    return bisect_left(indices, start), bisect_left(indices, end)


def union(one: Indices, other: Indices) -> Indices:
    """Return indices that include both arguments.

    If either argument is a range, the result is a range too, and may include additional indices.
    """
    if not isinstance(one, range) and not isinstance(other, range):
        return one if one is other else compact(np.union1d(one, other))
    first = int(min(one[0], other[0]))
    last = int(max(one[-1], other[-1]))
    if isinstance(one, range) and isinstance(other, range):
        steps = [each.step for each in (one, other) if len(each) > 1]
        return range(first, last + 1, math.gcd(*steps, one[0] - other[0]) or 1)
    return range(first, last + 1)


def joined(one: Selection, other: Selection) -> Selection:
    """Return a selection that includes both."""
    return tuple(map(union, one, other))


def positions(outer: Indices, inner: Indices) -> Indices:
    """Return the positions of `inner` within `outer`, which includes it."""
    if not isinstance(outer, range):
        return compact(np.searchsorted(outer, listed(inner)))
    if not isinstance(inner, range):
        return (inner - outer.start) // outer.step
    first = outer.index(inner[0])
    last = outer.index(inner[-1])
    return range(first, last + 1, max(inner.step // outer.step, 1))


def within(outer: Selection, inner: Selection) -> Selection:
    """Return the selection that picks the elements of `inner` from those of `outer`, which includes them."""
    return tuple(map(positions, outer, inner))


def blocks(cuts: Sequence[int], indices: Indices) -> Indices:
    """Return the indices of the blocks that contain `indices`; `cuts` are the bounds of all blocks."""
    if isinstance(indices, range) and indices.step == 1:
        return range(bisect_right(cuts, indices[0]) - 1, bisect_right(cuts, indices[-1]))
    bounds = np.asarray(cuts)
    if isinstance(indices, range):
        before = np.clip(-((indices.start - bounds) // indices.step), 0, len(indices))
    else:
        before = np.searchsorted(indices, bounds)
    return compact(np.flatnonzero(np.diff(before)))


def covering(ranges: Sequence[tuple[int, int]]) -> Indices:
    """Return the indices covered by `ranges`, which may overlap or be empty."""
    runs: list[list[int]] = []
    for start, end in sorted(ranges):
        if runs and start <= runs[-1][1]:
            runs[-1][1] = max(runs[-1][1], end)
        elif start < end:
            runs.append([start, end])
    if len(runs) < 2:
        return range(*runs[0]) if runs else range(0)
    return compact(np.concatenate([np.arange(*run) for run in runs]))


def take(array: NDArray, selection: Selection) -> NDArray:
    """Return a part of an array. The result is a view if all indices are ranges."""
    ranges = [
        slice(one.start, one.stop, one.step) if isinstance(one, range) else slice(None) for one in selection
    ]
    array = array[(*ranges, ...)]
    for axis, indices in enumerate(selection):
        if not isinstance(indices, range):
            array = array.take(indices, axis)
    return array
