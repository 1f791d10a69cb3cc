"""The functions that create, read and change arrays.

The class in `_array` has the methods, which call functions in nearly all modules. Those modules therefore do not import
it. They use `Array` from `interface` to recognize an array, and `new_array` to create one.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core.interface import Array
from coterie.array._core.state import BaseArray, State
from coterie.array._core.threads import refuse_in_trace
from coterie.array._core.types import Chunks, DType, DTypeLike, Shape

__all__ = ["Array", "State"]

SCALARS = frozenset({bool, int, float, str})


_array_class: type[Array]


def register_array_class(subclass: type[Array]) -> None:
    """Set the class whose instances `new_array` creates."""
    global _array_class  # noqa: PLW0603 - set once, when the package is imported
    _array_class = subclass


def new_array(node: ArrayNode | None, chunks: Chunks, dtype: DType, unresolved: object = None) -> Array:
    """Create an array from an expression of the engine, or from an `Unresolved`."""
    # Bypass the constructor, which takes the arguments of Dask's array class.
    array = object.__new__(_array_class)
    array.chunks = chunks
    array.dtype = dtype
    array._state = State(node, unresolved)
    return array


def state_of(array: BaseArray) -> State:
    """Return the internal fields of an array."""
    return array._state  # noqa: SLF001 - the package's accessor for this private attribute


def from_node(node: ArrayNode, chunks: Sequence[Shape], dtype: DTypeLike | None) -> Array:
    """Create an array from an expression of the engine."""
    return new_array(node, tuple(chunks), np.dtype(dtype))


def is_called_by_program() -> bool:
    """Whether the running function was called from outside Coterie and Dask.

    Programs and xarray expect `shape` to compute the unknown length of an input from Dask. Dask reads the same attribute
    of each operand while it builds a graph, and must get nan: operands that share a random step are right only if they
    are computed together.
    """
    caller = sys._getframe(1).f_back  # noqa: SLF001 - documented by Python
    module = "" if caller is None else caller.f_globals.get("__name__") or ""
    return not module.startswith(("coterie.", "dask.", "distributed."))


def try_counting(array: BaseArray) -> bool:
    """Compute an array's unknown lengths if `Unresolved.counts_on_demand` allows that, and return whether it did."""
    is_allowed = getattr(state_of(array).unresolved, "counts_on_demand", False)
    if is_allowed and isinstance(array, Array) and math.isnan(array.size):
        array.compute_chunk_sizes()
        return True
    return False


def known_shape(array: BaseArray, *, may_count: bool = True) -> tuple[int, ...]:
    """Return the shape; raise an error if it is not known, even after `try_counting`."""
    if may_count:
        try_counting(array)
    shape = tuple(map(sum, array.chunks))
    if any(map(math.isnan, shape)):
        raise ValueError(f"the shape is not known yet: {shape}; call x.compute_chunk_sizes() first")
    return shape


def assign(array: BaseArray, other: BaseArray) -> None:
    """Give `array` the elements of `other`, which has the same shape and dtype. Every in-place change ends here."""
    refuse_in_trace()
    state = state_of(array)
    new = state_of(other)
    state.node = new.node
    state.unresolved = new.unresolved
    # Take the dtype from `other`, because the dtype of `array` may lack the string width or the time unit.
    if array.dtype.kind in "SUMm":
        array.dtype = other.dtype
    # Clear `token` and `windows`, which describe the old elements. Otherwise Dask would mistake this array for the old
    # one, and a reduction would read the old windows.
    state.token = None
    state.windows = None
    state.standalone = new.standalone


def is_same(one: BaseArray, other: BaseArray) -> bool:
    """Whether two arrays were built in the same way from the same inputs."""
    first = state_of(one)
    second = state_of(other)
    if first.node is None or second.node is None:
        return first.unresolved is second.unresolved
    return first.node.is_same(second.node)


def map_arrays(
    change: Callable[[Any], object], thing: Any, matches: Callable[[Any], bool] | None = None
) -> Any:
    """Replace each array in `thing` with `change(array)`, also inside nested lists, tuples and dicts.

    If `matches` is given, the objects that it accepts are replaced instead of arrays.
    """
    if isinstance(thing, Array) if matches is None else matches(thing):
        return change(thing)
    # Subclasses are left alone, since their constructors may take other arguments.
    if type(thing) in (list, tuple):
        if SCALARS.issuperset(map(type, thing)):  # a list of numbers may be long
            return type(thing)(thing)
        return type(thing)(map_arrays(change, one, matches) for one in thing)
    if isinstance(thing, tuple) and hasattr(thing, "_make"):  # a named tuple
        return thing._make(map_arrays(change, one, matches) for one in thing)
    if type(thing) is dict:
        return {name: map_arrays(change, one, matches) for name, one in thing.items()}
    return thing


def has_only_scalars(items: Sequence[Any]) -> bool:
    """Whether evenly nested lists hold only numbers and text. For long lists, this is much faster than `map_arrays`."""
    kinds = set(map(type, items))
    if kinds and kinds <= {list, tuple}:
        return has_only_scalars(list(chain.from_iterable(items)))
    return all(issubclass(kind, np.generic) for kind in kinds - SCALARS)


def arrays_in(things: object) -> list[Array]:
    """Return the arrays among arguments."""
    arrays: list[Array] = []
    map_arrays(arrays.append, things)
    return arrays


def is_unresolved(thing: Any) -> bool:
    """Whether `thing` is or contains an array that the engine cannot represent. It is searched as in `map_arrays`."""
    if isinstance(thing, Array):
        return state_of(thing).unresolved is not None
    if type(thing) in (list, tuple) or (isinstance(thing, tuple) and hasattr(thing, "_make")):
        return any(map(is_unresolved, thing))
    return type(thing) is dict and any(map(is_unresolved, thing.values()))


def with_chunks(x: BaseArray, chunks: Chunks) -> Array:
    """Return a new array with the elements of `x`. Assigning to one of the two does not change the other."""
    state = state_of(x)
    return new_array(state.node, chunks, x.dtype, state.unresolved)
