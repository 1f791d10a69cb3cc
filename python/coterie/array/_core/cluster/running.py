"""Computing and persisting expressions on an engine."""

from __future__ import annotations

import functools
import math
import warnings
from collections.abc import Callable, Sequence
from itertools import product
from typing import Any

import numpy as np

from coterie._coterie import ArrayNode, array_compute, array_steps
from coterie._engine import choice
from coterie._engine.graph import Engine, Handle, Source, Task
from coterie._pool.progress import Watcher
from coterie.array._core import calls, chunking
from coterie.array._core.base import Array
from coterie.array._core.cluster import indices as ix, programs, steps
from coterie.array._core.cluster.indices import Elements, Selection
from coterie.array._core.cluster.plan import Plan, UnsentError
from coterie.array._core.cluster.steps import Step, Steps
from coterie.array._core.homes import Home
from coterie.exceptions import ConfigError

#: An expression whose arrays all have fewer elements is computed in this process, unless it has functions to send.
FEW = 1 << 18
#: More bytes than these come to this process only after a warning, unless they are the result.
PULLED = 1 << 26
# The number of workers for which work is divided if the cluster is not known.
_ANY_SIZE = 8
# Tasks take up to `_JOINED` pieces, as long as each worker keeps this many tasks.
_TASKS_PER_WORKER, _JOINED = 32, 32


class Persisted(Home):
    """The source of an array whose pieces are on a cluster. Called in this process, it fetches them."""

    def __init__(self, engine: Engine, grid: steps.Grid, handles: Sequence[Source], dtype: str) -> None:
        super().__init__(engine)
        self._grid, self._dtype = grid, dtype
        self.handles = dict(zip(product(*(range(len(cuts) - 1) for cuts in grid)), handles, strict=True))

    def node(self) -> ArrayNode:
        """Return the expression that reads the pieces."""
        shape = [cuts[-1] for cuts in self._grid]
        return ArrayNode.call(self, "persisted", [], shape, self._dtype, self._grid, True, True)

    def __call__(self, _block: Any, region: Sequence[tuple[int, int]], _inputs: Any) -> Elements:
        wanted = tuple(range(*ends) for ends in region)
        result = np.empty(ix.lengths(wanted), self._dtype)
        for position in product(*map(ix.blocks, self._grid, wanted)):
            box = tuple(
                range(cuts[one], cuts[one + 1]) for cuts, one in zip(self._grid, position, strict=True)
            )
            both = tuple(
                range(max(a.start, b.start), min(a.stop, b.stop)) for a, b in zip(box, wanted, strict=True)
            )
            part = Task("split", programs.part, self.handles[position], 0, ix.within(box, both))
            ix.take(result, ix.within(wanted, both))[...] = self.engine.run([part])[0][0]
        return result

    def __reduce__(self) -> Any:
        raise TypeError("an array that was persisted on a cluster cannot be pickled; compute it first")


def compute(nodes: Sequence[ArrayNode], engine: Engine, progress: bool | Watcher = False) -> list[Any]:
    """Compute expressions together, and return their elements."""
    recorded, results = _recorded(nodes, engine)
    if any(name == "call" and hasattr(args[0], "stays_here") for name, args in recorded):
        return _partly_here(recorded, results, engine, progress)
    parsed = steps.parsed(recorded)[0]
    is_small = all(step.size < FEW for step in parsed)
    if is_small and not any(step.function for step in parsed):
        return array_compute(nodes, 0)
    try:
        started = _start(recorded, results, engine, progress)
    except _UnpicklableError:
        if is_small:
            return array_compute(nodes, 0)
        raise
    return [_fetched(engine, *one) for one in started]


def persist(nodes: Sequence[ArrayNode], engine: Engine, progress: bool | Watcher = False) -> list[ArrayNode]:
    """Compute expressions together, and return expressions that read the results on the workers."""
    recorded, results = _recorded(nodes, engine)
    if any(name == "call" and hasattr(args[0], "stays_here") for name, args in recorded):
        return [
            ArrayNode.memory(np.asarray(one)) for one in _partly_here(recorded, results, engine, progress)
        ]
    return [
        Persisted(engine, step.grid, handles, step.dtype).node()
        if step.size
        else ArrayNode.memory(np.empty(step.shape, step.dtype))
        for step, handles in _start(recorded, results, engine, progress)
    ]


