"""Exact quantiles of all elements of an array whose pieces are on different workers.

A random sample gives two values between which the element of a rank lies. Each piece counts its elements below them, and
only the few between them go to one worker.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from coterie._pool.remote.graph import Task
from coterie.array._core.calls import Ranks
from coterie.array._core.cluster.indices import Elements
from coterie.exceptions import InternalError

# With more pairs of bounds, sorting a piece is faster than comparing it with each.
_COMPARED = 16


def task(name: str, pieces: list[Task], size: int, ranks: Ranks, shape: list[int], dtype: str) -> Task:
    """Return the task for a statistic, from those that give the `numbers` of each piece."""
    # With this share, the sample and the elements between two bounds are about equally many.
    share = min(5 / size ** (1 / 3), 1)
    samples = [Task(f"{name} sample", _sample, piece, share, seed) for seed, piece in enumerate(pieces)]
    bounds = Task(f"{name} bounds", _bounds, samples, ranks)
    near = [Task(f"{name} count", _near, piece, bounds) for piece in pieces]
    return Task(name, _statistic, near, bounds, ranks, shape, dtype)


def numbers(arrays: list[Elements]) -> Elements:
    """Return the elements of a piece that are not nan."""
    flat = arrays[0].reshape(-1)
    return flat[~np.isnan(flat)] if np.isnan(flat.min()) else flat


def _sample(piece: Elements, share: float, seed: int) -> tuple[int, Elements]:
    random = np.random.default_rng(seed)
    return len(piece), piece[random.integers(max(len(piece), 1), size=random.poisson(len(piece) * share))]


def _bounds(
    samples: list[tuple[int, Elements]], ranks: Ranks
) -> tuple[int, dict[tuple[Any, Any], list[int]]]:
    """Return the number of elements, and for pairs of values the ranks whose elements are between them."""
    count, sample = sum(length for length, _ in samples), np.sort(np.concatenate([one for _, one in samples]))
    limits = (
        (-np.inf, np.inf)
        if sample.dtype.kind == "f"
        else (np.iinfo(sample.dtype).min, np.iinfo(sample.dtype).max)
    )
    # A rank's position in the sample is binomially distributed, with a standard deviation of at most √n / 2. By
    # Hoeffding's inequality, it is further off than this once in 10²¹ times.
    reach = 5 * math.isqrt(len(sample)) + 5
    bounds: dict[tuple[Any, Any], list[int]] = {}
    for rank in ranks.wanted(count) if count else ():
        first = (
            rank * len(sample) // count // reach * reach - reach
        )  # in steps, so that neighbours have the same bounds
        last = first + 3 * reach
        pair = sample[first] if first >= 0 else limits[0], sample[last] if last < len(sample) else limits[1]
        bounds.setdefault(pair, []).append(rank)
    return count, bounds


def _near(piece: Elements, bounds: tuple[int, dict[Any, Any]]) -> list[tuple[int, int, int, Elements]]:
    """Return for each pair how many elements are below it, at most its first value and at most its second, and those in between."""
    ordered = np.sort(piece) if len(bounds[1]) > _COMPARED else None
    near = []
    for low, high in bounds[1]:
        if ordered is None:
            is_above = piece >= low
            below, inner = len(piece) - np.count_nonzero(is_above), piece[is_above & (piece <= high)]
        else:
            below = np.searchsorted(ordered, low)
            inner = ordered[below : np.searchsorted(ordered, high, "right")]
        # Elements that equal a bound are only counted, as they may be most.
        between = inner[(inner > low) & (inner < high)]
        near.append(
            (int(below), int(below + np.count_nonzero(inner == low)), int(below + len(inner)), between)
        )
    return near


def _statistic(
    pieces: list[Any], bounds: tuple[int, dict[Any, list[int]]], ranks: Ranks, shape: list[int], dtype: str
) -> list[Elements]:
    elements = []
    for ((low, high), wanted), near in zip(bounds[1].items(), zip(*pieces, strict=True), strict=True):
        *counts, parts = zip(*near, strict=True)
        (below, first, end), between = map(sum, counts), np.sort(np.concatenate(parts))
        if not below <= wanted[0] <= wanted[-1] < end:
            raise InternalError("the sample for a quantile was misleading; compute it on this machine")
        values = np.concatenate([np.array([low], between.dtype), between, np.array([high], between.dtype)])
        elements.append(values[np.clip(np.array(wanted) - first + 1, 0, len(values) - 1)])
    with np.errstate(all="ignore"):
        result = ranks.result(bounds[0], np.concatenate(elements) if elements else None)
    return [np.asarray(result, dtype).reshape(shape)]
