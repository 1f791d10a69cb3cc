"""The engine's expressions as lists of operations, for code that inspects, divides or pickles them.

Each operation refers to its inputs by their slots: their positions in the list. Its method `build` takes the
expressions that were built for the earlier slots, and returns the expression for this operation.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Self, get_args

import numpy as np

from coterie._coterie import ArrayBlock, ArrayNode, array_steps
from coterie.array._core.default_engines import DefaultEngine
from coterie.array._core.types import NDArray, Span, ViewAxis
from coterie.exceptions import InternalError

if TYPE_CHECKING:
    from coterie.array._core.misfits import Unchecked
    from coterie.array._sources.readers import Reader

#: The index of a block along each axis.
Block = tuple[int, ...]
#: The start and the end of a block along each axis.
Region = tuple[tuple[int, int], ...]
#: A `Span` without the int form: either None for the whole axis, or explicit ranges.
BlockSpan = tuple[int, Sequence[tuple[int, int]]] | None
#: Like `ViewAxis`, but the indices may be a list, which is how the engine returns them.
ListedAxis = ViewAxis | tuple[int, list[int]]
# The expressions that have been built so far, indexed by slot.
_Nodes = Sequence[ArrayNode] | Mapping[int, ArrayNode]


class Ranks(NamedTuple):
    """A statistic that is computed from the elements at certain ranks in sorted order."""

    #: Takes the number of elements that are not nan, and returns the ranks.
    wanted: Callable[[int], list[int]]
    #: Takes the number of non-NaN elements and the elements at the wanted ranks, and returns the statistic.
    result: Callable[[int, Any], object]


class BlockFunction:
    """A Python function that the engine calls for blocks, with the facts that planners need about it."""

    #: Whether only this process can call it, for example because it writes to an open file.
    stays_here = False
    #: Whether it starts a computation of its own, which a worker of a cluster cannot do.
    is_nested = False
    #: Whether it returns a view of its only input, for any region. The engine then views memory in a single call.
    is_view = False
    #: Whether it computes any region from the same region of its first input, extended at the end of some axes.
    has_halo = False
    #: The rank statistic that the function computes from its input. A cluster can split such a call into tasks.
    ranks: Ranks | None = None
    #: Whether it is the last step of `ranks.in_two_passes`.
    has_passes = False
    #: The reader that the function calls, if it reads from a file or another object.
    reader: Reader | None = None
    #: Whether the blocks come straight from a user's function.
    is_users = False
    #: The user's function, if its blocks may have any shape when they go straight into a result.
    unchecked: Unchecked | None = None
    #: The delayed objects among the function's arguments, as `_dask.graphs.Argument`.
    delayed: Sequence[Any] = ()
    #: The default cluster for computing the function's result.
    default_engine: DefaultEngine | None = None
    #: Set only if the function reads from an object store or a web server. The engine tests whether this attribute
    #: exists, and then uses more threads.
    is_remote: bool

    def __init__(self, call: Callable[[Block, Region, Sequence[ArrayBlock | NDArray]], NDArray]) -> None:
        self.call = call

    def __call__(self, block: Block, region: Region, blocks: list[ArrayBlock]) -> NDArray | ArrayNode:
        return self.call(block, region, blocks)


class TrackedFunction(BlockFunction):
    """A kind of function whose instances are known, so that programs without any need not search their expressions."""

    #: The instances. Each kind has its own set.
    alive: ClassVar[weakref.WeakSet[BlockFunction]]

    def __new__(cls, *_: object) -> Self:  # unlike `__init__`, this also runs for copies and pickles
        function = super().__new__(cls)
        cls.alive.add(function)
        return function


class Opaque(TrackedFunction):
    """A function that runs a user's code, which may return another block each time."""

    alive: ClassVar[weakref.WeakSet[BlockFunction]] = weakref.WeakSet()


class Memory(NamedTuple):
    """Elements in memory."""

    elements: ArrayBlock | NDArray

    def build(self, _: _Nodes) -> ArrayNode:
        return ArrayNode.memory(self.elements)


class Count(NamedTuple):
    """The index of each element in C order."""

    shape: list[int]

    def build(self, _: _Nodes) -> ArrayNode:
        return ArrayNode.count(self.shape)


class Drawn(NamedTuple):
    """Random numbers."""

    shape: list[int]
    law: str
    bound: int
    state: tuple[int, int]

    def build(self, _: _Nodes) -> ArrayNode:
        return ArrayNode.drawn(*self)


