"""The code that runs on workers: a task's program rebuilds an expression for its piece, and the engine computes that."""

from __future__ import annotations

import contextlib
import functools
import operator
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, get_args

import numpy as np

from coterie._coterie import ArrayBlock, ArrayNode, array_compute
from coterie._distributed.cancellation import checkpoint
from coterie._distributed.tasks import Parcel, opened
from coterie.array._core.context import REMOTE_THREADS
from coterie.array._core.expressions import Block, BlockFunction, Call, Operation, Region
from coterie.array._core.types import NDArray, Span
from coterie.array._distributed.indices import Selection, take
from coterie.array._sources import portable

#: Turns the results of a program into the value of its task.
Finish = Callable[[list[NDArray]], object]

_JOIN: dict[str, np.ufunc] = {
    "sum": np.add,
    "product": np.multiply,
    "minimum": np.minimum,
    "maximum": np.maximum,
    "skip_minimum": np.fmin,
    "skip_maximum": np.fmax,
}


class Sent(NamedTuple):
    """Elements that are embedded in the program, and are broadcast to a shape."""

    elements: NDArray
    shape: list[int]


class Gathered(NamedTuple):
    """An array made of the results of other tasks."""

    #: For each part: its origin in the result, the index of an input of the task, the position of an array in that
    #: input, and the elements to take from that array.
    parts: list[tuple[list[int], int, int, Selection]]
    shape: list[int]


class Elastic(NamedTuple):
    """A call of an elementwise function or, if it has no inputs, a read from a source."""

    #: A pickle of the call's function, name and cuts, or the index of the task input that holds that pickle.
    pickled: Parcel | int
    inputs: list[int]
    shape: list[int]
    dtype: str


class Blocks(NamedTuple):
    """A call of a function on the blocks whose indices are in `numbers`."""

    pickled: Parcel | int
    inputs: list[tuple[int, list[Span]]]
    numbers: Selection
    dtype: str
    borrows: bool


Instruction = Operation | Sent | Gathered | Elastic | Blocks
_INSTRUCTIONS: dict[str, Callable[..., Instruction]] = {kind.__name__: kind for kind in get_args(Instruction)}


class Program:
    """The instructions of a task, and the slots of its results."""

    def __init__(self) -> None:
        # Named tuples are slow to pickle, so each instruction is stored as its class name and its fields.
        self._instructions: list[tuple[float, int, str, tuple[object, ...]]] = []
        self.results: list[int] = []

    def add(self, order: float, slot: int, instruction: Instruction) -> None:
        """Add an instruction whose result goes to a slot. Instructions with equal `order` run in the order added."""
        self._instructions.append((order, slot, type(instruction).__name__, tuple(instruction)))

    def build(self, inputs: Sequence[Any] = ()) -> tuple[list[ArrayNode], bool]:
        """Return the expression of each result, and whether any of them reads from an object store."""
        nodes: dict[int, ArrayNode] = {}
        is_remote = False
        for _, slot, name, fields in sorted(self._instructions, key=operator.itemgetter(0)):
            match instruction := _INSTRUCTIONS[name](*fields):
                case Sent(elements, shape):
                    nodes[slot] = _memory(elements).broadcast(shape)
                case Gathered(parts, shape):
                    pieces = [(start, _memory(take(inputs[one][at], box))) for start, one, at, box in parts]
                    nodes[slot] = pieces[0][1] if len(pieces) == 1 else ArrayNode.assemble(pieces, shape)
                case Elastic(pickled) | Blocks(pickled):
                    function, label, cuts = opened(inputs[pickled] if isinstance(pickled, int) else pickled)
                    is_remote |= hasattr(function, "is_remote")
                    nodes[slot] = _call(instruction, function, label, cuts).build(nodes)
                case _:
                    nodes[slot] = instruction.build(nodes)
        return [nodes[slot] for slot in self.results], is_remote


def run(program: Program, inputs: list[object], finish: Finish | None) -> object:
    """Compute a program from the values of other tasks. Return its results, passed through `finish` if given."""
    with contextlib.ExitStack() as files:
        with portable.closed_by(files):
            nodes, is_remote = program.build(inputs)
        # Use a single thread, because other tasks occupy the other CPUs. Only reads from an object store get more.
        blocks = array_compute(nodes, int(is_remote), progress=checkpoint(), remote_threads=REMOTE_THREADS)
    arrays = list(map(np.asarray, blocks))
    return arrays if finish is None else finish(arrays)


def part(value: list[NDArray], position: int, selection: Selection) -> list[NDArray]:
    """Return a part of a task's result. It is a copy, so that the whole can be freed."""
    return [np.array(take(value[position], selection), order="C")]


def total(
    name: str, axis: int, _block: Block, _region: Region, blocks: Sequence[ArrayBlock | NDArray]
) -> NDArray:
    """Return the sum or the product of a block along an axis."""
    with np.errstate(all="ignore"):
        return np.asarray(_JOIN[name].reduce(np.asarray(blocks[0]), axis, keepdims=True))


