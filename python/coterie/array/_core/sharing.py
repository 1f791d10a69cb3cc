"""Calling a user's function once, although several runs of the engine need its blocks.

`x[x > 0]` takes two runs: one for the mask and one for the elements. A function may return other blocks when it is
called again, and the mask would then not match the elements. So what the runs share is computed first, and kept.
"""

from __future__ import annotations

import collections
import math
from collections.abc import Callable, Collection, Hashable, Sequence

from coterie._coterie import ArrayNode
from coterie.array._core import adapters
from coterie.array._core.base import Array, from_node, is_unresolved
from coterie.array._core.calls import node
from coterie.array._core.expressions import (
    Call,
    Opaque,
    Operation,
    flattened,
    functions_in,
    inputs_of,
    operations_of,
    shape_of,
)
from coterie.array._core.unresolved import AwaitsBlocks, resolved_inputs, steps_of

# Computes arrays together, and returns arrays that read the results.
_Keep = Callable[[list[Array]], list[Array]]


def replacements(runs: Sequence[Sequence[Array]], keep: _Keep) -> list[tuple[Array, Array]]:
    """Keep what the runs share, and return each of their arrays with one that reads the kept results instead."""
    if not Opaque.alive:
        return []
    runs = [[array for array in run if not is_unresolved(array)] for run in runs]
    if sum(map(bool, runs)) < 2:
        return []
    graph = _Graph(runs)
    slots = graph.slots_to_keep()
    if not slots:
        return []
    nodes = graph.built({})
    arrays = [from_node(nodes[slot], graph.one_chunk(slot), nodes[slot].kind) for slot in slots]
    nodes = graph.built(dict(zip(slots, map(node, keep(arrays)), strict=True)))
    results = zip(graph.arrays, graph.results, strict=True)
    return [(array, from_node(nodes[slot], array.chunks, array.dtype)) for array, slot in results]


def may_vary(array: Array) -> bool:
    """Whether an array depends on a user's function or on Dask's tasks, which may give other elements each time."""
    if any(isinstance(step, (AwaitsBlocks, adapters.DaskInput)) for step in steps_of(array)):
        return True
    functions = functions_in(operations_of(*map(node, resolved_inputs(array))))
    return any(isinstance(function, Opaque) for function in functions)


class _Graph:
    """The operations of all runs."""

    def __init__(self, runs: Sequence[Sequence[Array]]) -> None:
        self.arrays = [array for run in runs for array in run]
        self._operations, self.results = flattened(list(map(node, self.arrays)))
        # The run of each array. Run 0 is the one that computes what is kept.
        self._runs = [number for number, run in enumerate(runs, 1) for _ in run]
        self._origins = [_origins(slot, one) for slot, one in enumerate(self._operations)]
        self._shapes: list[list[int]] = []
        for one in self._operations:
            self._shapes.append(shape_of(one, [self._shapes[slot] for slot in inputs_of(one)]))

    def one_chunk(self, slot: int) -> list[tuple[int]]:
        """Return the chunks that leave an operation's result undivided."""
        return [(length,) for length in self._shapes[slot]]

    def built(self, kept: dict[int, ArrayNode]) -> list[ArrayNode]:
        """Return the expression for each slot, with other expressions in the slots of `kept`."""
        nodes: list[ArrayNode] = []
        for slot, operation in enumerate(self._operations):
            nodes.append(kept[slot] if slot in kept else operation.build(nodes))
        return nodes

    def slots_to_keep(self) -> list[int]:
        """Return the operations to compute first, so that only one run calls each opaque function."""
        shared: set[int] = set()
        kept: set[int] = set()
        # The run that computes what is kept may share further functions with the other runs.
        while more := self._shared(kept) - shared:
            shared |= more
            kept = self._covering(shared)
        return sorted(kept)

    def _shared(self, kept: Collection[int]) -> set[int]:
        """Return the calls that would repeat some work of another run."""
        needed_by = [0] * len(self._operations)  # a bit for each run
        for slot, run in zip(self.results, self._runs, strict=True):
            needed_by[slot] |= 1 << run
        runs_of: dict[Hashable, int] = collections.defaultdict(int)
        for slot in reversed(range(len(needed_by))):
            if slot in kept:
                needed_by[slot] = 1
            for source in inputs_of(self._operations[slot]):
                needed_by[source] |= needed_by[slot]
            for origin in self._origins[slot]:
                runs_of[origin] |= needed_by[slot]
        repeated = {origin for origin, runs in runs_of.items() if runs.bit_count() > 1}
        return {slot for slot, origins in enumerate(self._origins) if not repeated.isdisjoint(origins)}

    def _covering(self, shared: set[int]) -> set[int]:
        """Return operations with few elements, one of which lies on each path from a shared call to a result."""
        # The number of elements to keep for each operation that depends on a shared call.
        costs: dict[int, int] = {}
        candidates = set()
        for slot, operation in enumerate(self._operations):
            sources = {one for one in inputs_of(operation) if one in costs}
            if slot not in shared and not sources:
                continue
            size = math.prod(self._shapes[slot])
            costs[slot] = sum(costs[one] for one in sources)
            is_cheaper = size < costs[slot] or (size == costs[slot] and len(sources) > 1)
            if slot in shared or is_cheaper:
                costs[slot] = size
                candidates.add(slot)
        reached = set(self.results)
        for slot in reversed(costs):
            if slot in reached and slot not in candidates:
                reached.update(inputs_of(self._operations[slot]))
        return reached & candidates


def _origins(slot: int, operation: Operation) -> list[Hashable]:
    """Return names for the work of an operation that must not be repeated."""
    if not isinstance(operation, Call) or not isinstance(operation.function, Opaque):
        return []
    function = operation.function
    return [slot, *adapters.dask().layers_of(function)] if adapters.is_needed_by(function) else [slot]
