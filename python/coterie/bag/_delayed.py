"""Dask's objects in the expressions of bags. All those of one computation form one graph, so each task runs once."""

from __future__ import annotations

import operator
from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

from coterie._base.borrowed import dask as borrowed_dask
from coterie._distributed import dask_graphs
from coterie._distributed.scope import is_instance
from coterie.bag._elements import only
from coterie.bag._tasks import Call, Expression, as_tuple, call, concrete, once_for_several


def computed(value: Any, *_own_layers: object) -> object:
    """Compute a lazy object of another library. In a computation, `expressions` replaces the calls of this function.

    The other arguments are the layers of bags in the object's graph, each as ``call(as_tuple, keys, *pieces)``.
    """
    return value.compute(scheduler="sync")


def layers_of(value: Any) -> Mapping[str, Any]:
    """Return the layers of one of Dask's objects by name. A data frame has none."""
    has_layers = _is_from_dask(value) and hasattr(type(value), "__dask_layers__")
    return getattr(value.__dask_graph__(), "layers", {}) if has_layers else {}


def expressions(uses: Sequence[tuple[Call, int]]) -> dict[int, Expression]:
    """Return an expression for each lazy object, by its `id`. `uses` has the calls of `computed`, and their counts."""
    values = {id(node.args[0]): node.args[0] for node, _ in uses}
    # Other libraries have their own ways to compute, so each of their objects becomes a single task.
    inputs = {at: one if _is_from_dask(one) else _as_task(one) for at, one in values.items()}
    tasks = dask_graphs.tasks_of(inputs.values())
    # The partitions of bags belong to this computation, so they take the place of the tasks that Dask has for them.
    layers = {id(layer): layer.args for node, _ in uses for layer in node.args[1:]}
    own = {key: piece for keys, *pieces in layers.values() for key, piece in zip(keys, pieces, strict=True)}
    tasks |= {key: borrowed_dask.task_spec().DataNode(key, None) for key in own}
    roots = {at: _root(one, tasks) for at, one in inputs.items()}
    needed = dask_graphs.in_order(tasks, list(roots.values())) if own else ()
    groups = dask_graphs.groups(tasks, [*roots.values(), *(key for key in needed if key in own)])
    counts = Counter(key for group in groups for key in group.inputs)
    for node, count in uses:
        counts[roots[id(node.args[0])]] += count
    made: dict[Hashable, Call] = {}
    for group in groups:
        if group.key in own:
            made[group.key] = call(as_tuple, call(concrete, own[group.key]))
            continue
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
