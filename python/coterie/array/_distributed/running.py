"""Computing and persisting expressions on an engine."""

from __future__ import annotations

import functools
import math
import operator
import warnings
from collections.abc import Callable, Hashable, Mapping, Sequence
from itertools import product
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np

from coterie._coterie import ArrayBlock, ArrayNode, array_compute
from coterie._distributed import choice
from coterie._distributed.dask_graphs import groups, keys_of
from coterie._distributed.graph import UNKNOWN_MEMORY, Engine, Handle, Source, Task
from coterie._pool.progress import Watcher
from coterie.array._core import chunking
from coterie.array._core.default_engines import Persisted
from coterie.array._core.expressions import (
    Block,
    BlockFunction,
    BlockSpan,
    Call,
    Memory,
    Operation,
    Region,
    flattened,
    functions_in,
    inputs_of,
    operations_of,
)
from coterie.array._core.types import Chunks, DType, NDArray
from coterie.array._distributed import indices as ix, programs, steps
from coterie.array._distributed.plan import TaskPlan, UnpicklableError
from coterie.array._distributed.steps import Step, Steps, Workers
from coterie.array._sources.portable import Portable

if TYPE_CHECKING:
    from distributed import Future

#: An expression is computed in this process if each of its arrays has fewer elements than this, and no
#: function would have to be sent to the workers.
FEW = 1 << 18
#: Fetching more than this many bytes of intermediate data from a cluster causes a warning.
PULLED = 1 << 26
# The workers to plan for when the cluster is not known.
_ANY_WORKERS = Workers(8, UNKNOWN_MEMORY, 256)
# A task handles up to `_JOINED` pieces, as long as each worker still gets `_TASKS_PER_WORKER` tasks.
_TASKS_PER_WORKER = 32
_JOINED = 32
# Takes a future's value and its promised shape, and returns the elements.
_Check = Callable[[object, tuple[int, ...]], NDArray]
# Takes a block's index and its input blocks, and returns its elements.
_OnBlock = Callable[[Block, list[NDArray]], object]


def _persisted(
    engine: Engine, grid: steps.Grid, sources: Sequence[Source], dtype: str, futures: Sequence[Future] = ()
) -> ArrayNode:
    """Return an expression that reads pieces held by a cluster. Computing it locally fetches the pieces."""
    positions = product(*(range(len(cuts) - 1) for cuts in grid))
    persisted = Persisted(engine, dict(zip(positions, sources, strict=True)), futures)
    function = BlockFunction(functools.partial(_fetch_region, persisted, grid, dtype))
    function.default_engine = persisted
    shape = [cuts[-1] for cuts in grid]
    return ArrayNode.call(function, "persisted", [], shape, dtype, grid, elastic=True, borrows=True)


def _fetch_region(
    persisted: Persisted, grid: steps.Grid, dtype: str, _block: Block, region: Region, _inputs: object
) -> NDArray:
    wanted = tuple(range(*ends) for ends in region)
    result = np.empty(ix.lengths(wanted), dtype)
    for position in product(*map(ix.blocks, grid, wanted)):
        box = steps.box_at(grid, position)
        axes = zip(box, region, strict=True)
        both = tuple(range(max(held.start, start), min(held.stop, end)) for held, (start, end) in axes)
        part = Task("split", programs.part, persisted.pieces[position], 0, ix.within(box, both))
        ix.take(result, ix.within(wanted, both))[...] = persisted.engine.run([part])[0][0]
    return result


def compute(
    nodes: Sequence[ArrayNode], engine: Engine, progress: bool | Watcher = False
) -> Sequence[ArrayBlock | NDArray]:
    """Compute expressions together, and return their elements."""
    recorded, results = _recorded(nodes, engine)
    if any(one.stays_here for one in functions_in(recorded)):
        return _partly_here(recorded, results, engine, progress)
    parsed, rebuilt = steps.parsed(recorded)
    is_small = all(step.size < FEW for step in parsed)
    if not is_small or functions_in(recorded):
        try:
            return [_fetched(engine, *one) for one in _start(recorded, results, engine, progress)]
        except UnpicklableError:
            if not is_small:
                raise
    # Use `rebuilt` instead of `nodes`, which would repeat the nested computations that have already run.
    return array_compute([rebuilt[slot] for slot in results], 0)


