"""The elements of a step within one task: which elements of its inputs they need, and the instructions for them."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from coterie._engine.graph import Task
from coterie.array._core.cluster import indices as ix, programs
from coterie.array._core.cluster.indices import Indices, Selection
from coterie.array._core.cluster.steps import Step, groups


class Job:
    """A task whose program is being written, from its results back to its sources."""

    def __init__(self, name: str, finish: Callable[[list[Any]], Any] | None = None) -> None:
        self.program = programs.Program()
        self._inputs: list[Any] = []
        self._numbers: dict[Any, int] = {}
        self._slots = itertools.count()
        self.task = Task(name, programs.run, self.program, self._inputs, finish)

    def slot(self) -> int:
        """Return a slot for the result of an instruction that is written later."""
        return next(self._slots)

    def write(self, step: Step, name: str, *args: Any, slot: int | None = None) -> int:
        """Add an instruction, which runs after those of earlier steps, and return its slot."""
        slot = self.slot() if slot is None else slot
        self.program.instructions.append((step.number, slot, name, args))
        return slot

    def select(self, step: Step, source: int, selection: Selection, slot: int | None = None) -> int:
        """Add an instruction that selects elements of another one's result."""
        axes = [ix.as_axis(axis, one) for axis, one in enumerate(selection)]
        return self.write(step, "view", source, ix.lengths(selection), axes, slot=slot)

    def output(self, slot: int) -> int:
        """Make a slot a result of the task, and return its position among the results."""
        self.program.results.append(slot)
        return len(self.program.results) - 1

    def input(self, source: Any) -> int:
        """Let the task depend on a value, and return its number among the inputs."""
        if source not in self._numbers:
            self._numbers[source] = len(self._inputs)
            self._inputs.append(source)
        return self._numbers[source]


class Request(NamedTuple):
    """Elements of a step that a task needs in a slot."""

    job: Job
    selection: Selection
    slot: int


