"""Turning expressions into tasks.

The steps are visited from the results back to the sources, so each knows which of its elements each task needs. Mostly the
task computes them itself, fused with all else. A step gets tasks of its own, whose results others read, only where
fusing would repeat costly work or leave it to one worker.
"""

from __future__ import annotations

import collections
import functools
import math
import warnings
from collections.abc import Callable, Sequence
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from coterie._engine.graph import Shared, Source, Task
from coterie._engine.tasks import Parcel
from coterie._pool.functions import Dumper, Main
from coterie.array._core import ranks
from coterie.array._core.cluster import indices as ix, programs, steps
from coterie.array._core.cluster.indices import Selection
from coterie.array._core.cluster.pieces import Job, Request, Writer, computed, with_reduced
from coterie.array._core.cluster.steps import Grid, Step, Steps

# The most pieces that a task of a shuffle reads, and that one merges in a reduction.
FAN = 32
# A piece with fewer bytes is sent whole to each task that needs some of it. Functions travel in each task up to this sum.
SMALL = 1 << 18
# The bytes that a worker may be expected to hold. Beyond them a source is read again instead of kept.
_HELD = 2 << 30
# The most parts of one step that a task computes, on average.
_PARTS = 16
# What merging needs beside the reduction itself.
_ALSO = {"deviations": "sum", "where_minimum": "minimum", "where_maximum": "maximum"}


class UnsentError(Exception):
    """A function or a source cannot be pickled. The argument is its name, and the cause is pickle's error."""


class _Piece(NamedTuple):
    """Elements that a worker has: a position in a task's results."""

    source: Source
    position: int
    selection: Selection


