"""Joining the arrays that share work in one request to Dask, such as ``dask.compute(x, y)``."""

from __future__ import annotations

import collections
import functools
import math
import uuid
import warnings
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from coterie._distributed import layers
from coterie._distributed.dask_requests import Needs
from coterie.array._core.calls import node
from coterie.array._core.expressions import BlockFunction, Opaque, functions_in, operations_of
from coterie.array._core.nested import nested_in
from coterie.array._core.unresolved import AwaitsBlocks, resolved_inputs, steps_of
from coterie.array._dask import graphs as dask_graphs, tasks as dask_tasks
from coterie.array._dask.tasks import ArrayLayer, WholeTask

if TYPE_CHECKING:
    from coterie._distributed.graph import Task

#: Arrays that Dask's own tasks process further are computed whole only up to this many bytes. Larger ones must stream.
WHOLE_MAX = 128 << 20


def join(members: Mapping[str, ArrayLayer], needs: Needs) -> Iterator[tuple[list[str], layers.Layer]]:
    """Yield a joint layer for each group of layers that share work."""
    are_results = {name: needs.are_results(layer.own_keys()) for name, layer in members.items()}
    for names in _groups(
        {name: _work_of(layer, is_result=are_results[name]) for name, layer in members.items()}
    ):
        if len(names) > 1 or (are_results[names[0]] and members[names[0]].splits_blocks):
            yield names, _JointTasks([members[name] for name in names], needs)


def _functions_of(layer: ArrayLayer) -> list[BlockFunction]:
    arrays = [*layer.arrays, *(one.array for one in nested_in(layer.arrays))]
    nodes = [node(one) for array in arrays for one in resolved_inputs(array)]
    return functions_in(operations_of(*nodes))


def _bytes_of(members: Iterable[ArrayLayer]) -> float:
    """Return the size of the arrays whose lengths are known. The others are computed whole in any case."""
    sizes = (array.nbytes for member in members for array in member.arrays)
    return sum(size for size in sizes if not math.isnan(size))


def _work_of(layer: ArrayLayer, *, is_result: bool) -> set[Hashable]:
    """Return names for the work of a layer that others should not repeat. A file may be read twice, if that lets it stream."""
    steps = (step for array in layer.arrays for step in steps_of(array))
    # `AwaitsBlocks` calls a function on blocks that the engine cannot hold.
    work: set[Hashable] = {step for step in steps if is_result or isinstance(step, AwaitsBlocks)}
    for function in _functions_of(layer):
        if isinstance(function, Opaque):
            work.update([function, *dask_graphs.layers_of(function)])
        elif is_result and function.reader is not None:
            work.add(function)
    return work


def _groups(work: Mapping[str, Iterable[Hashable]]) -> list[list[str]]:
    """Return the groups of names that are connected by common work."""
    users = collections.defaultdict(list)
    for name, items in work.items():
        for item in items:
            users[item].append(name)
    groups = []
    seen = set()
    for first in work:
        group = [] if first in seen else [first]
        seen.add(first)
        for name in group:
            others = dict.fromkeys(
                one for item in work[name] for one in users.pop(item, ()) if one not in seen
            )
            seen.update(others)
            group += others
        groups.append(group)
    return list(filter(None, groups))


class _JointTasks(layers.Layer):
    """The tasks of several layers, which compute what they share only once."""

    def __init__(self, members: Sequence[ArrayLayer], needs: Needs) -> None:
        self.name = f"coterie-arrays-{uuid.uuid4()}"
        self._members = members
        self._needs = needs
        self._arrays = [array for member in members for array in member.arrays]

    def local(self) -> dict[Hashable, object]:
        if dask_tasks.persisted_inputs(self._arrays):
            tasks = self._planned if all(map(dask_tasks.is_with_default_client, self._arrays)) else None
            if tasks is not None:
                from coterie._distributed import dask as dask_engine

                standalone = dask_engine.standalone(tasks)
                return dask_tasks.futures_in(self._arrays) | dict(standalone)
        if not self._can_be_whole():
            self._warn_of_repeats()
            return {key: task for member in self._members for key, task in member.items()}
        joint: dict[Hashable, object] = {self.name: (WholeTask(self._arrays),)}
        first = 0
        for member in self._members:
            joint |= member.from_wholes(self.name, first)
            first += len(member.arrays)
        return joint

    def remote(self) -> Mapping[Hashable, Task] | str:
        tasks = self._planned
        return (
            "Dask's client cannot send these arrays to its workers, so this process computes them"
            if tasks is None
            else tasks
        )

    def sent(self) -> dict[Hashable, object]:
        # Without a plan, one worker gets all arrays.
        fits = _bytes_of(self._members) <= WHOLE_MAX
        if self._planned is not None or (fits and self._shares_function and self._can_be_whole()):
            return super().sent()
        # Let each layer find its own way to the workers.
        self._warn_of_repeats()
        return {key: task for member in self._members for key, task in member.sent().items()}

    @functools.cached_property
    def _planned(self) -> Mapping[Hashable, Task] | None:
        local = (member for member in self._members if not member.may_write)
        may_write = not any(function.stays_here for member in local for function in _functions_of(member))
        tasks = dask_tasks.plan(self._arrays, may_write=may_write)
        if tasks is None:
            return None
        return {key: task for member in self._members for key, task in member.from_planned(tasks).items()}

    def _can_be_whole(self) -> bool:
        """Whether one task may compute all arrays here, without work or memory that the request does not need."""
        if dask_tasks.persisted_inputs(self._arrays):
            return False
        inner = [member for member in self._members if not self._needs.are_results(member.own_keys())]
        return _bytes_of(inner) <= WHOLE_MAX and all(self._needs.are_needed(one.own_keys()) for one in inner)

    @functools.cached_property
    def _shares_function(self) -> bool:
        work = {str(at): _work_of(one, is_result=False) for at, one in enumerate(self._members)}
        return len(_groups(work)) < len(work)

    def _warn_of_repeats(self) -> None:
        if self._shares_function:
            warnings.warn(dask_graphs.REPEATED, RuntimeWarning, stacklevel=1)
