"""Captures the program's settings for jobs and for joblib's calls. `receiver` is the other side."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from coterie._serialization.fingerprints import ATOMS
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.settings.descriptions import Cache, Describer, Description, Scope, name_kind
from coterie._serialization.settings.identities import (
    Identities,
    LinkingDescriber,
    find_constants,
    locate_unnamed,
)
from coterie._serialization.settings.libraries import ACCESSORS, is_django_ready
from coterie._serialization.settings.named import (
    describe_named,
    find_named_variables,
    refuse_empty_names,
    refuse_unnamed_generators,
)

#: The most that is sent of a library's settings.
BYTES_MAX = 64 << 20
# The packages that count as the program's even if they are installed.
_packages: set[str] = set()


def include_packages(modules: Iterable[str]) -> None:
    """Count the packages of these modules as the program's, even if they are installed."""
    _packages.update(name.partition(".")[0] for name in modules if not is_excluded(name))


class Snapshot(NamedTuple):
    """The settings of a program at one moment."""

    scope: Scope
    modules: dict[str, Description]
    #: What the `ACCESSORS` have read, by module.
    libraries: dict[str, dict[str, Description]]
    environment: dict[str, str]
    is_django_ready: bool
    #: How a worker finds the constants that named settings hold.
    unnamed: Identities | None = None
    #: The program's modules, but the script.
    own_modules: frozenset[str] = frozenset()

    def is_own(self, module: str) -> bool:
        """Return whether a module is the program's."""
        return module == "__main__" or module in self.own_modules


class Recorder:
    """Takes snapshots of named settings. `main` describes the script of workers that import it."""

    def __init__(self, names: tuple[str, ...], main: WorkerNamespace | None = None) -> None:
        self._names = names
        self._main = main
        self._cache: Cache | None = None
        self._library_cache: Cache | None = None
        self._packages: frozenset[str] = frozenset()
        # Whether each imported module is the program's.
        self._is_own: dict[str, bool] = {}
        # The imported modules at the last snapshot, and the program's among them.
        self._imported: list[str] = []
        self._own_modules: list[str] = []
        # The last snapshot of named settings.
        self._named: Snapshot | None = None
        self._constants: dict[int, object] = {}

    def take_snapshot(self) -> Snapshot:
        """Describe the settings as they are now."""
        own = self._find_own_modules()
        describer = Describer(Scope(), self._main or WorkerNamespace(), self._library_cache)
        libraries = dict(_describe_libraries(describer))
        self._library_cache = describer.cache
        snapshot = Snapshot(
            Scope(), {}, libraries, dict(os.environ), is_django_ready(), own_modules=frozenset(own)
        )
        return self._add_modules(snapshot)

    def _add_modules(self, snapshot: Snapshot) -> Snapshot:
        variables = find_named_variables(self._names)
        if self._main is None:  # the script's functions travel by value, with their globals
            variables.pop("__main__", None)
        scope = Scope(
            frozenset(name.partition(".")[0] for name in variables if not is_excluded(name)), is_named=True
        )
        earlier = self._named
        is_comparable = earlier and earlier.own_modules == snapshot.own_modules
        if earlier and is_comparable and self._describe(variables, scope)[0].modules == earlier.modules:
            return snapshot._replace(scope=scope, modules=earlier.modules, unnamed=earlier.unnamed)
        refuse_empty_names(self._names)
        refuse_unnamed_generators(self._names, variables, scope)
        scripts = ["__main__"] if self._main is not None else []
        searched = dict.fromkeys([*self._own_modules, *variables, *scripts])
        # The search takes long in a large program, and numbers and text hold no constants.
        has_objects = any(
            type(each) not in ATOMS for values in variables.values() for each in values.values()
        )
        self._constants = find_constants(searched) if has_objects else {}
        identities, settings = self._describe(variables, scope)
        if has_objects:
            identities.addresses.update(locate_unnamed(identities.modules, settings, searched))
        self._named = snapshot._replace(scope=scope, modules=identities.modules, unnamed=identities)
        return self._named

    def _describe(
        self, variables: dict[str, dict[str, Any]], scope: Scope
    ) -> tuple[Identities, list[Description]]:
        """Describe the named globals. Also return the descriptions of all objects that they hold."""
        describer = LinkingDescriber(scope, self._main or WorkerNamespace(), self._cache, self._constants)
        settings: list[Description] = []
        modules = {}
        for module, values in variables.items():
            parts = {name: describer.describe(value) for name, value in values.items()}
            modules[module] = describe_module(module, parts)
        for module, values in variables.items():
            for name, value in values.items():
                settings += (each for each in describe_named(module, name, value, describer) if each.address)
        self._cache = describer.cache
        pickles = describer.pickles
        linked = describer.collect_linked()
        # A change of a linked object is a change of the settings.
        modules = {name: each._replace(digest=(linked, pickles)) for name, each in modules.items()}
        return Identities(modules, {}, linked, pickles, {}), settings

    def _find_own_modules(self) -> list[str]:
        """Return the program's modules but the script. Each comes after those that it imports."""
        if self._packages != _packages:
            self._packages = frozenset(_packages)
            self._is_own = {}
            self._imported = []
        known = self._is_own
        modules = sys.modules.copy()
        if [*modules] == self._imported:
            return self._own_modules
        for name in modules.keys() - known.keys():
            is_own = Scope(self._packages).has_module(name) and not is_excluded(name)
            known[name] = is_own and vars(modules[name]).get("__name__") == name
        self._imported = [*modules]
        self._own_modules = [name for name in modules if known[name]]
        return self._own_modules


def is_excluded(module: str) -> bool:
    """Return whether a module never counts as the program's."""
    package = module.partition(".")[0]
    if package in sys.stdlib_module_names:
        return not Scope().has_module(package)
    return package in ("", "coterie", "joblib", "__main__", "__mp_main__")


def describe_module(name: str, parts: dict[str, Description]) -> Description:
    """Return the description of a module with these globals."""
    module = sys.modules[name]
    # The address of the globals tells this description from that of a variable that holds the module.
    return Description(name_kind(module), id(vars(module)), 0, None, parts)


def _describe_libraries(describer: Describer) -> Iterator[tuple[str, dict[str, Description]]]:
    describer.room = BYTES_MAX
    for name, accessor in ACCESSORS.items():
        with contextlib.suppress(KeyError, AttributeError):  # it is not imported, or not completely
            values = accessor.read(sys.modules[name])
            yield name, {key: describer.describe_copy(value) for key, value in values.items()}
