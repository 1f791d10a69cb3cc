"""Blocks of a user's function that have another shape than was declared.

If they go straight into a result, or into a total such as `y.sum()`, nothing relies on their shape, so they are joined as
in Dask. The engine gets neutral elements in their place, and the blocks that fit take their usual way.
"""

from __future__ import annotations

import collections
import math
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise, product
from typing import Any, ClassVar, NamedTuple

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core import calls
from coterie.array._core.base import Array, from_node
from coterie.array._core.expressions import (
    Block,
    BlockFunction,
    Call,
    Fold,
    Map,
    Operation,
    Region,
    flattened,
    inputs_of,
    with_replaced,
)
from coterie.array._core.types import Chunks, DType, DTypeLike, NDArray
from coterie.array._core.validation import REMEDY, ShapeError, exact

# NumPy's functions for the engine's reductions of numbers, and of booleans.
_TOTALS: dict[str, tuple[np.ufunc, np.ufunc]] = {
    "sum": (np.add, np.add),
    "product": (np.multiply, np.multiply),
    "minimum": (np.minimum, np.logical_and),
    "maximum": (np.maximum, np.logical_or),
}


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


class Result(NamedTuple):
    """How a result comes from the blocks of a user's function."""

    slot: int
    call: Call
    function: Unchecked
    #: The function that reduces all elements; None if the result is the blocks themselves.
    total: np.ufunc | None
    #: The dtype in which the result takes the elements.
    dtype: DType

    @property
    def neutral(self) -> Any:
        """An element that does not change the total."""
        if self.total is None:
            return np.zeros((), self.dtype)
        if self.total.identity is not None:
            return self.total.identity
        is_maximum = self.total is np.maximum
        if self.dtype.kind in "iu":
            return np.iinfo(self.dtype).min if is_maximum else np.iinfo(self.dtype).max
        return -np.inf if is_maximum else np.inf


def results_of_functions(nodes: Sequence[ArrayNode]) -> dict[int, Result]:
    """Return, by position, the expressions that alone read a user's function, and do not rely on its shape."""
    if not Unchecked.alive:
        return {}
    operations, slots = flattened(nodes)
    readers = collections.Counter(slot for one in operations for slot in inputs_of(one))
    results = {
        at: _result(operations, slot, readers, slots) for at, slot in enumerate(slots) if not readers[slot]
    }
    return {at: one for at, one in results.items() if one is not None}


def _result(
    operations: Sequence[Operation], slot: int, readers: Mapping[int, int], results: Sequence[int]
) -> Result | None:
    steps: list[Any] = []
    while isinstance(one := operations[slot], Fold) or (isinstance(one, Map) and one.name == "cast"):
        steps.append(one)
        (slot,) = inputs_of(one)
        if readers[slot] > 1 or slot in results:
            return None
    if not isinstance(one, Call) or one.function.unchecked is None:
        return None
    dtype = np.dtype(one.dtype)
    if not steps:
        return Result(slot, one, one.function.unchecked, None, dtype)
    # `any` and `all` convert to booleans first, and a total may be converted back to the type of its elements.
    if isinstance(steps[-1], Map) and steps[-1].dtype == "|b1" and dtype.kind in "biuf":
        dtype = np.dtype(steps.pop().dtype)
    if steps and isinstance(steps[0], Map) and steps[0].dtype == dtype.str:
        del steps[0]
    match steps:
        case [Fold(name=name, reduced=reduced)] if all(reduced) and name in _TOTALS and dtype.kind in "biuf":
            total = _TOTALS[name][dtype.kind == "b"]
            return Result(slot, one, one.function.unchecked, total, dtype)
        case _:
            return None


def probe(array: Array) -> Array:
    """Return an array of False that reads each block of this one, and so checks its shape."""
    dtype = np.dtype(bool)
    expression = calls.elementwise(lambda _: False, "probe", [array], array.shape, dtype)
    return from_node(expression, array.chunks, dtype)


class Misfits:
    """Collects and joins such blocks for the last run of a request."""

    def __init__(self) -> None:
        self._blocks: dict[int, dict[Block, Any]] = {}
        self._results: dict[int, Result] = {}
        #: The chunks of the joined results, by their ids.
        self.chunks: dict[int, Any] = {}

    def catching(self, nodes: list[ArrayNode], results: dict[int, Result]) -> list[ArrayNode]:
        """Return expressions in which the functions of these results hand such blocks over, instead of raising an error."""
        self._results = results
        others = {}
        by_slot: dict[int, dict[Block, Any]] = {}
        for at, result in results.items():
            self._blocks[at] = by_slot.setdefault(result.slot, {})
            others[result.slot] = result.call._replace(function=_catching(result, self._blocks[at]))
        return with_replaced(*flattened(nodes), others)

    def collect(
        self, at: int, result: Result, blocks: Iterable[tuple[Block, NDArray]], dtype: DTypeLike
    ) -> NDArray:
        """Take all blocks of a result, and return what the engine would give without them."""
        self._results[at] = result
        self._blocks[at] = dict(blocks)
        return np.full(result.call.shape if result.total is None else (), result.neutral, dtype)

    def joined(self, at: int, elements: NDArray) -> NDArray:
        """Return a result with the collected blocks in place of the neutral elements."""
        if not (collected := self._blocks.get(at)):
            return elements
        result = self._results[at]
        call = result.call
        if result.total is not None:
            return _with_totals(result, result.total, collected, elements)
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
        joined, chunks = calls.joined(blocks, elements.dtype, call.name)
        self.chunks[id(joined)] = chunks
        return joined

    def chunks_of(self, elements: object, declared: Chunks) -> Any:
        """Return the chunks of a result; -1 for a single one."""
        is_declared = getattr(elements, "shape", ()) == tuple(map(sum, declared))
        return self.chunks.get(id(elements), declared if is_declared else -1)


def _with_totals(result: Result, total: np.ufunc, collected: dict[Block, Any], others: NDArray) -> NDArray:
    call = result.call
    blocks = [
        np.asarray(exact(collected[index], np.dtype(call.dtype), call.name)) for index in sorted(collected)
    ]
    parts = [total.reduce(one.astype(result.dtype), None, others.dtype) for one in blocks if one.size]
    if not parts and total.identity is None and len(blocks) == math.prod(len(cuts) - 1 for cuts in call.cuts):
        raise ValueError(f"{call.name} gave only empty blocks, which have no {total.__name__}")
    return np.asarray(total.reduce([others, *parts], dtype=others.dtype))


def _catching(result: Result, collected: dict[Block, Any]) -> BlockFunction:
    call = result.call

    def catch(block: Block, region: Region, blocks: Any) -> NDArray:
        try:
            return call.function.call(block, region, blocks)
        except MisfitError as error:
            if error.call is not result.function.call:  # it comes from a computation inside the function
                raise
            collected[block] = error.block
            return np.full([end - start for start, end in region], result.neutral, call.dtype)

    # Unlike `copy.copy`, this keeps the traces of a fused function.
    function = object.__new__(type(call.function))
    vars(function).update(vars(call.function), call=catch)
    return function
