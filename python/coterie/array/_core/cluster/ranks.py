"""Exact quantiles of all elements of an array whose pieces are on different workers.

Each piece is sorted. Evenly spaced elements of all pieces then bound each rank between two values for certain, and only the
few elements between these go to one worker.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from coterie._pool.remote.graph import Task
from coterie.array._core.calls import Ranks
from coterie.array._core.cluster.indices import Elements


def task(name: str, pieces: list[Task], size: int, ranks: Ranks, shape: list[int], dtype: str) -> Task:
    """Return the task for a statistic, from those that give `ordered` pieces."""
    # With this stride, the samples and the elements between the bounds are about equally many.
    stride = max(math.isqrt(size // (2 * len(pieces) * max(len(ranks.wanted(size)), 1))), 1)
    samples = [Task(f"{name} sample", _sample, piece, stride) for piece in pieces]
    bounds = Task(f"{name} bounds", _bounds, samples, stride, ranks)
    near = [Task(f"{name} near", _near, piece, bounds) for piece in pieces]
    return Task(name, _statistic, near, bounds, ranks, shape, dtype)


def ordered(arrays: list[Elements]) -> Elements:
    """Return the numbers of a piece in order, without nan."""
    numbers = arrays[0].reshape(-1)
    numbers.sort()
    return numbers[: np.searchsorted(numbers, np.nan)] if numbers.dtype.kind == "f" else numbers


def _sample(piece: Elements, stride: int) -> tuple[int, Elements, Elements]:
    return len(piece), piece[stride - 1 :: stride].copy(), np.concatenate([piece[:1], piece[-1:]])


def _bounds(samples: list[Any], stride: int, ranks: Ranks) -> tuple[int, list[tuple[int, Any, Any]]]:
    """Return the number of elements, and each rank with two values between which its element is."""
    counts, spaced, extremes = zip(*samples, strict=True)
    sample, ends, count = np.sort(np.concatenate(spaced)), np.concatenate(extremes), sum(counts)
    bounds = []
    for rank in ranks.wanted(count) if count else ():
        # Each sampled element stands for `stride` elements up to it. A piece has fewer than that after its last one
        # below any value.
        low, high = rank // stride - len(samples), rank // stride
        bounds.append(
            (
                rank,
                sample[low] if low >= 0 else ends.min(),
                sample[high] if high < len(sample) else ends.max(),
            )
        )
    return count, bounds


def _near(piece: Elements, bounds: tuple[int, list[Any]]) -> list[tuple[int, Elements]]:
    """Return for each rank how many elements are at most its lower bound, and those strictly between both bounds."""
    ends = [
        (np.searchsorted(piece, low, "right"), np.searchsorted(piece, high)) for _, low, high in bounds[1]
    ]
    return [(int(start), piece[start:end].copy()) for start, end in ends]


def _statistic(
    pieces: list[Any], bounds: tuple[int, list[Any]], ranks: Ranks, shape: list[int], dtype: str
) -> list[Elements]:
    elements = []
    for (rank, low, high), near in zip(bounds[1], zip(*pieces, strict=True), strict=True):
        inner = np.concatenate([one for _, one in near])
        position = rank - sum(count for count, _ in near)
        is_inner = 0 <= position < len(inner)
        elements.append(
            np.partition(inner, position)[position] if is_inner else low if position < 0 else high
        )
    with np.errstate(all="ignore"):
        return [np.asarray(ranks.result(bounds[0], np.array(elements)), dtype).reshape(shape)]
