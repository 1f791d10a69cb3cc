"""Fingerprints of classes: two processes with the same fingerprint run the same code for each method."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from datetime import date, timedelta
from enum import Enum
from numbers import Number
from types import CodeType, FunctionType, ModuleType
from typing import Any

from coterie._client.pickles import digest_of

_CONSTANTS = (Number, str, bytes, tuple, frozenset, Enum, date, timedelta, slice, type(None))
# The attributes in which decorators keep their functions.
_WRAPPED = ("fget", "fset", "func", "__func__", "__wrapped__")


def fingerprint_of(kind: type) -> str:
    """Return a digest of a class's methods, and of the program's functions, classes and constants that they name.

    It leaves out comments, line numbers, the names of modules and files, and the code of installed libraries.
    """
    reader = _Reader(kind.__module__)
    return digest_of(reader.describe("", kind))[:16] if reader.is_own(kind.__module__) else ""


class _Reader:
    """Describes code as plain data."""

    def __init__(self, home: str) -> None:
        self._home, self._seen = home, set[int]()

    def is_own(self, module: str | None) -> bool:
        package = (module or "").partition(".")[0]
        if package == "coterie" or (package in sys.stdlib_module_names and package != "__main__"):
            return False
        path = getattr(sys.modules.get(module or ""), "__file__", None) or ""
        return package == self._home.partition(".")[0] or "-packages" not in path

    def describe(self, name: str, value: Any, names: Iterable[str] = ()) -> Any:
        if isinstance(value, CodeType):
            constants = [self.describe("", each) for each in value.co_consts]
            # The names of parameters count, because calls may use them.
            shape = value.co_names, value.co_varnames, value.co_argcount, value.co_flags & 0x2C
            return value.co_code, value.co_exceptiontable, shape, constants
        if isinstance(value, ModuleType | type | FunctionType):
            return self._definition(value, names)
        # A list or a dict is usually the state of one process, unless its name says that it is a constant.
        if isinstance(value, dict | list | tuple) and (name.isupper() or isinstance(value, tuple)):
            if not isinstance(value, tuple) and self._is_repeated(value):
                return None
            parts = value.items() if isinstance(value, dict) else value
            return [self.describe(name, each) for each in parts]
        if isinstance(value, _CONSTANTS) or name.isupper():
            return digest_of(value, self._home)
        return self._wrapped(value) if callable(value) or hasattr(type(value), "__get__") else None

    def _is_repeated(self, value: Any) -> bool:
        is_repeated = id(value) in self._seen
        self._seen.add(id(value))
        return is_repeated

    def _wrapped(self, value: Any) -> Any:
        functions = [getattr(value, name, None) for name in _WRAPPED if name in dir(value)]
        return [self.describe("", each) for each in functions if isinstance(each, FunctionType)]

    def _definition(self, value: ModuleType | type | FunctionType, names: Iterable[str]) -> Any:
        if isinstance(value, ModuleType):
            # Each name once, because packages refer to each other.
            return self._lookups(vars(value), names) if self.is_own(value.__name__) else None
        if not self.is_own(value.__module__) or self._is_repeated(value):
            return value.__name__
        if isinstance(value, type):
            members = [
                (name, self.describe(name, each))
                for name, each in sorted(vars(value).items())
                if isinstance(each, FunctionType) or not name.startswith("__")
            ]
            return members, [self.describe("", base) for base in value.__bases__]
        cells = {}
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            try:
                cells[name] = cell.cell_contents
            except ValueError:  # the variable has no value yet
                continue
        used = [*cells, *_names_in(value.__code__)]
        defaults = value.__defaults__, tuple((value.__kwdefaults__ or {}).items())
        scope = value.__globals__ | cells
        return self.describe("", (value.__code__, defaults)), self._lookups(scope, used)

    def _lookups(self, scope: dict[str, Any], names: Iterable[str]) -> Any:
        return [
            (name, self.describe(name, scope[name], set(names) - {name}))
            for name in sorted(scope.keys() & names)
            if not name.startswith("__")
        ]


def _names_in(code: CodeType) -> list[str]:
    inner = [name for each in code.co_consts if isinstance(each, CodeType) for name in _names_in(each)]
    return [*code.co_names, *inner]
