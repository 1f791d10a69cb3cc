"""Arrays and bags in the graphs of Dask's own functions, such as `dask.compute` and `Client.persist`.

Dask's local schedulers read a layer's tasks directly. A `distributed.Client` pickles the layer instead, and the pickle
contains the tasks that ``engine=`` would run. The client holds a lock of its event loop while it pickles, so nothing
here may wait for the cluster.
"""

from __future__ import annotations

import functools
import sys
import warnings
from abc import abstractmethod
from collections.abc import Hashable, Iterator, Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from coterie._base.borrowed import dask as borrowed_dask, distributed as borrowed_distributed
from coterie._distributed.scope import default_client, is_future, is_instance
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie._distributed.graph import Task


class Layer(Mapping[Hashable, object]):
    """A mapping from keys to tasks. The tasks are built lazily, because most callers only ask whether any exist."""

    #: The layers, by name, whose keys this one has taken over: see `dask_requests`.
    replaces: Mapping[str, Any] = MappingProxyType({})

    @abstractmethod
    def local(self) -> dict[Hashable, object]:
        """Return Dask's tasks for its schedulers on this machine."""

    @abstractmethod
    def remote(self) -> Mapping[Hashable, Task] | str:
        """Return the `Task` for each key, to run on a cluster, or else a string to fall back to the tasks from `local`.

        The string is a warning for the user. It is empty if the fallback is just as good.
        """

    @functools.cached_property
    def _tasks(self) -> dict[Hashable, object]:
        borrowed_dask.check_release()  # only now: xarray asks for the graph even if Dask never runs it
        return self.local()

    def graph(self, name: str) -> Any:
        """Return the graph that has only this layer."""
        return borrowed_dask.graph_of(name, self)

    def __getitem__(self, key: Hashable) -> object:
        return self._tasks[key]

    def __iter__(self) -> Iterator[Hashable]:
        return iter(self._tasks)

    def __len__(self) -> int:
        return len(self._tasks)

    def __reduce__(self) -> tuple[object, ...]:
        borrowed_dask.check_release()
        return dict, (self.sent(),)

    def sent(self) -> dict[Hashable, object]:
        """Return the tasks that a pickle of this layer holds."""
        try:
            tasks = self.remote() if sys.modules.get("distributed") is not None else ""
        # Let the tasks raise the error. If it were raised here, Dask would only say that it cannot pickle the graph.
        except ConfigError as error:
            own = (key for key, task in self._tasks.items() if not is_future(task))
            return dict.fromkeys(own, (functools.partial(refuse, str(error)),))
        if not isinstance(tasks, str):
            from coterie._distributed.dask import standalone

            return dict(standalone(tasks))
        if tasks:
            message = f"{tasks}. To use all workers, pass the client as engine= instead"
            warnings.warn(message, RuntimeWarning, stacklevel=1)
        return self._tasks


def threaded_scheduler(_: object) -> object:
    """Return Dask's threaded scheduler. Collections that are computed together must share one scheduler."""
    import dask.threaded

    return dask.threaded.get


def optimizer(_: object) -> object:
    """Return the optimizer of Dask's arrays.

    The same optimizer must be used, because `dask.compute` returns results in the wrong order if the optimizers differ.
    """
    try:
        import dask.array
    except ImportError:  # bags work without NumPy
        from dask.delayed import optimize

        return optimize
    return dask.array.Array.__dask_optimize__


def started(value: object) -> Any:
    """Submit a delayed object that depends on futures, and return its future. Return other objects unchanged.

    Such an object has to run on the cluster, because only the cluster has the values of its futures.
    """
    if (client := default_client()) is None or not is_instance(value, "dask.delayed.Delayed"):
        return value
    return client.compute(value) if needs_futures(value) else value


def needs_futures(collection: Any) -> bool:
    """Return whether the graph of one of Dask's collections needs a cluster's values or its P2P shuffle."""
    # `as_tasks` drops all futures, so any needed key that is missing from its result belongs to a future.
    graph = borrowed_dask.as_tasks(dict(collection.dask))
    if any(is_instance(task, borrowed_distributed.SHUFFLE_BARRIER) for task in graph.values()):
        return True
    import dask.core

    own = dask.core.flatten(collection.__dask_keys__())
    return not {*own, *(key for task in graph.values() for key in task.dependencies)} <= graph.keys()


def refuse(message: str) -> None:
    """Raise `ConfigError`. This function replaces the tasks that Dask's client cannot send."""
    raise ConfigError(message)
