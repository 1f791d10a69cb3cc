"""Fingerprints of classes: two processes with the same fingerprint run the same code for each method.

Earlier releases stored the calls of all classes, each with the fingerprint of its caller. A process repeats such a
call only if it has the same fingerprint, so the results of this module must never change.

A fingerprint differs between versions of Python, and covers:

- the class, its bases, and the classes of its initial attributes;
- the program's functions, classes and constants that these refer to, also in annotations and field defaults;
- the whole of each module that a method imports, and the modules which that module imports.

A list, set or dict counts as a constant if its name is uppercase or it is a public class attribute, unless the covered
functions modify it. For any other mutable value, the fingerprint covers the whole modules of those functions instead.

It does not cover installed libraries, files, environment variables, or what is looked up by a computed name.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import re
import sys
import typing
from collections import defaultdict, deque
from collections.abc import Iterable
from datetime import date, timedelta
from enum import Enum
from numbers import Number
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any

from coterie._base.inspection.bytecode import global_names
from coterie._base.inspection.imports import find_imports
from coterie._base.inspection.objects import read_closure
from coterie._base.inspection.origins import is_in_packages_directory
from coterie._cluster.recipes.objects.imports import changes_in, code_in, file_of
from coterie._cluster.recipes.pickling.pickles import digest_of
from coterie._cluster.recipes.pickling.shapes import model_fields

_SCALARS = (Number, str, bytes, Enum, date, timedelta, type(None))
_CONSTANTS = (*_SCALARS, tuple, frozenset, slice, range, re.Pattern)
# The attributes in which decorators keep their functions.
_WRAPPED = ("fget", "fset", "func", "__func__", "__wrapped__")


def fingerprint_of(kind: type, attribute_kinds: Iterable[type] = ()) -> str:
    """Return a digest of a class's methods and of the program's functions, classes and constants that they use.

    The digest leaves out comments, line numbers, the names of modules and files, and the code of installed libraries.
    The classes of the initial attributes count as used. The contents of a mutable value differ between
    processes, so the digest covers the modules that may have initialized the value instead.
    """
    reader = _Reader(kind.__module__, set())
    kinds = [kind, *attribute_kinds]
    if not reader.is_own(kind.__module__):
        return ""
    description = reader.describe_classes(kinds)
    # A "constant" that a function mutates is really a cache. If any were found, start over and ignore their contents.
    if caches := reader.constants & reader.changed:
        description = _Reader(kind.__module__, caches).describe_classes(kinds)
    return digest_of(description)[:16]


class _Reader:
    """Describes code as plain data."""

    def __init__(self, defining_module: str, caches: set[str]) -> None:
        self._defining_module = defining_module
        self._caches = caches
        self._seen = set[int]()
        self._imported = set[str]()
        #: `constants` holds the names that were treated as constants. `changed` holds those that a function mutates.
        self.constants = set[str]()
        self.changed = set[str]()
        # `_files` maps the source file of each function to its package. `_needs_files` says whether the fingerprint
        # must cover those files in full.
        self._files = dict[str, str]()
        self._needs_files = False

    def describe_classes(self, kinds: list[type]) -> list[object]:
        # Skip library classes and classes that were already described. For those, `describe` returns only a name.
        parts: list[object] = [each for kind in kinds if not isinstance(each := self.describe("", kind), str)]
        for path, package in self._files.items() if self._needs_files else ():
            if (module := code_in(path)) is not None:
                parts += self.describe("", module), self._imports(module, package)
        return parts

    def is_own(self, module: str | None, path: str | None = None) -> bool:
        package = (module or "").partition(".")[0]
        if package == "coterie" or (package in sys.stdlib_module_names and package != "__main__"):
            return False
        path = path or getattr(sys.modules.get(module or ""), "__file__", None) or ""
        return package == self._defining_module.partition(".")[0] or not is_in_packages_directory(path)

    def describe(self, name: str, value: object, names: Iterable[str] = ()) -> object:
        if isinstance(value, CodeType):
            constants = [self.describe("", each) for each in value.co_consts]
            # Include the parameter names, because callers may pass arguments by keyword.
            shape = value.co_names, value.co_varnames, value.co_argcount, value.co_flags & 0x2C
            return value.co_code, value.co_exceptiontable, shape, constants
        if isinstance(value, ModuleType | type | FunctionType):
            return self._definition(value, names)
        if isinstance(value, MappingProxyType):
            items = value.items()
            return None if self._is_repeated(value) else [self.describe("PART", each) for each in items]
        return self._data(name, value)

    def _data(self, name: str, value: object) -> object:
        default = self.describe("", value.default_factory) if isinstance(value, defaultdict) else None
        # A list or a dict is usually the state of one process. Only an upper-case name marks it as a constant.
        if isinstance(value, dict | list | tuple) and (name.isupper() or isinstance(value, tuple)):
            if not isinstance(value, tuple) and self._is_repeated(value):
                return None
            parts = value.items() if isinstance(value, dict) else value
            return default, [self.describe(name, each) for each in parts]
        # If the code uses a mutable container, the fingerprint must cover whole source files. This does not
        # apply to the internal lists and dicts of enums and named tuples.
        if isinstance(value, dict | list | set | deque) and not name.isupper():
            self._needs_files |= not name.endswith(("_", "_field_defaults"))
        if isinstance(value, dict):
            functions = [each for each in list(value.items()) if type(each[1]) is FunctionType]
            return default, [self.describe("", each) for each in functions]
        if isinstance(value, functools.partial | functools.partialmethod):
            return self.describe(name, (value.func, value.args, tuple(value.keywords.items())))
        if isinstance(value, MethodType):
            return self.describe(name, (value.__func__, value.__self__))
        return self._instance(name, value)

    def _instance(self, name: str, value: Any) -> object:
        kind = type(value)
        contents = list[object]()
        if _is_alias(value):
            return None if self._is_repeated(value) else self._annotation(value)
        if is_own := self.is_own(kind.__module__):
            contents.append(self.describe("", kind))
        if isinstance(value, _CONSTANTS) or name.isupper():
            contents.append(digest_of(value, self._defining_module))
            self._needs_files |= not contents[-1]  # it cannot be pickled
        elif getattr(getattr(kind, "__dataclass_params__", None), "frozen", False):
            fields = () if self._is_repeated(value) else dataclasses.fields(value)
            contents += [self.describe("", getattr(value, field.name, None)) for field in fields]
        else:
            self._needs_files |= is_own
        if isinstance(value, functools.singledispatchmethod):
            contents.append(self.describe("", value.dispatcher))
        if callable(value) or hasattr(kind, "__get__"):
            contents += self._wrapped(value)
        return contents or None

    def _is_repeated(self, value: object) -> bool:
        is_repeated = id(value) in self._seen
        self._seen.add(id(value))
        return is_repeated

    def _wrapped(self, value: object) -> list[object]:
        functions = [getattr(value, name, None) for name in _WRAPPED if name in dir(value)]
        return [self.describe("", each) for each in functions if isinstance(each, FunctionType)]

    def _definition(self, value: ModuleType | type | FunctionType, names: Iterable[str]) -> object:
        if isinstance(value, ModuleType):
            # The recursion ends even if packages refer to each other, because `_lookups` drops each name it follows.
            return self._lookups(vars(value), names) if self.is_own(value.__name__) else None
        if not self.is_own(value.__module__) or self._is_repeated(value):
            return value.__name__
        if isinstance(value, type):
            members = [
                # A public class attribute that is a list or a dict counts as a constant, even in lower case.
                (name, self._named(name, each, is_constant=name.isupper() or _is_table(name, each)))
                for name, each in sorted(vars(value).items())
                if isinstance(each, FunctionType | staticmethod | classmethod) or not name.startswith("__")
            ]
            return members, self._fields(value), [self.describe("", base) for base in value.__bases__]
        cells = read_closure(value)
        used = [*cells, *global_names(value.__code__)]
        defaults = value.__defaults__, tuple((value.__kwdefaults__ or {}).items())
        scope = value.__globals__ | cells
        # String constants may be attribute names, as in `getattr(module, "name")`.
        strings = [each for each in value.__code__.co_consts if isinstance(each, str)]
        registry = vars(value).get("registry")  # set by functools.singledispatch
        package = value.__globals__.get("__package__") or ""
        path = value.__globals__.get("__file__")
        if path and code_in(path) is not None:
            self._files[path] = package
            self.changed |= changes_in(value.__code__)
        self._needs_files |= registry is None and not all(name.startswith("_") for name in vars(value))
        return (
            self.describe("", (value.__code__, defaults, registry)),
            self._lookups(scope, used, strings),
            self._imports(value.__code__, package),
            [self.describe("", kind) for kind in _annotated_classes(value) if self.is_own(kind.__module__)],
        )

    def _fields(self, kind: type) -> list[object]:
        """Describe the field declarations that appear neither in a class's attributes nor in its methods' code."""
        declared = [
            *(field.default_factory for field in vars(kind).get("__dataclass_fields__", {}).values()),
            *(getattr(field.default, "factory", None) for field in vars(kind).get("__attrs_attrs__", ())),
        ]
        fields = [self.describe("", each) for each in declared]
        for name, field in model_fields(kind).items():
            # The default counts as a constant, because each instance gets its own copy of it.
            constants = name, field.default, field.validation_alias, *field.metadata
            functions = field.default_factory, *(getattr(each, "func", None) for each in field.metadata)
            fields += self.describe("FIELD", constants), self.describe("", functions)
            fields.append(self._annotation(field.annotation))
        for name, private in vars(kind).get("__private_attributes__", {}).items():
            fields.append(self.describe("FIELD", (name, private.default)))
            fields.append(self.describe("", private.default_factory))
        return fields

    def _annotation(self, hint: object) -> object:
        """Describe the classes in a type, and the validators and constraints that `Annotated` adds to its parts."""
        metadata = [each for part in _parts_of([hint]) for each in getattr(part, "__metadata__", ())]
        # A `Field` holds its constraints in its own `metadata`.
        metadata = [inner for each in metadata for inner in getattr(each, "metadata", [each])]
        functions = [each.func for each in metadata if hasattr(each, "func")]
        # Sort the functions. `typing` caches unions, so the order of a union's members is not reliable.
        functions.sort(key=lambda each: getattr(each, "__qualname__", ""))
        constraints = sorted(
            digest_of(each, self._defining_module) or type(each).__name__ for each in metadata
        )
        return constraints, self.describe("", (*functions, *_classes_in([hint])))

    def _named(self, name: str, value: object, names: Iterable[str] = (), *, is_constant: bool) -> object:
        if is_constant:
            self.constants.add(name)
        alias = name.upper() if is_constant else name  # upper case marks a constant
        return self.describe("" if name in self._caches else alias, value, names)

    def _imports(self, code: CodeType, package: str) -> list[object]:
        """Describe the program's modules that some code imports, directly or not, without importing them."""
        waiting = find_imports(code, package)
        modules = []
        while waiting:
            if (name := waiting.pop()) in self._imported:
                continue
            self._imported.add(name)
            path = file_of(name)
            if path and self.is_own(name, path) and (module := code_in(path)) is not None:
                modules.append(self.describe("", module))
                parent = name if path.endswith("__init__.py") else name.rpartition(".")[0]
                waiting += find_imports(module, parent)
        return modules

    def _lookups(self, scope: dict[str, object], names: Iterable[str], strings: Iterable[str] = ()) -> object:
        return [
            (name, self._named(name, scope[name], {*names, *strings} - {name}, is_constant=name.isupper()))
            for name in sorted(scope.keys() & names)
            if not name.startswith("__")
        ]


def _is_table(name: str, value: object) -> bool:
    return type(value) in (dict, list, set) and not name.startswith("_")


def _annotated_classes(function: FunctionType) -> list[type]:
    try:
        hints = [*typing.get_type_hints(function).values()]
    except Exception:  # noqa: BLE001 - an annotation is any expression, and may use names that only type checkers import
        return []
    return _classes_in(hints)


def _is_alias(value: object) -> bool:
    # Compare by name, because the class may come from `typing` or from `typing_extensions`.
    return type(value).__name__ == "TypeAliasType"


def _parts_of(hints: list[Any]) -> list[Any]:
    aliases = set()
    for hint in hints:  # this loop also visits the hints that it appends
        hints += [*typing.get_args(hint), *filter(None, [typing.get_origin(hint)])]
        if _is_alias(hint) and hint not in aliases:
            aliases.add(hint)
            with contextlib.suppress(Exception):  # its value may use names that only type checkers import
                hints.append(hint.__value__)
    return hints


def _classes_in(hints: list[object]) -> list[type]:
    classes = [hint for hint in _parts_of(hints) if isinstance(hint, type)]
    # Sort the classes. `typing` caches unions, so the order of a union's members is not reliable.
    return sorted(classes, key=lambda kind: kind.__qualname__)