def _memory(array: NDArray) -> ArrayNode:
    # The engine's loops need aligned elements, which a received buffer may not have.
    return ArrayNode.memory(np.require(array, requirements="A"))


def _call(instruction: Elastic | Blocks, function: BlockFunction, name: str, cuts: list[list[int]]) -> Call:
    """Return the call for a part of an array; `cuts` are the bounds of the whole array's blocks."""
    if isinstance(instruction, Elastic):
        _, slots, shape, dtype = instruction
        inputs = [(slot, list[Span](range(len(shape)))) for slot in slots]
        cuts = [[0, length] for length in shape] if slots else cuts
        return Call(function, name, inputs, shape, dtype, cuts, is_elastic=True, borrows=True)
    _, inputs, numbers, dtype, borrows = instruction
    own_cuts = [
        [0, *np.cumsum([old[number + 1] - old[number] for number in chosen]).tolist()]
        for old, chosen in zip(cuts, numbers, strict=True)
    ]
    some = _SomeBlocks(function, numbers, cuts)
    shape = [one[-1] for one in own_cuts]
    return Call(some, name, inputs, shape, dtype, own_cuts, is_elastic=False, borrows=borrows)


class _SomeBlocks(BlockFunction):
    """Calls a function on a subset of blocks, passing it their indices and regions in the whole array."""

    def __init__(self, function: BlockFunction, numbers: Selection, cuts: list[list[int]]) -> None:
        super().__init__(function.call)
        self._function = function
        self._numbers = numbers
        self._cuts = cuts
        self._check = checkpoint()
        if hasattr(function, "trace"):  # the engine tests whether this method exists
            self.trace = lambda block, *shapes: function.trace(self._block(block), *shapes)

    def _block(self, block: Block) -> Block:
        return tuple(int(numbers[one]) for numbers, one in zip(self._numbers, block, strict=True))

    def __call__(self, block: Block, _region: Region, blocks: list[ArrayBlock]) -> NDArray | ArrayNode:
        self._check()
        block = self._block(block)
        region = tuple((cuts[one], cuts[one + 1]) for cuts, one in zip(self._cuts, block, strict=True))
        return self._function(block, region, blocks)


# Reductions across pieces. A "state" is the reduction of one or more pieces, plus any other values that merging needs.

#: Locates one state in a task's result. The slice selects the state's arrays. The second item holds the other
#: arguments for `state()`. It is None if the arrays come from a merge, and so are already a state.
StateSlice = tuple[slice, tuple[Selection, list[int], list[bool]] | None]


def state(
    name: str, arrays: list[NDArray], selection: Selection, shape: list[int], reduced: list[bool]
) -> list[NDArray]:
    """Return the state of a piece from the results of its reductions."""
    axes = [axis for axis in range(len(shape)) if reduced[axis]]
    if name == "deviations":
        return [*arrays, np.asarray(float(np.prod([len(selection[axis]) for axis in axes])))]
    if name.startswith("where"):
        # The index is a flat position along the piece's reduced axes. Convert it to a position in the whole array.
        inner = np.unravel_index(arrays[0].ravel(), [len(selection[axis]) for axis in axes])
        outer = [selection[axis][0] + one for axis, one in zip(axes, inner, strict=True)]
        index = np.ravel_multi_index(outer, [shape[axis] for axis in axes])
        return [np.reshape(index, arrays[0].shape), arrays[1]]
    return arrays


def merge(name: str, values: list[list[NDArray]], parts: Sequence[StateSlice]) -> list[NDArray]:
    """Merge the states in the values of several tasks."""
    states = (
        value[where] if piece is None else state(name, value[where], *piece)
        for value, (where, piece) in zip(values, parts, strict=True)
    )
    with np.errstate(all="ignore"):  # the engine's own loops do not warn either
        return list(map(np.asarray, functools.reduce(functools.partial(_merged, name), states)))


def _merged(name: str, one: list[NDArray], other: list[NDArray]) -> list[NDArray]:
    if name.endswith("deviations"):
        # Chan, Golub, LeVeque: Updating formulae and a pairwise algorithm for computing sample variances (1979).
        (squares, total, count) = one
        (more_squares, more_total, more_count) = other
        weight = count / (count + more_count) * more_count
        apart = np.where(weight > 0, (total / count - more_total / more_count) ** 2 * weight, 0)
        return [squares + more_squares + apart, total + more_total, count + more_count]
    if name.startswith("where"):
        (index, value) = one
        (other_index, other_value) = other
        is_nan = np.isnan(value)
        other_is_nan = np.isnan(other_value)
        is_better = (other_value < value) if name == "where_minimum" else (other_value > value)
        # As in NumPy, NaN counts as both the minimum and the maximum, and the first of several equal elements wins.
        is_equal = (other_value == value) | (is_nan & other_is_nan)
        wins = is_better | (other_is_nan & ~is_nan) | (is_equal & (other_index < index))
        return [np.where(wins, other_index, index), np.where(wins, other_value, value)]
    return [_JOIN[name](one[0], other[0])]
