"""Turning expressions into tasks.

The steps are visited from the results back to the sources, so each step knows which of its elements each task needs.
Usually a task computes those elements itself, fused with its other steps. A step gets its own tasks, whose results
other tasks read, only if fusing would repeat costly work or leave that work to a single worker.
"""

from __future__ import annotations

import collections
import functools
import math
import warnings
from collections.abc import Callable, Hashable, Sequence
from itertools import product
from typing import NamedTuple

import numpy as np

from coterie._distributed.graph import Shared, Source, Task
from coterie._distributed.tasks import Parcel, size_of
from coterie._pool.functions import Dumper
from coterie._serialization.namespaces import WorkerNamespace
from coterie.array._core.default_engines import Persisted
from coterie.array._core.expressions import Block, BlockFunction, Call, Fold, Map, Memory, Ranks, Scan
from coterie.array._core.ranks import count_near, draw, find_bounds, numbers, statistic
from coterie.array._distributed import indices as ix, programs, steps
from coterie.array._distributed.indices import Selection
from coterie.array._distributed.pieces import Job, Request, Writer, computed, selecting, with_reduced
from coterie.array._distributed.programs import Finish, Gathered, Sent, StateSlice
from coterie.array._distributed.steps import Grid, Step, Steps
from coterie.exceptions import ConfigError

# The most pieces that one task reads in a shuffle, or merges in a reduction.
FAN = 32
# A size threshold in bytes. A smaller piece is sent whole to each task that needs part of it. Also, each task
# gets its own copy of a function if all the copies together fit within this threshold.
SMALL = 1 << 18
# The most bytes that a worker is expected to hold, if it has plenty of memory. A source that does not fit is not kept,
# but read again.
_HELD = 2 << 30
# A step runs as separate tasks if the tasks that read it make more than this many requests each, on average.
_PARTS = 16
# Maps a reduction to a second reduction whose result is needed to merge the first one's partial results.
_ALSO = {"deviations": "sum", "where_minimum": "minimum", "where_maximum": "maximum"}


class UnpicklableError(ConfigError, TypeError):
    """A function or source cannot be sent to the workers. Like pickle's own error, this is a `TypeError`."""


class _Piece(NamedTuple):
    """Elements that a worker holds, identified by a position in a task's results."""

    source: Source
    position: int
    selection: Selection


