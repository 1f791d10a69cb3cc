"""The operations of an expression, each with the pieces into which it is divided.

A source is divided into pieces of whole stored chunks, and each operation follows the pieces of its input. The tasks of
consecutive stages therefore mostly cover the same elements, and data stay on the worker that has read them.
"""

from __future__ import annotations

import functools
import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, compress, pairwise, product
from typing import NamedTuple

import numpy as np

from coterie._coterie import ArrayNode
from coterie._distributed.graph import Engine
from coterie.array._core import memory
from coterie.array._core.default_engines import Persisted
from coterie.array._core.expressions import (
    Assemble,
    BlockFunction,
    Call,
    Count,
    Drawn,
    Fold,
    ListedAxis,
    Map,
    Memory,
    Operation,
    Reshape,
    Scan,
    View,
    inputs_of,
    shape_of,
    with_index_array,
)
from coterie.array._core.types import Span
from coterie.array._distributed import programs
from coterie.array._distributed.indices import Selection

#: The piece boundaries along each axis: the start of every piece, followed by the end of the last one.
Grid = list[list[int]]

#: `PIECE` is the number of bytes that a task works on if its worker has room. `LEAST` is the minimum that is worth a task.
PIECE = 100_000_000
LEAST = 8_000_000
# The number of pieces per worker. With this many, no worker idles for long while the last piece is computed.
_PIECES_PER_WORKER = 4
# A piece takes at most this fraction of a task's memory. A piece may be `_TOLERANCE` times as large as planned, a task
# holds its inputs and its result, and the worker needs room for the interpreter and for the results of other tasks.
_MEMORY_SHARE = 1 / 24
# Re-cutting pieces moves data, so it is done only if their count differs from the target by more than this factor.
_TOLERANCE = 2.5
_NAMES = {View: "view", Reshape: "reshape", Count: "arange", Drawn: "random", Assemble: "concatenate"}


@dataclass(eq=False)
class Step:
    """An operation with its inputs, its result's shape and dtype, and its division into pieces."""

    operation: Operation
    inputs: list[Step]
    shape: list[int]
    dtype: str
    #: The name that a dashboard shows for this step's tasks.
    name: str
    number: int = 0
    grid: Grid = field(default_factory=list)
    #: The number of bytes that tasks process to compute all elements.
    work: float = 0
    #: How many of those bytes come from a file or a function.
    stored: float = 0
    #: The least number of pieces, if the step or its input calls a function that may be slow.
    spread: int = 0
    #: The largest number of cross-piece reductions on any path through the graph that ends at this step.
    height: int = 0
    node: ArrayNode | None = None

    def __post_init__(self) -> None:
        self.size = math.prod(self.shape)
        self.itemsize = np.dtype(self.dtype).itemsize

    @property
    def is_source(self) -> bool:
        """Whether this is a call that reads a file, another object, or persisted pieces."""
        return isinstance(self.operation, Call) and self.operation.is_elastic and not self.inputs

    @property
    def merges(self) -> bool:
        """Whether this is a reduction across pieces."""
        if not isinstance(self.operation, Fold):
            return False
        return any(len(cuts) > 2 for cuts in compress(self.inputs[0].grid, self.operation.reduced))

    def streams(self, piece: float) -> bool:
        """Whether a task can process each stored chunk as it is read, without holding more than `piece` bytes."""
        large = [one.size * one.itemsize > piece for one in self.inputs]
        match self.operation:
            case Memory():
                return self.stored <= piece
            case Fold() | Scan():
                return not any(large) or self.merges
            case Call(is_elastic=False) as call:
                return all(
                    {*cuts} >= ({*chain(*span[1])} if isinstance(span, tuple) else {*call.cuts[span]})
                    for source, (_, spans), is_large in zip(self.inputs, call.inputs, large, strict=True)
                    if is_large and source.node is not None and (chunks := source.node.grid()) is not None
                    for span, cuts in zip(spans, chunks, strict=True)
                    if span is not None
                )
            case _:
                return True


def count(grid: Grid) -> int:
    """Return the number of pieces."""
    return math.prod(len(cuts) - 1 for cuts in grid)


