"""Pickles the named settings in the program, and assigns them in a worker."""

from __future__ import annotations

import enum
import io
import pickle
import sys
from types import FunctionType
from typing import Any, NamedTuple

from coterie._base.inspection.objects import read_namespace, stored_attributes
from coterie._serialization import by_value, introspection
from coterie._serialization.fingerprints import ATOMS, is_generator
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.reducing import Reduction, UnpickledAsCall
from coterie._serialization.settings.copier import Copier, Counterparts, Reference
from coterie._serialization.settings.digests import digest_value
from coterie._serialization.settings.places import Place
from coterie._serialization.settings.values import (
    Scope,
    compares_by_identity,
    is_filled_getter,
    name_kind,
    read_parts,
    refuse_object,
)
from coterie.exceptions import ConfigError

# The persistent id of the worker's `Counterparts`.
_COUNTERPARTS = "counterparts"


class Setting(NamedTuple):
    """A named global."""

    #: The pickle of its value, of the attributes of its classes, and of its result if it is a cached function.
    pickled: bytes
    #: The places that hold the value in the program.
    places: list[Place]
    has_result: bool


class Sender:
    """Pickles the named globals of one module. `main` describes the workers' script."""

    def __init__(self, module: str, copier: Copier, scope: Scope, main: WorkerNamespace) -> None:
        self._module = module
        self._copier = copier
        self._scope = scope
        self._main = main
        #: For each global that has been pickled: the addresses of the random generators in it.
        self.generators: dict[str, set[int]] = {}
        # The names of these globals, by the addresses of their values. A worker assigns them in the same order.
        self._earlier: dict[int, str] = {}
        self._name = ""
        self._last: object = None
        self._open_functions: set[FunctionType] = set()

    def dump(self, name: str, value: Any) -> Setting:
        """Pickle a global, or raise `ConfigError`."""
        self._name = name
        self.generators[name] = set()
        if type(value) in ATOMS:
            return Setting(pickle.dumps((value, [], None)), [], has_result=False)
        has_result = is_filled_getter(value)
        classes = introspection.walk([value], lambda each: self._read_class(each).values())
        attributes = [(each, self._read_class(each)) for each in classes if issubclass(type(each), type)]
        self._last = value
        try:
            pickled = self._dump((value, attributes, value() if has_result else None))
        except Exception as error:
            is_deep = any(type(each) is RecursionError for each in (error, error.__cause__))
            cause = "it is nested too deeply" if is_deep else f"of an object of {name_kind(self._last)}"
            raise ConfigError(
                f"the setting {self._module}.{name} cannot be pickled, because {cause}: "
                "name only globals that hold data, and let each worker create the others"
            ) from error
        if not callable(value):
            self._earlier.setdefault(id(value), name)
        return Setting(pickled, self._copier.places.locate(value), has_result)

    def _read_class(self, kind: Any) -> dict[str, object]:
        """Return the data in one of the program's classes, without what a library's base class has put there."""
        if not issubclass(type(kind), type) or issubclass(kind, enum.Enum) or not self._scope.has_class(kind):
            return {}
        attributes = read_parts(kind).items()
        if self._scope.has_bases(kind):
            return {name: each for name, each in attributes if not hasattr(type(each), "__get__")}
        return {name: each for name, each in attributes if type(each) in ATOMS and name[0] != "_"}

    def _dump(self, value: object) -> bytes:
        replacements: dict[int, object] = {id(self._copier.counterparts): _COUNTERPARTS}
        replace = self._replace

        class Pickler(by_value.Pickler):
            # pickle calls no other hook for a built-in container.
            def persistent_id(self, thing: object) -> object:
                if type(thing) in ATOMS:
                    return None
                if id(thing) not in replacements and (replacement := replace(thing)) is not None:
                    replacements[id(thing)] = replacement
                return replacements.get(id(thing))

        file = io.BytesIO()
        Pickler(file, self._main, None, {io.TextIOWrapper: refuse_object}).dump(value)
        return file.getvalue()

    def _replace(self, thing: Any) -> object:
        """Return what is pickled in the place of an object that the worker may have, or None."""
        self._last = thing
        if name := self._earlier.get(id(thing)):
            self.generators[self._name] |= self.generators[name]
            return UnpickledAsCall(_read_global, self._module, name)
        if place := self._find_in_library(thing):
            return UnpickledAsCall(_read_global, *place)
        if reduced := self._copier.reduce(thing):
            return Reduction(reduced)
        if type(thing) is object:  # a sentinel without a name
            refuse_object(thing)
        if is_generator(thing) and not by_value.reduce_global_generator(thing):
            self.generators[self._name].add(id(thing))
        return self._replace_function(thing) if type(thing) is FunctionType else None

    def _find_in_library(self, thing: Any) -> Place:
        """Return the name of a standard stream, or of a sentinel in the module of its class, as `dataclasses.MISSING`."""
        kind: Any = type(thing)
        if kind is io.TextIOWrapper:
            module = "sys"
        elif (
            not compares_by_identity(kind)
            or callable(thing)
            or stored_attributes(thing)
            or self._scope.has_class(kind)
        ):
            return ()
        else:
            module = kind.__module__
        variables = read_namespace(sys.modules.get(module)).copy().items()
        return next(((module, name) for name, each in variables if each is thing and name != "_"), ())

    def _replace_function(self, function: FunctionType) -> object:
        """Let a worker keep its own lambda or closure if that is the same, because a copy has other globals."""
        if introspection.has_its_name(function) or function in self._open_functions:
            return None
        if (reference := self._copier.refer(function)) is None:
            return None
        self._open_functions.add(function)
        try:
            return UnpickledAsCall(_find_function, self._copier.counterparts, reference, self._dump(function))
        finally:
            self._open_functions.remove(function)


