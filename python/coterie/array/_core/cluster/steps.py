"""The operations of an expression, each with the pieces into which it is divided.

Pieces start at the sources, as groups of whole stored chunks, and pass through the operations. So the tasks of two stages
mostly cover the same elements, and data stay on the worker that has read them.
"""

from __future__ import annotations

import functools
import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, pairwise, product
from typing import Any

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core.cluster import programs
from coterie.array._core.cluster.indices import Selection, everything

#: For each axis the start of each piece, and the end of the last one.
Grid = list[list[int]]

#: The bytes that a task usually works on, and the least that are worth a task.
PIECE, LEAST = 100_000_000, 8_000_000
# Enough that no worker idles long while the last piece is computed.
_PIECES_PER_WORKER = 4
# Pieces are cut anew only if their number is wrong by this factor, since that makes data move.
_TOLERANCE = 2.5


@dataclass(eq=False)
class Step:
    """An operation. `kind` is a name of `array_steps`, or for a call "source", "elementwise" or "blocks"."""

    kind: str
    args: tuple[Any, ...]
    inputs: list[Step]
    shape: list[int]
    dtype: str
    name: str
    number: int = 0
    grid: Grid = field(default_factory=list)
    #: The bytes that tasks go through to compute all elements, and those of them that a file or a function gives.
    work: float = 0
    stored: float = 0
    #: How many reductions across pieces follow each other up to here.
    height: int = 0
    node: Any = None

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    @property
    def itemsize(self) -> int:
        """The bytes of an element."""
        return np.dtype(self.dtype).itemsize

    @property
    def function(self) -> Any:
        """The Python function that a call calls, else None."""
        return self.args[0] if self.kind in ("source", "elementwise", "blocks") else None

    @property
    def cuts(self) -> Grid:
        """The bounds of a call's blocks, or of a source's chunks."""
        return self.args[5]

    @property
    def spans(self) -> list[list[Any]]:
        """For each input of a call, what a block needs of each axis."""
        return [spans for _, spans in self.args[2]]

    @property
    def merges(self) -> bool:
        """Whether this is a reduction across pieces."""
        return self.kind == "fold" and any(
            reduced and len(cuts) > 2 for reduced, cuts in zip(self.args[2], self.inputs[0].grid, strict=True)
        )

    @property
    def streams(self) -> bool:
        """Whether a task needs no memory for all elements of its piece, because it uses each stored chunk at once."""
        if self.kind == "memory":
            return self.stored <= PIECE
        large = [at for at, one in enumerate(self.inputs) if one.size * one.itemsize > PIECE]
        if self.kind != "blocks":
            return not large or self.merges or self.kind not in ("fold", "scan")
        return all(
            {*cuts} >= ({*chain(*span[1])} if isinstance(span, tuple) else {*self.cuts[span]})
            for at in large
            if (chunks := self.inputs[at].node.grid()) is not None
            for span, cuts in zip(self.spans[at], chunks, strict=True)
            if span is not None
        )


def count(grid: Grid) -> int:
    """Return the number of pieces."""
    return math.prod(len(cuts) - 1 for cuts in grid)


def boxes(grid: Grid) -> Iterator[Selection]:
    """Yield the pieces in C order."""
    return product(*([range(*pair) for pair in pairwise(cuts)] for cuts in grid))


def spaced(cuts: Sequence[int], parts: float) -> list[int]:
    """Choose those cuts that come closest to dividing an axis into equal parts."""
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
    """Yield the axes that have the same elements before and after a reshape. Those of length 1 are left out."""
    olds, news = (iter([axis for axis, length in enumerate(shape) if length != 1]) for shape in (old, new))
    for first in olds:
        before, after = [first], [next(news)]
        while (excess := math.prod(old[one] for one in before) - math.prod(new[one] for one in after)) != 0:
            if excess < 0:
                before.append(next(olds))
            else:
                after.append(next(news))
        yield before, after


