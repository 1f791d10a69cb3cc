"""Refuses a task that would see two values of one global.

A function that is sent by value carries copies of its globals, while the functions that it calls by name read the
worker's own. The sender lists the globals that both kinds read, and the worker compares the two values.
"""

from __future__ import annotations

import enum
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator
from types import FunctionType, ModuleType
from typing import Any

from coterie._base.inspection.bytecode import operand_names
from coterie._base.inspection.origins import is_standard
from coterie._serialization.fingerprints import ATOMS, read_attributes
from coterie._serialization.initialized import record
from coterie._serialization.introspection import Namespace, attribute, module_name, walk, wrapped
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.reducing import UnpickledAsCall
from coterie.exceptions import ConfigError

# How many parts of a value, or elements of an array, are compared.
_PARTS_MAX = 256
# The standard library's classes that are compared by their text.
_VALUES = frozenset(
    {"float", "complex", "date", "datetime", "timedelta", "Decimal", "PosixPath", "WindowsPath"}
)


def find_readers(
    function: FunctionType, copies: Namespace, reached: Iterable[FunctionType], main: WorkerNamespace
) -> dict[str, str]:
    """Return those of a function's `copies` that a function of the worker reads, too, each with that one's name."""
    data = {
        name
        for name, value in copies.items()
        if not issubclass(type(value), (UnpickledAsCall, FunctionType, ModuleType, type))
    }
    readers = {}
    for other in reached:
        if other is not function and other.__globals__ is function.__globals__:
            names = data & operand_names(other.__code__, "LOAD_GLOBAL")
            if names and _is_sent_by_name(other, main):
                readers.update(dict.fromkeys(names, other.__qualname__))
    return readers


def _is_sent_by_name(function: FunctionType, main: WorkerNamespace) -> bool:
    module = module_name(function.__globals__)
    named: Any = attribute(sys.modules.get(module), function.__qualname__.split("."))
    # A decorator may have taken the function's name.
    has_name = hasattr(named, "__qualname__") and any(each is function for each in walk([named], wrapped))
    return has_name and (module != "__main__" or main.has(named))


def set_state_and_compare(
    set_state: Callable[..., None], readers: dict[str, str], function: FunctionType, state: object
) -> None:
    """Finish unpickling a function, and raise `ConfigError` if a global in `readers` has another value in this worker."""
    set_state(function, state)
    copies = function.__globals__
    module = module_name(copies)
    if not record().is_worker or module not in sys.modules:
        return
    own = vars(sys.modules[module])
    _, initialized = record().namespaces.get(module, ({}, set()))
    for name in sorted(readers.keys() & own.keys() - initialized):
        if _differ(copies[name], own[name]):
            raise ConfigError(
                f"a task would see two values of the global {name!r}: {function.__qualname__} has a copy of the program's "
                f"current value, but {readers[name]} reads the worker's own. Pass the value as an argument, or set it "
                "in the initializer of a pool."
            )


def _differ(copy: object, own: object) -> bool:
    """Return whether two values are known to differ. None of the program's code runs."""
    pairs = [(copy, own)]
    for first, second in pairs:
        if first is second:
            continue
        if type(first) is not type(second):
            if type(first).__qualname__ != type(second).__qualname__:
                return True
        elif _outline(first) != _outline(second):
            return True
        else:
            pairs += itertools.islice(_pair_parts(first, second), _PARTS_MAX - len(pairs))
    return False


def _outline(value: Any) -> object:  # noqa: PLR0911 - one for each kind of value
    """Return what is compared of a value apart from its parts."""
    kind = type(value)
    if kind.__name__ in _VALUES and is_standard(kind):
        return str(value)  # unlike ``==``, this lets NaN equal itself
    if kind in ATOMS:
        return value
    if issubclass(kind, enum.Enum):
        return value.name
    if kind in (dict, set, frozenset) and len(value) <= _PARTS_MAX:
        return len(value), {key for key in value if type(key) in (int, str)}
    if kind in (dict, set, frozenset, list, tuple):
        return len(value)
    numpy = sys.modules.get("numpy")
    if numpy and (kind is numpy.ndarray or issubclass(kind, numpy.generic)) and value.dtype.kind in "biufcSU":
        return value.shape, value.flat[:: value.size // _PARTS_MAX + 1].tobytes()
    return None


def _pair_parts(first: Any, second: Any) -> Iterator[tuple[object, object]]:
    kind = type(first)
    if kind in (list, tuple):
        return zip(first, second, strict=True)
    if kind is not dict:
        first = read_attributes(first)
        second = read_attributes(second)
    if type(first) is not dict or type(second) is not dict:
        return iter(())
    return ((first[key], second[key]) for key in first if type(key) in ATOMS and key in second)
