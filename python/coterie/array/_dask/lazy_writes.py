"""xarray's writes with ``compute=False``, which are delayed objects of Dask."""

from __future__ import annotations

import functools
import uuid
import weakref
from collections.abc import Hashable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from dask.delayed import Delayed

from coterie._base.borrowed import xarray as borrowed_xarray
from coterie.array._core.base import Array
from coterie.array._dask import requests as dask_requests, schedulers as dask_schedulers, tasks as dask_tasks
from coterie.array._runtime import running

if TYPE_CHECKING:
    from coterie._distributed.graph import Task

# Maps the task key of each `_Writes` layer to the layer's function. Searching a graph for the layers would
# not work, because Dask drops them when it merges graphs.
_tasks: weakref.WeakValueDictionary[str, functools.partial[Any]] = weakref.WeakValueDictionary()


class _Writes(dask_tasks.ArrayLayer):
    """One task that computes the results of a lazy `store`."""

    def __init__(self, arrays: Sequence[Array], targets: Sequence[object]) -> None:
        self.name = f"store-{uuid.uuid4()}"
        super().__init__(arrays, dask_requests.join)
        self._task = functools.partial(_write, *arrays)
        _tasks[self.name] = self._task
        # Whether workers can write to all targets, as they can if xarray has found a distributed client.
        self.may_write = all(map(borrowed_xarray.closes_after_writes, targets))

    def own_keys(self) -> list[Hashable]:
        return [self.name]

    def local(self) -> dict[Hashable, object]:
        return {self.name: (self._task,)}

    def from_wholes(self, key: str, first: int) -> dict[Hashable, object]:  # noqa: ARG002 - a write has no result
        return {self.name: (_Finished(self._task), key)}

    def from_planned(self, tasks: Mapping[Hashable, Task]) -> Mapping[Hashable, Task]:
        from coterie._distributed.graph import Task  # it loads the pool

        own = [tasks[key] for array in self.arrays for key in dask_tasks.chunk_keys(array)]
        return {self.name: Task("store", len, own)}


class _Finished:
    """The task of writes that another task has made. It keeps their entry in `_tasks` alive, but not in a pickle."""

    def __init__(self, task: object = None) -> None:
        self._task = task

    def __call__(self, _wholes: object) -> None:
        pass

    def __reduce__(self) -> tuple[object, ...]:
        return _Finished, ()


def _write(*arrays: Array) -> tuple[object, ...]:
    with running.with_pool(dask_schedulers.context_of_task(arrays)) as context:
        return running.run(context, arrays)


class LazyWrite(Delayed):  # type: ignore[misc]
    """A delayed object whose `compute` takes the settings of `coterie.array.compute`, such as `engine`."""

    __slots__ = ()

    def compute(self, **settings: Any) -> Any:
        """Write the arrays, and let xarray close the target."""
        writes = _writes_in(self)
        running.compute(*(array for task in writes.values() for array in task.args), **settings)
        rest = {**self.dask, **dict.fromkeys(writes)}
        return Delayed(self.key, rest).compute(scheduler="sync")


def delayed(written: Array | Sequence[Array], targets: Sequence[object]) -> Delayed:
    """Return the results of a lazy `store` as one object."""
    writes = _Writes([written] if isinstance(written, Array) else written, targets)
    return Delayed(writes.name, writes.graph(writes.name))


def with_engine(result: Delayed) -> Delayed:
    """Return a version of `result` whose `compute` takes ``engine=``.

    `result` is the object that xarray has built on the results of `delayed`.
    """
    return LazyWrite(result.key, result.dask) if _writes_in(result) else result


def _writes_in(result: Delayed) -> dict[str, functools.partial[Any]]:
    return {key: task for key, task in _tasks.items() if key in result.dask}
