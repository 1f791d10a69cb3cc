"""The dtype and the known lengths of an unresolved call's result.

Both are inferred by making the call with example arrays. The examples are lazy, too, so nothing is computed or
allocated.
"""

from __future__ import annotations

import functools
import math
from typing import Any

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core.base import Array, arrays_in, from_node, is_unresolved, map_arrays
from coterie.array._core.resolver import Unresolved
from coterie.array._core.types import DType, Function
from coterie.array._core.unresolved import Part, promise
from coterie.array._runtime import running

# Trial values for an unknown length. Length 0 reveals that the length of `x[:10]` depends on the length of
# `x`, and length 1 reveals the same for `x[-9:9]`. Length 1 also broadcasts against any other length. The
# large values are for functions that fail on short arrays.
_LENGTHS = (5040, 0, 1, 2520)
# As in NumPy, these raise `TypeError` or `RuntimeError` if their weights have another length.
_WEIGHTED = ("average", "cov")


def describe(
    unresolved: Unresolved, function: Function, args: object, kwargs: object, typed: object = None
) -> Any:
    """Return an unresolved array, or several, with the dtype and the known lengths of a function's result.

    The function is called with examples of its arguments. If there are arrays of objects, the examples hold integers
    instead, and the dtypes are taken from `typed`, which is the result of `call_on_ones`.
    """
    arrays = arrays_in([args, kwargs])
    # An unknown length may have to match a known length of another argument, so the known lengths are tried, too.
    others = {length for array in arrays for length in array.shape if not math.isnan(length)}
    examples: list[object] = []
    for length in (*_LENGTHS, *sorted(others)):
        change = functools.partial(_example, length=length, is_object=typed is not None)
        given, named = map_arrays(change, [args, kwargs])
        try:
            examples.append(function(*given, **named))
        # No other length would fix an `AxisError`. Re-raise it first, because the next clause would catch it, too.
        except np.exceptions.AxisError:
            raise
        except (ValueError, IndexError, ZeroDivisionError):
            continue
        except (TypeError, RuntimeError):
            if getattr(function, "__name__", None) not in _WEIGHTED:
                raise
        if len(examples) == 3:
            return _promised(examples, unresolved, typed)
    # If the call failed for every trial length, it needs the real lengths, so compute them now.
    return _promised(examples, unresolved, typed) if examples else running.resolve(unresolved)


def _example(array: Array, length: int, is_object: bool) -> Array:
    """Return a lazy array like `array`, but with `length` elements along each axis of unknown length."""
    if not is_unresolved(array) and not is_object:
        return array
    # The engine cannot hold objects, but integers give the same shapes. `call_on_ones` finds the real dtypes.
    dtype = np.dtype(int) if is_object and array.dtype.kind not in "biuf" else array.dtype
    # Keep the number of chunks, because it determines the number of chunks in the result.
    chunks = [
        (length, *(0,) * (len(parts) - 1)) if math.isnan(sum(parts)) else parts for parts in array.chunks
    ]
    element = ArrayNode.memory(np.zeros((), dtype))
    return from_node(element.broadcast([sum(parts) for parts in chunks]), chunks, dtype)


def call_on_ones(function: Function, args: object, kwargs: object, dtype: DType) -> object:
    """Call a function with small arrays of ones, to find the dtype of its result if there are objects."""
    given, named = map_arrays(lambda array: np.ones((3,) * array.ndim, array.dtype), [args, kwargs])
    try:
        with np.errstate(all="ignore"):
            return function(*given, **named)
    except Exception:  # noqa: BLE001 - objects may raise anything when they meet the number 1
        return np.empty(0, dtype)


def _promised(examples: list[Any], unresolved: Unresolved, typed: Any) -> object:
    """Return an unresolved array, or several, with everything that the examples have in common."""
    first = examples[0]
    if isinstance(first, (tuple, list)):
        typed = typed if isinstance(typed, (tuple, list)) else [typed] * len(first)
        indices = range(len(first))
        items = [_promised([one[at] for one in examples], Part(unresolved, at), typed[at]) for at in indices]
        return items if isinstance(first, list) else tuple(items)
    if first is None:
        return None
    # Some functions return fewer axes for short arrays.
    alike = [one for one in examples if np.ndim(one) == np.ndim(first)]
    # A length counts as known only if at least two examples have succeeded, and all agree on it.
    divided = [one.chunks if isinstance(one, Array) else [(n,) for n in np.shape(one)] for one in alike]
    chunks = [
        parts
        if divided[1:] and all(sum(parts) == sum(one[axis]) for one in divided[1:])
        else (np.nan,) * min(len(one[axis]) for one in divided)
        for axis, parts in enumerate(divided[0])
    ]
    # For an array of objects, NumPy may return an object of any class.
    dtype = first.dtype if typed is None else getattr(typed, "dtype", np.dtype(object))
    return promise(unresolved, chunks, dtype)
