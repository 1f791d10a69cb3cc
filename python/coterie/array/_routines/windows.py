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
# The fewest elements in a row that keep vector instructions busy.
_ROW = 32
# The engine adds this many columns of an array in memory without any buffer.
_FEW = 4


def views(x: Array, windows: Windows) -> Array:
    """Return the windows of an array, which get an axis each after its own."""
    lengths = [length for _, length in windows]
    # The views take no memory, but some readers copy a block, so the size of its windows is limited.
    cuts = _cuts(x, windows, 2 * calls.PIECE // math.prod(lengths))
    # Reductions follow the order of a function's axes. They are fastest if the offsets come just before a long row.
    sizes = [cut[1] for cut in cuts]
    latest = min(max((axis + 1 for axis, _ in windows), default=0), x.ndim - 1)
    at = next((at for at in range(latest, -1, -1) if math.prod(sizes[at:]) >= _ROW), x.ndim)
    cuts[at:at] = [[0, length] for length in lengths]
    dims = [*range(at), *range(at + len(lengths), len(cuts))]
    view = functools.partial(_viewed, windows, at)
    result = calls.on_blocks(view, "windows", [(x, _spans(x, cuts, dims))], cuts, x.dtype, is_view=True)
    return result.transpose([*dims, *range(at, at + len(lengths))])


def weighted_sums(x: Array, windows: Windows, weights: Array, dtype: DType) -> Array:
    """Return the sum of each window times `weights`, which have the shape of a window."""
    if len(windows) == 1 and weights.size <= _FEW and node(x).is_memory:
        return (views(x, windows) * weights).sum(-1, dtype)
    kind = np.dtype(float) if dtype.kind == "f" else dtype
    cuts = _cuts(x, windows, calls.PIECE // 2)
    spans = _spans(x, cuts, range(x.ndim))
    inputs: calls.Inputs = [(x.astype(kind), spans), (weights.astype(kind), [None] * weights.ndim)]
    add = functools.partial(_weighted, windows)
    return calls.on_blocks(add, "weighted sums of windows", inputs, cuts, kind).astype(dtype)


def _viewed(windows: Windows, at: int, _block: object, region: Region, blocks: list[NDArray]) -> NDArray:
    (block,) = blocks
    strides = [*block.strides[:at], *(block.strides[axis] for axis, _ in windows), *block.strides[at:]]
    return np.lib.stride_tricks.as_strided(block, [end - start for start, end in region], strides)


def _weighted(windows: Windows, _block: object, region: Region, blocks: list[NDArray]) -> NDArray:
    block, weights = blocks
    shape = [end - start for start, end in region]
    # The compiled loop runs over the flattened block, and so also over the halos of all axes but the first.
    if block.dtype != float or block[0].size > 2 * math.prod(shape[1:]):
        view = _viewed(windows, block.ndim, None, (*region, *((0, one) for one in weights.shape)), [block])
        labels = list(range(weights.ndim))
        return np.einsum(view, [..., *labels], weights, [*labels], [...])
    steps = [math.prod(block.shape[axis + 1 :]) for axis in range(block.ndim)]
    offsets = functools.reduce(np.add.outer, [np.arange(length) * steps[axis] for axis, length in windows])
    numbers, weights = (np.require(one, requirements=["C", "A"]).ravel() for one in blocks)
    sums = array_correlate(numbers, weights, offsets.ravel().tolist())
    return np.ndarray(shape, float, sums, strides=[8 * step for step in steps])


def _cuts(x: Array, windows: Windows, most: int) -> list[list[int]]:
    """Return the bounds of blocks of at most `most` windows."""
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
    return [chunking.cuts(chunking.uniform(*pair)) for pair in zip(shape, sizes, strict=True)]


def _spans(x: Array, cuts: list[list[int]], dims: Sequence[int]) -> list[Span]:
    """Return what each block reads of `x`, whose axes are `dims` in the result: its own region and a halo."""
    halos = [length - cuts[dim][-1] for length, dim in zip(x.shape, dims, strict=True)]
    return [
        (dim, [(start, end + halo) for start, end in pairwise(cuts[dim])]) if halo else dim
        for dim, halo in zip(dims, halos, strict=True)
    ]
