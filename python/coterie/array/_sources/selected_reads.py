"""Reads from Zarr, which must fetch only the selected chunks.

A read covers several small chunks, and the engine asks for the bounding box of the elements that it needs from it. After
a selection with gaps, that box would include chunks that nothing needs. Such a source is read in smaller parts.
"""

from __future__ import annotations

import collections
import math
import weakref
from collections.abc import Sequence
from typing import Any, ClassVar

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core import chunking
from coterie.array._core.expressions import (
    BlockFunction,
    Call,
    ListedAxis,
    Map,
    Operation,
    TrackedFunction,
    View,
    flattened,
    inputs_of,
    shape_of,
    with_replaced,
)
from coterie.array._core.types import Chunks, NDArray
from coterie.array._sources import stored

# The most cells of a grid that are searched for gaps. A larger grid is assumed to have some.
_CELLS_MAX = 1 << 22


class ZarrRead(TrackedFunction):
    """Reads a Zarr array, perhaps several chunks at a time."""

    alive: ClassVar[weakref.WeakSet[BlockFunction]] = weakref.WeakSet()


class RemoteRead(ZarrRead):
    """Reads a Zarr array from an object store or a web server."""

    is_remote = True


def narrow_reads(nodes: Sequence[ArrayNode]) -> list[ArrayNode]:
    """Return expressions in which the Zarr sources of selections with gaps are read in small parts."""
    operations, results = flattened(nodes) if ZarrRead.alive else ([], [])
    narrowed: dict[int, Operation] = {}
    for slot in _find_sparse_reads(operations) if any(map(_is_read, operations)) else ():
        call: Any = operations[slot]
        if (objects := _objects_of(call)) is not None:
            narrowed[slot] = call._replace(cuts=stored.narrow_cuts(objects, np.dtype(call.dtype).itemsize))
    return with_replaced(operations, results, narrowed) if narrowed else list(nodes)


def _find_sparse_reads(operations: Sequence[Operation]) -> set[int]:
    """Return the slots of the reads whose needed chunks may not form a box."""
    shapes: list[list[int]] = []
    # For each operation, the reads that it depends on, with a bit for each slot.
    reads: list[int] = []
    views = collections.defaultdict(list)
    for slot, one in enumerate(operations):
        inputs = inputs_of(one)
        shapes.append(shape_of(one, [shapes[source] for source in inputs]))
        reads.append(1 << slot if _is_read(one) else 0)
        for source in inputs:
            reads[slot] |= reads[source]
        if isinstance(one, View) and reads[slot] and all(one.shape):
            views[one.source].append(one)
    selected = 0
    sparse = 0
    for source, own in views.items():
        if any(_is_whole(view, shapes[source]) for view in own):
            continue
        used = _used_cells(own, shapes[source], _objects_below(operations, source, shapes, reads))
        if used is None or not used.all():
            # There may also be a gap between the selections from two operations.
            sparse |= reads[source] & selected if used is not None and _is_box(used) else reads[source]
            selected |= reads[source]
    return {slot for slot in range(sparse.bit_length()) if sparse >> slot & 1}


def _is_read(operation: Operation) -> bool:
    return isinstance(operation, Call) and isinstance(operation.function, ZarrRead)


def _objects_of(call: Any) -> Chunks | None:
    reader = call.function.reader
    return stored.stored_objects(reader.source, tuple(call.shape), reader.dtype.itemsize)


def _objects_below(
    operations: Sequence[Operation], slot: int, shapes: list[list[int]], reads: list[int]
) -> Chunks | None:
    """Return the stored chunks of an operation that is a read, or an elementwise function of one."""
    while isinstance(operation := operations[slot], Map):
        source, *others = {one for one in operation.inputs if reads[one]}
        if others or shapes[source] != shapes[slot]:
            return None
        slot = source
    return _objects_of(operation) if _is_read(operation) else None


def _used_cells(views: list[View], shape: list[int], objects: Chunks | None) -> NDArray | None:
    """Divide the source of some views into a grid, and return which cells they use; None if that is not known."""
    counts = []
    cells = []
    for axis, length in enumerate(shape):
        indices = [_indices_of(view, view.axes[axis]) for view in views]
        if indices.count(range(length)) == len(views):
            continue
        cuts: Sequence[int] = range(length + 1)
        if objects is not None:
            cuts = chunking.cuts(objects[axis])
        elif all(isinstance(one, range) and one.step == 1 for one in indices):
            cuts = sorted({0, length, *(one[0] for one in indices), *(one[-1] + 1 for one in indices)})
        counts.append(len(cuts) - 1)
        if math.prod(counts) > _CELLS_MAX:
            return None
        bounds = np.arange(length + 1) if isinstance(cuts, range) else np.array(cuts)
        cells.append([_cells_of(one, bounds) for one in indices])
    if any(map(_is_diagonal, views)):
        return None
    used = np.full(counts, not counts)
    for own in zip(*cells, strict=True):
        used[own if len(own) == 1 else np.ix_(*map(np.unique, own))] = True
    return used


def _indices_of(view: View, axis: ListedAxis) -> Sequence[int]:
    """Return the indices that a view reads along an axis of its source. A range ascends."""
    if isinstance(axis, int):
        return range(axis, axis + 1)
    if len(axis) == 2:
        return list(axis[1])
    result_axis, start, step = axis
    last = start + step * (view.shape[result_axis] - 1)
    return range(min(start, last), max(start, last) + 1, abs(step) or 1)


def _cells_of(indices: Sequence[int], cuts: NDArray) -> NDArray:
    """Return the cells that contain any of the indices."""
    if not isinstance(indices, range):
        return cuts.searchsorted(indices, "right") - 1
    cells = np.arange(cuts.searchsorted(indices[0], "right") - 1, cuts.searchsorted(indices[-1], "right"))
    if indices.step == 1:
        return cells
    # The distance from the start of each cell to the next index.
    distances = (indices.start - cuts[cells]) % indices.step
    return cells[cuts[cells] + distances < cuts[cells + 1]]


def _is_whole(view: View, shape: list[int]) -> bool:
    """Whether a view only transposes or broadcasts its source, which has this shape."""
    for axis, length in zip(view.axes, shape, strict=True):
        if length > 1 and (isinstance(axis, int) or len(axis) == 2 or view.shape[axis[0]] != length):
            return False
    return not _is_diagonal(view)


def _is_diagonal(view: View) -> bool:
    moving = [axis[0] for axis in view.axes if not isinstance(axis, int)]
    return len(set(moving)) < len(moving)


def _is_box(used: NDArray) -> bool:
    return bool(used[tuple(slice(cells.min(), cells.max() + 1) for cells in used.nonzero())].all())
