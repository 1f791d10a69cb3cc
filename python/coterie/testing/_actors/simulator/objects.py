"""Looks into the user's objects without running their code.

A property, a `__getattr__` or a `__repr__` may send a request or a query, and `isinstance` wakes a lazy object.
"""

from __future__ import annotations

import collections
import contextlib
import datetime as dt
import decimal
import enum
import functools
import itertools
import logging
import pathlib
import re
import reprlib
import sys
import types
import uuid
from collections.abc import Iterator
from typing import Any

from coterie._base.inspection.objects import list_slots, read_namespace
from coterie.testing._actors.simulator.events import origin

#: Stands for a value that cannot be known without running code.
UNKNOWN: Any = object()
COLLECTIONS = (list, tuple, set, frozenset, collections.deque)
_ATOMS = (type(None), int, float, complex, str, bytes, range, enum.Enum, re.Pattern)
_VALUES = (decimal.Decimal, uuid.UUID, dt.date, dt.time, dt.timedelta, dt.tzinfo, pathlib.PurePath)
_CODE = (type, types.ModuleType, types.BuiltinFunctionType)
# Only this many items of a collection are looked at.
_ITEMS_MAX = 1000


def is_a(value: object, kinds: type | tuple[type, ...]) -> bool:
    """Like `isinstance`, but it ignores a `__class__` that an object pretends to have."""
    return issubclass(type(value), kinds)


def has_state(value: object) -> bool:
    """Return whether a value is, or may contain, data that the application changes."""
    if value is UNKNOWN or is_a(value, (*_ATOMS, *_VALUES, *_CODE, logging.Logger, logging.LoggerAdapter)):
        return False
    # Whatever changes one of Coterie's objects is a request.
    return not str(type(value).__module__).startswith("coterie.")


def is_users(definition: Any) -> bool:
    """Return whether a module, a class or a function is part of the user's code."""
    if is_a(definition, types.FunctionType):
        return origin(definition.__code__.co_filename, definition.__module__ or "") == "user"
    if is_a(definition, type):
        # A module that `runpy` has run is not listed.
        module = sys.modules.get(str(definition.__module__))
        return module is None or is_users(module)
    if not is_a(definition, types.ModuleType):
        return False
    name = read_namespace(definition).get("__name__", "")
    file = read_namespace(definition).get("__file__")
    return origin(file, name) == "user" if isinstance(file, str) else name == "__main__"


def attribute_of(value: Any, name: str) -> Any:
    """Return an attribute as it is stored: a method as a function, and a property as such."""
    if name in (own := read_namespace(value)):
        return own[name]
    for base in value.__mro__ if is_a(value, type) else type(value).__mro__:
        if name in (members := vars(base)):
            if not is_a(members[name], types.MemberDescriptorType):
                return members[name]
            with contextlib.suppress(AttributeError, TypeError):
                return members[name].__get__(value)
    return UNKNOWN


def item_of(value: Any, key: object) -> Any:
    """Return an item of a built-in container."""
    if not is_a(key, (*_ATOMS, *_VALUES)):
        return UNKNOWN
    if is_a(value, dict):
        return dict.get(value, key, UNKNOWN)
    if type(value) in (list, tuple) and type(key) is int and -len(value) <= key < len(value):
        return value[key]
    return UNKNOWN


def contents_of(value: Any) -> Iterator[tuple[object, object, Any]]:
    """Yield what the user's code can reach through an object, each as its holder, its key there, and itself."""
    kind = type(value)
    if issubclass(kind, dict):
        pairs = [*itertools.islice(dict.items(value), _ITEMS_MAX)]
        yield from (
            (value, key, item) for key, item in pairs if not (type(key) is str and key == "__builtins__")
        )
    elif issubclass(kind, COLLECTIONS):
        base: Any = next(base for base in COLLECTIONS if issubclass(kind, base))
        items = [*itertools.islice(base.__iter__(value), _ITEMS_MAX)]
        yield from ((value, *pair) for pair in enumerate(items))
    elif kind is types.MethodType:
        yield from ((None, None, part) for part in (value.__self__, value.__func__))
    elif kind is functools.partial:
        yield from ((None, None, part) for part in (value.func, value.args, value.keywords))
    elif kind is types.FunctionType:
        yield from _contents_of_function(value)
    if kind is types.SimpleNamespace or is_users(value if issubclass(kind, _CODE) else kind):
        names = [
            name for name in (*read_namespace(value), *list_slots(kind)) if not str(name).startswith("__")
        ]
        yield from ((value, name, attribute_of(value, name)) for name in names)


def _contents_of_function(function: types.FunctionType) -> Iterator[tuple[object, object, Any]]:
    if is_users(function):
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):  # the variable has no value yet
                yield cell, "cell_contents", cell.cell_contents
    if "__wrapped__" in vars(function):
        yield None, None, vars(function)["__wrapped__"]


class _PlainRepr(reprlib.Repr):
    """Shows plain data, and only the class of anything else."""

    def repr1(self, x: Any, level: int) -> str:
        if is_a(x, (bytes, bytearray, memoryview)):
            return self.repr_str(bytes(x[:100]).decode(errors="replace"), level)
        if is_a(x, (decimal.Decimal, uuid.UUID, dt.date, dt.time, dt.timedelta, enum.Enum)):
            return str(x)
        if x is None or type(x) is bool:
            return repr(x)
        if is_a(x, str):
            return self.repr_str(str.__str__(x), level)
        if is_a(x, (int, float)):
            return self.repr_int(int.__int__(x), level) if is_a(x, int) else float.__repr__(x)
        return self._repr_container(x, level)

    def _repr_container(self, x: Any, level: int) -> str:
        if is_a(x, dict):
            return self.repr_dict(dict(itertools.islice(dict.items(x), _ITEMS_MAX)), level)
        if is_a(x, (set, frozenset)):
            return f"{{{self.repr_list(sorted(_items(x), key=lambda it: self.repr1(it, 1)), level)[1:-1]}}}"
        if is_a(x, tuple):
            return self.repr_tuple(tuple(_items(x)), level)
        if is_a(x, list) and (length := list.__len__(x)) > self.maxlist:
            # The last items are the new ones.
            last = self.repr_list(list.__getitem__(x, slice(-3, None)), level)
            return f"[… {length - 3} more, {last[1:]}"
        if is_a(x, COLLECTIONS):
            return self.repr_list(_items(x), level)
        return f"<{type(x).__name__}>"


def _items(collection: object) -> list[Any]:
    return [item for _, key, item in contents_of(collection) if isinstance(key, int)]


#: Returns a short text for a value.
shown = _PlainRepr().repr