class Writer:
    """Writes the instructions that compute a request within its task. `ask` requests elements of an input."""

    def __init__(self, step: Step, ask: Callable[[Step, Job, Selection], int], pickled: Any) -> None:
        self._step, self._ask, self._pickled = step, ask, pickled
        if step.kind == "assemble":
            shape = len(step.inputs), len(step.shape)
            self._overlaps = sum(part.size for part in step.inputs) > step.size
            self._starts = np.array([origin for origin, _ in step.args[0]], np.int64).reshape(shape)
            self._ends = self._starts + np.array([part.shape for part in step.inputs], np.int64).reshape(
                shape
            )

    def write(self, request: Request) -> None:
        """Write the instructions for a request."""
        getattr(self, f"_{self._step.kind}")(self._step, *request)

    def _function(self, job: Job) -> Any:
        return self._pickled if isinstance(self._pickled, tuple) else job.input(self._pickled)

    def _memory(self, step: Step, job: Job, selection: Selection, slot: int) -> None:
        array = programs.distinct(np.asarray(step.args[0]))
        once = [one if length > 1 else range(1) for one, length in zip(selection, array.shape, strict=True)]
        job.write(step, "sent", ix.take(array, tuple(once)), ix.lengths(selection), slot=slot)

    def _count(self, step: Step, job: Job, selection: Selection, slot: int) -> None:
        job.select(step, job.write(step, step.kind, *step.args), selection, slot)

    _drawn = _count

    def _source(self, step: Step, job: Job, selection: Selection, slot: int) -> None:
        job.select(
            step, job.write(step, "source", self._function(job), step.shape, step.dtype), selection, slot
        )

    def _map(self, step: Step, job: Job, selection: Selection, slot: int) -> None:
        inputs = [self._ask(one, job, selection) for one in step.inputs]
        job.write(step, "map", step.args[0], inputs, ix.lengths(selection), step.dtype, slot=slot)

    def _elementwise(self, step: Step, job: Job, selection: Selection, slot: int) -> None:
        inputs = [self._ask(one, job, selection) for one in step.inputs]
        job.write(
            step, "elementwise", self._function(job), inputs, ix.lengths(selection), step.dtype, slot=slot
        )

    def _view(self, step: Step, job: Job, selection: Selection, slot: int) -> None:
        read: list[Indices] = []
        axes: list[Any] = []
        for axis in step.args[2]:
            if not isinstance(axis, tuple) or (len(axis) == 3 and not axis[2]):
                index = axis[1] if isinstance(axis, tuple) else axis
                read.append(range(index, index + 1))
                axes.append(0)
            elif len(axis) == 2:
                distinct, order = np.unique(axis[1][ix.listed(selection[axis[0]])], return_inverse=True)
                read.append(ix.compact(distinct))
                is_sorted = len(distinct) == len(order) and (np.diff(order) == 1).all()
                axes.append((axis[0], 0, 1) if is_sorted else (axis[0], order))
            elif axis[2] > 0:
                read.append(ix.moved(selection[axis[0]], axis[1], axis[2]))
                axes.append((axis[0], 0, 1))
            else:
                dim, start, stride = axis
                wanted = selection[dim]
                if isinstance(wanted, range):
                    read.append(
                        range(
                            start + stride * wanted[-1], start + stride * wanted[0] + 1, -stride * wanted.step
                        )
                    )
                else:
                    read.append(start + stride * wanted[::-1])
                axes.append((dim, len(wanted) - 1, -1))
        source = self._ask(step.inputs[0], job, tuple(read))
        job.write(step, "view", source, ix.lengths(selection), axes, slot=slot)

    def _reshape(self, step: Step, job: Job, selection: Selection, slot: int) -> None:
        old = step.inputs[0].shape
        read, made = list(ix.everything(old)), list(ix.everything(step.shape))
        # For each group of axes, the elements that are read in C order, and those of them that make whole new rows.
        flat: list[int] = []
        kept: list[Indices] = []
        for before, after in groups(old, step.shape):
            wanted = selection[after[0]]
            old_row, new_row = (
                math.prod(old[one] for one in before[1:]),
                math.prod(step.shape[one] for one in after[1:]),
            )
            if old_row == new_row:
                read[before[0]] = made[after[0]] = wanted
                start = 0
            else:
                made[after[0]] = range(wanted[0], wanted[-1] + 1)
                first, start = divmod(int(wanted[0]) * new_row, old_row)
                read[before[0]] = range(first, -(-(int(wanted[-1]) + 1) * new_row // old_row))
            flat.append(len(read[before[0]]) * old_row)
            kept.append(range(start, start + len(made[after[0]]) * new_row))
        source = self._ask(step.inputs[0], job, tuple(read))
        if flat != ix.lengths(tuple(kept)):
            source = job.select(step, job.write(step, "reshape", source, flat), tuple(kept))
        rows = job.write(step, "reshape", source, ix.lengths(tuple(made)))
        job.select(step, rows, ix.within(tuple(made), selection), slot)

    def _assemble(self, step: Step, job: Job, selection: Selection, slot: int) -> None:
        firsts, lasts = ([one[end] for one in selection] for end in (0, -1))
        parts = []
        touched = np.flatnonzero(((self._starts <= lasts) & (self._ends > firsts)).all(axis=1))
        starts, stops = (
            np.maximum(self._starts[touched], firsts),
            np.minimum(self._ends[touched], np.add(lasts, 1)),
        )
        for position, number in enumerate(touched.tolist()):
            later = slice(position + 1, None)
            if (
                self._overlaps
                and ((starts[later] <= starts[position]) & (stops[later] >= stops[position])).all(1).any()
            ):
                continue  # an assignment has replaced it
            origin, part = step.args[0][number][0], step.inputs[number]
            ends = [
                ix.between(one, start, start + length)
                for one, start, length in zip(selection, origin, part.shape, strict=True)
            ]
            if all(first < end for first, end in ends):
                inner = [
                    ix.moved(one[first:end], -start)
                    for one, (first, end), start in zip(selection, ends, origin, strict=True)
                ]
                parts.append(([first for first, _ in ends], self._ask(part, job, tuple(inner))))
        job.write(step, "assemble", parts, ix.lengths(selection), slot=slot)

    def _fold(self, step: Step, job: Job, selection: Selection, slot: int) -> None:
        source = self._ask(
            step.inputs[0], job, with_reduced(step, selection, ix.everything(step.inputs[0].shape))
        )
        job.write(step, "fold", source, *step.args[1:], slot=slot)

    def _scan(self, step: Step, job: Job, selection: Selection, slot: int) -> None:
        _, name, axis = step.args
        read = computed(step, selection)
        source = job.write(step, "scan", self._ask(step.inputs[0], job, read), name, axis)
        if start := read[axis][0]:
            before = step.grid[axis].index(start) - 1
            carry = self._ask(step.inputs[1], job, _replaced(read, axis, range(before, before + 1)))
            operation = "add" if name == "sum" else "multiply"
            source = job.write(step, "map", operation, [carry, source], ix.lengths(read), step.dtype)
        job.select(step, source, ix.within(read, selection), slot)

    def _blocks(self, step: Step, job: Job, selection: Selection, slot: int) -> None:
        numbers = tuple(map(ix.blocks, step.cuts, selection))
        made = computed(step, selection)
        inputs = []
        for source, spans in zip(step.inputs, step.spans, strict=True):
            read, own_spans = list(ix.everything(source.shape)), list(spans)
            for axis, span in enumerate(spans):
                if isinstance(span, tuple):
                    ranges = [span[1][number] for number in numbers[span[0]]]
                    read[axis] = ix.covering(ranges)
                    own_spans[axis] = span[0], [ix.between(read[axis], *one) for one in ranges]
                elif span is not None:
                    read[axis] = made[span]
            inputs.append((self._ask(source, job, tuple(read)), own_spans))
        call = job.write(step, "blocks", self._function(job), inputs, numbers, step.dtype, step.args[7])
        job.select(step, call, ix.within(made, selection), slot)


def computed(step: Step, selection: Selection) -> Selection:
    """Return the elements that have to be computed or read to get some of them."""
    if step.kind == "scan":
        axis = step.args[2]
        start = step.grid[axis][ix.blocks(step.grid[axis], selection[axis])[0]]
        return _replaced(selection, axis, range(start, selection[axis][-1] + 1))
    if step.kind in ("blocks", "source"):
        return tuple(map(_whole_blocks, step.cuts, selection))
    return selection


def _whole_blocks(cuts: Sequence[int], indices: Indices) -> Indices:
    numbers = ix.blocks(cuts, indices)
    if isinstance(numbers, range) and numbers.step == 1:
        return range(cuts[numbers[0]], cuts[numbers[-1] + 1])
    return ix.covering([(cuts[number], cuts[number + 1]) for number in numbers])


def with_reduced(fold: Step, kept: Selection, reduced: Selection) -> Selection:
    """Return a selection of a reduction's input: `kept` for the axes that stay, and else the axes of `reduced`."""
    remaining = iter(kept)
    return tuple(one if flag else next(remaining) for one, flag in zip(reduced, fold.args[2], strict=True))


def _replaced(selection: Selection, axis: int, indices: Indices) -> Selection:
    return (*selection[:axis], indices, *selection[axis + 1 :])
