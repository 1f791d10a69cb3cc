"""The engine's expressions as lists of operations, for code that inspects, divides or pickles them.

Each operation refers to its inputs by their slots: their positions in the list.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple, get_args

import numpy as np

from coterie._coterie import ArrayBlock, ArrayNode, array_steps
from coterie.array._core.homes import Home
from coterie.array._core.sources import Reader
from coterie.array._core.types import NDArray
from coterie.exceptions import InternalError

#: The number of a block along each axis.
Block = tuple[int, ...]
#: The start and the end of a block along each axis.
Region = tuple[tuple[int, int], ...]
#: The part of an input's axis that each block of a call needs: all of it (None), or ``(axis, ranges)`` with a range
#: for each block along an axis of the result.
BlockSpan = tuple[int, Sequence[tuple[int, int]]] | None
#: The same, or an axis of the result: each block then needs its own range along that axis.
Span = BlockSpan | int
#: How a view reads an axis of its input: at one `index`, or along an axis of the view by ``(axis, start, step)``
#: or by ``(axis, indices)``.
ViewAxis = int | tuple[int, int, int] | tuple[int, Sequence[int] | NDArray]


class Ranks(NamedTuple):
    """A statistic that follows from the elements with some ranks."""

    #: Takes the number of elements that are not nan, and returns the ranks.
    wanted: Callable[[int], list[int]]
    #: Takes that number and the elements with those ranks, and returns the statistic.
    result: Callable[[int, Any], object]


@dataclass(eq=False)
class BlockFunction:
    """A Python function that the engine calls for blocks, with the facts that planners need about it."""

    call: Callable[[Block, Region, Sequence[ArrayBlock | NDArray]], NDArray | ArrayNode]
    _: KW_ONLY
    #: Whether only this process can call it, for example because it writes to an open file.
    stays_here: bool = False
    #: Whether it starts a computation of its own, which a worker of a cluster cannot do.
    is_nested: bool = False
    #: The statistic of its input that it returns. A cluster can divide such a call.
    ranks: Ranks | None = None
    #: Whether it is the last step of `ranks.in_two_passes`.
    has_passes: bool = False
    #: The reader of the file or other object that its elements come from.
    reader: Reader | None = None
    #: The Dask array that it computes as a whole.
    dask_array: object = None
    #: The cluster that its array belongs to.
    home: Home | None = None

    def __call__(self, block: Block, region: Region, blocks: list[ArrayBlock]) -> NDArray | ArrayNode:
        return self.call(block, region, blocks)


class RemoteRead(BlockFunction):
    """Reads from an object store or a web server, so the engine gives it more threads."""

    is_remote = True  # the engine tests only whether this attribute exists


class Memory(NamedTuple):
    """Elements in memory."""

    elements: ArrayBlock | NDArray


class Count(NamedTuple):
    """The index of each element in C order."""

    shape: list[int]


class Drawn(NamedTuple):
    """Random numbers."""

    shape: list[int]
    law: str
    bound: int
    state: tuple[int, int]


class Map(NamedTuple):
    """An elementwise loop of the engine."""

    name: str
    inputs: list[int]
    shape: list[int]
    dtype: str


class View(NamedTuple):
    """A selection, transposition or broadcast. `axes` has an entry for each axis of the source."""

    source: int
    shape: list[int]
    axes: Sequence[ViewAxis]


class Reshape(NamedTuple):
    """The same elements in another shape."""

    source: int
    shape: list[int]


class Assemble(NamedTuple):
    """An array made of parts, each with its origin and its slot. Later parts cover earlier ones."""

    parts: list[tuple[list[int], int]]
    shape: list[int]


class Fold(NamedTuple):
    """A reduction. `reduced` has a flag for each axis of the source."""

    source: int
    name: str
    reduced: list[bool]


class Scan(NamedTuple):
    """A cumulative sum or product."""

    source: int
    name: str
    axis: int


class Call(NamedTuple):
    """A Python function on blocks. Each input has a slot, and a span for each of its axes."""

    function: BlockFunction
    name: str
    inputs: list[tuple[int, list[Span]]]
    shape: list[int]
    dtype: str
    #: The bounds of the blocks along each axis.
    cuts: list[list[int]]
    #: Whether the engine may choose other blocks: the function is elementwise, or has no input and reads a source.
    is_elastic: bool
    #: Whether the function neither changes nor keeps its inputs.
    borrows: bool


Operation = Memory | Count | Drawn | Map | View | Reshape | Assemble | Fold | Scan | Call

# The class for each name that `array_steps` returns.
_OPERATIONS: dict[str, Callable[..., Operation]] = {
    kind.__name__.lower(): kind for kind in get_args(Operation)
}


def flattened(nodes: Sequence[ArrayNode]) -> tuple[list[Operation], list[int]]:
    """Return the operations of expressions, each after its inputs, and the slot of each expression."""
    steps, results = array_steps(nodes)
    return [_OPERATIONS[name](*fields) for name, fields in steps], results


def operations_of(*nodes: ArrayNode) -> list[Operation]:
    """Return the operations of expressions, each after its inputs."""
    return flattened(nodes)[0]


def last_operation(node: ArrayNode) -> Operation:
    """Return the operation that produces the result of an expression."""
    name, fields = array_steps([node])[0][-1]
    return _OPERATIONS[name](*fields)


def functions_in(operations: Sequence[Operation]) -> list[BlockFunction]:
    """Return the Python functions that operations call."""
    return [one.function for one in operations if isinstance(one, Call)]


def inputs_of(operation: Operation) -> list[int]:
    """Return the slots of an operation's inputs."""
    match operation:
        case Memory() | Count() | Drawn():
            return []
        case Map():
            return operation.inputs
        case Call():
            return [slot for slot, _ in operation.inputs]
        case Assemble():
            return [slot for _, slot in operation.parts]
        case _:
            return [operation.source]