def persist(nodes: Sequence[ArrayNode], engine: Engine, progress: bool | Watcher = False) -> list[ArrayNode]:
    """Compute expressions together, and return expressions that read the results on the workers."""
    recorded, results = _recorded(nodes, engine)
    if any(one.stays_here for one in functions_in(recorded)):
        blocks = _partly_here(recorded, results, engine, progress)
        return [ArrayNode.memory(np.asarray(block)) for block in blocks]
    return [
        _persisted(engine, step.grid, handles, step.dtype)
        if step.size
        else ArrayNode.memory(np.empty(step.shape, step.dtype))
        for step, handles in _start(recorded, results, engine, progress)
    ]


def of_futures(futures: Sequence[Future], grid: steps.Grid, dtype: DType, check: _Check) -> ArrayNode:
    """Return the expression that reads a piece from each future of Dask."""
    engine = choice.opened(futures[0].client)
    kind = ArrayNode.memory(np.empty(0, dtype)).kind
    pieces = [
        Task("persisted", _as_piece, Handle(engine, future), check, tuple(ix.lengths(box)), kind)
        for future, box in zip(futures, steps.boxes(grid), strict=True)
    ]
    return _persisted(engine, grid, pieces, kind, futures)


def _as_piece(value: object, check: _Check, shape: tuple[int, ...], kind: str) -> list[NDArray]:
    return [np.asarray(check(value, shape)).view(kind)]


def dask_sources(
    inputs: Mapping[int, Any], tasks: Mapping[Hashable, Any], engine: Engine
) -> dict[int, Operation]:
    """Replace calls of `_dask.graphs.Chunks` by reads from the engine's tasks, so that each of Dask's tasks runs once."""
    made: dict[Hashable, Task] = {}
    for group in groups(
        tasks, (key for call in inputs.values() for key in keys_of(call.function.collection))
    ):
        made[group.key] = Task("Dask", operator.call, Portable(group), *(made[key] for key in group.inputs))
    return _reading(inputs, made.__getitem__, engine)


def key_sources(inputs: Mapping[int, Any]) -> dict[int, Operation]:
    """Like `dask_sources`, for tasks that are put into the same graph as Dask's tasks, and refer to them by key."""
    engine: Any = None  # the caller hands the tasks to Dask
    return _reading(inputs, lambda key: Handle(engine, SimpleNamespace(key=key)), engine)


def _reading(
    inputs: Mapping[int, Any], source_of: Callable[[Hashable], Source], engine: Engine
) -> dict[int, Operation]:
    sources = {}
    for slot, call in inputs.items():
        pieces = [
            Task(
                call.name,
                _as_dask_piece,
                source_of(call.function.key(block)),
                call.function.convert,
                block,
                call.dtype,
            )
            for block in np.ndindex(*(len(cuts) - 1 for cuts in call.cuts))
            if all(steps.box_at(call.cuts, block))
        ]
        node = _persisted(engine, [sorted(set(cuts)) for cuts in call.cuts], pieces, call.dtype)
        sources[slot] = operations_of(node)[-1]
    return sources


def _as_dask_piece(
    value: object, convert: Callable[[object, Block], NDArray], block: Block, kind: str
) -> list[NDArray]:
    return [convert(value, block).view(kind)]


