"""The settings of a computation, and the choice of its workers."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypedDict, Unpack

from coterie._base.address import without_password
from coterie._base.contexts import contextmanager
from coterie._base.sizes import parse_bytes
from coterie._base.warning import warn_caller
from coterie._distributed import choice
from coterie._distributed.scope import is_client, selected_settings
from coterie._pool.progress import Watcher, bar
from coterie.bag import _tasks as tasks
from coterie.bag._local import Run
from coterie.bag._sharing import Planner, in_order, inputs
from coterie.bag._tasks import Expression, Held
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie._distributed.graph import Engine, Handle
    from coterie._pool.pool import Pool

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

Plan = Callable[[Iterable[Expression]], list[Expression]]


class ComputeSettings(TypedDict, total=False):
    """The settings of a computation: see `coterie.bag.compute`."""

    processes: int | None
    num_workers: int | None
    memory_limit: float | str | None
    progress: bool | Callable[[int, int | None], object]
    engine: object
    scheduler: Any
    retries: int
    resources: Mapping[str, float] | None
    settings: bool | Iterable[str]


@contextmanager
def running(
    expressions: Sequence[Expression], /, **settings: Unpack[ComputeSettings]
) -> Iterator[tuple[Run, Plan]]:
    """Provide workers for the computation of expressions, and the function that plans them or calls on them."""
    from coterie._pool.lazy import Feed, IMapIterator  # multiprocessing loads slowly
    from coterie._pool.pool import Pool, runtime_for_call, runtime_of  # it loads slowly too

    if unknown := settings.keys() - ComputeSettings.__annotations__:
        raise TypeError(
            f"a computation has no setting {min(unknown)!r}, only {', '.join(ComputeSettings.__annotations__)}"
        )
    limit = settings.get("memory_limit")
    memory = _MEMORY if limit is None else parse_bytes(limit)
    if memory < 1 << 20:
        raise ConfigError(f"memory_limit must be 1 MiB or more, not {limit!r}")
    persisted_on = persisted_engine(expressions)
    with _workers(settings, persisted_on) as workers, choice.scheduling(workers, settings):
        if persisted_on is not None and workers is not persisted_on:
            raise ConfigError(
                "this bag was persisted on a cluster, and cannot be computed elsewhere: leave out engine= and scheduler="
            )
        if workers is None:
            run = Run(
                memory, functools.partial(_map_here, settings.get("progress") or False), is_one_process=True
            )
        elif isinstance(workers, Pool):
            runtime = runtime_of(workers)
            budget = max(1 << 20, memory // runtime.backend.size)
            run = Run(
                budget,
                # This `map` is lazy: it makes progress only while it is iterated. Dropping it cancels the work.
                lambda work, expressions: IMapIterator(Feed(runtime_for_call(workers), work, expressions)),
                # Workers of a cluster cannot open this machine's temporary file, so their results travel in messages.
                shares_files=runtime.backend.cluster is None,
                is_one_process=_BACKENDS.get(settings.get("scheduler")) == "thread",
            )
        else:
            from coterie.bag._distributed import TASK_MEMORY, ClusterRun  # seldom needed

            budget = max(memory // workers.size, TASK_MEMORY if limit is None else 1 << 20)
            if limit is None:
                # Use at most 25% of a worker's memory. Dask fills up to 70% with results, and kills the worker at 95%.
                budget = int(min(budget, workers.memory / 4))
            run = ClusterRun(workers, budget, settings.get("progress") or False)
        try:
            share = tasks.once_for_several if run.is_one_process else tasks.once
            yield run, Planner(expressions, run.sizes, share).shared
        except BaseException as error:
            run.failed(error)
            raise
        run.warn()


def _map_here(
    progress: bool | Watcher, work: Callable[[Expression], object], parts: list[Expression]
) -> Iterator[object]:
    """Run the tasks of a step in the calling thread."""
    if (shown := bar(progress, len(parts), "bag")) is None:
        yield from map(work, parts)
        return
    with contextlib.closing(shown):
        for done, result in enumerate(map(work, parts), 1):
            shown.to(done)
            yield result


def handles(expressions: Sequence[Expression]) -> list[Handle]:
    """Return the inputs of expressions that are persisted on a cluster."""
    parts = itertools.chain(expressions, *map(inputs, in_order(expressions)[0])) if tasks.held else ()
    return [part.source for part in parts if type(part) is Held]


def persisted_engine(expressions: Sequence[Expression]) -> Engine | None:
    """Return the cluster on which parts of expressions were persisted, if there is one."""
    engines = {handle.engine for handle in handles(expressions)}
    if len(engines) > 1:
        raise ConfigError("these bags were persisted on different clusters: persist them on the same one")
    return next(iter(engines), None)


@contextmanager
def _workers(settings: ComputeSettings, persisted_on: Engine | None) -> Iterator[Engine | Pool | None]:
    """Provide a cluster, a pool on this machine, or None for the calling thread."""
    from coterie._pool.pool import BagPool, Pool  # multiprocessing loads slowly

    engine = settings.get("engine")
    scheduler = settings.get("scheduler")
    given = {name for name in WORKER_SETTINGS if settings.get(name) is not None}
    if {"processes", "num_workers"} <= given or {"engine", "scheduler"} <= given:
        raise ConfigError(f"these settings cannot be combined: {', '.join(sorted(given))}")
    processes = settings.get("num_workers") if "num_workers" in given else settings.get("processes")
    # Check this first, because the engine of `use_engine` or of a persisted bag would hide an unknown scheduler.
    if (
        scheduler is not None
        and scheduler not in choice.LOCAL
        and not is_client(choice.choose(None, scheduler, object))
    ):
        known = ", ".join(map(repr, choice.LOCAL))
        raise ConfigError(f"scheduler={scheduler!r} is not one of {known}, or a distributed.Client")
    if (engine := choice.choose(engine, scheduler, lambda: persisted_on)) is not None:
        workers = _opened(engine, processes)
        if isinstance(workers, Pool) and settings.get("progress"):
            raise ConfigError("a pool has its own settings: pass progress= to the pool instead")
        if isinstance(workers, Pool) and settings.get("settings", True) is not True:
            raise ConfigError("a pool has its own settings: pass settings= to the pool instead")
        yield workers
    elif scheduler in _BACKENDS:
        if not given:
            choice.warn_of_unused_client()
        options: dict[str, Any] = {"backend": _BACKENDS[scheduler], "progress": settings.get("progress")}
        options["settings"] = settings.get("settings", selected_settings.get())
        with BagPool(processes, retries=_RETRIES, name="bag", **options) as pool:
            yield pool
    elif processes not in (None, 1):
        raise ConfigError(
            f"scheduler={scheduler!r} uses the calling thread alone: leave out the number of processes"
        )
    else:
        yield None


def _opened(engine: Any, processes: int | None) -> Engine | Pool:
    """Return the cluster, or the pool, that runs the tasks for `engine=`."""
    from coterie._pool.pool import Pool, runtime_of  # multiprocessing loads slowly

    if processes is not None and not isinstance(engine, str):
        raise ConfigError(
            "a pool or a cluster has its own settings: leave out the number of processes, or choose new "
            "workers on this machine with scheduler='processes'"
        )
    if processes is not None and "://" in engine:
        warn_caller(
            f"all workers of {without_password(engine)} are used: leave out the number of processes",
            UserWarning,
        )
    if isinstance(engine, Pool):
        if (cluster := runtime_of(engine).backend.cluster) is None:
            return engine
        if cluster.own_settings:
            warn_caller(
                "only a pool's own tasks get its initializer, seed and resources, so the data of shuffles and of persist "
                "go through this process: pass the cluster's address as engine= to keep them on the workers",
                UserWarning,
            )
            return engine
    opened = choice.opened(engine, processes)
    return getattr(opened, "pool", opened)