class Map(NamedTuple):
    """An elementwise loop of the engine."""

    name: str
    inputs: list[int]
    shape: list[int]
    dtype: str

    def build(self, nodes: _Nodes) -> ArrayNode:
        operands = [nodes[slot] for slot in self.inputs]
        if self.name == "cast":
            return supported(operands[0].cast(self.dtype))
        if self.name == "where":
            mask, yes, no = operands
            return supported(ArrayNode.select(mask, yes, no, self.shape))
        return supported(ArrayNode.map(self.name, operands, self.shape))


class View(NamedTuple):
    """A selection, transposition or broadcast. `axes` has an entry for each axis of the source."""

    source: int
    shape: list[int]
    axes: Sequence[ListedAxis]

    def build(self, nodes: _Nodes) -> ArrayNode:
        return nodes[self.source].view(self.shape, list(map(with_index_array, self.axes)))


class Reshape(NamedTuple):
    """The same elements in another shape."""

    source: int
    shape: list[int]

    def build(self, nodes: _Nodes) -> ArrayNode:
        return nodes[self.source].reshape(self.shape)


class Assemble(NamedTuple):
    """An array made of parts, each with its origin and its slot. Later parts cover earlier ones."""

    parts: list[tuple[list[int], int]]
    shape: list[int]

    def build(self, nodes: _Nodes) -> ArrayNode:
        return ArrayNode.assemble([(origin, nodes[slot]) for origin, slot in self.parts], self.shape)


class Fold(NamedTuple):
    """A reduction. `reduced` has a flag for each axis of the source."""

    source: int
    name: str
    reduced: list[bool]

    def build(self, nodes: _Nodes) -> ArrayNode:
        return supported(nodes[self.source].fold(self.name, self.reduced))


class Scan(NamedTuple):
    """A cumulative sum or product."""

    source: int
    name: str
    axis: int

    def build(self, nodes: _Nodes) -> ArrayNode:
        return supported(nodes[self.source].scan(self.name, self.axis))


class Call(NamedTuple):
    """A Python function on blocks. Each input has a slot, and a span for each of its axes."""

    function: BlockFunction
    name: str
    inputs: list[tuple[int, list[Span]]]
    shape: list[int]
    dtype: str
    #: The bounds of the blocks along each axis.
    cuts: list[list[int]]
    #: Whether the engine may choose its own block boundaries. True for elementwise functions and reads from a source.
    is_elastic: bool
    #: Whether the function neither changes nor keeps its inputs.
    borrows: bool

    def build(self, nodes: _Nodes) -> ArrayNode:
        function, name, inputs, shape, dtype, cuts, is_elastic, borrows = self
        given = [(nodes[slot], spans) for slot, spans in inputs]
        return ArrayNode.call(function, name, given, shape, dtype, cuts, is_elastic, borrows)


Operation = Memory | Count | Drawn | Map | View | Reshape | Assemble | Fold | Scan | Call

# The class for each name that `array_steps` returns.
_OPERATIONS: dict[str, Callable[..., Operation]] = {
    kind.__name__.lower(): kind for kind in get_args(Operation)
}


def flattened(nodes: Sequence[ArrayNode]) -> tuple[list[Operation], list[int]]:
    """Return the operations of expressions, each after its inputs, and the slot of each expression."""
    steps, results = array_steps(nodes)
    return [_OPERATIONS[name](*fields) for name, fields in steps], results


def with_replaced(
    operations: Sequence[Operation], results: Sequence[int], others: Mapping[int, Operation]
) -> list[ArrayNode]:
    """Undo `flattened`, with other operations in some slots."""
    built: list[ArrayNode] = []
    for slot, operation in enumerate(operations):
        built.append(others.get(slot, operation).build(built))
    return [built[slot] for slot in results]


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
        case Map():
            return operation.inputs
        case Memory() | Count() | Drawn():
            return []
        case Call():
            return [slot for slot, _ in operation.inputs]
        case Assemble():
            return [slot for _, slot in operation.parts]
        case _:
            return [operation.source]


def shape_of(operation: Operation, inputs: Sequence[list[int]]) -> list[int]:
    """Return the shape of an operation's result, given the shapes of its inputs."""
    match operation:
        case Memory():
            return list(np.asarray(operation.elements).shape)
        case Fold():
            axes = zip(inputs[0], operation.reduced, strict=True)
            return [length for length, is_reduced in axes if not is_reduced]
        case Scan():
            return inputs[0]
        case _:
            return operation.shape


def supported(node: ArrayNode | None) -> ArrayNode:
    """Return an expression for which the engine is known to have a loop."""
    if node is None:
        raise InternalError("the engine has no loop for an operation of its own")
    return node


def with_index_array(axis: ListedAxis) -> ViewAxis:
    """Return a view's axis with its indices, if it has any, converted to the aligned array that the engine needs."""
    if isinstance(axis, int) or len(axis) == 3:
        return axis
    along, indices = axis
    return along, np.require(indices, np.int64, "A")