def of_futures(futures: Sequence[Any], grid: steps.Grid, dtype: np.dtype[Any], check: Any) -> ArrayNode:
    """Return the expression that reads a piece from each future of Dask. `check` gets its value and its shape."""
    engine, kind = choice.opened(futures[0].client), ArrayNode.memory(np.empty(0, dtype)).kind
    pieces = [
        Task("persisted", _as_piece, Handle(engine, future), check, tuple(ix.lengths(box)), kind)
        for future, box in zip(futures, steps.boxes(grid), strict=True)
    ]
    source = Persisted(engine, grid, pieces, kind)
    source.futures = futures
    return source.node()


def _as_piece(value: Any, check: Any, shape: tuple[int, ...], kind: str) -> list[Elements]:
    return [np.asarray(check(value, shape)).view(kind)]


def chunk_tasks(
    arrays: Sequence[Array], name: Callable[[Array], str], *, may_write: bool
) -> dict[Any, Task] | None:
    """Return a task for each of Dask's keys of arrays; None if that needs work in this process.

    With `may_write`, the workers can write to every target.
    """
    if any(array._node is None for array in arrays):
        return None
    recorded, results = array_steps([calls.node(array) for array in arrays])
    marks = ["is_nested"] if may_write else ["is_nested", "stays_here"]
    if any(kind == "call" and hasattr(args[0], mark) for kind, args in recorded for mark in marks):
        return None
    expressions = Steps(recorded, results, _ANY_SIZE)
    plan, made = Plan(expressions), {}
    for array, step in zip(arrays, expressions.results, strict=True):
        finish = functools.partial(_as_chunk, array.dtype)
        boxes = steps.boxes([chunking.cuts(parts) for parts in array.chunks])
        for block, box in zip(np.ndindex(array.numblocks), boxes, strict=True):
            made[name(array), *block] = plan.task(step.name, [(step, box)], finish)
    try:
        plan.finish()
    except UnsentError:
        return None
    return made


def _as_chunk(dtype: np.dtype[Any], arrays: list[Elements]) -> Elements:
    return arrays[0].view(dtype)


def tasks(
    nodes: Sequence[ArrayNode],
    engine: Engine,
    name: str,
    parts: Sequence[tuple[Sequence[Selection], Callable[[list[Elements]], Any] | None]],
) -> list[Task]:
    """Return a task for each part: a selection of each expression, and a function for the list of their elements."""
    expressions = Steps(*_recorded(nodes, engine), engine.size)
    plan = Plan(expressions)
    made = [
        plan.task(name, list(zip(expressions.results, one, strict=True)), finish) for one, finish in parts
    ]
    _finish(plan)
    return made


def each_block(
    function: Callable[..., Any],
    name: str,
    inputs: Sequence[tuple[ArrayNode, list[Any]]],
    dtypes: Sequence[np.dtype[Any]],
    counts: Sequence[int],
    engine: Engine,
) -> list[tuple[tuple[int, ...], Any]]:
    """Call a function for each block on the workers, and return its results, whose sizes nobody knows before."""
    nodes = [one for one, _ in inputs]
    shapes = [step.shape for step in Steps(*_recorded(nodes, engine), 1).results]
    blocks = list(product(*map(range, counts)))
    parts = [
        (
            [
                tuple(
                    range(*span[1][block[span[0]]]) if span else range(length)
                    for span, length in zip(spans, shape, strict=True)
                )
                for (_, spans), shape in zip(inputs, shapes, strict=True)
            ],
            functools.partial(_on_block, function, block, dtypes),
        )
        for block in blocks
    ]
    return list(zip(blocks, engine.run(tasks(nodes, engine, name, parts)), strict=True))


def _on_block(
    function: Any, block: tuple[int, ...], dtypes: Sequence[np.dtype[Any]], arrays: list[Elements]
) -> Any:
    return np.asarray(
        function(block, [array.view(dtype) for array, dtype in zip(arrays, dtypes, strict=True)])
    )


def warn_of_pull(size: float, reason: str, engine: Engine) -> None:
    """Warn before many bytes come from a cluster to this process."""
    if size > PULLED and not engine.is_local:
        message = f"{reason}, so {size / 1e6:,.0f} MB come from the cluster to this process"
        warnings.warn(message, RuntimeWarning, stacklevel=1)


