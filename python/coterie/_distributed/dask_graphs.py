"""Dask's task graphs as inputs: one graph for a whole computation, divided where results are shared."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Hashable, Iterable, Mapping
from typing import Any

from coterie._base.borrowed import dask as borrowed_dask


def keys_of(collection: Any) -> list[Hashable]:
    """Return the keys of the tasks that give the chunks or partitions of a Dask collection, in C order."""
    import dask.core

    return list(dask.core.flatten(collection.__dask_keys__()))


def tasks_of(collections: Iterable[Any]) -> dict[Hashable, Any]:
    """Return the tasks of several collections. They are not optimized, which would copy a shared task into its users."""
    layers: dict[Hashable, Mapping[Hashable, object]] = {}
    for collection in collections:
        graph = collection.__dask_graph__()
        layers |= {id(layer): layer for layer in getattr(graph, "layers", {None: graph}).values()}
    merged = {key: task for layer in layers.values() for key, task in layer.items()}
    return borrowed_dask.as_tasks(merged)


class Group:
    """Tasks that run together, because only the last one has a result that others need.

    Calling it with the results of the groups in `inputs` returns that result.
    """

    def __init__(self, key: Hashable) -> None:
        self.key = key
        self.tasks: dict[Hashable, Any] = {}
        self.inputs: list[Hashable] = []

    def __call__(self, *values: object) -> object:
        results = dict(zip(self.inputs, values, strict=True))
        uses = Counter(key for task in self.tasks.values() for key in task.dependencies)
        for key, task in reversed(self.tasks.items()):
            results[key] = task(results)
            for used in task.dependencies:
                uses[used] -= 1
                if not uses[used]:
                    del results[used]
        return results[self.key]


def groups(tasks: Mapping[Hashable, Any], keys: Iterable[Hashable]) -> list[Group]:
    """Divide the tasks that some keys need into groups, so that each task runs once. A group follows its inputs."""
    # For each task, the key of its group. A task that is wanted, or that several groups need, has its own group.
    owners = {key: key for key in keys}
    order = in_order(tasks, list(owners))
    made: dict[Hashable, Group] = {}
    for key in reversed(order):
        owner = owners[key]
        if owner == key:
            made[key] = Group(key)
        made[owner].tasks[key] = tasks[key]
        for needed in tasks[key].dependencies:
            if owners.setdefault(needed, owner) != owner:
                owners[needed] = needed
    for group in made.values():
        needs = (key for task in group.tasks.values() for key in task.dependencies)
        group.inputs = list(dict.fromkeys(key for key in needs if key not in group.tasks))
    return list(reversed(made.values()))


def in_order(
    tasks: Mapping[Hashable, Any], keys: list[Hashable], finished: Container[Hashable] = ()
) -> list[Hashable]:
    """Return the unfinished tasks that some keys need, depth first, each after its inputs."""
    order = []
    seen = set()
    waiting = [(key, False) for key in reversed(keys)]
    while waiting:
        key, has_inputs = waiting.pop()
        if has_inputs:
            order.append(key)
        elif key not in seen and key not in finished:
            seen.add(key)
            waiting.append((key, True))
            waiting += [(needed, False) for needed in tasks[key].dependencies]
    return order
