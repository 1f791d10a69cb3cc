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
    """Reads a Zarr array."""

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
    grid = []
    for axis, length in enumerate(shape):
        indices = [_indices_of(view, view.axes[axis]) for view in views]
        if objects is not None:
            cuts = np.array(chunking.cuts(objects[axis]))
        elif all(isinstance(one, range) and one.step == 1 for one in indices):
            cuts = np.unique([0, length, *(one[0] for one in indices), *(one[-1] + 1 for one in indices)])
        elif length <= _CELLS_MAX:
            cuts = np.arange(length + 1)
        else:
            return None
        grid.append(cuts)
    counts = [len(cuts) - 1 for cuts in grid]
    if math.prod(counts) > _CELLS_MAX or any(map(_is_diagonal, views)):
        return None
    used = np.zeros(counts, bool)
    for view in views:
        axes = zip(view.axes, grid, strict=True)
        used[np.ix_(*(_cells_of(_indices_of(view, axis), cuts) for axis, cuts in axes))] = True
    return used


def _indices_of(view: View, axis: ListedAxis) -> range | list[int] | NDArray:
    """Return the indices that a view reads along an axis of its source. A range ascends."""
    if isinstance(axis, int):
        return range(axis, axis + 1)
    if len(axis) == 2:
        return axis[1]
    result_axis, start, step = axis
    last = start + step * (view.shape[result_axis] - 1)
    return range(min(start, last), max(start, last) + 1, abs(step) or 1)


def _cells_of(indices: range | list[int] | NDArray, cuts: NDArray) -> NDArray:
    """Return the cells that contain any of the indices."""
    if not isinstance(indices, range):
        return np.unique(cuts.searchsorted(indices, "right") - 1)
    first, last = cuts.searchsorted([indices[0], indices[-1]], "right") - 1
    cells = np.arange(first, last + 1)
    if indices.step == 1:
        return cells
    # The distance from the start of each cell to the next index.
    distances = (indices.start - cuts[cells]) % indices.step
    return cells[cuts[cells] + distances < cuts[cells + 1]]


def _is_diagonal(view: View) -> bool:
    moving = [axis[0] for axis in view.axes if not isinstance(axis, int)]
    return len(set(moving)) < len(moving)


def _is_box(used: NDArray) -> bool:
    return bool(used[tuple(slice(cells.min(), cells.max() + 1) for cells in used.nonzero())].all())
