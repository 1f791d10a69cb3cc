"""Reads from object stores and web servers, which must fetch only the selected chunks.

A read covers several small chunks, which are fetched at the same time. The engine asks for the bounding box of the
elements that it needs from it. After a selection with gaps, that box would include chunks that nothing needs.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Sequence
from typing import ClassVar

from coterie._coterie import ArrayNode
from coterie.array._core.expressions import (
    BlockFunction,
    Call,
    Operation,
    TrackedFunction,
    View,
    flattened,
    inputs_of,
    shape_of,
    with_replaced,
)


class RemoteRead(TrackedFunction):
    """Reads a remote source."""

    alive: ClassVar[weakref.WeakSet[BlockFunction]] = weakref.WeakSet()
    is_remote = True
    #: The bounds of reads that are so small that a bounding box has no chunk without a needed element.
    narrow_cuts: list[list[int]] | None = None


def narrow_reads(nodes: Sequence[ArrayNode]) -> list[ArrayNode]:
    """Return expressions in which the remote sources of selections with gaps are read in small parts."""
    operations, results = flattened(nodes) if RemoteRead.alive else ([], [])
    shapes: list[list[int]] = []
    # For each operation, the remote reads that it depends on.
    reads: list[set[int]] = []
    selected: set[int] = set()
    narrowed: dict[int, Operation] = {}
    for slot, one in enumerate(operations):
        inputs = inputs_of(one)
        shapes.append(shape_of(one, [shapes[source] for source in inputs]))
        reads.append({slot} if _narrowed(one) else set().union(*(reads[source] for source in inputs)))
        if isinstance(one, View) and _leaves_out(one, shapes[one.source]):
            # There may also be a gap between two selections.
            sparse = reads[slot] if _has_gaps(one) else reads[slot] & selected
            narrowed |= {
                read: call for read in sparse - narrowed.keys() if (call := _narrowed(operations[read]))
            }
            selected |= reads[slot]
    return with_replaced(operations, results, narrowed) if narrowed else list(nodes)


def _narrowed(operation: Operation) -> Call | None:
    """Return a remote read in small parts; None for any other operation."""
    if (
        isinstance(operation, Call)
        and isinstance(function := operation.function, RemoteRead)
        and function.narrow_cuts
    ):
        return operation._replace(cuts=function.narrow_cuts)
    return None


def _leaves_out(view: View, source: list[int]) -> bool:
    """Whether a view may lack some elements of its source, which has this shape."""
    lengths = (1 if isinstance(axis, int) else view.shape[axis[0]] for axis in view.axes)
    return _has_gaps(view) or math.prod(lengths) < math.prod(source)


def _has_gaps(view: View) -> bool:
    """Whether a view has a list of indices, a step, or a diagonal."""
    moving = [axis for axis in view.axes if not isinstance(axis, int)]
    is_diagonal = len({axis[0] for axis in moving}) < len(moving)
    return is_diagonal or any(len(axis) == 2 or abs(axis[2]) > 1 for axis in moving)
