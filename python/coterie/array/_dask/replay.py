"""Repeating a program's calls if the chunks of a Dask input turn out to differ from what Dask declares.

A mask, dtype or shape decides how an expression is built, but only reading a chunk shows whether it was declared
correctly. So the result of a public call on Dask's arrays records that call. After a `MisdeclaredError`, the recorded
calls are made again with corrected inputs.

Only the program's own calls are recorded. A routine's inner calls already depend on the declaration.
"""

from __future__ import annotations

import functools
import graphlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from coterie._base.warning import warn_caller
from coterie.array._core.base import Array, arrays_in, map_arrays, state_of
from coterie.array._core.types import Function
from coterie.array._core.validation import MisdeclaredError
from coterie.array._runtime import foreign

# A record holds a copy of each NumPy argument. A call with more bytes in one is not recorded.
_ARGUMENT_MAX = 16 << 20
# These return elements, so their results need no record.
_COMPUTING = frozenset({"compute", "item", "persist", "tolist", "__format__", "__round__"})


@dataclass(eq=False)
class _Call:
    """A recorded call. Among its arguments, an `Origin` stands for the result of another one."""

    function: Callable[..., Any]
    arguments: Any


@dataclass(eq=False)
class Origin:
    """The call that has returned an array, and the array's position among its results."""

    call: _Call
    position: int

    @functools.cached_property
    def masked(self) -> Array:
        """The array, if the Dask inputs had declared their masks."""
        array: Array = _repeat(_Call(foreign.admit, ((self,), {})), loads=False)
        return array


def record_call(function: Function, again: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
    """Call a function that has a Dask input, and record in its results how `again` repeats the call."""
    call = _describe_call(again, args, kwargs)
    if call is None:
        return function(*args, **kwargs)
    try:
        result = function(*args, **kwargs)
    except MisdeclaredError as error:
        if not error.is_masked and kwargs.get("memory_limit") is not None:
            raise
        return _repeat(call, loads=not error.is_masked)
    if function.__name__ not in _COMPUTING:
        given = set(map(id, arrays_in((args, kwargs))))
        for position, array in enumerate(_find(result, _is_array)):
            if isinstance(array, Array) and id(array) not in given:
                state_of(array).origin = Origin(call, position)
    return result


def _describe_call(
    function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> _Call | None:
    """Return the record of a call; None if it cannot be repeated."""
    if kwargs.get("out") is not None:
        return None
    arrays = _find((args, kwargs), _is_array)
    if any(isinstance(one, np.ndarray) and one.nbytes > _ARGUMENT_MAX for one in arrays):
        return None
    return _Call(function, map_arrays(_take_snapshot, (args, kwargs), _is_array))


def _take_snapshot(array: Any) -> object:
    """Return an argument in a form that later assignments do not change."""
    if isinstance(array, Array):
        return state_of(array).origin or array.copy()
    copied = array.copy()
    if isinstance(copied, np.ndarray):
        copied.flags.writeable = False  # a write to the copy would get lost
    return copied


def _repeat(last: _Call, *, loads: bool) -> Any:
    """Make a call again, after those that it depends on. The Dask inputs are computed first, or declared as masked."""
    calls = _sort_calls(last)
    loaded = _load_inputs(calls) if loads else {}
    results: dict[_Call, Any] = {}

    def correct(argument: Any) -> object:
        if _is_origin(argument):
            argument = _find(results[argument.call], _is_array)[argument.position]
        if not foreign.is_dask_array(argument):
            return argument
        return loaded.get(argument.name, argument) if loads else _declare_mask(argument)

    for call in calls:
        args, kwargs = map_arrays(correct, call.arguments, lambda one: _is_origin(one) or _is_array(one))
        results[call] = call.function(*args, **kwargs)
    return results[last]


def _sort_calls(last: _Call) -> list[_Call]:
    """Return a call and those that it depends on, in an order in which they can be made."""
    needs: dict[_Call, list[_Call]] = {}
    stack = [last]  # instead of recursion, as an expression may have thousands of steps
    while stack:
        call = stack.pop()
        if call not in needs:
            needs[call] = [origin.call for origin in _find(call.arguments, _is_origin)]
            stack += needs[call]
    return list(graphlib.TopologicalSorter(needs).static_order())


def _load_inputs(calls: list[_Call]) -> dict[str, Any]:
    """Compute the Dask inputs of calls together, and return Dask arrays of their elements by name."""
    message = "a Dask array has another dtype or shape than it declares, so it is loaded; correct its dtype= or chunks="
    warn_caller(message)
    import dask.array

    inputs = {x.name: x for call in calls for x in _find(call.arguments, foreign.is_dask_array)}
    loaded = {}
    for x, elements in zip(inputs.values(), dask.compute(*inputs.values()), strict=True):
        chunks = x.chunks if np.shape(elements) == x.shape else -1
        loaded[x.name] = dask.array.from_array(elements, chunks, name=False)
    return loaded


def _declare_mask(x: Any) -> Any:
    if foreign.has_masked_chunks(x):
        return x
    return x.map_blocks(np.ma.asarray, meta=np.ma.empty((0,) * x.ndim, x.dtype))


def repeat_method(name: str, array: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Call a method, or read a property, of one of our arrays or of Dask's."""
    if name in _COMPUTING or not hasattr(type(array), name):
        array = foreign.admit(array)
    if foreign.is_dask_array(array):  # Dask would not see the masks of our arrays
        args, kwargs = map_arrays(lambda one: one.to_dask_array(), (args, kwargs))
    if name == "__array_function__":  # the recorded types are out of date
        function, _, given, named = args
        return function(*given, **named)
    member = getattr(array, name)
    return member(*args, **kwargs) if callable(member) else member


def _find(things: object, matches: Callable[[Any], bool]) -> list[Any]:
    matching: list[Any] = []
    map_arrays(matching.append, things, matches)
    return matching


def _is_array(thing: object) -> bool:
    return isinstance(thing, (Array, np.ndarray)) or foreign.is_dask_array(thing)


def _is_origin(thing: object) -> bool:
    return type(thing) is Origin