def boxes(grid: Grid) -> Iterator[Selection]:
    """Yield the pieces in C order."""
    return product(*([range(*pair) for pair in pairwise(cuts)] for cuts in grid))


def box_at(grid: Grid, position: Sequence[int]) -> tuple[range, ...]:
    """Return the piece at a position."""
    return tuple(range(cuts[one], cuts[one + 1]) for cuts, one in zip(grid, position, strict=True))


def spaced(cuts: Sequence[int], parts: float) -> list[int]:
    """Return the subset of `cuts` that comes closest to dividing an axis into `parts` equal parts."""
    parts = max(round(parts), 1)
    if parts >= len(cuts) - 1:
        return list(cuts)
    return _nearest(cuts, [cuts[-1] * part // parts for part in range(parts + 1)])


def _nearest(allowed: Sequence[int], wanted: Sequence[int]) -> list[int]:
    chosen = {0, allowed[-1]}
    for cut in wanted:
        after = min(bisect_left(allowed, cut), len(allowed) - 1)
        chosen.add(allowed[after - (after > 0 and cut - allowed[after - 1] < allowed[after] - cut)])
    return sorted(chosen)


def groups(old: Sequence[int], new: Sequence[int]) -> Iterator[tuple[list[int], list[int]]]:
    """Yield the groups of axes that hold the same elements before and after a reshape, without axes of length 1."""
    olds, news = (iter([axis for axis, length in enumerate(shape) if length != 1]) for shape in (old, new))
    for first in olds:
        before = [first]
        after = [next(news)]
        while (excess := math.prod(old[one] for one in before) - math.prod(new[one] for one in after)) != 0:
            if excess < 0:
                before.append(next(olds))
            else:
                after.append(next(news))
        yield before, after


class Workers(NamedTuple):
    """What a plan needs to know about an engine. The fields are the engine's properties."""

    size: int
    memory: float
    spread: int

    @classmethod
    def of(cls, engine: Engine) -> Workers:
        """Ask an engine about its workers."""
        return cls(engine.size, engine.memory, engine.spread)

    @property
    def piece(self) -> float:
        """The number of bytes that a task works on."""
        return min(PIECE, self.memory * _MEMORY_SHARE)


class Steps:
    """The steps of expressions, each after its inputs, divided for some workers.

    `piece` replaces the usual size of a piece.
    """

    def __init__(
        self, operations: Sequence[Operation], results: Sequence[int], workers: Workers, piece: float = 0
    ) -> None:
        self._piece = piece or workers.piece
        self.cluster = workers
        self.workers = max(workers.size, 2)  # a cluster may start workers only once it has tasks
        self.all: list[Step] = []
        steps = [self._add(step) for step in parsed(operations)[0]]
        self.results = [steps[slot] for slot in results]

    def pieces(self, work: float) -> int:
        """Return how many pieces to divide `work` bytes into."""
        wanted = math.ceil(max(work / self._piece, min(work / LEAST, _PIECES_PER_WORKER * self.workers), 1))
        return wanted if wanted < self.workers else -(-wanted // self.workers) * self.workers

    def _add(self, step: Step) -> Step:
        if isinstance(scan := step.operation, Scan) and step.size and len(step.inputs[0].grid[scan.axis]) > 2:
            step.inputs.append(self._carries(step, scan))
        step.number = len(self.all)
        self.all.append(step)
        step.height = max((one.height for one in step.inputs), default=0) + step.merges
        step.work = step.size * step.itemsize
        step.grid = [[0, length] for length in step.shape]
        if step.size:
            self._divide(step)
        return step

    def _carries(self, step: Step, scan: Scan) -> Step:
        """Add the steps that give the running total at the end of each piece, from which the next piece continues."""
        (values,) = step.inputs
        axis = scan.axis
        name = step.name
        dtype = step.dtype
        cuts = list(values.grid)
        spans: list[Span] = list(range(len(cuts)))
        spans[axis] = (axis, list(pairwise(cuts[axis])))
        cuts[axis] = list(range(len(cuts[axis])))
        shape = [one[-1] for one in cuts]
        function = BlockFunction(functools.partial(programs.total, scan.name, axis))
        call = Call(function, name, [(0, spans)], shape, dtype, cuts, is_elastic=False, borrows=True)
        totals = self._add(Step(call, [values], shape, dtype, name))
        carries = Step(scan, [totals], shape, dtype, name, len(self.all))
        carries.grid = [[0, shape[axis]] if one == axis else cuts[one] for one in range(len(cuts))]
        carries.height = totals.height
        carries.work = carries.size * carries.itemsize
        self.all.append(carries)
        return carries

    def _divide(self, step: Step) -> None:
        operation = step.operation
        allowed: list[Sequence[int]] = [range(length + 1) for length in step.shape]
        inputs = [one for one in step.inputs if one.size]
        main = max(inputs, key=lambda one: (one.stored, one.work), default=None)
        if isinstance(operation, Call) and step.is_source:
            step.stored = step.work
            step.grid = [sorted(set(cuts)) for cuts in operation.cuts]
            if not isinstance(
                operation.function.default_engine, Persisted
            ):  # persisted pieces stay as they are
                step.grid = _fitted(step.grid, operation.cuts, self.pieces(step.work), 1)
            return
        if isinstance(operation, Memory):
            step.stored = memory.distinct(np.asarray(operation.elements)).nbytes
        elif step.merges:
            step.grid = _followed(step, step.inputs[0])
            step.stored = step.work
            return
        elif isinstance(operation, Assemble):
            # Where input parts overlap, only the last one is computed, so scale down the estimated work.
            share = min(step.size / sum(one.size for one in inputs), 1)
            step.work = max(step.work, share * sum(one.work for one in inputs))
            step.stored = share * sum(one.stored for one in inputs)
            step.spread = round(share * sum(one.spread for one in inputs))
            step.grid = _assembled(step, operation)
        elif main is not None:
            share = min(step.size / main.size, 1) if isinstance(operation, View) else 1
            step.work = max(step.work, share * max(one.work for one in inputs))
            step.stored = share * main.stored
            step.grid = _followed(step, main)
            step.spread = round(share * max(one.spread for one in inputs))
        if isinstance(operation, Call) and not operation.is_elastic:
            allowed = [sorted(set(cuts)) for cuts in operation.cuts]
            self._weigh_call(step, operation)
        elif isinstance(operation, Scan):
            step.grid = list(step.inputs[0].grid)
            return
        step.grid = _fitted(step.grid, allowed, max(self.pieces(step.work), step.spread), _TOLERANCE)

    def _weigh_call(self, step: Step, call: Call) -> None:
        # The function may be slow, so if there are only a few blocks, each block is worth a separate task.
        busy = min(count(call.cuts), _PIECES_PER_WORKER * self.workers) * LEAST
        if count(call.cuts) == 1:
            # One task computes the block, and the others receive its result.
            step.work = step.size * step.itemsize
        step.work = max(step.work, busy)
        step.stored = step.work
        # The library's own functions borrow their blocks, and are fast. Of a user's, only traced ones borrow.
        if not call.borrows or hasattr(call.function, "trace"):
            step.spread = min(count(call.cuts), self.cluster.spread)


def parsed(operations: Sequence[Operation]) -> tuple[list[Step], list[ArrayNode]]:
    """Return the step and the expression for each operation."""
    steps: list[Step] = []
    nodes: list[ArrayNode] = []
    for one in operations:
        # Convert the indices of a view to arrays once, because each task selects from them.
        operation = one._replace(axes=list(map(with_index_array, one.axes))) if isinstance(one, View) else one
        nodes.append(node := operation.build(nodes))
        inputs = [steps[slot] for slot in inputs_of(operation)]
        shape = shape_of(operation, [step.shape for step in inputs])
        name = _name_of(operation)
        # A view, a reshape or a cast takes its input's name, which is more informative on a dashboard.
        name = inputs[0].name if name in ("view", "reshape", "cast") and inputs else name
        steps.append(Step(operation, inputs, shape, node.kind, name, len(steps), node=node))
    return steps, nodes


def _name_of(operation: Operation) -> str:
    match operation:
        case Map() | Call() | Fold():
            return operation.name
        case Memory():
            return "memory"
        case Scan():
            return f"cumulative {operation.name}"
        case _:
            return _NAMES[type(operation)]


def _followed(step: Step, source: Step) -> Grid:
    """Return a grid for `step` in which each piece needs about one piece of the input `source`."""
    cuts: list[set[int]] = [{0, length} for length in step.shape]
    match step.operation:
        case View(axes=axes):
            for axis, old in zip(axes, source.grid, strict=True):
                if isinstance(axis, tuple):
                    cuts[axis[0]].update(_viewed(axis, old))
        case Reshape():
            for (before, *_), (after, *_) in groups(source.shape, step.shape):
                old_length = source.shape[before]
                new_length = step.shape[after]
                cuts[after].update(cut * new_length // old_length for cut in source.grid[before])
        case Call(is_elastic=False) as call:
            _, spans = call.inputs[step.inputs.index(source)]
            for span, old in zip(spans, source.grid, strict=True):
                if span is not None:
                    along, new = _spanned(call, span, old)
                    cuts[along].update(new)
        case Fold(reduced=reduced):
            return [one for one, flag in zip(source.grid, reduced, strict=True) if not flag]
        case _:
            return list(source.grid)
    return [sorted(cut for cut in one if 0 <= cut <= end) for one, end in zip(cuts, step.shape, strict=True)]


def _spanned(
    call: Call, span: int | tuple[int, Sequence[tuple[int, int]]], cuts: list[int]
) -> tuple[int, list[int]]:
    """Return the call's axis that corresponds to an input axis, and the block bounds nearest to the input's cuts."""
    if isinstance(span, int):
        return span, _nearest(call.cuts[span], cuts)
    along, ranges = span
    middles = [(start + end) // 2 for start, end in ranges]
    return along, [call.cuts[along][bisect_left(middles, cut)] for cut in cuts[1:-1]]


def _viewed(axis: ListedAxis, cuts: list[int]) -> list[int]:
    """Return the positions at which a view's axis crosses from one input piece to another.

    The list is empty if the view's indices jump between pieces too often.
    """
    match axis:
        case (_, indices):
            changes = np.flatnonzero(np.diff(np.searchsorted(cuts, indices, "right"))) + 1
            return changes.tolist() if len(changes) < 2 * len(cuts) else []
        case (_, start, stride) if stride < 0:
            return [(start - cut) // -stride + 1 for cut in cuts[1:-1]]
        case (_, start, stride) if stride > 0:
            return [-((start - cut) // stride) for cut in cuts[1:-1]]
        case _:
            return []


def _assembled(step: Step, operation: Assemble) -> Grid:
    cuts: list[set[int]] = [{0, length} for length in step.shape]
    # Ignore the cuts of thin parts, such as the borders of a padded array, so that they merge with their neighbours.
    least = max(part.work for part in step.inputs) / 8
    for (origin, _), part in zip(operation.parts, step.inputs, strict=True):
        for axis, inner in enumerate(part.grid if part.work >= least else ()):
            starts = inner[:-1] if origin[axis] >= inner[1] / 8 else inner[1:-1]
            cuts[axis].update(origin[axis] + cut for cut in starts)
    return list(map(sorted, cuts))


def _fitted(grid: Grid, allowed: Sequence[Sequence[int]], wanted: int, tolerance: float) -> Grid:
    """Join or split pieces until there are about as many as wanted. Pieces stay contiguous in C order if they can."""
    grid = list(grid)
    if count(grid) > wanted * tolerance:
        for axis in reversed(range(len(grid))):
            if count(grid) > wanted:
                grid[axis] = spaced(grid[axis], math.ceil((len(grid[axis]) - 1) * wanted / count(grid)))
    elif count(grid) * tolerance < wanted:
        for axis in range(len(grid)):
            if count(grid) * 1.5 < wanted:
                grid[axis] = spaced(allowed[axis], (len(grid[axis]) - 1) * wanted / count(grid))
    return grid
