"""Wraps the public functions, so that a call with a Dask input is recorded. `_dask/replay.py` says why."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Iterable
from typing import Any, TypeVar, cast

import numpy as np

from coterie.array._core import adapters
from coterie.array._core.base import SCALARS, Array, is_called_by_program, state_of
from coterie.array._core.types import Function
from coterie.array._runtime import foreign

_F = TypeVar("_F", bound=Function)

# These write, so they must not run twice, or take Dask's declaration as it is.
_NOT_REPEATED = frozenset({
    "compute_chunk_sizes", "from_dask", "from_delayed", "set_fill_value", "store", "to_dask_array", "to_hdf5",
    "to_npy_stack", "to_zarr", "__init__", "__reduce__", "__setitem__",
})  # fmt: skip


def record_functions(namespace: dict[str, Any]) -> None:
    """Make the public functions of a module record their calls."""
    for name in namespace["__all__"]:
        function = namespace[name]
        is_ours = inspect.isfunction(function) and function is not vars(np).get(name)
        if is_ours and name not in _NOT_REPEATED:
            namespace[name] = wrapper = _record_once(function)
            wrapper.__module__ = namespace["__name__"]  # pickle finds a function by its module and name
            wrapper.__qualname__ = function.__name__ if function.__name__ in namespace["__all__"] else name


def record_methods(kind: type, properties: Iterable[str]) -> None:
    """Make the methods and some properties of the array class record their calls."""
    for name, method in list(vars(kind).items()):
        is_public = not name.startswith("_") or (name.endswith("__") and not name.startswith("__dask"))
        if inspect.isfunction(method) and is_public and name not in _NOT_REPEATED:
            wrapper = record_method(method, name)
            wrapper.__module__ = kind.__module__
            wrapper.__qualname__ = f"{kind.__name__}.{name}"
            setattr(kind, name, wrapper)
    for name in properties:
        setattr(kind, name, property(record_method(vars(kind)[name].fget)))


def record_method(method: _F, name: str | None = None) -> _F:
    """Make a method record its calls. They are repeated by name, because a ufunc leaves masked arrays to Dask."""
    return record(method, functools.partial(_repeat_method, name or method.__name__))


def record(function: _F, again: Callable[..., Any] | None = None) -> _F:
    """Make a function record its calls, which `again` or the function itself repeats."""

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if "dask.array" not in sys.modules or not is_called_by_program():
            return function(*args, **kwargs)
        if not _has_dask_input((*args, *kwargs.values())):
            return function(*args, **kwargs)
        return adapters.dask().record_call(function, again or function, args, kwargs)

    return cast("_F", wrapper)


@functools.cache
def _record_once(function: Function) -> Any:
    """Return the same wrapper for all names of a function."""
    return record(function)


def _has_dask_input(thing: Any) -> bool:
    """Search arguments for a Dask array or a recorded result. Every call does so, and `map_arrays` would be slower."""
    if isinstance(thing, Array):
        return state_of(thing).origin is not None
    if type(thing) is dict:
        return any(map(_has_dask_input, thing.values()))
    if isinstance(thing, (list, tuple)):
        return not SCALARS.issuperset(map(type, thing)) and any(map(_has_dask_input, thing))
    return foreign.is_dask_array(thing)


def _repeat_method(name: str, /, *args: Any, **kwargs: Any) -> Any:
    return adapters.dask().repeat_method(name, *args, **kwargs)
