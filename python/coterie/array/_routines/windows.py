"""Sliding windows, as strided views of blocks that are computed once, each with its halo."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence

import numpy as np

from coterie._coterie import ArrayNode, array_correlate
from coterie.array._core import calls
from coterie.array._core.base import Array, from_node
from coterie.array._core.calls import node
from coterie.array._core.expressions import Region
from coterie.array._core.types import DType, NDArray
from coterie.array._core.windows import (
    FEW,
    SHORT,
    WindowFunction,
    Windows,
    block_shape,
    halos_of,
    most_views,
    starts_of,
)

# The fewest elements in a row that keep vector instructions busy.
_ROW = 32


def views(x: Array, windows: Windows) -> Array:
    """Return the windows of an array, which get an axis each after its own."""
    if not windows:
        return x
    shape = _shape(x, windows)
    # Reductions follow the order of a function's axes. They are fastest if the offsets come just before a long row.
    sizes = block_shape(node(x), shape, halos_of(windows, x.ndim), most_views(windows))
    latest = min(max((axis + 1 for axis, _ in windows), default=0), x.ndim - 1)
    at = next((at for at in range(latest, -1, -1) if math.prod(sizes[at:]) >= _ROW), x.ndim)
    shape[at:at] = [length for _, length in windows]
    dims = [*range(at), *range(at + len(windows), len(shape))]
    result = _call(functools.partial(_viewed, windows, at), "windows", [x], windows, dims, shape)
    return result.transpose([*dims, *range(at, at + len(windows))])


def weighted_sums(x: Array, windows: Windows, weights: Array, dtype: DType) -> Array:
    """Return the sum of each window times `weights`, which have the shape of a window."""
    if weights.size <= FEW and dtype.kind != "c":
        return (views(x, windows) * weights).sum(tuple(range(-weights.ndim, 0)), dtype)
    kind = np.dtype(float) if dtype.kind == "f" else dtype
    add = functools.partial(_weighted, windows)
    return reduced_windows(
        add, "weighted sums of windows", [x.astype(kind), weights.astype(kind)], windows
    ).astype(dtype)


def reduced_windows(function: calls.OnBlocks, name: str, inputs: list[Array], windows: Windows) -> Array:
    """Return one element for each window of the first input. The function gets a block of it, and the other inputs."""
    x = inputs[0]
    return _call(function, name, inputs, windows, range(x.ndim), _shape(x, windows))


def _shape(x: Array, windows: Windows) -> list[int]:
    """Return the number of windows along each axis."""
    return [length - halo for length, halo in zip(x.shape, halos_of(windows, x.ndim), strict=True)]


def _shifted(windows: Windows, offsets: Sequence[int], shape: Sequence[int]) -> tuple[slice, ...]:
    """Return the index of the element at these offsets in each window."""
    starts = starts_of(windows, offsets, len(shape))
    return tuple(slice(start, start + length) for start, length in zip(starts, shape, strict=True))


def _call(
    function: calls.OnBlocks,
    name: str,
    inputs: list[Array],
    windows: Windows,
    dims: Sequence[int],
    shape: list[int],
) -> Array:
    """Return the array that a function computes from blocks of the first input, and from all of the others."""
    x, *others = inputs
    call = WindowFunction(calls.wrap(function, name, [one.dtype for one in inputs], x.dtype).call)
    call.windows = windows
    call.dims = dims
    call.is_view = len(shape) > x.ndim
    # Until a computation chooses the blocks, they only tell later functions where the chunks of `x` are.
    # Those make smaller blocks of views if there are also a few cuts where windows straddle two chunks.
    grid = node(x).grid() or [[]] * x.ndim
    shifts = [
        range(0, halo + 1, halo // 8 + 1) if call.is_view else [0] for halo in halos_of(windows, x.ndim)
    ]
    starts = [
        sorted({cut - shift for cut in own[1:-1] for shift in some})
        for own, some in zip(grid, shifts, strict=True)
    ]
    cuts, spans = call.blocks(shape, starts)
    nodes = [(node(x), spans)]
    nodes += [(node(one), [None] * one.ndim) for one in others]
    expression = ArrayNode.call(call, name, nodes, shape, x.dtype.str, cuts, elastic=False, borrows=True)
    return from_node(expression, [(length,) for length in shape], x.dtype)


def _viewed(windows: Windows, at: int, _block: object, region: Region, blocks: list[NDArray]) -> NDArray:
    (block,) = blocks
    strides = [*block.strides[:at], *(block.strides[axis] for axis, _ in windows), *block.strides[at:]]
    return np.lib.stride_tricks.as_strided(block, [end - start for start, end in region], strides)


def _weighted(windows: Windows, _block: object, region: Region, blocks: list[NDArray]) -> NDArray:
    block, weights = blocks
    shape = [end - start for start, end in region]
    if block.dtype.kind in "iu" and weights.size <= SHORT:
        # `einsum` would loop over the few offsets innermost.
        total = np.zeros(shape, block.dtype)
        for one in np.ndindex(weights.shape):
            total += block[_shifted(windows, one, shape)] * weights[one]
        return total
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
