"""A computation: its settings, its workers, and how a pool or the calling thread runs its tasks step by step."""

from __future__ import annotations

import contextlib
import functools
import itertools
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypedDict, Unpack, cast

from coterie._base.sizes import parse_bytes
from coterie._engine import choice
from coterie.bag import _tasks as tasks
from coterie.bag._plans import rounds
from coterie.bag._sharing import in_order, inputs
from coterie.bag._tasks import REASONS, Expression, Held, Piece, Slot, Spill, Stored, Task, call, map_leaves
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie._engine.graph import Engine, Handle
    from coterie._pool.pool import Pool

#: A lazy `map` that runs `tasks.work` on workers.
Map = Callable[[Callable[[Expression], object], list[Expression]], Iterator[Any]]
# The memory that all workers together may use for grouping, by default.
_MEMORY = 1 << 30
# How many times a partition is retried after its worker died.
_RETRIES = 2
#: The settings that choose the workers.
WORKER_SETTINGS = ("engine", "scheduler", "processes", "num_workers")
_BACKENDS = {
    None: "process",
    "processes": "process",
    "multiprocessing": "process",
    "threads": "thread",
    "threading": "thread",
}


class Settings(TypedDict, total=False):
    """The settings of a computation: see `coterie.bag.compute`."""

    processes: int | None
    num_workers: int | None
    memory_limit: float | str | None
    progress: bool | Callable[[int, int | None], object]
    engine: object
    scheduler: Any
    retries: int
    resources: Mapping[str, float] | None


