"""Applies the program's `settings` in a worker, to each module as soon as the worker has imported it."""

from __future__ import annotations

import contextlib
import os
import pickle
import sys
import threading
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from coterie._serialization.settings.assignments import follow_calls, read_assignments, split_module
from coterie._serialization.settings.descriptions import (
    Describer,
    Description,
    name_kind,
    read_namespace,
    read_parts,
)
from coterie._serialization.settings.libraries import ACCESSORS, awaits_configuration, set_up_django
from coterie._serialization.settings.merging import MISSING, Merge, Path, Twins
from coterie._serialization.settings.snapshots import Snapshot


class Receiver:
    """The settings of one worker. It is also a finder on `sys.meta_path`, in order to notice imports."""

    def __init__(self, snapshot: Snapshot, remedy: str) -> None:
        self._snapshot = snapshot
        self._remedy = remedy
        # What was last applied. Only what the program changes afterwards replaces the worker's values.
        self._applied: dict[str, Description] = {}
        self._libraries: dict[str, dict[str, Description]] = {}
        # The modules that have been compared with this snapshot.
        self._compared: set[str] = set()
        # The globals that an initializer or a hook has assigned, by module.
        self._initialized: dict[str, set[str]] = {}
        # The addresses of the objects in modules whose changes are left out. Other modules may have imported them.
        self._withheld: set[int] = set()
        # Whether each changed global has been copied, by module and name.
        self._is_copied: dict[tuple[str, ...], bool] = {}
        self._is_initialized = False
        self._has_setup_failed = False
        self._has_news = False
        self._problems: dict[str, str] = {}
        self._thread = threading.local()
        sys.meta_path.insert(0, self)

    def assume_applied(self) -> None:
        """Note that this process has the settings already, because it was forked."""
        self._applied = dict(self._snapshot.modules)
        self._libraries = dict(self._snapshot.libraries)

    def update(self, snapshot: Snapshot) -> None:
        """Apply a newer snapshot."""
        earlier = self._snapshot.environment
        for name in earlier.keys() - snapshot.environment.keys():
            os.environ.pop(name, None)
        os.environ.update(snapshot.environment.items() - earlier.items())
        with self.importing():
            self._snapshot = snapshot
            self._compared.clear()
            self._withheld.clear()

    @contextlib.contextmanager
    def importing(self, *, is_news: bool = True) -> Iterator[None]:
        """Apply the settings after the outermost block, because the program too has changed them after its imports.

        Unless `is_news`, there is something to apply only if the block imports a module that has settings.
        """
        is_nested = getattr(self._thread, "is_importing", False)
        self._thread.is_importing = True
        try:
            yield
            self._has_news |= is_news
            if not is_nested:
                self._apply()
        finally:
            self._thread.is_importing = is_nested

    @contextlib.contextmanager
    def initializing(self) -> Iterator[None]:
        """Apply the settings before an initializer, and again after it, since it may open what could not be copied."""
        with self.importing():
            pass
        before = {name: read_parts(sys.modules[name]) for name in self._compared}
        yield
        for module, earlier in before.items():
            variables = read_parts(sys.modules[module]).items()
            self._initialized[module] = {
                name for name, each in variables if each is not earlier.get(name, MISSING)
            }
        with self.importing():
            self._is_initialized = True
            self._withheld.clear()
            self._compared.intersection_update(self._applied)
        self.set_up_frameworks()

    def set_up_frameworks(self) -> None:
        """Set Django up if the program has. It imports the apps, so this must not happen during an import."""
        if self._snapshot.is_django_ready and not self._has_setup_failed:
            try:
                with self.importing(is_news=False):
                    set_up_django()
            except Exception as error:  # noqa: BLE001 - only work that needs Django is to fail
                self._has_setup_failed = True
                self._problems["django"] = f"Workers cannot load Django's apps ({error!r}). {self._remedy}"

    def take_problems(self) -> list[str]:
        """Return a sentence for each module whose settings have been left out since the last call."""
        return [self._problems.pop(name) for name in list(self._problems)]

    def _apply(self) -> None:
        if not self._has_news:
            return
        self._has_news = False
        # Unpickling a value can import more modules.
        while pending := [name for name in self._find_imported() if name not in self._compared]:
            self._compared.update(pending)
            self._apply_modules(pending)
        for name, values in self._snapshot.libraries.items():
            is_due = self._is_imported(name) and values != self._libraries.get(name)
            if is_due and (self._is_initialized or not awaits_configuration(name)):
                self._apply_library(name, values)

    def _find_imported(self) -> list[str]:
        return list(filter(self._is_imported, self._snapshot.modules))

    def _is_imported(self, name: str) -> bool:
        module = sys.modules.get(name)
        # Until a module's code has run, its spec holds our loader.
        return type(module) is ModuleType and not isinstance(
            getattr(module.__spec__, "loader", None), _Loader
        )

    def _apply_modules(self, names: list[str]) -> None:
        modules = self._snapshot.modules
        twins = Twins(Describer(self._snapshot.scope))
        for name in self._find_imported():
            twins.pair_unchanged(modules[name], sys.modules[name], self._applied.get(name))
        for name in names:
            merge = _ModuleMerge(
                twins, name, self._snapshot, self._initialized.get(name, set()), self._withheld
            )
            merge.add(modules[name], sys.modules[name], self._applied.get(name))
            self._problems.pop(name, None)
            self._is_copied |= {
                (name, path[0]): not merge.obstacles for path in merge.changes + merge.obstacles
            }
            if not merge.obstacles:
                variables = vars(sys.modules[name])
                flags = [path[0] for path in merge.changes if variables.get(path[0]) is False]
                merge.commit()
                variables.update({flag: False for flag in flags if self._is_setup_missing(name, flag)})
                self._applied[name] = modules[name]
                continue
            self._withheld.update(each.address for each in modules[name].walk() if each.address)
            if merge.needs_warning():
                self._report(name, merge.obstacles, merge.changes)

    def _is_setup_missing(self, module: str, flag: str) -> bool:
        """Return whether a flag only keeps a function from running twice, and what that sets up has not been copied."""
        source = read_assignments(module)
        readers = source.readers.get(flag, ())
        if flag not in source.on_demand or len(readers) != 1:
            return False
        outcomes: set[bool | None] = set()
        for home, function in follow_calls(
            [(module, each) for each in readers], self._snapshot.scope.has_module
        ):
            effects = map(split_module, home.targets[function] | home.callees[function])
            variables = {(owner, *names[:1]) for owner, names in effects} - {(module, flag)}
            outcomes.update(map(self._is_copied.get, variables))
        # Other modules may read a public flag as a setting.
        return False in outcomes or (flag.startswith("_") and outcomes == {None})

    def _apply_library(self, name: str, values: dict[str, Description]) -> None:
        accessor = ACCESSORS[name]
        describer = Describer(self._snapshot.scope)
        changed = values
        try:
            present = {
                key: describer.describe_copy(each) for key, each in accessor.read(sys.modules[name]).items()
            }
            earlier = self._libraries.get(name, present)
            changed = {key: each for key, each in values.items() if not each.equals(earlier.get(key))}
            if copies := {key: pickle.loads(each.pickled) for key, each in changed.items() if each.pickled}:
                accessor.write(sys.modules[name], copies)
            left_out = changed.keys() - copies.keys() - accessor.read(sys.modules[name]).keys()
        except Exception:  # noqa: BLE001 - whatever the library raises
            left_out = set(changed)
        self._libraries[name] = values
        if left_out:
            self._report(name, [(key,) for key in left_out], [])

    def _report(self, module: str, obstacles: list[Path], changes: list[Path]) -> None:
        place = "the script" if module == "__main__" else f"the module {module}"
        self._problems[module] = (
            f"Workers do not see the program's changes to {_join_names(obstacles + changes)} in {place}, because "
            f"they cannot get a copy of {_join_names(obstacles)} (not plain data, or too large). {self._remedy}"
        )

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return what the other finders do, with a loader that applies the settings if the module has any."""
        if name not in self._snapshot.modules and name not in self._snapshot.libraries:
            return None
        finders = [
            each for each in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(each, "find_spec")
        ]
        spec: Any = next(filter(None, (each.find_spec(name, path, target) for each in finders)), None)
        if spec is not None and hasattr(spec.loader, "exec_module"):
            spec.loader = _Loader(spec, self)
        return spec  # type: ignore[no-any-return]


class _Loader:
    """Stands in for a module's loader until the module's code has run."""

    def __init__(self, spec: Any, receiver: Receiver) -> None:
        self._spec = spec
        self._loader = spec.loader
        self._receiver = receiver

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = self._loader
        with self._receiver.importing():
            try:
                self._loader.exec_module(module)
            finally:
                self._spec.loader = self._loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


class _ModuleMerge(Merge):
    """The changes to one module."""

    def __init__(
        self, twins: Twins, module: str, snapshot: Snapshot, initialized: set[str], withheld: set[int]
    ) -> None:
        super().__init__(twins)
        self._module = module
        self._snapshot = snapshot
        self._initialized = initialized
        self._withheld = withheld

    def add(
        self, wanted: Description, own: Any, earlier: Description | None = None, path: Path = ()
    ) -> object:
        if wanted.address in self._withheld and wanted.kind == name_kind(own) and not self.is_replaced(path):
            return own
        return own if path and path[0] in self._initialized else super().add(wanted, own, earlier, path)

    def keeps_own(self, path: Path) -> bool:
        """Return whether each import computes another value, such as ``os.getpid()``, and nothing else assigns it."""
        name = next(key for key in reversed(path) if isinstance(key, str))
        # The variable, or the class of its object, may have been imported from another module.
        homes = {self._module, *self._find_homes(path[0])}
        sources = [read_assignments(home) for home in homes]
        changed = self._snapshot.changed.union(*(each.assigned for each in sources))
        is_global_assigned = any((*home.split("."), name) in changed for home in homes)
        is_assigned = is_global_assigned or name in self._snapshot.scope.attributes
        return not is_assigned and any(each.is_varying(name) for each in sources)

    def _find_homes(self, name: str) -> Iterator[str]:
        value = vars(sys.modules[self._module]).get(name)
        for home in self._snapshot.modules:
            if (
                home == type(value).__module__
                or read_namespace(sys.modules.get(home)).get(name, MISSING) is value
            ):
                yield home

    def is_replaced(self, path: Path) -> bool:
        return len(path) == 1 and (*self._module.split("."), *path) in self._snapshot.replaced

    def needs_warning(self) -> bool:
        """Return whether more is left out than connections or data that the module creates at their first use."""
        paths = self.obstacles + self.changes
        blocked = {path[0] for path in self.obstacles}
        homes = {self._module}.union(*map(self._find_homes, blocked))
        on_demand = set[str]().union(*(read_assignments(home).on_demand for home in homes))
        return any(
            path[0] not in blocked or on_demand.isdisjoint(path) or self.is_replaced(path) for path in paths
        )


def _join_names(paths: list[Path]) -> str:
    return ", ".join(sorted({str(path[0]) for path in paths}))
