"""Joining the arrays that share work in one request to Dask, such as ``dask.compute(x, y)``."""

from __future__ import annotations

import collections
import functools
import math
import uuid
from collections.abc import Hashable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from coterie._distributed import layers
from coterie._distributed.dask_requests import Needs
from coterie.array._core import spilling
from coterie.array._core.base import is_unresolved
from coterie.array._core.calls import node
from coterie.array._core.misfits import results_of_functions
from coterie.array._core.unresolved import steps_of
from coterie.array._dask import tasks as dask_tasks
from coterie.array._dask.shared import SharedWork, Survey, functions_of
from coterie.array._dask.tasks import ArrayLayer, ResultsTask, WholeTask
from coterie.array._runtime import foreign

if TYPE_CHECKING:
    from coterie._distributed.graph import Task

#: Arrays that Dask's own tasks process further are computed whole only up to this many bytes. Larger ones must stream.
WHOLE_MAX = 128 << 20


def join(members: Mapping[str, ArrayLayer], needs: Needs) -> Iterator[tuple[list[str], layers.Layer]]:
    """Yield a joint layer for each group of layers that share work."""
    work = {
        name: {name, *_work_of(layer, is_result=needs.are_results(layer.own_keys()))}
        for name, layer in members.items()
    }
    for names in _groups(work):
        first = members[names[0]]
        may_misfit = needs.are_results(first.own_keys()) and _comes_from_function(first)
        if (
            len(names) > 1
            or may_misfit
            or first.splits_blocks
            or any(map(foreign.has_dask_input, first.arrays))
        ):
            joint = _JointTasks({name: members[name] for name in names}, needs)
            yield [*names, *joint.inputs_in_request], joint


def _comes_from_function(layer: ArrayLayer) -> bool:
    is_plain = isinstance(layer, dask_tasks.ChunkTasks) and not is_unresolved(list(layer.arrays))
    return is_plain and bool(results_of_functions(list(map(node, layer.arrays))))


def _bytes_of(members: Iterable[ArrayLayer]) -> float:
    """Return the size of the arrays whose lengths are known. The others are computed whole in any case."""
    sizes = (array.nbytes for member in members for array in member.arrays)
    return sum(size for size in sizes if not math.isnan(size))


def _work_of(layer: ArrayLayer, *, is_result: bool) -> set[Hashable]:
    """Return names for the work of a layer that others should not repeat. A file may be read twice, if that lets it stream."""
    survey = Survey()
    survey.add_arrays(layer.arrays)
    work: set[Hashable] = {*survey.readers, *survey.layers}
    if is_result:
        work.update(step for array in layer.arrays for step in steps_of(array))
        work.update(function for function in functions_of(layer.arrays) if function.reader is not None)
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

    def __init__(self, members: Mapping[str, ArrayLayer], needs: Needs) -> None:
        self.name = f"coterie-arrays-{uuid.uuid4()}"
        self._members = members
        self._needs = needs
        self._arrays = [array for member in members.values() for array in member.arrays]
        self._inputs = Survey()
        self._inputs.add_arrays(self._arrays)
        #: The layers of Dask that the request needs both directly and through the arrays. This layer replaces them.
        self.inputs_in_request = needs.layers_among(self._inputs.layers.keys() - members.keys())

    def local(self) -> dict[Hashable, object]:
        is_on_client = all(map(dask_tasks.is_with_default_client, self._arrays))
        if is_on_client and self._planned is not None:
            from coterie._distributed import dask as dask_engine

            tasks = self._inputs.tasks_of_dask() | dask_engine.standalone(self._planned)
            return dask_tasks.futures_in(self._arrays) | tasks
        own = self._whole() if self._is_whole else self._separate()
        return own if self._shared is None else self._shared.in_tasks(own, self._entries)

    def _separate(self) -> dict[Hashable, object]:
        return {key: task for member in self._members.values() for key, task in member.items()}

    def _whole(self) -> dict[Hashable, object]:
        are_results = all(self._needs.are_results(one.own_keys()) for one in self._members.values())
        tasks: dict[Hashable, object] = {
            self.name: ((ResultsTask if are_results else WholeTask)(self._arrays),)
        }
        first = 0
        for member in self._members.values():
            tasks |= member.from_wholes(self.name, first)
            first += len(member.arrays)
        return tasks

    def remote(self) -> Mapping[Hashable, Task] | str:
        tasks = self._planned
        return (
            "Dask's client cannot send these arrays to its workers, so this process computes them"
            if tasks is None
            else tasks
        )

    def sent(self) -> dict[Hashable, object]:
        if self._planned is not None:
            return self._inputs.tasks_of_dask() | super().sent()
        # Without a plan, arrays that share a function stay together. Otherwise each finds its own way to the workers.
        if self._shared_work(is_whole=False) is not None and not dask_tasks.is_held_by_dask(self._arrays):
            return super().sent()
        inputs = self._inputs.tasks_of_dask() if self.inputs_in_request else {}
        return inputs | {
            key: task for member in self._members.values() for key, task in member.sent().items()
        }

    @functools.cached_property
    def _planned(self) -> Mapping[Hashable, Task] | None:
        members = {**self._inputs.members, **self._members}.values()
        local = [array for member in members if not member.may_write for array in member.arrays]
        may_write = not any(function.stays_here for function in functions_of(local))
        arrays = [array for member in members for array in member.arrays]
        tasks = dask_tasks.plan(arrays, may_write=may_write, has_inputs=bool(self._inputs.layers))
        if tasks is None:
            return None
        return {key: task for member in members for key, task in member.from_planned(tasks).items()}

    @functools.cached_property
    def _is_whole(self) -> bool:
        """Whether one task computes all arrays here. It may not do work or take memory that the request does not need."""
        if dask_tasks.persisted_inputs(self._arrays):
            return False
        inner = [one for one in self._members.values() if not self._needs.are_results(one.own_keys())]
        return _bytes_of(inner) <= WHOLE_MAX and all(self._needs.are_needed(one.own_keys()) for one in inner)

    @functools.cached_property
    def _entries(self) -> set[str]:
        """The replaced layers of Dask whose results the rest of the request reads."""
        return self._needs.used_outside(self.inputs_in_request) if self.inputs_in_request else set()

    @functools.cached_property
    def _shared(self) -> SharedWork | None:
        return self._shared_work(is_whole=self._is_whole)

    def _shared_work(self, *, is_whole: bool) -> SharedWork | None:
        survey = Survey()
        if is_whole:
            survey.add_arrays(self._arrays)
        else:
            for member in self._members.values():
                survey.add_member(member)
        survey.add_reader(self._entries)
        return survey.shared_work(spilling.ROOM)
