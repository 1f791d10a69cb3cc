"""Dask's objects in the expressions of bags. All those of one computation form one graph, so each task runs once."""

from __future__ import annotations

import operator
from collections import Counter
from collections.abc import Hashable, Sequence
from typing import Any

from coterie._base.borrowed import dask as borrowed_dask
from coterie._distributed import dask_graphs
from coterie._distributed.scope import is_instance
from coterie.bag._elements import only
from coterie.bag._tasks import Call, Expression, as_tuple, call, once_for_several


def computed(value: Any) -> object:
    """Compute a lazy object of another library. In a computation, `expressions` replaces the calls of this function."""
    return value.compute(scheduler="sync")


def expressions(uses: Sequence[tuple[Any, int]]) -> dict[int, Expression]:
    """Return an expression for each lazy object, by the object's `id`. `uses` says how often each is needed."""
    values = {id(value): value for value, _ in uses}
    # Other libraries have their own ways to compute, so each of their objects becomes a single task.
    inputs = {at: one if _is_from_dask(one) else _as_task(one) for at, one in values.items()}
    tasks = dask_graphs.tasks_of(inputs.values())
    roots = {at: _root(one, tasks) for at, one in inputs.items()}
    groups = dask_graphs.groups(tasks, roots.values())
    counts = Counter(key for group in groups for key in group.inputs)
    for value, count in uses:
        counts[roots[id(value)]] += count
    made: dict[Hashable, Call] = {}
    for group in groups:
        result = call(run, group, *(made[key] for key in group.inputs))
        made[group.key] = (
            call(only, once_for_several(call(as_tuple, result))) if counts[group.key] > 1 else result
        )
    return {at: call(operator.getitem, made[key], 0) for at, key in roots.items()}


def run(group: dask_graphs.Group, *inputs: tuple[object]) -> tuple[object]:
    """Run a group of Dask's tasks on the results of others. Each is in a tuple, so that an iterator stays one when stored."""
    return (group(*(value for (value,) in inputs)),)


def _is_from_dask(value: object) -> bool:
    return type(value).__module__.startswith("dask.")


def _as_task(value: object) -> Any:
    from dask.delayed import Delayed

    key = f"computed-{id(value)}"
    task = borrowed_dask.task_spec().Task(key, computed, value)
    return Delayed(key, {key: task})


def _root(collection: Any, tasks: dict[Hashable, Any]) -> Hashable:
    """Return the key of a collection's value. Add the task that joins its chunks or partitions, if it has any."""
    if is_instance(collection, "dask.delayed.Delayed"):
        return dask_graphs.keys_of(collection)[0]
    specs = borrowed_dask.task_spec()

    def references(keys: object) -> object:
        return specs.List(*map(references, keys)) if type(keys) is list else specs.TaskRef(keys)

    import dask.base

    key = f"finalize-{dask.base.tokenize(collection.__dask_keys__())}"
    finalize, args = collection.__dask_postcompute__()
    tasks[key] = specs.Task(key, finalize, references(collection.__dask_keys__()), *args)
    return key
