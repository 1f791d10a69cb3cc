"""What runs on workers: a task's program rebuilds an expression for its piece, and the engine computes that."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from coterie._coterie import ArrayNode, array_compute
from coterie._engine.tasks import opened
from coterie.array._core import portable
from coterie.array._core.cluster.indices import Elements, Selection, listed, take

# The threads for reading from an object store, which mostly wait.
REMOTE_THREADS = 16
_JOIN: dict[str, np.ufunc] = {
    "sum": np.add,
    "product": np.multiply,
    "minimum": np.minimum,
    "maximum": np.maximum,
    "skip_minimum": np.fmin,
    "skip_maximum": np.fmax,
}


class Program:
    """The instructions of a task: each has the number of its step, the slot for its result, a name and arguments."""

    def __init__(self) -> None:
        self.instructions: list[tuple[float, int, str, tuple[Any, ...]]] = []
        self.results: list[int] = []


def run(program: Program, inputs: list[Any], finish: Callable[[list[Elements]], Any] | None) -> Any:
    """Compute the results of a program from the values of other tasks; return them, or what `finish` makes of them."""
    nodes: dict[Any, Any] = {"inputs": inputs}
    with contextlib.ExitStack() as files:
        with portable.closed_by(files):
            for _, slot, name, args in sorted(program.instructions, key=lambda instruction: instruction[0]):
                nodes[slot] = BUILD[name](nodes, *args)
        # The other CPUs have tasks of their own. Only reads from an object store get threads.
        threads = int("is_remote" in nodes)
        blocks = array_compute(
            [nodes[slot] for slot in program.results], threads, remote_threads=REMOTE_THREADS
        )
    arrays = list(map(np.asarray, blocks))
    return arrays if finish is None else finish(arrays)


def part(value: list[Elements], position: int, selection: Selection) -> list[Elements]:
    """Return a part of a task's result. It is a copy, so that the whole can be freed."""
    return [np.array(take(value[position], selection), order="C")]


def distinct(array: Elements) -> Elements:
    """Return an array without the elements that it only repeats, as one that is broadcast does."""
    return array[(*(slice(None) if stride else slice(1) for stride in array.strides), ...)]


def total(name: str, axis: int, _block: Any, _region: Any, blocks: list[Any]) -> Elements:
    """Return the sum or the product of a block along an axis."""
    with np.errstate(all="ignore"):
        return np.asarray(_JOIN[name].reduce(np.asarray(blocks[0]), axis, keepdims=True))


def _memory(array: Any) -> ArrayNode:
    # The engine's loops need aligned elements, which a received buffer may not have.
    return ArrayNode.memory(np.require(array, requirements="A"))


def _mapped(nodes: Any, name: str, inputs: list[int], shape: list[int], dtype: str) -> Any:
    operands = [nodes[slot] for slot in inputs]
    if name == "cast":
        return operands[0].cast(dtype)
    if name == "where":
        mask, yes, no = operands
        return ArrayNode.select(mask, yes, no, shape)
    return ArrayNode.map(name, operands, shape)


def _viewed(nodes: Any, slot: int, shape: list[int], axes: list[Any]) -> Any:
    known = [
        (axis[0], np.require(axis[1], np.int64, "A")) if isinstance(axis, tuple) and len(axis) == 2 else axis
        for axis in axes
    ]
    return nodes[slot].view(shape, known)


def _gathered(nodes: Any, parts: list[tuple[list[int], int, int, Selection]], shape: list[int]) -> ArrayNode:
    pieces = [
        (origin, _memory(take(nodes["inputs"][number][position], selection)))
        for origin, number, position, selection in parts
    ]
    return pieces[0][1] if len(pieces) == 1 else ArrayNode.assemble(pieces, shape)


def _unpickled(nodes: Any, pickled: Any) -> Any:
    """Return a call's function, name and cuts, which stand in the program or are among the task's inputs."""
    return opened(nodes["inputs"][pickled] if isinstance(pickled, int) else pickled)


def _source(nodes: Any, pickled: Any, shape: list[int], dtype: str) -> ArrayNode:
    function, name, cuts = _unpickled(nodes, pickled)
    if hasattr(function, "is_remote"):
        nodes["is_remote"] = True
    return ArrayNode.call(function, name, [], shape, dtype, cuts, elastic=True, borrows=True)


def _elementwise(nodes: Any, pickled: Any, slots: list[int], shape: list[int], dtype: str) -> ArrayNode:
    function, name, _ = _unpickled(nodes, pickled)
    inputs = [(nodes[slot], list(range(len(shape)))) for slot in slots]
    cuts = [[0, length] for length in shape]
    return ArrayNode.call(function, name, inputs, shape, dtype, cuts, elastic=True, borrows=True)