class TaskPlan:
    """The tasks that compute parts of expressions. Request all tasks with `task`, and then call `finish`."""

    def __init__(self, expressions: Steps) -> None:
        self._steps = expressions
        self._requests: dict[Step, list[Request]] = collections.defaultdict(list)
        self._reductions: dict[Hashable, Job] = {}
        self._dump = Dumper(WorkerNamespace())
        #: For each task, the number of bytes that it receives from other tasks or returns.
        self.held = collections.Counter[Source]()

    def task(self, name: str, parts: Sequence[tuple[Step, Selection]], finish: Finish | None = None) -> Task:
        """Return a task whose value is a list with the elements of each part, passed through `finish` if given."""
        job = Job(name, finish)
        for step, selection in parts:
            job.output(self._ask(step, job, selection))
            self.held[job.task] += ix.volume(selection) * step.itemsize
        return job.task

    def finish(self) -> None:
        """Write the programs of all tasks."""
        for step in reversed(self._steps.all):
            if step not in self._requests:
                continue
            requests = _joined(step, self._requests.pop(step))
            match step.operation:
                case Call(function=BlockFunction(default_engine=Persisted() as persisted)):
                    self._read_persisted(step, persisted, requests)
                case Call(function=BlockFunction(ranks=Ranks() as ranks, has_passes=True)):
                    self._rank(step, ranks, step.inputs[0].inputs[0], requests)
                case Call(function=BlockFunction(ranks=Ranks() as ranks)) if (
                    steps.count(step.inputs[0].grid) > 1
                ):
                    self._rank(step, ranks, step.inputs[0], requests)
                case Fold() as fold if step.merges:
                    self._serve(step, requests, step.grid, functools.partial(self._reduce, step, fold))
                case _:
                    self._write(step, requests)

    def _write(self, step: Step, requests: list[Request]) -> None:
        """Write the instructions of a step: into the tasks that request it, or into tasks of its own."""
        if self._is_stage(step, requests):
            requests = self._stage(step, self._shuffled(step, requests), step.grid, step.name)
        writer = Writer(step, self._ask)
        instruction: Callable[[Job, Selection], programs.Instruction] = writer.instruction
        if isinstance(call := step.operation, Call):
            instruction = functools.partial(writer.call, call, self._pickled(step, call, len(requests)))
        for job, selection, slot in requests:
            job.write(step, instruction(job, selection), slot)

    def _ask(self, step: Step, job: Job, selection: Selection) -> int:
        if not ix.volume(selection):
            shape = ix.lengths(selection)
            return job.write(step, Sent(np.empty(shape, step.dtype), shape))
        request = Request(job, selection, job.slot())
        self._requests[step].append(request)
        return request.slot

    def _pickled(self, step: Step, call: Call, tasks: int) -> Parcel | Shared:
        """Pickle a call's function, either to embed in each task or as a `Shared` input of all tasks."""
        _warn_of_large_blocks(step, call)
        try:
            # Use `_dump.function` instead of `packed`, because its error names the object that cannot be pickled.
            parcel: Parcel = self._dump.function((call.function, step.name, call.cuts))[0], []
        except Exception as error:
            raise UnpicklableError(
                f"{step.name} cannot be sent to the workers, because it cannot be pickled: {error}. "
                "Compute on this machine, or let the function open files and connections itself"
            ) from error
        size = size_of(parcel)
        # If there are few tasks, give each a copy. Dask would run them all on the worker that holds a shared input.
        is_few = size <= SMALL and tasks <= 2 * self._steps.workers
        return parcel if is_few or size * tasks <= SMALL else Shared(parcel)

    def _is_stage(self, step: Step, requests: list[Request]) -> bool:
        """Whether a step gets tasks of its own."""
        if len(requests) > _PARTS * len({request.job for request in requests}):
            return True
        largest = math.prod(max(np.diff(cuts).tolist()) for cuts in step.grid)
        most = max(ix.volume(request.selection) for request in requests)
        # Check whether one request is so large that a single worker would do the work of several pieces.
        is_wide = (
            most > 2 * largest and most / step.size * max(self._steps.pieces(step.stored), step.spread) > 3
        )
        if is_wide and not isinstance(step.operation, Memory):
            return True
        return len(requests) > 1 and self._repeats(step, requests)

    def _repeats(self, step: Step, requests: list[Request]) -> bool:
        """Whether tasks would repeat costly work if each computed its own request."""
        operation = step.operation
        if isinstance(operation, Call) and not operation.is_elastic:
            # The function may generate random numbers or write data, so it must be called only once per block.
            seen = np.zeros([len(cuts) - 1 for cuts in operation.cuts], bool)
            for request in requests:
                blocks = np.ix_(*map(ix.listed, map(ix.blocks, operation.cuts, request.selection)))
                if seen[blocks].any():
                    return True
                seen[blocks] = True
            return False
        is_large_memory = isinstance(operation, Memory) and step.stored >= SMALL / 64
        if not (step.is_source or isinstance(operation, (Fold, Scan)) or is_large_memory):
            return False
        done = [computed(step, request.selection) for request in requests]
        # Estimate the repeated work: divide the number of computed elements by the volume of their bounding box.
        axes = zip(*done, strict=True)
        hull = math.prod(int(max(one[-1] for one in axis) - min(one[0] for one in axis)) + 1 for axis in axes)
        repeats = sum(map(ix.volume, done)) / hull
        fits = hull * step.itemsize <= min(_HELD, self._steps.cluster.memory / 2) * self._steps.workers
        return repeats > (1.25 if fits else 3.5)

    def _stage(self, step: Step, requests: list[Request], grid: Grid, name: str) -> list[Request]:
        """Serve requests from new tasks, one for each needed piece. Return what these new tasks request in turn."""
        own: list[Request] = []

        def piece(_: Block, selection: Selection) -> _Piece:
            job = Job(f"read {name}" if step.is_source and name == step.name else name)
            own.append(Request(job, selection, job.slot()))
            return _Piece(job.task, job.output(own[-1].slot), selection)

        self._serve(step, requests, grid, piece)
        return own

    def _serve(
        self, step: Step, requests: list[Request], grid: Grid, piece: Callable[[Block, Selection], _Piece]
    ) -> None:
        """Serve requests from pieces. `piece` is called with a piece's grid position and its needed elements."""
        uses: dict[Block, list[tuple[Gathered, Job, list[int], Selection]]] = {}
        for job, selection, slot in requests:
            # The parts of `gathered` are added below, once the pieces are known.
            job.write(step, gathered := Gathered([], ix.lengths(selection)), slot)
            for overlap in product(*map(_overlaps, grid, selection)):
                position, origin, inner = zip(*overlap, strict=True) if overlap else ((), (), ())
                uses.setdefault(position, []).append((gathered, job, list(origin), inner))
        for position, users in uses.items():
            needed = functools.reduce(ix.joined, [inner for _, _, _, inner in users])
            source, number, held = piece(position, needed)
            self.held[source] += (size := ix.volume(held) * step.itemsize)
            for (parts, _), job, start, inner in users:
                self.held[job.task] += ix.volume(inner) * step.itemsize
                if size > SMALL and 2 * ix.volume(inner) < ix.volume(held):
                    # Split the piece on the worker that holds it, so that only the requested part is transferred.
                    part = Task("split", programs.part, source, number, ix.within(held, inner))
                    parts.append((start, job.input(part), 0, ix.everything(ix.lengths(inner))))
                else:
                    parts.append((start, job.input(source), number, ix.within(held, inner)))

    def _shuffled(self, step: Step, requests: list[Request]) -> list[Request]:
        """Insert shuffle stages if many tasks would each read many of a step's pieces. Return the new requests.

        Each stage uses a grid that is intermediate between the step's grid and the requests, so the number of parts
        grows as n log n instead of quadratically.
        """
        widest = math.inf
        while True:
            counts = [ix.volume(tuple(map(ix.blocks, step.grid, one.selection))) for one in requests]
            wide = [one for one, count in zip(requests, counts, strict=True) if count > FAN]
            if len(wide) <= FAN or max(counts) >= widest:
                return requests
            widest = max(counts)
            share = 1 / math.ceil(math.log(widest, FAN))
            grid = []
            for axis, cuts in enumerate(step.grid):
                bounds = sorted({0, cuts[-1], *(int(one.selection[axis][0]) for one in wide)})
                parts = (len(bounds) - 1) ** (1 - share) * (len(cuts) - 1) ** share
                grid.append(steps.spaced(max(bounds, cuts, key=len), parts))
            before = [ix.volume(tuple(map(ix.blocks, grid, one.selection))) for one in wide]
            # An extra stage does not help if every task reads the whole array, or if the tasks read scattered rows.
            if 2 * max(before) > widest or 4 * steps.count(grid) < steps.count(step.grid):
                return requests
            narrow = [one for one, count in zip(requests, counts, strict=True) if count <= FAN]
            requests = narrow + self._stage(step, wide, grid, "rechunk")

    def _read_persisted(self, step: Step, persisted: Persisted, requests: list[Request]) -> None:
        def piece(position: Block, _: Selection) -> _Piece:
            return _Piece(persisted.pieces[position], 0, steps.box_at(step.grid, position))

        self._serve(step, self._shuffled(step, requests), step.grid, piece)

    def _rank(self, step: Step, ranks: Ranks, values: Step, requests: list[Request]) -> None:
        name = step.name
        pieces = [self.task(values.name, [(values, box)], numbers) for box in steps.boxes(values.grid)]
        # A larger sample gives tighter bounds, so fewer elements lie between them and have to be collected.
        # `share` makes the sample about as large as that collected set, which keeps the total transfer small.
        share = min(5 / values.size ** (1 / 3), 1)
        samples = [Task(f"{name} sample", draw, one, share, seed) for seed, one in enumerate(pieces)]
        bounds = Task(f"{name} bounds", find_bounds, samples, ranks)
        near = [Task(f"{name} count", count_near, piece, bounds) for piece in pieces]
        task = Task(name, statistic, near, bounds, ranks, step.shape, step.dtype)
        self._serve(step, requests, step.grid, lambda *_: _Piece(task, 0, ix.everything(step.shape)))

    def _reduce(self, step: Step, fold: Fold, _position: Block, kept: Selection) -> _Piece:
        """Return one result piece of a reduction that spans several input pieces.

        Each input piece is reduced, and the results are merged in a tree.
        """
        (values,) = step.inputs
        (_, name, reduced) = fold
        grid = [cuts if flag else [0, 1] for cuts, flag in zip(values.grid, reduced, strict=True)]
        states: list[tuple[Task, StateSlice]] = []
        for box in steps.boxes(grid):
            selection = with_reduced(fold, kept, box)
            # Independent reductions share their tasks, so that a common input is read only once.
            key = step.height, tuple(values.shape), tuple((int(one[0]), int(one[-1])) for one in selection)
            job = self._reductions[key] = self._reductions.get(key) or Job(step.name)
            folds = self._folds(step, name, job, selection)
            outputs = [job.output(job.write(step, Fold(slot, one, reduced))) for slot, one in folds]
            where = slice(outputs[0], outputs[-1] + 1)
            states.append((job.task, (where, (selection, values.shape, reduced))))
        fan = min(max(int(self._steps.cluster.piece) // (ix.volume(kept) * 8), 2), FAN)
        while len(states) > 1:
            groups = [zip(*states[start : start + fan], strict=True) for start in range(0, len(states), fan)]
            merged = [Task(f"merge {step.name}", programs.merge, name, [*some], how) for some, how in groups]
            states = [(task, (slice(None), None)) for task in merged]
        return _Piece(states[0][0], 0, kept)

    def _folds(self, step: Step, name: str, job: Job, selection: Selection) -> list[tuple[int, str]]:
        """Return the input slot and the name of each reduction whose result is needed to merge a piece with others."""
        (values,) = step.inputs
        shape = ix.lengths(selection)
        slot = self._ask(values, job, selection)
        if name != "skip_deviations":
            return [(slot, one) for one in (name, _ALSO.get(name)) if one]
        is_number = job.write(step, Map("equal", [slot, slot], shape, "|b1"))
        zero = job.write(step, Sent(np.zeros((), values.dtype), shape))
        filled = job.write(step, Map("where", [is_number, slot, zero], shape, values.dtype))
        return [(slot, name), (filled, "sum"), (is_number, "sum")]


def _overlaps(cuts: list[int], indices: ix.Indices) -> list[tuple[int, int, ix.Indices]]:
    """Return an entry for each piece that contains some of `indices`.

    Each entry holds the piece's index, the position in `indices` of its first match, and the matching indices.
    """
    ends = [(int(one), ix.between(indices, cuts[one], cuts[one + 1])) for one in ix.blocks(cuts, indices)]
    return [(number, first, indices[first:end]) for number, (first, end) in ends]


def _joined(step: Step, requests: list[Request]) -> list[Request]:
    """Merge each task's overlapping or adjacent requests, so that the task computes no element twice."""
    by_job: dict[Job, list[Request]] = {}
    for request in requests:
        by_job.setdefault(request.job, []).append(request)
    joined = []
    for job, own in by_job.items():
        if len(own) == 1:  # the usual case
            joined += own
            continue
        sets: list[tuple[Selection, list[Request]]] = []
        for request in own:
            for number, (selection, members) in enumerate(sets[:_PARTS]):
                both = ix.joined(selection, request.selection)
                if ix.volume(both) <= ix.volume(selection) + ix.volume(request.selection):
                    members.append(request)
                    sets[number] = both, members
                    break
            else:
                sets.append((request.selection, [request]))
        for selection, members in sets:
            joined.append(Request(job, selection, job.slot()) if len(members) > 1 else members[0])
            for member in members if len(members) > 1 else ():
                # Add 0.5 so that this view sorts after the step's own instructions, although they are added later.
                view = selecting(joined[-1].slot, ix.within(selection, member.selection))
                job.program.add(step.number + 0.5, member.slot, view)
    return joined


def _warn_of_large_blocks(step: Step, call: Call) -> None:
    if call.is_elastic:
        return
    size = 0
    for source, (_, spans) in zip(step.inputs, call.inputs, strict=True):
        divided = {span[0] if isinstance(span, tuple) else span for span in spans if span is not None}
        size += source.size * source.itemsize // math.prod(len(call.cuts[axis]) - 1 for axis in divided)
    if size > _HELD:
        message = f"{step.name} cannot be divided among the workers of a cluster: a single one needs {size / 1e9:.1f} GB for it"
        warnings.warn(message, RuntimeWarning, stacklevel=1)
