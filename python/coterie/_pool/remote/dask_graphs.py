"""A first engine on Dask."""

from __future__ import annotations

import functools
import operator
import uuid
from collections.abc import Sequence
from typing import Any

from coterie._pool.progress import Watcher
from coterie._pool.remote.graph import Engine, Handle, Output, Source, Task, call, calls

_open: dict[Any, DaskEngine] = {}


class DaskEngine(Engine):
    """Runs graphs through a client of Dask's."""

    def __init__(self, client: Any) -> None:
        self._client = client

    @staticmethod
    def of(engine: Any) -> DaskEngine:
        """Return the engine for an address or a client."""
        import distributed  # noqa: PLC0415

        if engine not in _open:
            is_address = isinstance(engine, str)
            address = engine.replace("dask:", "tcp:") if is_address else None
            _open[engine] = DaskEngine(
                distributed.Client(address, set_as_default=False) if is_address else engine
            )
        return _open[engine]

    @property
    def size(self) -> int:
        return max(1, sum(self._client.nthreads().values()))

    def start(self, sources: Sequence[Source]) -> list[Handle]:
        token, graph = uuid.uuid4().hex, {}
        keys: dict[Task | Output, Any] = {}

        def key(source: Source) -> Any:
            if isinstance(source, Handle):
                return self.own(source)
            if isinstance(source, Output) and source not in keys:
                keys[source] = (f"{source.task.name}-part-{token}", len(keys))
                graph[keys[source]] = (operator.getitem, keys[source.task], source.position)
            return keys[source]

        for task, pickled, dependencies in calls(sources):
            inputs = list(map(key, dependencies))
            keys[task] = (f"{task.name}-{token}", len(keys))
            graph[keys[task]] = (functools.partial(call, pickled), *inputs)
        new = [key(source) for source in sources if not isinstance(source, Handle)]
        futures = iter(self._client.get(graph, new, sync=False) if new else ())
        return [one if isinstance(one, Handle) else Handle(self, next(futures)) for one in sources]

    def wait(self, handles: Sequence[Handle], progress: bool | Watcher = False) -> None:
        import distributed  # noqa: PLC0415

        for future in distributed.as_completed(
            [self.own(handle) for handle in handles], loop=self._client.loop
        ):
            if future.status != "finished":
                future.result()

    def fetch(self, handles: Sequence[Handle]) -> list[Any]:
        return list(self._client.gather([self.own(handle) for handle in handles]))
