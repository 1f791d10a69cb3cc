"""Digests of a module's globals, which are the same in all processes that have the same values.

Data counts whole. Of a library's object that cannot be pickled, such as a client, the public attributes count.
"""

from __future__ import annotations

import argparse
import contextlib
import enum
import hashlib
import io
import itertools
import logging
import marshal
import os
import pickle
import re
import sys
import weakref
from collections.abc import Callable, Container, Iterable, Mapping
from contextvars import ContextVar
from types import BuiltinFunctionType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

from coterie._base.inspection.objects import read_namespace, stored_attributes
from coterie._base.inspection.origins import is_standard
from coterie._serialization import introspection
from coterie._serialization.fingerprints import ATOMS, is_generator
from coterie._serialization.settings.checksums import compute_checksum
from coterie._serialization.settings.values import (
    DEFINITIONS,
    Scope,
    compares_by_identity,
    is_constant,
    is_filled_getter,
    is_proxy,
    is_resource,
    name_kind,
    name_logger,
    read_parts,
)
from coterie._serialization.settings.watches import Watch
from coterie.exceptions import ConfigError

#: The digest of each global of a module. None stands for a global that is not compared. The attributes of the
#: program's classes and of their instances have their own keys, such as ``options.rate``. So do the items of a dict or
#: a list and the fields of an inner object, with a digest of their name in brackets.
Digests = dict[str, bytes | None]
#: A module, and a key of its digests.
Variable = tuple[str, str]
#: Follows the name of a cached function without parameters, as the key of its result.
RESULT = "()"
#: Follows the key of a value in the keys of its items.
ITEM = "["
#: Follows the key of a long dict or list in the keys of its slices, which stand for its items, and number `SLICES`.
SLICE = f"{ITEM}slice "
SLICES = 8
# Ends the key of the items of a list in any order.
_UNORDERED = f"{ITEM}unordered]"

# A longer container is first tried as a whole, which is many times faster than visiting its items.
_LENGTH_MAX = 256
# How many objects of libraries, one inside the other, count with their public attributes.
_NESTING_MAX = 3
# How many dicts and objects within one variable have keys for their items.
_SECTIONS_MAX = 64
_NAMES_SHOWN = 20
# Begins the digest of a function, a class or a module.
_DEFINITION = b"def "
_CONTAINERS = (dict, list, tuple, set, frozenset)
_SHARED_BY_FORK = ("multiprocessing.queues", "multiprocessing.sharedctypes", "multiprocessing.synchronize")
# The newest format that writes equal data as equal bytes, whichever objects are shared or interned.
_MARSHAL_VERSION = 2


def digest_module(module: str, names: Iterable[str] | None = None, scope: Scope | None = None) -> Digests:
    """Return the digests of an imported module's globals, or of those of `names` that it has."""
    return _Summarizer(scope or Scope(), module).digest_globals(names)


def digest_global(module: str, name: str) -> bytes | None:
    """Return one digest for a global and its attributes, or None if it is missing or not compared."""
    digests = digest_module(module, [name])
    digests.pop(name + RESULT, None)
    return digests.get(name) and _hash(sorted(digests.items()))


def digest_value(value: object, scope: Scope) -> bytes:
    """Return the digest of any object."""
    return _Summarizer(scope, "builtins").digest(value)


def find_differences(module: str, ours: Digests, theirs: Digests) -> list[Variable]:
    """Return the variables that differ between the program, which is `ours`, and a worker."""
    variables = []
    for key in ours | theirs:
        digests = [each[key] for each in (ours, theirs) if key in each]
        if None in digests or ours.get(key) == theirs.get(key):
            continue
        name = name_global(key)
        if key not in (name, name + RESULT) and not (ours.get(name) and theirs.get(name)):
            continue  # the global itself decides
        if ITEM in key and len(digests) == 1:
            continue  # what holds the item decides
        if ITEM in key and _is_reordered(key, ours, theirs):
            continue  # a list that was made from a set has some items in the same position by chance
        # A reload leaves old definitions behind, and a worker that needs one fails by itself.
        if len(digests) == 2 or not (key.endswith(RESULT) or (digests[0] or b"").startswith(_DEFINITION)):
            variables.append((module, key))
    return variables