def _recorded(nodes: Sequence[ArrayNode], engine: Engine) -> tuple[list[tuple[str, Any]], list[int]]:
    """Return the steps of expressions. Computations within them are done now, since workers cannot start any."""
    recorded, results = array_steps(nodes)
    for slot, (name, args) in enumerate(recorded):
        if name == "call" and hasattr(args[0], "is_nested"):
            shape = args[3]
            size = math.prod(shape) * np.dtype(args[4]).itemsize
            warn_of_pull(size, "an array is made from others of unknown length", engine)
            recorded[slot] = (
                "memory",
                (args[0]((0,) * len(shape), tuple((0, length) for length in shape), []),),
            )
    return recorded, results


def _finish(plan: Plan) -> None:
    try:
        plan.finish()
    except UnsentError as error:
        raise _UnpicklableError(
            f"{error} cannot be sent to the workers, because it cannot be pickled: {error.__cause__}. "
            "Compute on this machine, or let the function open files and connections itself"
        ) from error


class _UnpicklableError(ConfigError, TypeError):
    """Also a `TypeError`, as pickle's own error is."""


def _start(
    recorded: Sequence[tuple[str, Any]], results: Sequence[int], engine: Engine, progress: bool | Watcher
) -> list[tuple[Step, list[Handle]]]:
    """Compute the pieces of each result, and leave them on the workers.

    If each worker has many tasks, and they only reduce or store what they read, each takes several pieces at once.
    """
    usual = Steps(recorded, results, engine.size)
    most = max((step.work for step in usual.all), default=0) / usual.workers / _TASKS_PER_WORKER
    planned = None
    if most > 2 * steps.PIECE:
        larger = Steps(recorded, results, engine.size, min(most, _JOINED * steps.PIECE))
        planned = _planned(larger, 2 * steps.PIECE) if all(step.streams for step in larger.all) else None
    planned = planned or _planned(usual, math.inf)
    handles = engine.start([task for _, some in planned for task in some])
    engine.wait(handles, progress)
    remaining = iter(handles)
    return [(step, [next(remaining) for _ in some]) for step, some in planned]


def _planned(expressions: Steps, limit: float) -> list[tuple[Step, list[Task]]]:
    """Return each result with the tasks for its pieces; nothing if a task would get or return more bytes than `limit`."""
    plan = Plan(expressions)
    made = [
        (step, [plan.task(step.name, [(step, box)]) for box in steps.boxes(step.grid) if step.size])
        for step in expressions.results
    ]
    _finish(plan)
    return made if max(plan.held.values(), default=0) <= limit else []


def _fetched(engine: Engine, step: Step, handles: list[Handle]) -> Elements:
    result = np.empty(step.shape, step.dtype)
    boxes = list(steps.boxes(step.grid))
    # A few pieces at a time, so that this process needs little more memory than the result.
    batch = max(int(len(handles) * steps.PIECE / max(result.nbytes, 1)), 1)
    while handles:
        for (piece,) in engine.fetch(handles[:batch]):
            ix.take(result, boxes.pop(0))[...] = piece
        del handles[:batch]
    return result


def _partly_here(
    recorded: Sequence[tuple[str, Any]], results: Sequence[int], engine: Engine, progress: bool | Watcher
) -> list[Any]:
    """Compute expressions with functions that only this process can call, such as writes to an open HDF5 file.

    The workers compute all that comes before them, and this process fetches that piece by piece.
    """
    parsed, nodes = steps.parsed(recorded)
    inputs = [[one.number for one in step.inputs] for step in parsed]
    is_here: list[bool] = []
    for (name, args), slots in zip(recorded, inputs, strict=True):
        is_here.append(
            (name == "call" and hasattr(args[0], "stays_here")) or any(is_here[one] for one in slots)
        )
    needed = {*results, *(one for slots, here in zip(inputs, is_here, strict=True) if here for one in slots)}
    border = [slot for slot in sorted(needed) if not is_here[slot] and not nodes[slot].is_memory]
    if (
        engine.is_local
        and sum(parsed[slot].size * parsed[slot].itemsize for slot in border) > 10 * steps.PIECE
    ):
        # A pool would keep all of that in this process. Its own threads use the same CPUs, and need little memory.
        return array_compute([nodes[slot] for slot in results], engine.size)
    try:
        kept = persist([nodes[slot] for slot in border], engine, progress)
    except _UnpicklableError as error:
        warnings.warn(f"this is computed in the calling process: {error}", RuntimeWarning, stacklevel=1)
        kept = [nodes[slot] for slot in border]
    for slot, one in zip(border, kept, strict=True):
        nodes[slot] = one
    for slot, (name, args) in enumerate(recorded):
        if is_here[slot]:
            nodes[slot] = programs.BUILD[name](nodes, *args)
    return array_compute([nodes[slot] for slot in results], 0)