@contextlib.contextmanager
def running(expressions: Sequence[Expression], /, **settings: Unpack[Settings]) -> Iterator[Run]:
    """Provide workers for the computation of expressions."""
    from coterie._pool.lazy import Feed, IMapIterator  # noqa: PLC0415 - multiprocessing loads slowly
    from coterie._pool.pool import Pool, runtime_for_call, runtime_of  # noqa: PLC0415 - it loads slowly too

    if unknown := settings.keys() - Settings.__annotations__:
        raise TypeError(
            f"a computation has no setting {min(unknown)!r}, only {', '.join(Settings.__annotations__)}"
        )
    limit = settings.get("memory_limit")
    memory = _MEMORY if limit is None else parse_bytes(limit)
    if memory < 1 << 20:
        raise ConfigError(f"memory_limit must be 1 MiB or more, not {limit!r}")
    persisted_on = home(expressions)
    with _workers(settings, persisted_on) as workers, choice.scheduling(workers, settings):
        if persisted_on is not None and workers is not persisted_on:
            raise ConfigError(
                "this bag was persisted on a cluster, and cannot be computed elsewhere: leave out engine= and scheduler="
            )
        if workers is None:
            run = Run(memory)
        elif isinstance(workers, Pool):
            runtime = runtime_of(workers)
            budget = max(1 << 20, memory // runtime.processes)
            run = Run(
                budget,
                # This `map` is lazy: it makes progress only while it is iterated. Dropping it cancels the work.
                lambda work, expressions: IMapIterator(Feed(runtime_for_call(workers), work, expressions)),
                # Workers of a cluster cannot open this machine's temporary file, so their results travel in messages.
                shares_files=runtime.cluster is None,
            )
        else:
            from coterie.bag._cluster import TASK_MEMORY, ClusterRun  # noqa: PLC0415 - seldom needed

            budget = max(memory // workers.size, TASK_MEMORY if limit is None else 1 << 20)
            if limit is None:
                # Use at most 25% of a worker's memory. Dask fills up to 70% with results, and kills the worker at 95%.
                budget = int(min(budget, workers.memory / 4))
            run = ClusterRun(workers, budget, settings.get("progress") or False)
        try:
            yield run
        except BaseException as error:
            run.failed(error)
            raise
        run.warn()


def handles(expressions: Sequence[Expression]) -> list[Handle]:
    """Return the inputs of expressions that are persisted on a cluster."""
    parts = itertools.chain(expressions, *map(inputs, in_order(expressions)[0])) if tasks.held else ()
    return [part.source for part in parts if type(part) is Held]


def home(expressions: Sequence[Expression]) -> Engine | None:
    """Return the cluster on which parts of expressions were persisted, if there is one."""
    engines = {handle.engine for handle in handles(expressions)}
    if len(engines) > 1:
        raise ConfigError("these bags were persisted on different clusters: persist them on the same one")
    return next(iter(engines), None)


@contextlib.contextmanager
def _workers(settings: Settings, persisted_on: Engine | None) -> Iterator[Engine | Pool | None]:
    """Provide a cluster, a pool on this machine, or None for the calling thread."""
    from coterie._pool.pool import Pool, UnseededPool  # noqa: PLC0415 - multiprocessing loads slowly

    engine, scheduler = settings.get("engine"), settings.get("scheduler")
    given = {name for name in WORKER_SETTINGS if settings.get(name) is not None}
    if {"processes", "num_workers"} <= given or {"engine", "scheduler"} <= given:
        raise ConfigError(f"these settings cannot be combined: {', '.join(sorted(given))}")
    processes = settings.get("num_workers") if "num_workers" in given else settings.get("processes")
    if (engine := choice.choose(engine, scheduler, lambda: persisted_on)) is not None:
        workers = _opened(engine, processes)
        if isinstance(workers, Pool) and settings.get("progress"):
            raise ConfigError("a pool has its own settings: pass progress= to the pool instead")
        yield workers
    elif scheduler in _BACKENDS:
        options: dict[str, Any] = {"backend": _BACKENDS[scheduler], "progress": settings.get("progress")}
        with UnseededPool(processes, retries=_RETRIES, name="bag", **options) as pool:
            yield pool
    elif scheduler not in choice.ALONE:
        known = ", ".join(map(repr, (*filter(None, _BACKENDS), *choice.ALONE)))
        raise ConfigError(f"scheduler={scheduler!r} is not one of {known}, or a distributed.Client")
    elif processes is not None:
        raise ConfigError(
            f"scheduler={scheduler!r} uses the calling thread alone: leave out the number of processes"
        )
    else:
        yield None


def _opened(engine: Any, processes: int | None) -> Engine | Pool:
    """Return the cluster, or the pool, that runs the tasks for `engine=`."""
    from coterie._pool.pool import Pool, runtime_of  # noqa: PLC0415 - multiprocessing loads slowly

    if processes is not None and not isinstance(engine, str):
        raise ConfigError(
            "a pool or a cluster has its own settings: leave out the number of processes, or choose new "
            "workers on this machine with scheduler='processes'"
        )
    if processes is not None and "://" in engine:
        warnings.warn(f"all workers of {engine} are used: leave out the number of processes", stacklevel=7)
    if isinstance(engine, Pool):
        if (cluster := runtime_of(engine).cluster) is None:
            return engine
        if cluster.own_settings:
            warnings.warn(
                "only a pool's own tasks get its initializer, seed and resources, so the data of shuffles and of persist "
                "go through this process: pass the cluster's address as engine= to keep them on the workers",
                stacklevel=7,
            )
            return engine
    opened = choice.opened(engine, processes)
    return getattr(opened, "pool", opened)


class Run:
    """One computation: its workers, and the results of the tasks that are done."""

    def __init__(self, budget: int, map: Map = map, *, shares_files: bool = True) -> None:
        self._map, self._budget = map, budget
        self._file = Spill() if shares_files else None
        # An expression for each stream of each finished task.
        self._done: dict[Task, list[Expression]] = {}
        # The skipped elements, keyed by `Skips.number`, so that a partition that is computed twice is counted once.
        self._skipped: tasks.Skipped = {}
        self._warnings: dict[str, None] = {}

    def results(self, expressions: Sequence[Expression], *, one_by_one: bool = False) -> Iterator[Any]:  # noqa: ARG002 - a pool always yields results one by one
        """Evaluate expressions on the workers, and yield their values in order.

        With `one_by_one`, each value is yielded as soon as it exists.
        """
        if not any(map(tasks.needs_workers, expressions)):
            yield from expressions
            return
        self._finish(expressions)
        yield from self._values(expressions)

    def prepared(self, expressions: Sequence[Expression]) -> list[Expression]:
        """Run the tasks that expressions need, and return the expressions with those tasks replaced by results."""
        self._finish(expressions)
        return list(map(self._bound, expressions))

    def _values(self, expressions: Iterable[Expression]) -> Iterator[Any]:
        bound = list(map(self._bound, expressions))
        # Replace the arguments that several expressions share by slots, so that they are pickled only once.
        shared = tuple(leaf for leaf, _ in tasks.common_leaves(bound))
        bound = tasks.replaced(bound, {id(leaf): Slot(index) for index, leaf in enumerate(shared)})
        path = None if self._file is None else self._file.path
        values = self._map(functools.partial(tasks.work, shared, path, self._budget), bound)
        with tasks.located():
            for value, skipped in values:
                self._skipped |= skipped
                yield value

    def stored(self, expressions: Sequence[Expression]) -> Sequence[Stored | Held]:
        """Evaluate partitions, and store them."""
        results = self.results([call(tasks.store, call(tasks.alone, part)) for part in expressions])
        return [Stored(self._file, extents) for (extents,) in results]

    def failed(self, error: BaseException) -> None:  # noqa: ARG002 - only the cluster's version uses `error`
        """Free the stored results of the tasks."""
        self._done.clear()

    def warn(self) -> None:
        """Emit the workers' warnings, and report the number of skipped elements, if any."""
        for message in self._warnings:
            warnings.warn(message, stacklevel=4)
        if count := sum(skipped for skipped, _ in self._skipped.values()):
            reasons = [reason for _, some in self._skipped.values() for reason in some]
            subject = "1 element was" if count == 1 else f"{count} elements were"
            text = "\n".join([f"{subject} skipped:", *reasons[:REASONS], *["…"] * (count > REASONS)])
            warnings.warn(text, stacklevel=4)

    def _finish(self, expressions: Sequence[Expression]) -> None:
        """Run the tasks whose results these expressions need, each after its own dependencies."""
        # A task may appear on several dependency levels. It runs on the deepest level, before everything that needs it.
        for step in reversed(list(tasks.steps(expressions, self._done))):
            for task in step:
                if task.expression.function is tasks.exchanged and task not in self._done:
                    self._done[task] = self._exchanged(task)
            due = [task for task in step if task not in self._done]
            results = self._values([call(tasks.store, task.expression) for task in due]) if due else ()
            for task, streams in zip(due, results, strict=True):
                self._done[task] = [Stored(self._file, extents) for extents in streams]

    def _exchanged(self, shuffle: Task) -> list[Expression]:
        """Run a shuffle, and return its streams."""
        columns = list(rounds(shuffle))
        self._finish(list(itertools.chain.from_iterable(columns)))
        streams = (cast("Iterator[Stored]", map(self._result_of, column)) for column in columns)
        return [Stored(self._file, [each for part in parts for each in part.extents]) for parts in streams]

    def _bound(self, expression: Expression) -> Expression:
        """Replace each `Piece` in an expression by the stream that its task has produced."""
        return map_leaves(self._result_of, expression)

    def _result_of(self, leaf: Expression) -> Expression:
        return self._done[leaf.task][leaf.stream] if type(leaf) is Piece else leaf
