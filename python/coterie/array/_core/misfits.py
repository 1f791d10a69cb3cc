"""Blocks of a user's function that have another shape than was declared.

If they go straight into a result, nothing relies on their shape, so they are joined as in Dask. The engine gets zeros
in their place, and the blocks that fit take their usual way.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise, product
from typing import Any, ClassVar

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core import calls
from coterie.array._core.base import Array, from_node
from coterie.array._core.expressions import (
    Block,
    BlockFunction,
    Call,
    Region,
    flattened,
    inputs_of,
    with_replaced,
)
from coterie.array._core.types import Chunks, DType, NDArray
from coterie.array._core.validation import REMEDY, ShapeError, exact


class Unchecked:
    """A user's function on blocks, without the checks of its results."""

    #: Programs without any instance need not search their expressions.
    alive: ClassVar[weakref.WeakSet[Unchecked]] = weakref.WeakSet()

    def __init__(self, call: Callable[..., Any], dtypes: Sequence[DType]) -> None:
        self.call = call
        self.dtypes = dtypes
        self.alive.add(self)


class MisfitError(ShapeError):
    """A `ShapeError` that holds the function and its block."""

    def __init__(self, error: ShapeError, call: object, block: object) -> None:
        super().__init__(*error.args)
        self.call = call
        self.block = block

    def __reduce__(self) -> tuple[object, ...]:
        return ShapeError, self.args


def results_of_functions(arrays: Sequence[Array]) -> dict[int, Unchecked]:
    """Return, by position, the function of each array that comes straight from it and is no input of the others."""
    if not Unchecked.alive:
        return {}
    operations, results = flattened(list(map(calls.node, arrays)))
    read = {slot for one in operations for slot in inputs_of(one)}
    last = {at: operations[slot] for at, slot in enumerate(results) if slot not in read}
    return {
        at: one.function.unchecked
        for at, one in last.items()
        if isinstance(one, Call) and one.function.unchecked
    }


def probe(array: Array) -> Array:
    """Return an array of False that reads each block of this one, and so checks its shape."""
    dtype = np.dtype(bool)
    expression = calls.elementwise(lambda _: False, "probe", [array], array.shape, dtype)
    return from_node(expression, array.chunks, dtype)


class Misfits:
    """Collects and joins such blocks for the last run of a request."""

    def __init__(self) -> None:
        self._blocks: dict[int, dict[Block, Any]] = {}
        self._calls: dict[int, Call] = {}
        #: The chunks of the joined results, by their ids.
        self.chunks: dict[int, Any] = {}

    def catching(self, nodes: list[ArrayNode], functions: dict[int, Unchecked]) -> list[ArrayNode]:
        """Return expressions in which these functions hand such blocks over, instead of raising an error."""
        operations, results = flattened(nodes)
        others = {}
        by_slot: dict[int, dict[Block, Any]] = {}
        for at, function in functions.items():
            if isinstance(call := operations[results[at]], Call):
                self._calls[at] = call
                self._blocks[at] = by_slot.setdefault(results[at], {})
                others[results[at]] = call._replace(function=_catching(call, function, self._blocks[at]))
        return with_replaced(operations, results, others)

    def collect(self, at: int, call: Call, blocks: Iterable[tuple[Block, NDArray]]) -> None:
        """Take all blocks of a result."""
        self._calls[at] = call
        self._blocks[at] = dict(blocks)

    def joined(self, at: int, elements: NDArray) -> NDArray:
        """Return a result with the collected blocks in place of the zeros."""
        if not (collected := self._blocks.get(at)):
            return elements
        call = self._calls[at]
        blocks = np.empty([len(cuts) - 1 for cuts in call.cuts], object)
        for index, region in zip(np.ndindex(blocks.shape), product(*map(pairwise, call.cuts)), strict=True):
            block = np.asanyarray(collected.get(index, elements[tuple(slice(*span) for span in region)]))
            if blocks.size == 1:
                return np.array(exact(block, elements.dtype, call.name))
            if block.ndim not in (0, blocks.ndim):
                raise ShapeError(
                    f"{call.name} gave an array of shape {block.shape} for a block of {blocks.ndim} axes; {REMEDY}"
                )
            blocks[index] = block if block.ndim else block.reshape((1,) * blocks.ndim)
        result, chunks = calls.joined(blocks, elements.dtype, call.name)
        self.chunks[id(result)] = chunks
        return result

    def chunks_of(self, elements: object, declared: Chunks) -> Any:
        """Return the chunks of a result; -1 for a single one."""
        is_declared = getattr(elements, "shape", ()) == tuple(map(sum, declared))
        return self.chunks.get(id(elements), declared if is_declared else -1)


def _catching(call: Call, unchecked: Unchecked, collected: dict[Block, Any]) -> BlockFunction:
    def catch(block: Block, region: Region, blocks: Any) -> NDArray:
        try:
            return call.function.call(block, region, blocks)
        except MisfitError as error:
            if error.call is not unchecked.call:  # it comes from a computation inside the function
                raise
            collected[block] = error.block
            return np.zeros([end - start for start, end in region], call.dtype)

    # Unlike `copy.copy`, this keeps the traces of a fused function.
    function = object.__new__(type(call.function))
    vars(function).update(vars(call.function), call=catch)
    return function