def build(operation: Operation, nodes: Sequence[ArrayNode] | Mapping[int, ArrayNode]) -> ArrayNode:  # noqa: C901, PLR0912 - a case for each operation
    """Return the expression for an operation; `nodes` has the expression in each slot."""
    node: ArrayNode | None
    match operation:
        case Memory(elements):
            node = ArrayNode.memory(elements)
        case Count(shape):
            node = ArrayNode.count(shape)
        case Drawn(shape, law, bound, state):
            node = ArrayNode.drawn(shape, law, bound, state)
        case Map("cast", [source], _, dtype):
            node = nodes[source].cast(dtype)
        case Map("where", [mask, yes, no], shape):
            node = ArrayNode.select(nodes[mask], nodes[yes], nodes[no], shape)
        case Map(name, slots, shape):
            node = ArrayNode.map(name, [nodes[slot] for slot in slots], shape)
        case View(source, shape, axes):
            node = nodes[source].view(shape, list(map(with_index_array, axes)))
        case Reshape(source, shape):
            node = nodes[source].reshape(shape)
        case Assemble(parts, shape):
            node = ArrayNode.assemble([(origin, nodes[slot]) for origin, slot in parts], shape)
        case Fold(source, name, reduced):
            node = nodes[source].fold(name, reduced)
        case Scan(source, name, axis):
            node = nodes[source].scan(name, axis)
        case Call(function, name, inputs, shape, dtype, cuts, is_elastic, borrows):
            given = [(nodes[slot], spans) for slot, spans in inputs]
            node = ArrayNode.call(function, name, given, shape, dtype, cuts, is_elastic, borrows)
    if node is None:
        raise InternalError(f"the engine cannot rebuild an operation of its own: {operation}")
    return node


def with_index_array(axis: ViewAxis) -> ViewAxis:
    """Return the axis of a view with its indices, if it has any, as the aligned array that the engine takes."""
    match axis:
        case (along, indices):
            return along, np.require(indices, np.int64, "A")
        case _:
            return axis