def _is_reordered(key: str, ours: Digests, theirs: Digests) -> bool:
    """Return whether a key is that of a part of a list whose items differ only in their order."""
    owner, _, part = key.rpartition(ITEM)
    unordered = ours.get(owner + _UNORDERED)
    return part != "all]" and unordered is not None and unordered == theirs.get(owner + _UNORDERED)


def name_global(key: str) -> str:
    """Return the global that a key of `Digests` belongs to."""
    return key.partition(ITEM)[0].partition(".")[0].removesuffix(RESULT)


def create_refusal(variables: Iterable[Variable], call: str, reason: str = "") -> ConfigError:
    """Return the error for variables that differ.

    `call` is the call that takes `settings`, with ``{}`` in its place. `reason` says why the workers import.
    """
    names = sorted({f"{module}.{name_global(key)}" for module, key in variables})
    more = f" and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else ""
    return ConfigError(
        f"the workers import your modules again{reason and f', because {reason}'}, and these globals then differ from "
        f"the program's: {', '.join(names[:_NAMES_SHOWN])}{more}. "
        "Either send the program's values, or let the workers keep their own:\n"
        f"    {call.format(f'settings={names}')}\n"
        f"    {call.format('settings=[]')}\n"
        "Do not send what each process must have for itself, such as connections, and flags that say that something is set up."
    )


class Digester:
    """Digests modules again and again. A module of plain data costs little while it holds the same objects.

    Unless it `follows_code`, it may miss that a function, a method or an imported module was replaced.
    """

    def __init__(self, scope: Scope | None = None, *, follows_code: bool = True) -> None:
        self.scope = scope or Scope()
        self._follows_code = follows_code
        # For each module of plain data: its digests, and the objects that they were taken from.
        self._cache: dict[str, tuple[Digests, Watch]] = {}
        # One watch for all of these, which is much faster than asking each.
        self._watch: Watch | None = None
        self._ignored: set[Variable] = set()

    def ignore(self, variables: Iterable[Variable]) -> None:
        """Stop reading these variables."""
        for module, key in set(variables) - self._ignored:
            self._ignored.add((module, key))
            self._cache.pop(module, None)

    def digest_modules(self, modules: Iterable[str]) -> dict[str, Digests]:
        """Return the digests of those of these modules that are imported."""
        if self._watch is None or self._watch.has_changed():
            self._cache = {name: each for name, each in self._cache.items() if not each[1].has_changed()}
            self._watch = None
        cache = self._cache
        digests = {
            name: cache[name][0] if name in cache else self._read(name)
            for name in modules
            if name in sys.modules
        }
        self._watch = self._watch or Watch.join(watch for _, watch in cache.values())
        return digests

    def _read(self, module: str) -> Digests:
        summarizer = _Summarizer(self.scope, module, self._ignored)
        digests = summarizer.digest_globals(None)
        if summarizer.is_plain:
            watch = Watch(summarizer.containers)
            watch.add_names(sys.modules, [module])
            for namespace in summarizer.namespaces:
                watch.add_namespace(namespace, self._is_watched)
            self._cache[module] = digests, watch
            self._watch = None
        return digests

    def _is_watched(self, name: str, value: Any) -> bool:
        is_code = type(value) is ModuleType or (type(value) is FunctionType and value.__name__ == name)
        return not str(name).startswith("__") and (self._follows_code or not is_code)