def _read_global(module: str, name: str) -> object:
    __import__(module)
    return vars(sys.modules[module])[name]


def _find_function(counterparts: Counterparts, reference: Reference, pickled: bytes) -> object:
    return counterparts.find_or_create(reference, FunctionType, lambda: _load(pickled, counterparts))


def _load(pickled: bytes, counterparts: Counterparts) -> Any:
    class Unpickler(pickle.Unpickler):
        def persistent_load(self, replacement: object) -> object:
            return counterparts if type(replacement) is str and replacement == _COUNTERPARTS else replacement

    return Unpickler(io.BytesIO(pickled)).load()


def assign_settings(module: str, settings: dict[str, Setting], counterparts: Counterparts) -> dict[str, str]:
    """Give an imported module the program's values. Return the reason for each global that cannot get its value."""
    obstacles = {}
    counterparts.forget_places()
    for name, setting in settings.items():
        try:
            if setting.has_result and callable(getter := vars(sys.modules[module]).get(name)):
                getter()  # its result has a place only once it exists
                counterparts.forget_places()
            _assign(module, name, setting, counterparts)
        except Exception as error:  # noqa: BLE001 - whatever a user's class raises
            obstacles[name] = str(error) if type(error) is ConfigError else repr(error)
    return obstacles


def _assign(module: str, name: str, setting: Setting, counterparts: Counterparts) -> None:
    variables = vars(sys.modules[module])
    own = variables.get(name)
    holders = [each for each in setting.places if own is not None and counterparts.places.follow(each) is own]
    value, classes, result = _load(setting.pickled, counterparts)
    if setting.has_result and not _are_equal(value(), result):
        raise ConfigError("its cached result cannot be filled")
    # Such a place, as that of a default argument, would keep the import's value.
    inner = [each for each in holders if len(each) > 2 and not counterparts.is_named(each)]
    if inner and not _are_equal(own, value):
        raise ConfigError(f"it cannot be filled, and {inner[0][0]}.{inner[0][1]} holds it too")
    variables[name] = value
    for other, alias in (each for each in holders if len(each) == 2):  # after `from config import WEIGHTS`
        vars(sys.modules[other])[alias] = value
    for kind, attributes in classes:
        for key, each in attributes.items():
            type.__setattr__(kind, key, each)


def _are_equal(own: object, copy: object) -> bool:
    return own is copy or digest_value(own, Scope()) == digest_value(copy, Scope())
