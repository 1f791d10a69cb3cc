"""The private interfaces of Dask's data frames, by which they become arrays whose rows match.

Dask optimizes each selection of columns on its own, so the rows and the labels of one frame get separate copies of
its steps. After a shuffle, as in `merge` or `sort_values`, each copy has its rows in another order. Here, selections
share those steps, and the order is the same in every computation. An array that Dask has already made of a frame has
only tasks left, so its shuffles can be put in order, but not shared.
"""

# ruff: noqa: SLF001 - Dask has no public names for these attributes
from __future__ import annotations

import math
import operator
import sys
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from typing import Any

from coterie._base.borrowed.dask import task_spec

#: The class of a reduction's result.
SCALAR = "dask.dataframe.dask_expr._collection.Scalar"

# Dask names the tasks of a step after its class. These steps give an order that depends on the number of partitions.
_SHUFFLES = frozenset(
    {"broadcastjoin", "diskshuffle", "hashjoinp2p", "p2pshuffle", "simpleshuffle", "taskshuffle"}
)


def to_array(frame: Any) -> Any:
    """Return a Dask array with a chunk of unknown length for each partition of a data frame or a series."""
    import dask.array
    from dask.dataframe.methods import values

    specs = task_spec()
    plan = _plan(frame)
    meta = values(frame._meta)
    name = f"values-{plan._name}"
    # `loc` makes aliases that do not know their own keys, and the optimizer of Dask's arrays would lose them.
    graph = {
        key: specs.Alias(key, task.target) if isinstance(task, specs.Alias) else task
        for key, task in plan.__dask_graph__().items()
    }
    for number, partition in enumerate(plan.__dask_keys__()):
        key = (name, number) if meta.ndim == 1 else (name, number, 0)
        graph[key] = specs.Task(key, values, specs.TaskRef(partition))
    chunks = ((math.nan,) * plan.npartitions, *((width,) for width in meta.shape[1:]))
    return dask.array.Array(graph, name, chunks, meta=meta)


def to_pandas(frame: Any) -> Any:
    """Compute a data frame or a series, with its rows in the order of `to_array`."""
    import dask.base
    from dask.dataframe.dispatch import concat

    plan = _plan(frame)
    get = dask.base.get_scheduler(collections=[frame])
    partitions = get(plan.__dask_graph__(), plan.__dask_keys__())
    return concat(list(partitions))


def register_array_class(kind: type, meta_of: Callable[[Any], object]) -> None:
    """Tell `dask.dataframe`, if it is loaded, what the chunks of an array class are. Its dispatch ignores `__class__`."""
    dispatch = getattr(sys.modules.get("dask.dataframe.dispatch"), "meta_lib_from_array", None)
    if dispatch is not None:
        dispatch.register(kind, lambda array: dispatch(meta_of(array)))


def with_ordered_shuffles(array: Any) -> Any:
    """Return a copy of a Dask array whose disk shuffles write their partitions in order, not as they become ready."""
    import dask.highlevelgraph as graphs

    changed = {}
    for name, layer in _frame_layers(array):
        writes = [key for key in layer if _name(key).startswith("shuffle-partition-")]
        previous = {key: (key[0], key[1] - 1) for key in writes if key[1]}
        # The list makes each task depend on the previous one.
        ordered = {key: (operator.getitem, [layer[key], before], 0) for key, before in previous.items()}
        if ordered:
            changed[name] = {**layer, **ordered}
    array = array.copy()
    if changed:
        array.dask = graphs.HighLevelGraph({**array.dask.layers, **changed}, array.dask.dependencies)
    return array


def shuffles_of(array: Any) -> frozenset[tuple[str, int]]:
    """Return the method and the number of partitions of each shuffle of a data frame in a Dask array's graph."""
    keys = {key for _, layer in _frame_layers(array) for key in layer}
    steps = ((name.partition("-")[0], count) for name, count in Counter(map(_name, keys)).items())
    return frozenset(step for step in steps if step[0] in _SHUFFLES)


def _frame_layers(array: Any) -> Iterator[tuple[str, Any]]:
    """Yield the layers of an array's graph that may come from a data frame, with their names."""
    if sys.modules.get("dask.dataframe") is not None:
        import dask.highlevelgraph

        kind = dask.highlevelgraph.MaterializedLayer
        layers = getattr(array.dask, "layers", {})
        yield from ((name, layer) for name, layer in layers.items() if isinstance(layer, kind))


def _name(key: Hashable) -> str:
    return str(key[0] if isinstance(key, tuple) else key)


def _plan(frame: Any) -> Any:
    """Return the expression whose tasks compute a frame. Its steps are not fused, which would copy shared ones."""
    import dask
    import dask.dataframe.dask_expr._shuffle as shuffles

    # The other methods leave rows in the order in which they happen to arrive.
    with dask.config.set({"dataframe.shuffle.method": "tasks"}):
        plan = _with_task_shuffles(frame.expr).lower_completely()
        if any(isinstance(step, shuffles.SimpleShuffle) for step in plan.walk()):
            return plan
        # This drops unneeded columns early. Before a shuffle, it could change the partitions and so the order.
        return frame.expr.simplify().lower_completely()


def _with_task_shuffles(expression: Any) -> Any:
    """Replace the shuffle methods that steps name themselves."""
    for step in expression.walk():
        for name, value in zip(step._parameters, step.operands, strict=False):
            if name in ("method", "shuffle_method") and value in ("disk", "p2p"):
                replaced = step.substitute_parameters({name: "tasks"})
                return _with_task_shuffles(expression.substitute(step, replaced))
    return expression