class Plan:
    """The tasks that compute parts of expressions. Ask for all of them, and then call `finish`."""

    def __init__(self, expressions: Steps) -> None:
        self._steps = expressions
        self._requests: dict[Step, list[Request]] = collections.defaultdict(list)
        self._reductions: dict[Any, Job] = {}
        self._dump = Dumper(Main())
        #: The bytes that each task gets from others, or returns.
        self.held = collections.Counter[Any]()

    def task(
        self,
        name: str,
        parts: Sequence[tuple[Step, Selection]],
        finish: Callable[[list[Any]], Any] | None = None,
    ) -> Task:
        """Return a task whose value is a list with the elements of each part, or what `finish` makes of that."""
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
            if hasattr(step.function, "handles"):
                self._read_persisted(step, requests)
            elif hasattr(step.function, "has_passes"):
                self._rank(step, step.inputs[0].inputs[0], requests)
            elif hasattr(step.function, "ranks") and steps.count(step.inputs[0].grid) > 1:
                self._rank(step, step.inputs[0], requests)
            elif step.merges:
                self._serve(step, requests, step.grid, functools.partial(self._reduce, step))
            else:
                if self._is_stage(step, requests):
                    requests = self._stage(step, self._shuffled(step, requests), step.grid, step.name)
                writer = Writer(step, self._ask, self._pickled(step, len(requests)))
                for request in requests:
                    writer.write(request)

    def _ask(self, step: Step, job: Job, selection: Selection) -> int:
        if not ix.volume(selection):
            shape = ix.lengths(selection)
            return job.write(step, "sent", np.empty(shape, step.dtype), shape)
        request = Request(job, selection, job.slot())
        self._requests[step].append(request)
        return request.slot

    def _pickled(self, step: Step, tasks: int) -> Any:
        """Return the function of a call as it goes into each task, or as an input of all."""
        if step.function is None:
            return None
        _warn_of_large_blocks(step)
        try:
            # Unlike `packed`, this names what the function holds if it fails.
            parcel: Parcel = self._dump.function((step.function, step.name, step.cuts))[0], []
        except Exception as error:
            raise UnsentError(step.name) from error
        size = len(parcel[0]) + sum(map(len, parcel[1]))
        # Dask sends a few tasks to the worker that has their input, and so all to the same one.
        return (
            parcel
            if size * tasks <= SMALL or (size <= SMALL and tasks <= 2 * self._steps.workers)
            else Shared(parcel)
        )

    def _is_stage(self, step: Step, requests: list[Request]) -> bool:
        """Whether a step gets tasks of its own."""
        if len(requests) > _PARTS * len({request.job for request in requests}):
            return True
        largest = math.prod(max(np.diff(cuts).tolist()) for cuts in step.grid)
        most = max(ix.volume(request.selection) for request in requests)
        if (
            step.kind != "memory"
            and most > 2 * largest
            and most / step.size * self._steps.pieces(step.stored) > 3
        ):
            return True
        return len(requests) > 1 and self._repeats(step, requests)

    def _repeats(self, step: Step, requests: list[Request]) -> bool:
        """Whether tasks would repeat costly work if each computed what it requests."""
        if step.kind == "blocks":
            # A function may draw random numbers or write, so each block has one call.
            seen = np.zeros([len(cuts) - 1 for cuts in step.cuts], bool)
            for request in requests:
                numbers = np.ix_(*map(ix.listed, map(ix.blocks, step.cuts, request.selection)))
                if seen[numbers].any():
                    return True
                seen[numbers] = True
            return False
        if step.kind not in ("source", "fold", "scan", "memory") or (
            step.kind == "memory" and step.stored < SMALL / 64
        ):
            return False
        done = [computed(step, request.selection) for request in requests]
        hull = math.prod(
            max(int(one[axis][-1]) for one in done) + 1 - min(int(one[axis][0]) for one in done)
            for axis in range(len(step.shape))
        )
        repeats = sum(map(ix.volume, done)) / hull
        fits = hull * step.itemsize <= _HELD * self._steps.workers
        return repeats > (1.25 if fits else 3.5)

    def _stage(self, step: Step, requests: list[Request], grid: Grid, name: str) -> list[Request]:
        """Serve requests from new tasks, one for each piece that is needed. Return what these tasks request."""
        own: list[Request] = []

        def piece(_: Any, selection: Selection) -> _Piece:
            job = Job(f"read {name}" if step.kind == "source" and name == step.name else name)
            own.append(Request(job, selection, job.slot()))
            return _Piece(job.task, job.output(own[-1].slot), selection)

        self._serve(step, requests, grid, piece)
        return own

    def _serve(
        self, step: Step, requests: list[Request], grid: Grid, piece: Callable[[Any, Selection], _Piece]
    ) -> None:
        """Serve requests from pieces. `piece` gets the position of one in the grid, and its elements that are needed."""
        uses: dict[tuple[int, ...], list[tuple[list[Any], Job, list[int], Selection]]] = {}
        for job, selection, slot in requests:
            parts: list[Any] = []
            job.write(step, "gathered", parts, ix.lengths(selection), slot=slot)
            for overlap in product(*map(_overlaps, grid, selection)):
                position, origin, inner = zip(*overlap, strict=True) if overlap else ((), (), ())
                uses.setdefault(position, []).append((parts, job, list(origin), inner))
        for position, users in uses.items():
            needed = users[0][3]
            for user in users[1:]:
                needed = ix.joined(needed, user[3])
            source, number, held = piece(position, needed)
            self.held[source] += ix.volume(held) * step.itemsize
            is_large = ix.volume(held) * step.itemsize > SMALL
            for parts, job, start, inner in users:
                self.held[job.task] += ix.volume(inner) * step.itemsize
                if is_large and 2 * ix.volume(inner) < ix.volume(held):
                    # This runs where the piece is, so that only the part travels.
                    part = Task("split", programs.part, source, number, ix.within(held, inner))
                    parts.append((start, job.input(part), 0, ix.everything(ix.lengths(inner))))
                else:
                    parts.append((start, job.input(source), number, ix.within(held, inner)))

    def _shuffled(self, step: Step, requests: list[Request]) -> list[Request]:
        """Put stages between requests and a step's pieces until no task reads many pieces that many others read, too.

        Each stage has a grid between the two, so the number of parts grows as n log n, and not with the square.
        """
        widest = math.inf
        while True:
            counts = [ix.volume(tuple(map(ix.blocks, step.grid, one.selection))) for one in requests]
            wide = [one for one, count in zip(requests, counts, strict=True) if count > FAN]
            if len(wide) <= FAN or max(counts) >= widest:
                return requests
            widest = max(counts)
            share = 1 / math.ceil(math.log(max(counts), FAN))
            grid = []
            for axis, cuts in enumerate(step.grid):
                bounds = sorted({0, cuts[-1], *(int(one.selection[axis][0]) for one in wide)})
                parts = (len(bounds) - 1) ** (1 - share) * (len(cuts) - 1) ** share
                grid.append(steps.spaced(max(bounds, cuts, key=len), parts))
            before = [ix.volume(tuple(map(ix.blocks, grid, one.selection))) for one in wide]
            # Tasks that all read everything, or scattered rows, gain nothing by a stage.
            if 2 * max(before) > max(counts) or 4 * steps.count(grid) < steps.count(step.grid):
                return requests
            narrow = [one for one, count in zip(requests, counts, strict=True) if count <= FAN]
            requests = narrow + self._stage(step, wide, grid, "rechunk")

    def _read_persisted(self, step: Step, requests: list[Request]) -> None:
        def piece(position: tuple[int, ...], _: Selection) -> _Piece:
            box = tuple(
                range(cuts[one], cuts[one + 1]) for cuts, one in zip(step.grid, position, strict=True)
            )
            return _Piece(step.function.handles[position], 0, box)

        self._serve(step, self._shuffled(step, requests), step.grid, piece)

    def _rank(self, step: Step, values: Step, requests: list[Request]) -> None:
        name, wanted = step.name, step.function.ranks
        pieces = [self.task(values.name, [(values, box)], ranks.numbers) for box in steps.boxes(values.grid)]
        # With this share, the sample and the elements between two bounds are about equally many.
        share = min(5 / values.size ** (1 / 3), 1)
        samples = [Task(f"{name} sample", ranks.draw, one, share, seed) for seed, one in enumerate(pieces)]
        bounds = Task(f"{name} bounds", ranks.find_bounds, samples, wanted)
        near = [Task(f"{name} count", ranks.count_near, piece, bounds) for piece in pieces]
        task = Task(name, ranks.statistic, near, bounds, wanted, step.shape, step.dtype)
        self._serve(step, requests, step.grid, lambda *_: _Piece(task, 0, steps.whole(step)))

    def _reduce(self, step: Step, _position: Any, kept: Selection) -> _Piece:
        """Return a piece of a reduction across pieces: each is reduced, and the results are merged in a tree."""
        (values,), (_, name, reduced) = step.inputs, step.args
        grid = [cuts if flag else [0, 1] for cuts, flag in zip(values.grid, reduced, strict=True)]
        states: list[tuple[Task, tuple[slice, Any]]] = []
        for box in steps.boxes(grid):
            selection = with_reduced(step, kept, box)
            # Reductions that do not depend on each other share their tasks, and so read their input once.
            key = step.height, tuple(values.shape), tuple((int(one[0]), int(one[-1])) for one in selection)
            if key not in self._reductions:
                self._reductions[key] = Job(step.name)
            job = self._reductions[key]
            first = len(job.program.results)
            for slot, fold in self._folds(step, job, selection):
                job.output(job.write(step, "fold", slot, fold, reduced))
            states.append(
                (job.task, (slice(first, len(job.program.results)), (selection, values.shape, reduced)))
            )
        fan = min(max(steps.PIECE // (ix.volume(kept) * 8), 2), FAN)
        while len(states) > 1:
            some = [states[start : start + fan] for start in range(0, len(states), fan)]
            merged = [
                Task(
                    f"merge {step.name}",
                    programs.merge,
                    name,
                    [task for task, _ in one],
                    tuple(how for _, how in one),
                )
                for one in some
            ]
            states = [(task, (slice(None), None)) for task in merged]
        return _Piece(states[0][0], 0, kept)

    def _folds(self, step: Step, job: Job, selection: Selection) -> list[tuple[int, str]]:
        """Return the input and the name of each reduction that makes up the state of a piece."""
        (values,), name, shape = step.inputs, step.args[1], ix.lengths(selection)
        slot = self._ask(values, job, selection)
        if name != "skip_deviations":
            return [(slot, one) for one in (name, _ALSO.get(name)) if one]
        is_number = job.write(step, "map", "equal", [slot, slot], shape, "|b1")
        zero = job.write(step, "sent", np.zeros((), values.dtype), shape)
        numbers = job.write(step, "map", "where", [is_number, slot, zero], shape, values.dtype)
        return [(slot, name), (numbers, "sum"), (is_number, "sum")]


def _overlaps(cuts: list[int], indices: ix.Indices) -> list[tuple[int, int, ix.Indices]]:
    """Return for each piece that has some of the indices its number, their first position, and those indices."""
    ends = [(int(one), ix.between(indices, cuts[one], cuts[one + 1])) for one in ix.blocks(cuts, indices)]
    return [(number, first, indices[first:end]) for number, (first, end) in ends]


def _joined(step: Step, requests: list[Request]) -> list[Request]:
    """Join the requests of each task that overlap or touch, so that it computes no element twice."""
    by_job: dict[Job, list[Request]] = {}
    for request in requests:
        by_job.setdefault(request.job, []).append(request)
    joined = []
    for job, own in by_job.items():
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
                # This instruction runs after those of the step, which are written later.
                axes = [ix.as_axis(*one) for one in enumerate(ix.within(selection, member.selection))]
                view = joined[-1].slot, ix.lengths(member.selection), axes
                job.program.instructions.append((step.number + 0.5, member.slot, "view", view))
    return joined


def _warn_of_large_blocks(step: Step) -> None:
    if step.kind != "blocks":
        return
    size = 0
    for source, spans in zip(step.inputs, step.spans, strict=True):
        divided = {span[0] if isinstance(span, tuple) else span for span in spans} - {None}
        size += source.size * source.itemsize // math.prod(len(step.cuts[axis]) - 1 for axis in divided)
    if size > _HELD:
        message = f"{step.name} cannot be divided among the workers of a cluster: a single one needs {size / 1e9:.1f} GB for it"
        warnings.warn(message, RuntimeWarning, stacklevel=1)
