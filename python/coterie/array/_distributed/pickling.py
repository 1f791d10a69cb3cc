"""Pickles of lazy arrays, which hold the expression and not the elements."""

from __future__ import annotations

import operator
import pickle
from collections.abc import Callable

import numpy as np

from coterie._coterie import ArrayNode
from coterie._distributed.scope import is_future
from coterie.array._core import calls
from coterie.array._core.base import Array, new_array, state_of
from coterie.array._core.expressions import Call, Memory, flattened, last_operation
from coterie.array._core.memory import distinct
from coterie.array._core.unresolved import resolved_inputs
from coterie.array._core.validation import is_from
from coterie.array._distributed.programs import Program, Sent
from coterie.array._sources import portable
from coterie.array._sources.readers import Reader
from coterie.array._sources.stored import is_remote, is_shared_store, unwrapped


class _ResultOf:
    """Pickles as the result of a call, which is made when the pickle is loaded."""

    def __init__(self, function: Callable[..., object], *args: object) -> None:
        self._function = function
        self._args = args

    def __reduce__(self) -> tuple[object, ...]:
        return self._function, self._args


def expression(x: Array) -> bytes | None:
    """Return a pickle of an array's expression; None if its elements have to be pickled instead."""
    return _dumps(x, [x])


def expressions(arrays: list[Array]) -> bytes | None:
    """Like `expression`, for a list of arrays. They still share their operations when they are loaded."""
    return _dumps(_ResultOf(list, arrays), arrays)  # pickle would not show a plain list to `reduced`


def _dumps(whole: object, arrays: list[Array]) -> bytes | None:
    """Pickle an object that holds these arrays, or return None.

    The elements have to be pickled if only this process can compute the array, or if the array reads NumPy arrays that
    are much larger than itself.
    """
    if all(map(_is_computed, arrays)):
        return None  # pickle the elements instead, which later releases can load too
    size = sum(x.nbytes for x in arrays)
    room = max(1 << 20, 4 * size) if size >= 0 else np.inf  # the size may be nan
    # Pickle the inputs first and as one program, so that they still share their operations when they are loaded.
    inputs = [calls.node(one) for x in arrays for one in resolved_inputs(x)]
    positions: dict[int, int] = {}

    def reduced(thing: object) -> tuple[object, ...] | None:
        nonlocal room
        if thing is whole:  # the program is complete, so its results can be referred to
            positions.update({id(node): position for position, node in enumerate(inputs)})
        if id(thing) in positions:
            return operator.getitem, (loaded, positions[id(thing)])
        if isinstance(thing, Array):
            state = state_of(thing)
            return new_array, (state.node, thing.chunks, thing.dtype, state.unresolved)
        if isinstance(thing, ArrayNode):
            return _node, (_program(thing),)
        if isinstance(thing, np.ndarray) and (room := room - thing.nbytes) < 0:
            raise pickle.PicklingError
        if _is_lost_in_a_pickle(thing):
            raise pickle.PicklingError
        return None

    try:
        loaded = _ResultOf(_nodes, _program(*inputs))
        return portable.dumps(_ResultOf(operator.getitem, (loaded, whole), 1), reduced)
    except Exception:  # noqa: BLE001 - each object refuses in its own way
        return None


def _is_lost_in_a_pickle(thing: object) -> bool:
    """Whether another process could not read the data of an object's copy."""
    if is_future(thing):  # the copy has no client
        return True
    # A Zarr store that is neither a directory nor remote may be in memory, and its copy would give fill values.
    source = unwrapped(thing.source) if isinstance(thing, Reader) else None
    return is_from(source, "zarr") and not (is_shared_store(source) or is_remote(source))


def _is_computed(x: Array) -> bool:
    """Whether all elements of an array are in memory, without broadcasting."""
    node = state_of(x).node
    operation = last_operation(node) if node is not None and node.is_memory else None
    return isinstance(operation, Memory) and distinct(np.asarray(operation.elements)).size == x.size


def _program(*nodes: ArrayNode) -> Program:
    program = Program()
    operations, program.results = flattened(nodes)
    for slot, operation in enumerate(operations):
        if isinstance(operation, Call) and operation.function.stays_here:
            raise pickle.PicklingError
        array = np.asarray(operation.elements) if isinstance(operation, Memory) else None
        program.add(slot, slot, operation if array is None else Sent(distinct(array), list(array.shape)))
    return program


def _nodes(program: Program) -> list[ArrayNode]:
    return program.build()[0]


def _node(program: Program) -> ArrayNode:
    (node,) = _nodes(program)
    return node
