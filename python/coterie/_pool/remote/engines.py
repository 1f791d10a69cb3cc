"""Choosing the engine that runs a graph of tasks."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from typing import Any

from coterie._pool.progress import Watcher
from coterie._pool.remote.graph import Engine, Handle, Output, Source, Task, call, calls

_default: ContextVar[Engine | None] = ContextVar("engine", default=None)


@contextlib.contextmanager
def use_engine(engine: Any) -> Iterator[None]:
    """Compute all arrays, bags and estimators inside a ``with`` block on a cluster, those of xarray included.

    Parameters
    ----------
    engine : str, distributed.Client, Pool or None
        As for ``engine=``, which overrides this setting. None stands for this machine.

    Examples
    --------
    >>> import coterie, coterie.array as da
    >>> with coterie.use_engine(None):  # or "dask://host:8786"
    ...     int(da.arange(5).sum().compute())
    10
    """
    token = _default.set(None if engine is None else open_engine(engine))
    try:
        yield
    finally:
        _default.reset(token)


def default_engine() -> Engine | None:
    """Return the engine of the `use_engine` block in which this code runs."""
    return _default.get()


def is_client(thing: object) -> bool:
    """Whether an object is a `distributed.Client`."""
    return any(
        kind.__module__ == "distributed.client" and kind.__name__ == "Client" for kind in type(thing).__mro__
    )


def open_engine(engine: Any) -> Engine:
    """Return the engine for an address, a `distributed.Client` or a pool. It stays open while something refers to it."""
    if isinstance(engine, Engine):
        return engine
    from coterie._pool.remote.dask_graphs import DaskEngine  # noqa: PLC0415

    return DaskEngine.of(engine)


class InProcess(Engine):
    """Runs tasks in this thread, pickled as for a cluster."""

    def __init__(self, size: int = 2) -> None:
        self._size = size

    @property
    def size(self) -> int:
        return self._size

    def start(self, sources: Sequence[Source]) -> list[Handle]:
        values: dict[Task, Any] = {}

        def value(source: Source) -> Any:
            if isinstance(source, Handle):
                return self.own(source)
            return values[source.task][source.position] if isinstance(source, Output) else values[source]

        for task, pickled, dependencies in calls(sources):
            values[task] = call(pickled, *map(value, dependencies))
        return [Handle(self, value(source)) for source in sources]

    def wait(self, handles: Sequence[Handle], progress: bool | Watcher = False) -> None:
        pass

    def fetch(self, handles: Sequence[Handle]) -> list[Any]:
        return [self.own(handle) for handle in handles]