class Steps:
    """The steps of expressions, each after its inputs, divided for a number of workers."""

    def __init__(
        self, recorded: Sequence[tuple[str, Any]], results: Sequence[int], workers: int, piece: float = 0
    ) -> None:
        self._piece = piece or PIECE
        self.workers = max(workers, 2)  # a cluster may start its workers when it sees tasks
        self.all: list[Step] = []
        steps = [self._add(step) for step in parsed(recorded)[0]]
        self.results = [steps[slot] for slot in results]

    def pieces(self, work: float) -> int:
        """Return into how many pieces some work is divided."""
        wanted = math.ceil(max(work / self._piece, min(work / LEAST, _PIECES_PER_WORKER * self.workers), 1))
        return wanted if wanted < self.workers else -(-wanted // self.workers) * self.workers

    def _add(self, step: Step) -> Step:
        if step.kind == "scan" and step.size and len(step.inputs[0].grid[step.args[2]]) > 2:
            step.inputs.append(self._carries(step))
        step.number = len(self.all)
        self.all.append(step)
        step.height = max((one.height for one in step.inputs), default=0) + step.merges
        step.work = step.size * step.itemsize
        step.grid = [[0, length] for length in step.shape]
        if step.size:
            self._divide(step)
        return step

    def _carries(self, scan: Step) -> Step:
        """Add the steps that give the last element of a cumulative sum or product in each piece."""
        (values,), (_, name, axis) = scan.inputs, scan.args
        cuts = list(values.grid)
        spans: list[Any] = list(range(len(cuts)))
        spans[axis], cuts[axis] = (axis, list(pairwise(cuts[axis]))), list(range(len(cuts[axis])))
        shape = [one[-1] for one in cuts]
        function = functools.partial(programs.total, name, axis)
        args = (function, scan.name, [(0, spans)], shape, scan.dtype, cuts, False, True)
        totals = self._add(Step("blocks", args, [values], shape, scan.dtype, scan.name))
        carries = Step("scan", scan.args, [totals], shape, scan.dtype, scan.name, len(self.all))
        carries.grid = [[0, shape[axis]] if one == axis else cuts[one] for one in range(len(cuts))]
        carries.height, carries.work = totals.height, carries.size * carries.itemsize
        self.all.append(carries)
        return carries

    def _divide(self, step: Step) -> None:
        allowed: list[Sequence[int]] = [range(length + 1) for length in step.shape]
        inputs = [one for one in step.inputs if one.size]
        main = max(inputs, key=lambda one: (one.stored, one.work), default=None)
        if step.kind == "source":
            allowed = list(step.cuts)
            step.stored, step.grid = step.work, [sorted(set(cuts)) for cuts in step.cuts]
            if not hasattr(step.function, "handles"):  # persisted pieces stay as they are
                step.grid = _fitted(step.grid, allowed, self.pieces(step.work), 1)
            return
        if step.kind == "memory":
            step.stored = programs.distinct(np.asarray(step.args[0])).nbytes
        elif step.merges:
            step.grid, step.stored = _followed(step, step.inputs[0]), step.work
            return
        elif step.kind == "assemble":
            # Where parts overlap, only the last one is computed.
            share = min(step.size / sum(one.size for one in inputs), 1)
            step.work = max(step.work, share * sum(one.work for one in inputs))
            step.stored = share * sum(one.stored for one in inputs)
            step.grid = _assembled(step)
        elif main is not None:
            share = min(step.size / main.size, 1) if step.kind == "view" else 1
            step.work = max(step.work, share * max(one.work for one in inputs))
            step.stored, step.grid = share * main.stored, _followed(step, main)
        if step.kind == "blocks":
            allowed = [sorted(set(cuts)) for cuts in step.cuts]
            # Nobody knows how long a function takes, so each of a few blocks is worth a task.
            busy = min(count(step.cuts), _PIECES_PER_WORKER * self.workers) * LEAST
            if count(step.cuts) == 1:
                step.work = step.size * step.itemsize  # one task does it, and others get its result
            step.stored = step.work = max(step.work, busy)
        elif step.kind == "scan":
            allowed[step.args[2]] = step.inputs[0].grid[step.args[2]]
            step.grid = list(step.inputs[0].grid)
            return
        step.grid = _fitted(step.grid, allowed, self.pieces(step.work), _TOLERANCE)


def parsed(recorded: Sequence[tuple[str, Any]]) -> tuple[list[Step], list[ArrayNode]]:
    """Return the step and the expression for each entry of `array_steps`."""
    steps: list[Step] = []
    nodes: list[ArrayNode] = []
    for kind, args in recorded:
        nodes.append(programs.BUILD[kind](nodes, *args))
        steps.append(_step(kind, args, steps, nodes[-1].kind))
        steps[-1].node = nodes[-1]
    return steps, nodes


def _step(kind: str, args: tuple[Any, ...], steps: list[Step], dtype: str) -> Step:
    """Return the step for an entry of `array_steps`."""
    name = kind
    slots: list[int]
    if kind == "memory":
        slots, shape = [], list(np.asarray(args[0]).shape)
    elif kind in ("count", "drawn"):
        slots, shape, name = [], args[0], "arange" if kind == "count" else "random"
    elif kind == "map":
        name, slots, shape = args[:3]
    elif kind == "assemble":
        slots, shape, name = [slot for _, slot in args[0]], args[1], "concatenate"
    elif kind == "call":
        name, slots, shape = args[1], [slot for slot, _ in args[2]], args[3]
        kind = "blocks" if not args[6] else "elementwise" if slots else "source"
    elif kind == "fold":
        slots, name = [args[0]], args[1]
        shape = [length for length, reduced in zip(steps[args[0]].shape, args[2], strict=True) if not reduced]
    elif kind == "scan":
        slots, shape, name = [args[0]], steps[args[0]].shape, f"cumulative {args[1]}"
    else:
        slots, shape = [args[0]], args[1]
    if kind == "view":
        is_table = [isinstance(axis, tuple) and len(axis) == 2 for axis in args[2]]
        axes = [
            (axis[0], np.asarray(axis[1], np.int64)) if table else axis
            for axis, table in zip(args[2], is_table, strict=True)
        ]
        args = (*args[:2], axes)
    if name in ("view", "reshape", "cast"):  # they would say nothing on a dashboard
        name = steps[slots[0]].name
    return Step(kind, args, [steps[slot] for slot in slots], list(shape), dtype, name, len(steps))


def _followed(step: Step, source: Step) -> Grid:
    """Return the grid whose pieces each need about one piece of an input."""
    cuts: list[set[int]] = [{0, length} for length in step.shape]
    if step.kind not in ("view", "reshape", "blocks"):
        reduced = step.args[2] if step.kind == "fold" else [False] * len(cuts)
        return [one for one, flag in zip(source.grid, reduced, strict=True) if not flag]
    if step.kind == "view":
        for axis, old in zip(step.args[2], source.grid, strict=True):
            if isinstance(axis, tuple):
                cuts[axis[0]].update(_viewed(axis, old))
    elif step.kind == "reshape":
        for before, after in groups(source.shape, step.shape):
            cuts[after[0]].update(
                cut * step.shape[after[0]] // source.shape[before[0]] for cut in source.grid[before[0]]
            )
    else:
        for span, old in zip(step.spans[step.inputs.index(source)], source.grid, strict=True):
            if isinstance(span, tuple):
                middles = [(start + end) // 2 for start, end in span[1]]
                cuts[span[0]].update(step.cuts[span[0]][bisect_left(middles, cut)] for cut in old[1:-1])
            elif span is not None:
                cuts[span].update(_nearest(step.cuts[span], old))
    return [
        sorted(cut for cut in one if 0 <= cut <= length) for one, length in zip(cuts, step.shape, strict=True)
    ]


def _viewed(axis: tuple[Any, ...], cuts: list[int]) -> list[int]:
    """Return where an axis of a view passes from one piece of its input to another; nowhere if it jumps about."""
    if len(axis) == 2:
        changes = np.flatnonzero(np.diff(np.searchsorted(cuts, axis[1], "right"))) + 1
        return changes.tolist() if len(changes) < 2 * len(cuts) else []
    _, start, stride = axis
    if stride < 0:
        return [(start - cut) // -stride + 1 for cut in cuts[1:-1]]
    return [-((start - cut) // stride) for cut in cuts[1:-1]] if stride else []


def _assembled(step: Step) -> Grid:
    cuts: list[set[int]] = [{0, length} for length in step.shape]
    # Thin parts, such as the borders of a padded array, join their neighbours.
    least = max(part.work for part in step.inputs) / 8
    for (origin, _), part in zip(step.args[0], step.inputs, strict=True):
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


def whole(step: Step) -> Selection:
    """Return the selection of all elements of a step."""
    return everything(step.shape)