def chunk_tasks(
    nodes: Sequence[ArrayNode], arrays: Sequence[tuple[str, Chunks, DType]], *, may_write: bool
) -> dict[Hashable, Task] | None:
    """Return a task for each Dask key; None if computing the expressions needs work in this process.

    `arrays` has the name, the chunks and the dtype for each expression. `may_write` says that the workers can write to
    all targets, even to those that normally only this process writes.
    """
    recorded, results = flattened(nodes)
    if any(one.is_nested or (one.stays_here and not may_write) for one in functions_in(recorded)):
        return None
    expressions = Steps(recorded, results, _ANY_WORKERS)
    plan = TaskPlan(expressions)
    made = dict[Hashable, Task]()
    for (name, chunks, dtype), step in zip(arrays, expressions.results, strict=True):
        finish = functools.partial(_as_chunk, dtype)
        boxes = steps.boxes([chunking.cuts(parts) for parts in chunks])
        for block, box in zip(np.ndindex(*map(len, chunks)), boxes, strict=True):
            made[name, *block] = plan.task(step.name, [(step, box)], finish)
    try:
        plan.finish()
    except UnpicklableError:
        return None
    return made


def _as_chunk(dtype: DType, arrays: list[NDArray]) -> NDArray:
    return arrays[0].view(dtype)


def row_tasks(nodes: Sequence[ArrayNode], engine: Engine, ranges: Sequence[range]) -> list[Task]:
    """Return a task for each range of rows. The task's value is a list with those rows of each expression."""
    expressions = Steps(*_recorded(nodes, engine), Workers.of(engine))
    plan = TaskPlan(expressions)
    made = list[Task]()
    for rows in ranges:
        parts = [(step, (rows, *ix.everything(step.shape[1:]))) for step in expressions.results]
        made.append(plan.task("rows", parts))
    plan.finish()
    return made


def each_block(
    function: _OnBlock,
    name: str,
    inputs: Sequence[tuple[ArrayNode, Sequence[BlockSpan]]],
    dtypes: Sequence[DType],
    counts: Sequence[int],
    engine: Engine,
) -> list[tuple[Block, NDArray]]:
    """Call a function for each block on the workers, and return its results, whose sizes are not known in advance."""
    expressions = Steps(*_recorded([node for node, _ in inputs], engine), Workers.of(engine))
    plan = TaskPlan(expressions)
    made = dict[Block, Task]()
    for block in product(*map(range, counts)):
        along = functools.partial(_read_by, block)
        sources = zip(expressions.results, inputs, strict=True)
        parts = [(step, tuple(map(along, spans, step.shape))) for step, (_, spans) in sources]
        made[block] = plan.task(name, parts, functools.partial(_on_block, function, block, dtypes))
    plan.finish()
    return list(zip(made, engine.run(list(made.values())), strict=True))


def _read_by(block: Block, span: BlockSpan, length: int) -> range:
    """Return the indices that a block reads along one axis of an input."""
    return range(*span[1][block[span[0]]]) if span else range(length)


def _on_block(function: _OnBlock, block: Block, dtypes: Sequence[DType], arrays: list[NDArray]) -> NDArray:
    typed = [array.view(dtype) for array, dtype in zip(arrays, dtypes, strict=True)]
    return np.asanyarray(function(block, typed))


def warn_of_pull(size: float, reason: str, engine: Engine) -> None:
    """Warn before many bytes come from a cluster to this process."""
    if size > PULLED and not engine.is_local:
        message = f"{reason}, so {size / 1e6:,.0f} MB come from the cluster to this process"
        warnings.warn(message, RuntimeWarning, stacklevel=1)


def _recorded(nodes: Sequence[ArrayNode], engine: Engine) -> tuple[list[Operation], list[int]]:
    """Like `flattened`, but replace nested computations by their results, because workers cannot start them."""
    recorded, results = flattened(nodes)
    for slot, call in enumerate(recorded):
        if isinstance(call, Call) and call.function.is_nested:
            size = math.prod(call.shape) * np.dtype(call.dtype).itemsize
            warn_of_pull(size, "an array is made from others of unknown length", engine)
            region = tuple((0, length) for length in call.shape)
            recorded[slot] = Memory(np.asarray(call.function((0,) * len(region), region, [])))
    return recorded, results


