"""The blocks of functions of sliding windows, which are chosen when it is known which windows are needed."""

from __future__ import annotations

import math
import weakref
from collections.abc import Sequence
from itertools import pairwise
from typing import ClassVar

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core import calls
from coterie.array._core.expressions import BlockFunction, Call, Operation, TrackedFunction, flattened
from coterie.array._core.needs import Need, needs_of
from coterie.array._core.types import Span

#: The axis and the length of each window.
Windows = Sequence[tuple[int, int]]
#: Computing an element for this many windows costs less than keeping it in a block.
FEW = 4
#: The most elements of a short window. The time to plan a stack of slices grows faster than their number.
SHORT = 32
# A memory limit that has room for several copies of a function's block.
_AMPLE = 64 << 20


class WindowFunction(TrackedFunction):
    """Computes any region of its result from the same region of its first input, with a halo."""

    alive: ClassVar[weakref.WeakSet[BlockFunction]] = weakref.WeakSet()
    has_halo = True
    windows: Windows
    #: The result's axis for each axis of the input. Any other axes are the offsets within a window.
    dims: Sequence[int]

    def blocks(
        self, shape: Sequence[int], starts: Sequence[Sequence[int]]
    ) -> tuple[list[list[int]], list[Span]]:
        """Return the cuts of the result and the spans of the input, for blocks that begin at `starts`."""
        cuts = [[0, length] for length in shape]
        for dim, own in zip(self.dims, starts, strict=True):
            cuts[dim][1:1] = [start for start in own if 0 < start < shape[dim]]
        if all(len(one) == 2 for one in cuts):
            # The engine would hand out a single block as the result, but its elements may overlap or have gaps.
            cuts[self.dims[0]].append(shape[self.dims[0]])
        return cuts, [
            (dim, [(start, end + halo) for start, end in pairwise(cuts[dim])]) if halo else dim
            for dim, halo in zip(self.dims, halos_of(self.windows, len(self.dims)), strict=True)
        ]


def starts_of(windows: Windows, offsets: Sequence[int], ndim: int) -> list[int]:
    """Return the index of the element at these offsets in the first window."""
    starts = [0] * ndim
    for (axis, _), offset in zip(windows, offsets, strict=True):
        starts[axis] += offset
    return starts


def halos_of(windows: Windows, ndim: int) -> list[int]:
    """Return by how much a block is longer than its number of windows, along each axis."""
    return starts_of(windows, [length - 1 for _, length in windows], ndim)


def block_shape(x: ArrayNode, shape: Sequence[int], halos: Sequence[int], most: int) -> list[int]:
    """Return the shape of blocks of at most `most` windows of `x`, in a box of this shape."""
    # A block is several times as long as its halo, so that few elements are computed twice.
    side = int(most ** (1 / max(sum(map(bool, halos)), 1)))
    sizes = [max(min(4 * halo, side, length), 1) for length, halo in zip(shape, halos, strict=True)]

    def grow(axes: Sequence[int], limits: Sequence[int], size: int) -> None:
        for axis in axes:
            room = size * sizes[axis] // math.prod(sizes)
            sizes[axis] = max(sizes[axis], min(room, limits[axis], shape[axis]))

    axes = range(len(shape))
    if grid := x.grid():
        # Blocks run in C order. If they fill a chunk along its leading axes first, it is soon done with.
        grow(axes, [int(np.diff(cuts).max(initial=0)) for cuts in grid], most)
    grow(axes[::-1], shape, most // 4 if grid else most)
    return sizes


def most_views(windows: Windows) -> int:
    """Return the most windows in a block of views. They take no memory, but some readers copy a block."""
    return 2 * calls.PIECE // math.prod(length for _, length in windows)


def with_window_blocks(nodes: list[ArrayNode], limit: int | None, *, is_local: bool) -> list[ArrayNode]:
    """Return expressions in which the blocks of windows cover only what is needed, and suit the memory limit."""
    operations, results = flattened(nodes) if WindowFunction.alive else ([], [])
    if not any(isinstance(one, Call) and isinstance(one.function, WindowFunction) for one in operations):
        return nodes
    needs = needs_of(operations, results)
    # A function on blocks gets a copy of its windows. From views that takes twice as much memory as from a stack.
    is_tight = limit is not None and limit < _AMPLE
    last_copying = max((slot for slot, one in enumerate(operations) if is_tight and _copies(one)), default=0)
    built: list[ArrayNode] = []
    for slot, one in enumerate(operations):
        if slot in needs and isinstance(one, Call) and isinstance(function := one.function, WindowFunction):
            x = built[one.inputs[0][0]]
            if function.is_view and x.is_memory and is_local:
                built.append(one.build(built))  # the engine views memory without blocks
            elif function.is_view and (slot < last_copying or _is_sparse(function, x, needs[slot])):
                built.append(_stacked(function, x, one.shape))
            else:
                built.append(_in_blocks(one, function, x, needs[slot], limit).build(built))
        else:
            built.append(one.build(built))
    return [built[slot] for slot in results]


def _copies(operation: Operation) -> bool:
    return isinstance(operation, Call) and not operation.is_elastic and not operation.function.has_halo


def _is_sparse(function: WindowFunction, x: ArrayNode, needs: list[Need]) -> bool:
    """Whether blocks would have many elements that no needed window has, or would use each only a few times."""
    along = [needs[dim] for dim in function.dims]
    reads = map(Need.with_halo, along, halos_of(function.windows, len(along)))
    # Chunks in the gaps cost a read or a call. Other elements cost little beside the plan of a long stack.
    if math.prod(need.density for need in reads) <= (3 / 4 if x.grid() else 1 / 64):
        return True
    offsets = math.prod(
        min(need.most, need.length) for dim, need in enumerate(needs) if dim not in function.dims
    )
    return offsets <= SHORT and offsets * math.prod(need.density for need in along) <= FEW


def _stacked(function: WindowFunction, x: ArrayNode, shape: list[int]) -> ArrayNode:
    """Return the windows as a stack of slices, one for each offset. The engine computes any selection of it alone."""
    order = [*(dim for dim in range(len(shape)) if dim not in function.dims), *function.dims]
    lengths = [length for _, length in function.windows]
    kept = [shape[dim] for dim in function.dims]
    parts = []
    for offsets in np.ndindex(*lengths):
        starts = starts_of(function.windows, offsets, len(kept))
        axes = [(len(lengths) + axis, start, 1) for axis, start in enumerate(starts)]
        parts.append(([*offsets, *(0 for _ in kept)], x.view([*(1 for _ in lengths), *kept], axes)))
    return ArrayNode.assemble(parts, [*lengths, *kept]).view(shape, [(dim, 0, 1) for dim in order])


def _in_blocks(
    call: Call, function: WindowFunction, x: ArrayNode, needs: list[Need], limit: int | None
) -> Call:
    """Cut the box of the needed windows into blocks. The blocks around it are never computed."""
    along = [needs[dim] for dim in function.dims]
    most = most_views(function.windows) if function.is_view else calls.PIECE // 2
    if limit is not None:
        # Each thread holds a few blocks with their halos, and the chunks of the input need room as well.
        most = min(most, limit // 64 // np.dtype(call.dtype).itemsize)
    sizes = block_shape(x, [need.length for need in along], halos_of(function.windows, len(along)), most)
    starts = [[*range(need.start, need.end, size), need.end] for need, size in zip(along, sizes, strict=True)]
    cuts, spans = function.blocks(call.shape, starts)
    return call._replace(cuts=cuts, inputs=[(call.inputs[0][0], spans), *call.inputs[1:]])