def _blocks(
    nodes: Any, pickled: Any, inputs: list[Any], numbers: Selection, dtype: str, borrows: bool
) -> ArrayNode:
    function, name, all_cuts = _unpickled(nodes, pickled)
    cuts = [
        [0, *np.cumsum([old[number + 1] - old[number] for number in chosen]).tolist()]
        for old, chosen in zip(all_cuts, numbers, strict=True)
    ]
    given = [(nodes[slot], spans) for slot, spans in inputs]
    some = _SomeBlocks(function, numbers, all_cuts)
    return ArrayNode.call(some, name, given, [one[-1] for one in cuts], dtype, cuts, borrows=borrows)


class _SomeBlocks:
    """Calls a function for some blocks of its array, with their numbers and regions in the whole array."""

    def __init__(self, function: Any, numbers: Selection, cuts: list[list[int]]) -> None:
        self._function, self._numbers, self._cuts = function, numbers, cuts
        if hasattr(function, "trace"):
            self.trace = lambda block, *shapes: function.trace(self._block(block), *shapes)

    def _block(self, block: tuple[int, ...]) -> tuple[int, ...]:
        return tuple(int(numbers[one]) for numbers, one in zip(self._numbers, block, strict=True))

    def __call__(self, block: tuple[int, ...], _region: Any, blocks: list[Any]) -> Any:
        block = self._block(block)
        region = tuple((cuts[one], cuts[one + 1]) for cuts, one in zip(self._cuts, block, strict=True))
        return self._function(block, region, blocks)


#: The constructor for each name of an instruction. The first ten also rebuild what `array_steps` returns.
BUILD: dict[str, Callable[..., Any]] = {
    "memory": lambda _, array: ArrayNode.memory(array),
    "count": lambda _, shape: ArrayNode.count(shape),
    "drawn": lambda _, *args: ArrayNode.drawn(*args),
    "map": _mapped,
    "view": _viewed,
    "reshape": lambda nodes, slot, shape: nodes[slot].reshape(shape),
    "assemble": lambda nodes, parts, shape: ArrayNode.assemble(
        [(origin, nodes[slot]) for origin, slot in parts], shape
    ),
    "fold": lambda nodes, slot, name, reduced: nodes[slot].fold(name, reduced),
    "scan": lambda nodes, slot, name, axis: nodes[slot].scan(name, axis),
    "call": lambda nodes, function, name, inputs, *args: ArrayNode.call(
        function, name, [(nodes[slot], spans) for slot, spans in inputs], *args
    ),
    "sent": lambda _, array, shape: _memory(array).broadcast(shape),
    "gathered": _gathered,
    "source": _source,
    "elementwise": _elementwise,
    "blocks": _blocks,
}


# Reductions across pieces. A piece's state is its own result, and what else is needed to merge it with others.


def state(
    name: str, arrays: list[Elements], selection: Selection, shape: list[int], reduced: list[bool]
) -> list[Elements]:
    """Return the state of a piece from the results of its reductions."""
    axes = [axis for axis in range(len(shape)) if reduced[axis]]
    if name == "deviations":
        return [*arrays, np.asarray(float(np.prod([len(selection[axis]) for axis in axes])))]
    if name.startswith("where"):
        # An index counts the reduced axes of the piece in C order, and has to count those of the array.
        inner = np.unravel_index(arrays[0].ravel(), [len(selection[axis]) for axis in axes])
        index: Any = 0
        for axis, one in zip(axes, inner, strict=True):
            index = index * shape[axis] + selection[axis][0] + listed(one)
        return [np.reshape(index, arrays[0].shape), arrays[1]]
    return arrays


def merge(name: str, values: list[list[Elements]], parts: Sequence[tuple[slice, Any]]) -> list[Elements]:
    """Merge states. Each is a slice of a value, with the arguments for `state` unless it was merged before."""
    states = (
        value[where] if piece is None else state(name, value[where], *piece)
        for value, (where, piece) in zip(values, parts, strict=True)
    )
    with np.errstate(all="ignore"):  # the engine's own loops do not warn either
        return list(map(np.asarray, functools.reduce(functools.partial(_merged, name), states)))


def _merged(name: str, one: list[Elements], other: list[Elements]) -> list[Elements]:
    if name.endswith("deviations"):
        # Chan, Golub, LeVeque: Updating formulae and a pairwise algorithm for computing sample variances (1979).
        (squares, total, count), (more_squares, more_total, more_count) = one, other
        weight = count / (count + more_count) * more_count
        apart = np.where(weight > 0, (total / count - more_total / more_count) ** 2 * weight, 0)
        return [squares + more_squares + apart, total + more_total, count + more_count]
    if name.startswith("where"):
        (index, value), (other_index, other_value) = one, other
        is_nan, other_is_nan = np.isnan(value), np.isnan(other_value)
        is_better = (other_value < value) if name == "where_minimum" else (other_value > value)
        # As in NumPy, nan is the extreme, and of equal elements the first counts.
        is_equal = (other_value == value) | (is_nan & other_is_nan)
        wins = is_better | (other_is_nan & ~is_nan) | (is_equal & (other_index < index))
        return [np.where(wins, other_index, index), np.where(wins, other_value, value)]
    return [_JOIN[name](one[0], other[0])]
