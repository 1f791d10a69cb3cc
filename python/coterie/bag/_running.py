"""The settings of a computation, and its pool."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, TypedDict, Unpack

from coterie._base.sizes import parse_bytes
from coterie.bag._tasks import Run
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie._pool.pool import Pool

__all__ = ["Settings", "running"]

# The memory that all workers together may use for grouping, unless the user says something else.
_MEMORY = 1 << 30
# How often a partition is tried again after its worker died.
_RETRIES = 2
_ALONE = ("sync", "synchronous", "single-threaded")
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
    engine: str | Pool | None
    scheduler: str | None


@contextlib.contextmanager
def running(**settings: Unpack[Settings]) -> Iterator[Run]:
    """Provide workers for a computation."""
    if unknown := settings.keys() - Settings.__annotations__:
        raise TypeError(
            f"a computation has no setting {min(unknown)!r}, only {', '.join(Settings.__annotations__)}"
        )
    limit = settings.get("memory_limit")
    memory = _MEMORY if limit is None else parse_bytes(limit)
    if memory < 1 << 20:
        raise ConfigError(f"memory_limit must be 1 MiB or more, not {limit!r}")
    with _pool(settings) as pool:
        workers = 1 if pool is None else pool._processes
        # Workers of a cluster cannot open this machine's temporary file, so their results travel in messages.
        run = Run(pool, max(1 << 20, memory // workers), shares_files=pool is None or pool._cluster is None)
        yield run
        run.warn()


@contextlib.contextmanager
def _pool(settings: Settings) -> Iterator[Pool | None]:
    from coterie._pool.pool import Pool  # noqa: PLC0415 - multiprocessing loads slowly

    engine, scheduler = settings.get("engine"), settings.get("scheduler")
    given = {
        name for name in ("engine", "scheduler", "processes", "num_workers") if settings.get(name) is not None
    }
    if {"processes", "num_workers"} <= given or {"engine", "scheduler"} <= given:
        raise ConfigError(f"these settings exclude each other: {', '.join(sorted(given))}")
    if isinstance(engine, Pool):
        if len(given) > 1 or settings.get("progress"):
            raise ConfigError("a pool has its own settings: give it alone")
        yield engine
        return
    if scheduler in _ALONE:
        if len(given) > 1:
            raise ConfigError(
                f"scheduler={scheduler!r} uses the calling thread alone: leave out the number of processes"
            )
        yield None
        return
    if scheduler not in _BACKENDS:
        known = ", ".join(map(repr, (*filter(None, _BACKENDS), *_ALONE)))
        raise ConfigError(f"scheduler={scheduler!r} is not one of {known}")
    options: dict[str, Any] = {"engine": engine} if engine is not None else {"backend": _BACKENDS[scheduler]}
    processes = settings.get("num_workers") if "num_workers" in given else settings.get("processes")
    with Pool(processes, retries=_RETRIES, progress=settings.get("progress"), name="bag", **options) as pool:
        yield pool
