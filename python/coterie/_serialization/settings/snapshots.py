"""Captures the program's settings for jobs and for joblib's calls. `receiver` is the other side."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable
from typing import NamedTuple

from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.settings.copier import Copier
from coterie._serialization.settings.libraries import ACCESSORS, Option, is_django_ready, read_options
from coterie._serialization.settings.named import (
    find_named_variables,
    refuse_empty_names,
    refuse_unnamed_generators,
)
from coterie._serialization.settings.transfer import Sender, Setting
from coterie._serialization.settings.values import Scope

# The packages that count as the program's even if they are installed.
_packages: set[str] = set()


def include_packages(modules: Iterable[str]) -> None:
    """Count the packages of these modules as the program's, even if they are installed."""
    _packages.update(name.partition(".")[0] for name in modules if not is_excluded(name))


class Snapshot(NamedTuple):
    """The settings of a program at one moment."""

    #: The named globals, by module.
    modules: dict[str, dict[str, Setting]]
    #: What the `ACCESSORS` have read, by module.
    libraries: dict[str, dict[str, Option]]
    environment: dict[str, str]
    is_django_ready: bool
    #: The program's modules but the script.
    own_modules: list[str]
    has_script: bool

    def list_holders(self) -> list[str]:
        """Return the modules that may hold the objects of named settings."""
        return [*dict.fromkeys([*self.own_modules, *self.modules, *["__main__"] * self.has_script])]

    def find_scope(self) -> Scope:
        """Return the scope in which the named modules are the program's."""
        return Scope(frozenset(name.partition(".")[0] for name in self.modules if not is_excluded(name)))


class Recorder:
    """Takes snapshots of named settings. `main` describes the script of workers that import it."""

    def __init__(self, names: tuple[str, ...], main: WorkerNamespace | None = None) -> None:
        self._names = names
        self._main = main or WorkerNamespace()
        self._has_script = main is not None
        self._libraries: dict[str, dict[str, Option]] = {}
        self._packages: frozenset[str] = frozenset()
        # Whether each imported module is the program's.
        self._is_own: dict[str, bool] = {}
        # The imported modules at the last snapshot, and the program's among them.
        self._imported: list[str] = []
        self._own_modules: list[str] = []
        # The last snapshot, and what has pickled it.
        self._last: tuple[Snapshot, Copier] | None = None

    def take_snapshot(self) -> Snapshot:
        """Pickle the settings as they are now."""
        variables = find_named_variables(self._names)
        if not self._has_script:  # the script's functions travel by value, with their globals
            variables.pop("__main__", None)
        modules: dict[str, dict[str, Setting]] = {module: {} for module in variables}
        own = self._find_own_modules()
        snapshot = Snapshot(
            modules, self._read_libraries(), dict(os.environ), is_django_ready(), own, self._has_script
        )
        # Reading the places takes long in a large program, so it is repeated only after a change.
        if self._last is not None and self._last[0].own_modules == own:
            earlier, copier = self._last
            if self._dump(variables, copier, snapshot.find_scope()) == earlier.modules:
                return snapshot._replace(modules=earlier.modules)
        refuse_empty_names(self._names)
        named = {(module, name) for module, values in variables.items() for name in values}
        copier = Copier(snapshot.list_holders(), snapshot.find_scope(), named)
        modules |= self._dump(variables, copier, snapshot.find_scope())
        self._last = snapshot, copier
        return snapshot

    def _dump(
        self, variables: dict[str, dict[str, object]], copier: Copier, scope: Scope
    ) -> dict[str, dict[str, Setting]]:
        modules = {}
        generators: dict[str, set[int]] = {}
        for module, values in variables.items():
            sender = Sender(module, copier, scope, self._main)
            modules[module] = {name: sender.dump(name, value) for name, value in values.items()}
            generators |= {f"{module}.{name}": each for name, each in sender.generators.items()}
        refuse_unnamed_generators(self._names, generators)
        return modules

    def _read_libraries(self) -> dict[str, dict[str, Option]]:
        earlier, self._libraries = self._libraries, {}
        for name in ACCESSORS:
            with contextlib.suppress(KeyError, AttributeError):  # it is not imported, or not completely
                self._libraries[name] = read_options(name, earlier.get(name, {}), self._main)
        return self._libraries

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
