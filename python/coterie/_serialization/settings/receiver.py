"""Applies the program's `settings` to each module, or compares its globals, as soon as a worker has imported it."""

from __future__ import annotations

import os
import pickle
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from coterie._base.contexts import contextmanager
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.settings.comparison import Comparison, Expected
from coterie._serialization.settings.descriptions import Describer, Description, read_parts
from coterie._serialization.settings.digests import Variable
from coterie._serialization.settings.identities import pair_unnamed
from coterie._serialization.settings.libraries import ACCESSORS, awaits_configuration, set_up_django
from coterie._serialization.settings.merging import MISSING, ModuleMerge, ObjectPairs, Path
from coterie._serialization.settings.snapshots import Snapshot
from coterie._serialization.settings.watching import Watcher
from coterie.exceptions import ConfigError


class Receiver:
    """The settings of one worker. It is also a finder on `sys.meta_path`, in order to notice imports."""

    def __init__(self, snapshot: Snapshot, remedy: str, expected: Expected | None = None) -> None:
        self._snapshot = snapshot
        self._remedy = remedy
        self._comparison = None if expected is None else Comparison(expected)
        #: The error about an import during the current call, which may have caught it.
        self.refusal: ConfigError | None = None
        # What was last applied. Only what the program changes afterwards replaces the worker's values.
        self._applied: dict[str, Description] = {}
        self._libraries: dict[str, dict[str, Description]] = {}
        # The modules that have been compared with this snapshot.
        self._compared: set[str] = set()
        # The globals that an initializer or a hook has assigned, by module.
        self._initialized: dict[str, set[str]] = {}
        # The addresses of the objects in modules whose changes are left out. Other modules may have imported them.
        self._withheld: set[int] = set()
        self._is_initialized = False
        self._has_setup_failed = False
        self._has_news = False
        self._problems: list[str] = []
        # Why the settings of a module cannot be applied. An initializer may still remove the cause.
        self._obstacles: dict[str, str] = {}
        self._watcher = Watcher(snapshot.scope._replace(is_named=False))
        self._reported: set[str] = set()
        self._thread = threading.local()
        # The threads that run the code of a module.
        self._executing: set[int] = set()
        sys.meta_path.insert(0, self)

    def assume_applied(self) -> None:
        """Note that this process has the settings already, because it was forked."""
        self._applied = dict(self._snapshot.modules)
        self._libraries = dict(self._snapshot.libraries)

    def update(self, snapshot: Snapshot, expected: Expected | None) -> None:
        """Apply a newer snapshot."""
        if self._comparison is not None and expected is not None:
            self._comparison.update(expected)
        earlier = self._snapshot.environment
        for name in earlier.keys() - snapshot.environment.keys():
            os.environ.pop(name, None)
        os.environ.update(snapshot.environment.items() - earlier.items())
        with self.importing():
            self._check_calls()
            self._snapshot = snapshot
            self._compared.clear()
            self._withheld.clear()

    @contextmanager
    def importing(self, *, is_news: bool = True) -> Iterator[None]:
        """Apply the settings after the outermost block, because the program too has changed them after its imports.

        Unless `is_news`, there is something to apply only if the block imports a module that has settings.
        """
        is_nested = getattr(self._thread, "is_importing", False)
        self._thread.is_importing = True
        try:
            yield
            self._has_news |= is_news
            if not is_nested and self._has_news:
                self._apply()
                self._check()
        finally:
            self._thread.is_importing = is_nested

    def _check(self) -> None:
        """Raise `ConfigError` if this process lacks a setting, or if a global differs from the program's."""
        modules = self._list_uncompared()
        if not self._is_initialized:
            if self._comparison is not None:
                self._comparison.remember(modules)
            return
        try:
            if self._comparison is not None:
                self._comparison.check(modules)
            if self._obstacles:
                raise ConfigError(f"{'; '.join(dict.fromkeys(self._obstacles.values()))}. {self._remedy}")  # noqa: TRY301 - one place notes each refusal
        except ConfigError as error:
            if self._comparison is not None:
                self._comparison.forget_refused(modules)
            self._has_news = True
            self.refusal = error
            raise

    def _list_uncompared(self) -> list[str]:
        return list(filter(self._is_imported, self._comparison.list_pending() if self._comparison else ()))

    def run_import(self, execute: Callable[[], object]) -> None:
        """Run a module's code. The program has run it too, so the copied values have its changes already."""
        thread = threading.get_ident()
        if thread in self._executing:
            execute()
            return
        self._check_calls()
        self._executing.add(thread)
        try:
            execute()
        except Exception:
            if not self._watcher.has_changed_containers():
                raise
            with self._watcher.undoing_copies():  # a registry may have refused an entry that it has already
                execute()
        finally:
            self._forget_applied(self._watcher.take_changed())
            self._executing.discard(thread)

    def _forget_applied(self, paths: list[Path]) -> None:
        """Let the globals that these paths begin with be applied again."""
        for module, name, *_ in paths:
            self._compared.discard(module)
            if earlier := self._applied.get(module):
                parts = {key: each for key, each in (earlier.parts or {}).items() if key != name}
                self._applied[module] = earlier._replace(parts=parts)

    @contextmanager
    def initializing(self) -> Iterator[None]:
        """Apply the settings before an initializer, and again after it, since it may open what could not be copied."""
        with self.importing():
            pass
        before = {name: read_parts(sys.modules[name]) for name in self._compared}
        yield
        if self._comparison is not None:
            self._comparison.accept_initialized()
        self._watcher.take_changed()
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
            except Exception as error:  # only work that needs Django is to fail
                if error is self.refusal:
                    raise
                self._has_setup_failed = True
                self._problems.append(f"Workers cannot load Django's apps ({error!r}). {self._remedy}")

    def take_problems(self) -> list[str]:
        """Return the warnings about settings that are new since the last call."""
        problems = [each for each in self._problems if each not in self._reported]
        self._reported.update(problems)
        return problems

    def take_own_variables(self) -> set[Variable]:
        """Return the variables that have differed without being settings, since the last call."""
        return set() if self._comparison is None else self._comparison.take_own_variables()

    def _check_calls(self) -> None:
        if not self._executing:  # another thread's import may have made the changes
            self._watcher.take_changed()

    def _apply(self) -> None:
        self._has_news = False
        # Unpickling a value can import more modules.
        while pending := [name for name in self._find_imported() if name not in self._compared]:
            self._compared.update(pending)
            modules = self._snapshot.modules
            if changed := [name for name in pending if modules[name] != self._applied.get(name)]:
                try:
                    self._apply_modules(changed)
                    self._watcher.take_changed()  # one copy may have changed an earlier one
                except Exception as error:  # noqa: BLE001 - whatever a user's class raises
                    reason = f"workers cannot take over the settings of {', '.join(changed)} ({error!r})"
                    self._obstacles |= dict.fromkeys(changed, reason)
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
        for name, merge in self._plan_merges(names):
            wanted = self._snapshot.modules[name]
            self._obstacles.pop(name, None)
            if merge.obstacles:
                self._report(name, merge.obstacles)
                self._withheld.update(each.address for each in wanted.walk() if each.address)
            else:
                merge.commit()
                self._watcher.add_copies([(name, *path) for path in merge.changes], merge.originals)
                self._applied[name] = wanted

    def _plan_merges(self, names: list[str]) -> Iterator[tuple[str, ModuleMerge]]:
        modules = self._snapshot.modules
        object_pairs = ObjectPairs(Describer(self._snapshot.scope, WorkerNamespace()))
        pair_unnamed(self._snapshot.unnamed, object_pairs)
        for name in self._find_imported():
            # Pair the module itself, even if a variable of an earlier one holds it, as after a circular import.
            object_pairs.objects[modules[name].address] = sys.modules[name]
            object_pairs.pair_unchanged(modules[name], sys.modules[name], self._applied.get(name))
        for name in names:
            initialized = {(each,) for each in self._initialized.get(name, ())}
            merge = ModuleMerge(object_pairs, initialized, self._withheld)
            merge.add(modules[name], sys.modules[name], self._find_earlier(name))
            yield name, merge

    def _find_earlier(self, module: str) -> Description | None:
        """Return what was last applied. Of a named setting that has changed since, nothing stays as the worker has it."""
        earlier = self._applied.get(module)
        if earlier is None:
            return None
        wanted = self._snapshot.modules[module].parts or {}
        parts: Any = {
            name: each if each == wanted.get(name) else None for name, each in (earlier.parts or {}).items()
        }
        return earlier._replace(parts=parts)

    def _apply_library(self, name: str, values: dict[str, Description]) -> None:
        changed = values
        try:
            earlier = self._libraries[name] if name in self._libraries else self._read_library(name)
            changed = {key: each for key, each in values.items() if not each.equals(earlier.get(key))}
            if copies := {key: pickle.loads(each.pickled) for key, each in changed.items() if each.pickled}:
                ACCESSORS[name].write(sys.modules[name], copies)
            # Django loads its settings at the first write, so only now does this process have its own values.
            own = self._read_library(name)
            left_out = {key for key in changed.keys() - copies.keys() if not values[key].equals(own.get(key))}
        except Exception:  # noqa: BLE001 - whatever the library raises
            left_out = set(changed)
        # What is left out is looked at again, because an initializer may set it.
        self._libraries[name] = {key: each for key, each in values.items() if key not in left_out}
        self._obstacles.pop(name, None)
        if left_out:
            self._report(name, [(key,) for key in left_out])

    def _read_library(self, name: str) -> dict[str, Description]:
        describer = Describer(self._snapshot.scope)
        values = ACCESSORS[name].read(sys.modules[name])
        return {key: describer.describe_copy(each) for key, each in values.items()}

    def _report(self, module: str, obstacles: list[Path]) -> None:
        names = ", ".join(sorted({f"{module}.{path[0]}" for path in obstacles}))
        self._obstacles[module] = f"workers cannot get a copy of {names}"

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return what the other finders do, with a loader that applies the settings if the module has any."""
        snapshot = self._snapshot
        is_copied = name in snapshot.modules or name in snapshot.libraries
        if not (is_copied or snapshot.is_own(name) or name in (self._comparison or ())):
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
                self._receiver.run_import(lambda: self._loader.exec_module(module))
            finally:
                self._spec.loader = self._loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)
