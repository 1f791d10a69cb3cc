"""Arrays and bags in the graphs of Dask's own functions, such as `dask.compute` and `Client.persist`.

Dask's local schedulers read a layer's tasks. A `distributed.Client` pickles the layer instead, and so gets the tasks that
``engine=`` would run. It holds a lock of its event loop meanwhile, so nothing here may wait for the cluster.
"""

from __future__ import annotations

import functools
import sys
import warnings
from abc import abstractmethod
from collections.abc import Hashable, Iterator, Mapping
from importlib import import_module
from typing import TYPE_CHECKING, Any

from coterie._engine.scope import default_client, is_future, is_instance
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie._engine.graph import Task


class Layer(Mapping[Hashable, object]):
    """Tasks by their keys, made when first needed: most callers only ask whether there are any."""

    @abstractmethod
    def local(self) -> dict[Hashable, object]:
        """Return Dask's tasks for its schedulers on this machine."""

    @abstractmethod
    def remote(self) -> Mapping[Hashable, Task] | str:
        """Return the `Task` of each key for a cluster, or else a warning, which is empty if `local` is just as good."""

    @functools.cached_property
    def _tasks(self) -> dict[Hashable, object]:
        return self.local()

    def graph(self, name: str) -> Any:
        """Return the graph that has only this layer."""
        graphs = import_module("dask.highlevelgraph")
        return graphs.HighLevelGraph({name: graphs.MaterializedLayer(self)}, {name: set()})

    def __getitem__(self, key: Hashable) -> object:
        return self._tasks[key]

    def __iter__(self) -> Iterator[Hashable]:
        return iter(self._tasks)

    def __len__(self) -> int:
        return len(self._tasks)

    def __reduce__(self) -> tuple[object, ...]:
        try:
            tasks = self.remote() if "distributed" in sys.modules else ""
        except ConfigError as error:  # Dask would report only that it cannot pickle the graph
            own = (key for key, task in self._tasks.items() if not is_future(task))
            return dict, (dict.fromkeys(own, (functools.partial(refuse, str(error)),)),)
        if not isinstance(tasks, str):
            return dict, (import_module("coterie._engine.dask").standalone(tasks),)
        if tasks:
            warnings.warn(
                f"{tasks}. To use all workers, pass the client as engine= instead",
                RuntimeWarning,
                stacklevel=1,
            )
        return dict, (self._tasks,)


def threaded_scheduler(_: object) -> object:
    """Dask's function that runs tasks on threads: collections that are computed together must have the same one."""
    return import_module("dask.threaded").get


def optimizer(_: object) -> object:
    """The optimizer of Dask's arrays. `dask.compute` returns the results for different optimizers in the wrong order."""
    try:
        return import_module("dask.array").Array.__dask_optimize__
    except ImportError:  # bags work without NumPy
        return import_module("dask.delayed").optimize


def started(value: object) -> Any:
    """Return a future for a delayed object that needs futures, which only their cluster has; otherwise the object."""
    if (client := default_client()) is None or not is_instance(value, "dask.delayed.Delayed"):
        return value
    return client.compute(value) if needs_futures(value) else value


def needs_futures(collection: Any) -> bool:
    """Return whether the graph of one of Dask's collections needs values that only a cluster has."""
    # The conversion drops the futures, which are stored under their own keys.
    graph = import_module("dask._task_spec").convert_legacy_graph(dict(collection.dask))
    own = import_module("dask.core").flatten(collection.__dask_keys__())
    return not {*own, *(key for task in graph.values() for key in task.dependencies)} <= graph.keys()


def refuse(message: str) -> None:
    """Raise `ConfigError`, as the task of work that Dask's client cannot send."""
    raise ConfigError(message)