def _start(
    recorded: Sequence[Operation], results: Sequence[int], engine: Engine, progress: bool | Watcher
) -> list[tuple[Step, list[Handle]]]:
    """Compute the pieces of each result, and leave them on the workers.

    If each worker would get many tasks that only reduce or store their input, each task handles several pieces.
    """
    workers = Workers.of(engine)
    usual = Steps(recorded, results, workers)
    most = max((step.work for step in usual.all), default=0) / usual.workers / _TASKS_PER_WORKER
    planned = None
    if most > 2 * workers.piece and not engine.is_elastic:
        larger = Steps(recorded, results, workers, min(most, _JOINED * workers.piece))
        if all(step.streams(workers.piece) for step in larger.all):
            planned = _planned(larger, 2 * workers.piece)
    planned = planned or _planned(usual, math.inf)
    handles = engine.start([task for _, some in planned for task in some])
    for handle in handles:
        handle.modules = (
            frozenset()
        )  # blocks hold no objects, so their users need none of the modules that made them
    engine.wait(handles, progress)
    remaining = iter(handles)
    return [(step, [next(remaining) for _ in some]) for step, some in planned]


def _planned(expressions: Steps, limit: float) -> list[tuple[Step, list[Task]]]:
    """Return each result with the tasks for its pieces.

    Return an empty list if any task would receive or return more than `limit` bytes.
    """
    plan = TaskPlan(expressions)
    made = [
        (step, [plan.task(step.name, [(step, box)]) for box in steps.boxes(step.grid) if step.size])
        for step in expressions.results
    ]
    plan.finish()
    return made if max(plan.held.values(), default=0) <= limit else []


def _fetched(engine: Engine, step: Step, handles: list[Handle]) -> NDArray:
    result = np.empty(step.shape, step.dtype)
    boxes = list(steps.boxes(step.grid))
    # Fetch a few pieces at a time, so that this process needs little more memory than the result.
    batch = max(int(len(handles) * steps.PIECE / max(result.nbytes, 1)), 1)
    while handles:
        for (piece,) in engine.fetch(handles[:batch]):
            ix.take(result, boxes.pop(0))[...] = piece
        del handles[:batch]
    return result


def _partly_here(
    recorded: Sequence[Operation], results: Sequence[int], engine: Engine, progress: bool | Watcher
) -> list[ArrayBlock]:
    """Compute expressions with functions that only this process can call, such as writes to an open HDF5 file.

    The workers compute the inputs of these functions, and this process fetches them piece by piece.
    """
    parsed, nodes = steps.parsed(recorded)
    here: set[int] = set()  # the slots of those functions, and of all operations that depend on them
    for slot, one in enumerate(recorded):
        if (isinstance(one, Call) and one.function.stays_here) or here.intersection(inputs_of(one)):
            here.add(slot)
    needed = {*results, *(source for slot in here for source in inputs_of(recorded[slot]))}
    border = [slot for slot in sorted(needed - here) if not nodes[slot].is_memory]
    size = sum(parsed[slot].size * parsed[slot].itemsize for slot in border)
    if engine.is_local and size > 10 * steps.PIECE:
        # Use this process's threads instead of the local pool. The threads run on the same CPUs and need
        # little memory. With the pool, this process would have to hold all these inputs.
        return array_compute([nodes[slot] for slot in results], engine.size)
    try:
        kept = persist([nodes[slot] for slot in border], engine, progress)
    except UnpicklableError as error:
        warnings.warn(f"this is computed in the calling process: {error}", RuntimeWarning, stacklevel=1)
    else:
        for slot, persisted in zip(border, kept, strict=True):
            nodes[slot] = persisted
    for slot in sorted(here):
        nodes[slot] = recorded[slot].build(nodes)
    return array_compute([nodes[slot] for slot in results], 0)
