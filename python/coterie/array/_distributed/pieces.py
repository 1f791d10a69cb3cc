"""Computes a step's elements within one task: finds the input elements needed, and writes the instructions."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from coterie._distributed.graph import Shared, Source, Task
from coterie._distributed.tasks import Parcel
from coterie.array._core import memory
from coterie.array._core.expressions import Assemble, Call, Fold, Map, Memory, Reshape, Scan, View
from coterie.array._core.types import ViewAxis
from coterie.array._distributed import indices as ix, programs
from coterie.array._distributed.indices import Indices, Selection
from coterie.array._distributed.programs import Blocks, Elastic, Finish, Instruction, Sent
from coterie.array._distributed.steps import Step, groups


class Job:
    """A task under construction. Its program is written backwards, from the results to the sources."""

    def __init__(self, name: str, finish: Finish | None = None) -> None:
        self.program = programs.Program()
        self._inputs: list[Source | Shared] = []
        self._numbers: dict[Source | Shared, int] = {}
        self._slots = itertools.count()
        self.task = Task(name, programs.run, self.program, self._inputs, finish)

    def slot(self) -> int:
        """Return a slot for the result of an instruction that is written later."""
        return next(self._slots)

    def write(self, step: Step, instruction: Instruction, slot: int | None = None) -> int:
        """Add an instruction, and return its slot. Instructions run in the order of their steps."""
        slot = self.slot() if slot is None else slot
        self.program.add(step.number, slot, instruction)
        return slot

    def output(self, slot: int) -> int:
        """Make a slot a result of the task, and return its position among the results."""
        self.program.results.append(slot)
        return len(self.program.results) - 1

    def input(self, source: Source | Shared) -> int:
        """Make the task depend on a value, and return the value's index among the task's inputs."""
        if source not in self._numbers:
            self._numbers[source] = len(self._inputs)
            self._inputs.append(source)
        return self._numbers[source]


class Request(NamedTuple):
    """The elements of a step that a task needs, and the slot in which the task expects them."""

    job: Job
    selection: Selection
    slot: int


#: Requests some elements of a step on behalf of a task, and returns the slot that will hold them.
Ask = Callable[[Step, Job, Selection], int]


def selecting(source: int, selection: Selection) -> View:
    """Return the instruction that selects elements from a slot."""
    axes: list[ViewAxis] = [
        (axis, one.start, one.step) if isinstance(one, range) else (axis, np.asarray(one, np.int64))
        for axis, one in enumerate(selection)
    ]
    return View(source, ix.lengths(selection), axes)


class Writer:
    """Writes the instructions that compute a step's elements within the tasks that request them.

    Each method returns the last instruction, and adds any earlier ones to the job itself.
    """

    def __init__(self, step: Step, ask: Ask) -> None:
        self._step = step
        self._ask = ask
        if isinstance(step.operation, Assemble):
            shape = len(step.inputs), len(step.shape)
            self._overlaps = sum(part.size for part in step.inputs) > step.size
            self._starts = np.array([origin for origin, _ in step.operation.parts], np.int64).reshape(shape)
            lengths = np.array([part.shape for part in step.inputs], np.int64).reshape(shape)
            self._ends = self._starts + lengths

    def instruction(self, job: Job, selection: Selection) -> Instruction:  # noqa: PLR0911 - one for each operation
        """Return the instruction that gives the selected elements, unless the step is a call."""
        step = self._step
        shape = ix.lengths(selection)
        match operation := step.operation:
            case Map(name):
                return Map(name, [self._ask(one, job, selection) for one in step.inputs], shape, step.dtype)
            case View():
                return self._view(operation, job, selection)
            case Memory(elements):
                array = memory.distinct(np.asarray(elements))
                axes = zip(selection, array.shape, strict=True)
                once = tuple(one if length > 1 else range(1) for one, length in axes)
                return Sent(ix.take(array, once), shape)
            case Reshape():
                return self._reshape(job, selection)
            case Assemble():
                return self._assemble(operation, job, selection)
            case Fold(_, name, reduced):
                read = with_reduced(operation, selection, ix.everything(step.inputs[0].shape))
                return Fold(self._ask(step.inputs[0], job, read), name, reduced)
            case Scan():
                return self._scan(operation, job, selection)
            case _:  # indices and random numbers, which have no input
                return selecting(job.write(step, operation), selection)

    def _view(self, view: View, job: Job, selection: Selection) -> View:
        read: list[Indices] = []
        axes: list[ViewAxis] = []
        for axis in view.axes:
            match axis:
                case (along, start, stride) if stride:
                    read.append(ix.moved(selection[along], start, stride))
                    axes.append((along, 0, 1) if stride > 0 else (along, len(selection[along]) - 1, -1))
                case (along, indices):
                    chosen = np.asarray(indices)[ix.listed(selection[along])]
                    distinct, order = np.unique(chosen, return_inverse=True)
                    read.append(ix.compact(distinct))
                    is_sorted = len(distinct) == len(order) and (np.diff(order) == 1).all()
                    axes.append((along, 0, 1) if is_sorted else (along, order))
                case (_, index, _) | index:
                    read.append(range(index, index + 1))
                    axes.append(0)
        return View(self._ask(self._step.inputs[0], job, tuple(read)), ix.lengths(selection), axes)

    def _reshape(self, job: Job, selection: Selection) -> View:
        step = self._step
        old = step.inputs[0].shape
        read = list(ix.everything(old))
        made = list(ix.everything(step.shape))
        # Treat each group of merged or split axes as one flat axis. For each group, `flat` holds how many
        # elements are read. `kept` holds the range of those elements that makes up the requested rows.
        flat: list[int] = []
        kept: list[Indices] = []
        for before, after in groups(old, step.shape):
            wanted = selection[after[0]]
            old_row = math.prod(old[one] for one in before[1:])
            new_row = math.prod(step.shape[one] for one in after[1:])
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
            source = job.write(step, selecting(job.write(step, Reshape(source, flat)), tuple(kept)))
        rows = job.write(step, Reshape(source, ix.lengths(tuple(made))))
        return selecting(rows, ix.within(tuple(made), selection))

    def _assemble(self, operation: Assemble, job: Job, selection: Selection) -> Assemble:
        firsts, lasts = ([one[end] for one in selection] for end in (0, -1))
        parts = []
        touched = np.flatnonzero(((self._starts <= lasts) & (self._ends > firsts)).all(axis=1))
        starts = np.maximum(self._starts[touched], firsts)
        stops = np.minimum(self._ends[touched], np.add(lasts, 1))
        for position, number in enumerate(touched.tolist()):
            later = slice(position + 1, None)
            start = starts[position]
            stop = stops[position]
            if self._overlaps and ((starts[later] <= start) & (stops[later] >= stop)).all(axis=1).any():
                continue  # a later assignment has overwritten this part
            (origin, _) = operation.parts[number]
            part = self._step.inputs[number]
            ends = list(map(ix.between, selection, origin, self._ends[number].tolist()))
            if all(first < end for first, end in ends):
                axes = zip(selection, ends, origin, strict=True)
                inner = tuple(ix.moved(one[first:end], -offset) for one, (first, end), offset in axes)
                parts.append(([first for first, _ in ends], self._ask(part, job, inner)))
        return Assemble(parts, ix.lengths(selection))

    def _scan(self, scan: Scan, job: Job, selection: Selection) -> View:
        step = self._step
        axis = scan.axis
        read = computed(step, selection)
        source = job.write(step, Scan(self._ask(step.inputs[0], job, read), scan.name, axis))
        if start := read[axis][0]:
            before = step.grid[axis].index(start) - 1
            carry = self._ask(step.inputs[1], job, _replaced(read, axis, range(before, before + 1)))
            name = "add" if scan.name == "sum" else "multiply"
            source = job.write(step, Map(name, [carry, source], ix.lengths(read), step.dtype))
        return selecting(source, ix.within(read, selection))

    def call(self, call: Call, pickled: Parcel | Shared, job: Job, selection: Selection) -> Instruction:
        """Like `instruction`, for a call. `pickled` holds its function, name and cuts."""
        step = self._step
        function = job.input(pickled) if isinstance(pickled, Shared) else pickled
        if step.is_source:
            return selecting(job.write(step, Elastic(function, [], step.shape, step.dtype)), selection)
        if call.is_elastic:
            slots = [self._ask(one, job, selection) for one in step.inputs]
            return Elastic(function, slots, ix.lengths(selection), step.dtype)
        numbers = tuple(map(ix.blocks, call.cuts, selection))
        made = computed(step, selection)
        inputs = []
        for source, (_, spans) in zip(step.inputs, call.inputs, strict=True):
            read = list(ix.everything(source.shape))
            own_spans = list(spans)
            for axis, span in enumerate(spans):
                if isinstance(span, tuple):
                    along, all_ranges = span
                    ranges = [all_ranges[number] for number in numbers[along]]
                    read[axis] = ix.covering(ranges)
                    own_spans[axis] = along, [ix.between(read[axis], *one) for one in ranges]
                elif span is not None:
                    read[axis] = made[span]
            inputs.append((self._ask(source, job, tuple(read)), own_spans))
        result = job.write(step, Blocks(function, inputs, numbers, step.dtype, call.borrows))
        return selecting(result, ix.within(made, selection))


def computed(step: Step, selection: Selection) -> Selection:
    """Widen a selection to the elements that a step has to compute for it, such as whole blocks of a call."""
    operation = step.operation
    if isinstance(operation, Scan):
        axis = operation.axis
        start = step.grid[axis][ix.blocks(step.grid[axis], selection[axis])[0]]
        return _replaced(selection, axis, range(start, selection[axis][-1] + 1))
    if isinstance(operation, Call) and (not operation.is_elastic or step.is_source):
        return tuple(map(_whole_blocks, operation.cuts, selection))
    return selection


def _whole_blocks(cuts: Sequence[int], indices: Indices) -> Indices:
    numbers = ix.blocks(cuts, indices)
    if isinstance(numbers, range) and numbers.step == 1:
        return range(cuts[numbers[0]], cuts[numbers[-1] + 1])
    return ix.covering([(cuts[number], cuts[number + 1]) for number in numbers])


def with_reduced(fold: Fold, kept: Selection, reduced: Selection) -> Selection:
    """Return a selection of a reduction's input: `reduced` on the reduced axes, and `kept` on the others."""
    remaining = iter(kept)
    return tuple(one if flag else next(remaining) for one, flag in zip(reduced, fold.reduced, strict=True))


def _replaced(selection: Selection, axis: int, indices: Indices) -> Selection:
    return (*selection[:axis], indices, *selection[axis + 1 :])
