"""Arrays and bags in the graphs of Dask's own functions, such as `dask.compute` and `Client.persist`.

Dask's local schedulers read a layer's tasks. A `distributed.Client` pickles the layer instead, and so gets the tasks that
``engine=`` would run. It holds a lock of its event loop meanwhile, so nothing here may wait for the cluster.
"""

from __future__ import annotations

import functools
import sys
import warnings
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Any


class Layer(Mapping[Any, Any]):
    """Tasks by their keys, made when first needed: most callers only ask whether there are any."""

    @abstractmethod
    def local(self) -> dict[Any, Any]:
        """Return Dask's tasks for its schedulers on this machine."""

    @abstractmethod
    def remote(self) -> Any:
        """Return the `Task` of each key for a cluster, or else a warning; it is empty if `local` is just as good."""

    @functools.cached_property
    def _tasks(self) -> dict[Any, Any]:
        return self.local()

    def graph(self, name: str) -> Any:
        """Return the graph that has only this layer."""
        graphs = import_module("dask.highlevelgraph")
        return graphs.HighLevelGraph({name: graphs.MaterializedLayer(self)}, {name: set()})

    def __getitem__(self, key: Any) -> Any:
        return self._tasks[key]

    def __iter__(self) -> Iterator[Any]:
        return iter(self._tasks)

    def __len__(self) -> int:
        return len(self._tasks)

    def __reduce__(self) -> Any:
        tasks = self.remote() if "distributed" in sys.modules else ""
        if not isinstance(tasks, str):
            return dict, (import_module("coterie._engine.dask").standalone(tasks),)
        if tasks:
            warnings.warn(
                f"{tasks}. To use all workers, pass the client as engine= instead",
                RuntimeWarning,
                stacklevel=1,
            )
        return dict, (self._tasks,)


def threaded_scheduler(_: object) -> Any:
    """Dask's function that runs tasks on threads: collections that are computed together must have the same one."""
    return import_module("dask.threaded").get


def optimize(tasks: Any, keys: Any, **_: Any) -> Any:
    """Drop the tasks that are not needed."""
    wanted = list(import_module("dask.core").flatten(keys))
    return import_module("dask.optimization").cull(dict(tasks), wanted)[0]
