"""Sliding windows, as strided views of blocks that are computed once, each with its halo."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from coterie._coterie import array_correlate
from coterie.array._core import calls, chunking
from coterie.array._core.base import Array
from coterie.array._core.calls import node
from coterie.array._core.expressions import Region
from coterie.array._core.types import DType, NDArray, Span

#: The axis and the length of each window.
Windows = Sequence[tuple[int, int]]


def views(x: Array, windows: Windows) -> Array:
    """Return the windows of an array, which get an axis each after its own."""
    lengths = [length for _, length in windows]
    # The views take no memory, but some readers copy a block, so the size of its windows is what counts.
    cuts, spans = _blocks(x, windows, 2 * calls.PIECE // math.prod(lengths))
    # Reductions follow the order of a function's axes, so put the offsets before the axes that are closer in memory.
    at = max((axis + 1 for axis, _ in windows), default=0)
    cuts[at:at] = [[0, length] for length in lengths]
    spans[at:] = range(at + len(lengths), len(cuts))
    result = calls.on_blocks(functools.partial(_viewed, windows, at), "windows", [(x, spans)], cuts, x.dtype)
    calls.function_of(result).is_view = True
    return result.transpose([*range(at), *range(at + len(lengths), len(cuts)), *range(at, at + len(lengths))])


def weighted_sums(x: Array, windows: Windows, weights: Array, dtype: DType) -> Array:
    """Return the sum of each window times `weights`, which have the shape of a window."""
    kind = np.dtype(float) if dtype.kind == "f" else dtype
    cuts, spans = _blocks(x, windows, calls.PIECE // 2)
    inputs: calls.Inputs = [(x.astype(kind), spans), (weights.astype(kind), [None] * weights.ndim)]
    add = functools.partial(_weighted, windows)
    return calls.on_blocks(add, "weighted sums of windows", inputs, cuts, kind).astype(dtype)


def _viewed(windows: Windows, at: int, _block: object, region: Region, blocks: list[NDArray]) -> NDArray:
    (block,) = blocks
    strides = [*block.strides[:at], *(block.strides[axis] for axis, _ in windows), *block.strides[at:]]
    return np.lib.stride_tricks.as_strided(block, [end - start for start, end in region], strides)


def _weighted(windows: Windows, _block: object, region: Region, blocks: list[NDArray]) -> NDArray:
    block, weights = blocks
    if block.dtype != float:
        view = _viewed(
            windows, block.ndim, None, (*region, *((0, length) for length in weights.shape)), [block]
        )
        labels = list(range(weights.ndim))
        return np.einsum(view, [..., *labels], weights, [*labels], [...])
    shape = [end - start for start, end in region]
    # The loop runs over the flattened block, and so also over the halos of all axes but the outermost. If these would
    # double its work, the axis with the largest halo becomes the outermost.
    order = list(range(block.ndim))
    if block[0].size > 2 * math.prod(shape[1:]):
        order.sort(key=lambda axis: shape[axis] / block.shape[axis])
    dense = np.require(block.transpose(order), requirements=["C", "A"])
    steps = [math.prod(dense.shape[order.index(axis) + 1 :]) for axis in range(block.ndim)]
    offsets = functools.reduce(np.add.outer, [np.arange(length) * steps[axis] for axis, length in windows])
    flat = np.require(weights, requirements=["C", "A"]).ravel()
    sums = array_correlate(dense.ravel(), flat, offsets.ravel().tolist())
    return np.ndarray(shape, float, sums, strides=[8 * step for step in steps])


def _blocks(x: Array, windows: Windows, most: int) -> tuple[list[list[int]], list[Span]]:
    """Return the bounds of blocks of at most `most` windows, and the spans of `x` that they read."""
    halos = [sum(length - 1 for axis, length in windows if axis == one) for one in range(x.ndim)]
    shape = [length - halo for length, halo in zip(x.shape, halos, strict=True)]
    sliding = [axis for axis, halo in enumerate(halos) if halo]
    # A block is several times as long as its halo, so that few elements are computed twice.
    side = int(most ** (1 / max(len(sliding), 1)))
    sizes = [max(min(4 * halo, side, length), 1) for length, halo in zip(shape, halos, strict=True)]

    def grow(axes: Sequence[int], limits: Sequence[int], size: int) -> None:
        for axis in axes:
            room = size * sizes[axis] // math.prod(sizes)
            sizes[axis] = max(sizes[axis], min(room, limits[axis], shape[axis]))

    inner_first = range(x.ndim)[::-1]
    if grid := node(x).grid():
        # Blocks run in C order. If they fill a chunk along its leading axes first, it is soon done with.
        grow(range(x.ndim), [int(np.diff(cuts).max(initial=0)) for cuts in grid], most)
    grow(inner_first, shape, most // 4 if grid else most)
    cuts = [chunking.cuts(chunking.uniform(*pair)) for pair in zip(shape, sizes, strict=True)]
    spans: list[Span] = list(range(x.ndim))
    for axis in sliding:
        spans[axis] = (axis, [(start, end + halos[axis]) for start, end in pairwise(cuts[axis])])
    return cuts, spans