class _Summarizer:
    """Turns the globals of one module into built-in data that holds no address."""

    def __init__(self, scope: Scope, module: str, ignored: Container[Variable] = ()) -> None:
        self._scope = scope
        self._ignored = ignored
        self._module = module
        #: What was read, and whether nothing can change unless the objects in one of these do.
        self.namespaces: list[Mapping[str, Any]] = [vars(sys.modules[module])]
        self.containers: list[Any] = []
        self.is_plain = True
        # The objects of the current global, numbered so that a cycle ends. This also keeps their addresses unique.
        self._seen: dict[int, tuple[object, object]] = {}
        self._nesting = 0
        self._variables: dict[str, Any] = {}
        self._names: dict[int, str] | None = None

    def digest_globals(self, names: Iterable[str] | None) -> Digests:
        variables = vars(sys.modules[self._module]).copy()
        if names is not None:
            variables = {name: variables[name] for name in names if name in variables}
        self._variables = variables
        digests: Digests = {}
        for name, value in variables.items():
            if type(name) is str and not name.startswith(("__", "@")):  # Python's and pytest's
                digests |= self._digest_global(name, value)
        return digests

    def _digest_global(self, name: str, value: Any) -> Digests:  # noqa: PLR0911 - one for each kind of object
        kind = type(value)
        if (self._module, name) in self._ignored:
            return {name: None}
        if kind in ATOMS:
            return {name: _hash(value)}
        if kind is FunctionType and not value.__closure__:
            return {name: _DEFINITION + _name_function(value).encode()}
        if self._is_exempt(name, value):
            return {name: None}
        if issubclass(kind, type) or self._is_record(value):
            return self._digest_attributes(name, value)
        if not issubclass(kind, DEFINITIONS):
            return self._digest_items(name, value)
        digests: Digests = {name: _DEFINITION + self.digest(value)}
        is_compared = (self._module, name + RESULT) not in self._ignored
        if kind is introspection.Cached and value.__module__ == self._module and is_compared:
            self.is_plain = False
            if is_filled_getter(value) and self._is_settable(value()):
                digests[name + RESULT] = self.digest(value())
        return digests

    def _digest_attributes(self, name: str, value: Any) -> Digests:
        """Digest a class or a record. Each attribute but the methods gets its own key, because it may be a memo."""
        is_class = issubclass(type(value), type)
        self.is_plain &= is_class
        attributes = self._read_class(value) if is_class else stored_attributes(value)
        methods = {key: each for key, each in attributes.items() if is_class and type(each) is FunctionType}
        parts = {(key, self.digest(each)) for key, each in methods.items()}
        whole = _hash((name_kind(value), None if is_class else self._find_name(value), parts))
        digests: Digests = {name: _DEFINITION + whole if is_class else whole}
        for attribute in attributes.keys() - methods.keys():
            digests |= self._digest_items(f"{name}.{attribute}", attributes[attribute])
        return digests

    def _digest_items(self, key: str, value: Any, budget: int = _SECTIONS_MAX) -> Digests:
        """Digest a value. Its items get their own keys, so that a start time among them hides no changed setting."""
        if (self._module, key) in self._ignored:
            return {key: None}
        if _is_sequence(value):
            return self._digest_sequence(key, value, budget)
        items = self._read_items(value)
        if items is None:
            return self._digest_whole(key, value)
        return self._digest_mapping(key, value, items, budget)

    def _digest_mapping(self, key: str, value: Any, items: dict[Any, Any], budget: int) -> Digests:
        if type(value) is dict:
            self.containers.append(value)
        else:
            self.is_plain = False
        digests: Digests = {}
        if issubclass(type(value), dict) and self._scope.has_class(type(value)):
            digests |= self._digest_whole(f"{key}{ITEM}attributes]", stored_attributes(value))
        if len(items) > _LENGTH_MAX:
            return digests | self._digest_table(key, value, items)
        sections = {name for name, each in items.items() if self._is_section(each)}
        budget = max(budget - 1, 0) // max(len(sections), 1)
        labels = {name: self._label(name) for name in items}
        # These are digested together, because they may share many objects.
        rest = {}
        for name, each in items.items():
            if type(each) in ATOMS or (budget and name in sections) or _is_scalar(each):
                digests |= self._digest_items(f"{key}{ITEM}{labels[name]}]", each, budget)
            else:
                rest[name] = each
        shape = sorted((label, name in rest) for name, label in labels.items())
        digests[key] = _hash((name_kind(value), self._find_name(value), shape))
        if rest:
            digests |= self._digest_whole(f"{key}{ITEM}rest]", rest)
        if _is_model(value):  # it has more than its fields
            digests |= self._digest_whole(f"{key}{ITEM}all]", value)
        return digests

    def _digest_sequence(self, key: str, value: Any, budget: int) -> Digests:
        self.containers.append(value)
        items = list(value)
        digests: Digests = {key: _hash((type(value) is list, len(items)))}
        if len(items) > SLICES:
            digests |= self._digest_slices(key, items, list)
        else:
            budget = max(budget - 1, 0) // len(items)
            for position, each in enumerate(items):
                part = f"{key}{ITEM}{position}]"
                digests |= (
                    self._digest_items(part, each, budget) if budget else self._digest_whole(part, each)
                )
        if len(items) <= _LENGTH_MAX and all(type(each) is str or _is_scalar(each) for each in items):
            digests |= self._digest_whole(f"{key}{ITEM}all]", items)
            labels = sorted(each if type(each) is str else self._label(each) for each in items)
            digests |= self._digest_whole(key + _UNORDERED, labels)
        return digests

    def _digest_table(self, key: str, value: object, items: dict[Any, Any]) -> Digests:
        self.is_plain = False
        names = sorted(items, key=None if set(map(type, items)) in ({str}, {int}) else repr)
        slices = self._digest_slices(key, names, lambda part: {name: items[name] for name in part})
        return {key: _hash((name_kind(value), len(items)))} | slices

    def _digest_slices(self, key: str, items: list[Any], read: Callable[[list[Any]], object]) -> Digests:
        bounds = (len(items) * number // SLICES for number in range(SLICES + 1))
        digests: Digests = {}
        for number, (start, end) in enumerate(itertools.pairwise(bounds)):
            part = f"{key}{SLICE}{number}]"
            is_ignored = (self._module, part) in self._ignored
            digests[part] = None if is_ignored else self.digest(read(items[start:end]))
        return digests

    def _label(self, name: object) -> str:
        return (_hash(name) if type(name) in ATOMS else self.digest(name)).hex()[:16]

    def _is_section(self, value: object) -> bool:
        return _is_sequence(value) or self._read_items(value) is not None

    def _digest_whole(self, key: str, value: object) -> Digests:
        return {key: None if (self._module, key) in self._ignored else self.digest(value)}

    def _read_items(self, value: Any) -> dict[Any, Any] | None:
        """Return the items of a dict or the fields of an object; None for any other value."""
        kind = type(value)
        if kind in ATOMS or issubclass(kind, DEFINITIONS) or value is sys.modules:
            return None
        if issubclass(kind, dict) and not is_proxy(value):
            items = dict(dict.items(value)) if kind is not dict else value
        elif kind in (SimpleNamespace, argparse.Namespace) or self._is_record(value):
            items = stored_attributes(value)
        elif _is_model(value):
            fields = getattr(kind, "model_fields", ())
            items = {name: each for name, each in read_namespace(value).items() if name in fields}
        else:
            return None
        if "__builtins__" in items:
            return None
        items = dict(items)  # another thread may be changing them
        if set(map(type, items)).issubset(ATOMS):
            return items
        # Keys that are objects may look the same.
        return (
            items if len(items) <= _LENGTH_MAX and len(set(map(self._label, items))) == len(items) else None
        )

    def _is_record(self, value: object) -> bool:
        """Return whether an object consists of attributes that the program has defined."""
        return self._scope.has_bases(type(value)) and not is_proxy(value)

    def _is_exempt(self, name: str, value: object) -> bool:
        if type(value) is ModuleType:  # a worker imports only the submodules that it needs
            return value is sys.modules.get(f"{self._module}.{name}")
        packages = itertools.accumulate(str(type(value).__module__).split("."), "{}.{}".format)
        owners = (sys.modules.get(each) for each in packages if each != self._module)
        if any(read_namespace(each).get(name) is value for each in owners):
            # A library's own state, as after `from django.apps import apps`.
            return not self._scope.has_class(type(value))
        # Django fills in this dict at its first use, and its settings reach the workers in any case.
        return name == "DATABASES" and "django.conf" in sys.modules

    def _is_settable(self, value: object) -> bool:
        return type(value) in (dict, list, set) or (
            self._scope.has_class(type(value)) and not is_resource(value)
        )

    def digest(self, value: object) -> bytes:
        self._seen = {}
        self._nesting = 0
        try:
            summary = self._summarize(value)
        except Exception:  # noqa: BLE001 - an unusual object may refuse to be inspected, or be nested too deeply
            self.is_plain = False
            summary = name_kind(value), compute_checksum(value)
        return _hash(summary)

    def _summarize(self, value: Any) -> object:
        kind = type(value)
        if kind in ATOMS:
            return value
        if seen := self._seen.get(id(value)):
            return seen[1]
        self._seen[id(value)] = value, ...  # for the parts that refer back to the object
        summary = self._summarize_items(value) if kind in _CONTAINERS else self._summarize_object(value)
        # A digest, because an object may be reached on very many paths.
        digest = (_hash(summary),)
        self._seen[id(value)] = value, digest
        return digest

    def _summarize_items(self, value: Any) -> object:
        if value is sys.modules or (type(value) is dict and "__builtins__" in value):
            return "namespace"
        if len(value) > _LENGTH_MAX:
            self.is_plain = False
            with contextlib.suppress(ValueError, TypeError):  # it holds more than built-in data
                return _hash({key: value[key] for key in sorted(value)} if type(value) is dict else value)
        self.containers.append(value)
        summarize = self._summarize
        # The order of a set differs between processes, and so does that of a dict that was filled from one.
        if isinstance(value, dict):
            return {(summarize(key), summarize(each)) for key, each in list(dict.items(value))}, "dict"
        if isinstance(value, (set, frozenset)):
            return set(map(summarize, list(value)))
        return [isinstance(value, list), *map(summarize, value)]

    def _summarize_object(self, value: Any) -> object:  # noqa: C901, PLR0911, PLR0912 - one for each kind of object
        kind = type(value)
        if kind is FunctionType:
            if not (
                value.__closure__ and self._scope.has_module(introspection.module_name(value.__globals__))
            ):
                return _name_function(value)
            self.containers += value.__closure__
            return _name_function(value), self._summarize(read_parts(value))
        if issubclass(kind, type):
            return name_kind(value), {
                (name, self._summarize(each)) for name, each in self._read_class(value).items()
            }
        if issubclass(kind, (ModuleType, introspection.Cached)):
            return name_kind(value)
        if issubclass(kind, logging.Logger):
            return name_kind(value), name_logger(value)
        if issubclass(kind, enum.Enum) or kind is BuiltinFunctionType:
            return name_kind(value), getattr(value, "name", None) or getattr(value, "__name__", repr(value))
        if kind is getattr(sys.modules.get("numpy"), "ufunc", None):
            return name_kind(value), value.__name__
        if kind is re.Pattern:
            return value.pattern, value.flags
        if is_proxy(value):
            return name_kind(value)
        self.is_plain = self.is_plain and is_constant(value)
        if is_generator(value):
            return pickle.dumps(value)
        if kind is ContextVar:
            return self._summarize(read_parts(value))
        if issubclass(kind, _CONTAINERS):
            attributes = stored_attributes(value) if self._scope.has_class(kind) else None
            return name_kind(value), self._summarize_items(value), self._summarize(attributes)
        if kind is SimpleNamespace or self._is_record(value):
            return name_kind(value), self._find_name(value), self._summarize(stored_attributes(value))
        return name_kind(value), self._summarize_foreign(value)

    def _find_name(self, value: object) -> str | None:
        """Return the first global that holds an object which only equals itself, such as a sentinel."""
        if not compares_by_identity(type(value)):
            return None
        if self._names is None:
            self._names = {id(each): name for name, each in reversed(self._variables.items())}
        return self._names.get(id(value))

    def _summarize_foreign(self, value: object) -> object:  # noqa: PLR0911 - one for each kind of object
        """Summarize an object of which a library manages at least a part."""
        kind = type(value)
        if kind.__module__ in _SHARED_BY_FORK:
            return os.getpid()  # the one that an import creates is never the program's
        if kind.__module__.startswith("coterie."):
            return None  # a handle, whose state is elsewhere
        if (target := _read_target(value)) is not None:
            return target
        if (configuration := _read_configuration(value)) is not None:
            return self._summarize(configuration)
        # A part of a client, such as its pool, changes with each use, except for its address. A factory holds options.
        if self._nesting and compares_by_identity(type(value)) and not callable(value):
            return self._summarize(read_namespace(value).get("url"))
        whole = compute_checksum(value, skips_cached=True)
        if whole is not None or self._nesting == _NESTING_MAX:
            return whole
        self._nesting += 1
        summary = self._summarize(_read_options(value))
        self._nesting -= 1
        return summary

    def _read_class(self, kind: type) -> dict[str, object]:
        """Return the attributes of a class of this module, without what a library's base class has put there."""
        if kind.__module__.replace("__mp_main__", "__main__") != self._module:
            return {}
        self.namespaces.append(vars(kind))
        is_plain = self._scope.has_bases(kind)
        return {
            name: each
            for name, each in vars(kind).copy().items()
            if not name.startswith(("__", "_abc_"))
            and (is_plain or (name[0] != "_" and (type(each) in ATOMS or type(each) in _CONTAINERS)))
            and (type(each) is FunctionType or not hasattr(type(each), "__get__"))
        }


def _read_target(value: Any) -> object:
    """Return what a file or a connection to a database has opened, if it keeps that outside of its attributes."""
    if issubclass(type(value), (io.TextIOWrapper, io.BufferedIOBase, io.FileIO)):
        name = getattr(value, "name", None)
        return (
            name if type(name) is str and name[:1] != "<" else None
        )  # not a descriptor or a standard stream
    if name_kind(value) == "sqlite3.Connection":
        return [row[2] for row in value.execute("pragma database_list") if row[2]]
    return value.dsn if name_kind(value) == "psycopg2.extensions.connection" else None


def _read_configuration(value: Any) -> object:
    """Return what the program has put into an object that also holds addresses or a cache among its public attributes."""
    kinds = {f"{each.__module__}.{each.__name__}" for each in type(value).__mro__}
    if "jinja2.environment.Environment" in kinds:
        return vars(value) | {"cache": None}
    if "pydantic.type_adapter.TypeAdapter" in kinds:
        return value._type, value._config  # noqa: SLF001 - it has no public way
    if "django.dispatch.dispatcher.Signal" in kinds:
        receivers = [entry[1] for entry in value.receivers]
    elif "blinker.base.Signal" in kinds:
        receivers = list(value.receivers.values())
    else:
        return None
    # The order of the receivers follows that of the imports.
    alive = (each() if isinstance(each, weakref.ref) else each for each in receivers)
    return sorted(name_kind(getattr(each, "__func__", each)) for each in alive if each is not None)


def _read_options(value: object) -> dict[str, Any]:
    """Return an object's public attributes. Outside the standard library, a property's private one counts too."""
    kind: Any = type(value)
    members = {name: type(each) for base in kind.__mro__ for name, each in vars(base).items()}
    # A descriptor such as `cached_property` stores its result at the first use. A pool of connections notes its process.
    ignored = {"pid"} | {
        name for name, each in members.items() if hasattr(each, "__get__") and not hasattr(each, "__set__")
    }
    return {
        name: each
        for name, each in stored_attributes(value).items()
        if name not in ignored
        and (
            name[:1] != "_"
            or (
                not is_standard(kind)
                and getattr(getattr(kind, name[1:], None), "fset", None) is not None
                and each is not None
                and not compares_by_identity(type(each))
            )
        )
    }


def _is_sequence(value: Any) -> bool:
    """Return whether a value is a list or a tuple that has items."""
    return type(value) in (list, tuple) and bool(value)


def _is_scalar(value: object) -> bool:
    """Return whether a value is a single one of the standard library's, such as a date, a path or a UUID."""
    return not issubclass(type(value), _CONTAINERS) and not is_proxy(value) and is_constant(value)


def _is_model(value: object) -> bool:
    """Return whether an object is one of pydantic's models."""
    return issubclass(type(value), getattr(sys.modules.get("pydantic.main"), "BaseModel", ()))


def _name_function(function: FunctionType) -> str:
    module = introspection.module_name(function.__globals__)
    code = function.__code__
    # Only its line tells one lambda from another.
    return f"{module}.{code.co_qualname}:{code.co_firstlineno if code.co_name == '<lambda>' else ''}"


def _hash(summary: Any) -> bytes:
    return hashlib.sha256(marshal.dumps(summary, _MARSHAL_VERSION)).digest()[:16]
