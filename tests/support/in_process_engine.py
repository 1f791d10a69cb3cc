"""An engine for tests of the graphs that arrays and bags send to clusters."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coterie._distributed.graph import Engine, Handle, Output, Source, Task, call, calls
from coterie._pool.progress import Watcher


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
