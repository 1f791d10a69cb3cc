"""Decides how each function handles arrays that the engine cannot represent.

Routines are written for ordinary arrays, and pass any other array to `dispatch`. Most routines do so through `@like`:

    an argument has a mask     the function's rule in `MASK_RULES` handles it; without a rule, no element may be masked
    the elements are objects   NumPy's function is called on whole arrays (`AwaitsElements`)
    a length is unknown        the routine is called again when the lengths are known (`AwaitsLengths`)

Elementwise functions try `push_down` first. Higher-level modules fill `IMPLEMENTATIONS` and `MASK_RULES` when they are
imported.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar, cast

import numpy as np

from coterie.array._core.base import arrays_in, is_unresolved, map_arrays
from coterie.array._core.calls import unmasked
from coterie.array._core.masks import is_masked
from coterie.array._core.memory import snapshots
from coterie.array._core.selection import before_selection
from coterie.array._core.types import Function
from coterie.array._core.unresolved import AwaitsElements, AwaitsLengths
from coterie.array._core.validation import has_unit
from coterie.array._runtime.foreign import admit_all
from coterie.array._runtime.inference import call_on_ones, describe

_F = TypeVar("_F", bound=Function)

# Maps each NumPy function to the function in this package that implements it.
IMPLEMENTATIONS: dict[object, Callable[..., Any]] = {}
# Maps each NumPy function that supports masks to ``rule(function, implementation, *args, **kwargs)``. The rule for all
# elementwise functions is stored under the key `np.ufunc`, and takes the same arguments as `push_down`.
MASK_RULES: dict[object, Callable[..., Any]] = {}


def like(numpy_function: Function, elementwise: bool = False) -> Callable[[_F], _F]:
    """Register a function as the implementation of a NumPy function, and pass it only ordinary arrays."""

    def decorate(function: _F) -> _F:
        @functools.wraps(function)
        def either(*args: object, **kwargs: object) -> object:
            args, kwargs = admit_all((args, kwargs))
            if not is_unresolved((args, kwargs)):
                return function(*args, **kwargs)
            result = push_down(either, args, kwargs) if elementwise else None
            return dispatch(numpy_function, *args, **kwargs) if result is None else result

        IMPLEMENTATIONS[numpy_function] = either
        return cast("_F", either)

    return decorate


def ignores_unit(function: _F) -> _F:
    """Pass a function the numbers of a quantity, because its result is the same in any unit."""

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: object) -> object:
        if args and has_unit(args[0]) and not np.any(getattr(args[0], "mask", False)):
            args = (np.asarray(args[0]), *args[1:])
        return function(*args, **kwargs)

    return cast("_F", wrapper)


def register_by_name(functions: Mapping[str, Function]) -> None:
    """Register functions as the implementations of the top-level `numpy` functions of the same name, except ufuncs."""
    for name, own in functions.items():
        function = vars(np).get(name)
        if getattr(function, "__name__", None) == name and not isinstance(function, np.ufunc):
            IMPLEMENTATIONS.setdefault(function, own)


def dispatch(function: Function, *args: object, **kwargs: object) -> Any:
    """Apply a function, usually one of NumPy's, to arrays of which some are unresolved."""
    arrays = arrays_in([args, kwargs])
    own = IMPLEMENTATIONS.get(function, function)
    if any(map(is_masked, arrays)):
        if function not in MASK_RULES:
            args, kwargs = map_arrays(functools.partial(unmasked, function=function), (args, kwargs))
            return own(*args, **kwargs)
        return MASK_RULES[function](function, own, *args, **kwargs)
    args, kwargs = snapshots((args, kwargs))
    objects = [array.dtype for array in arrays if array.dtype.hasobject]
    if not objects:
        return describe(AwaitsLengths(own, args, kwargs), own, args, kwargs)
    typed = call_on_ones(function, args, kwargs, objects[0])
    return describe(AwaitsElements(function, args, kwargs), own, args, kwargs, typed)


def push_down(function: Function, args: Sequence[object], kwargs: Mapping[str, object]) -> Any:
    """Apply an elementwise function to the arrays inside masked arrays or selections; return None if that is not possible."""
    if any(map(is_masked, arrays_in([args, kwargs]))):
        return MASK_RULES[np.ufunc](function, args, kwargs)
    return before_selection(function, args, kwargs)
