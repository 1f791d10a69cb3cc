"""Applies the program's `settings` to each module, or compares its globals, as soon as a worker has imported it."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from coterie._base.contexts import contextmanager
from coterie._serialization.settings.comparison import Comparison, Expected
from coterie._serialization.settings.copier import Counterparts
from coterie._serialization.settings.digests import Variable, digest_global
from coterie._serialization.settings.libraries import (
    Option,
    awaits_configuration,
    set_up_django,
    write_options,
)
from coterie._serialization.settings.snapshots import Snapshot
from coterie._serialization.settings.transfer import Setting, assign_settings
from coterie._serialization.settings.warning_filters import keeping_order, note_initial_filters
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
        self._applied: dict[Variable, Setting] = {}
        self._libraries: dict[str, dict[str, Option]] = {}
        self._counterparts = _create_counterparts(snapshot)
        self._is_initialized = False
        self._has_setup_failed = False
        self._has_news = False
        self._problems: list[str] = []
        # Why a global, or the options of a library, cannot be copied. An initializer may still remove the cause.
        self._obstacles: dict[object, str] = {}
        self._reported: set[str] = set()
        self._thread = threading.local()
        # The threads that run the code of a module.
        self._executing: set[int] = set()
        if "warnings" in snapshot.libraries:
            note_initial_filters()
        sys.meta_path.insert(0, self)

    def assume_applied(self) -> None:
        """Note that this process has the settings already, because it was forked."""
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
            if snapshot.modules != self._snapshot.modules:
                self._counterparts = _create_counterparts(snapshot)
            self._snapshot = snapshot

    @contextmanager
    def importing(self, *, is_news: bool = True) -> Iterator[None]:
        """Apply the settings after the outermost block, because the program too has changed them after its imports.

        Unless `is_news`, there is something to apply only if the block imports a module that has settings.
        """
        is_nested = getattr(self._thread, "is_importing", False)
        self._thread.is_importing = True
        try:
            with keeping_order():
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
        """Run a module's code. The program has run it too, so a setting that it changes is assigned again."""
        thread = threading.get_ident()
        if thread in self._executing:
            execute()
            return
        before = {variable: digest_global(*variable) for variable in self._applied.copy()}
        self._executing.add(thread)
        try:
            execute()
        finally:
            self._executing.discard(thread)
            for variable, digest in before.items():
                if digest_global(*variable) != digest:
                    self._applied.pop(variable, None)

    @contextmanager
    def initializing(self) -> Iterator[None]:
        """Apply the settings before an initializer. Those that have failed are tried again after it."""
        with self.importing():
            pass
        yield
        if self._comparison is not None:
            self._comparison.accept_initialized()
        with self.importing():
            self._is_initialized = True
            self._applied = {key: each for key, each in self._applied.items() if key not in self._obstacles}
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

    def _apply(self) -> None:
        self._has_news = False
        # Unpickling a value can import more modules.
        while pending := next(self._find_pending(), None):
            self._apply_module(*pending)
        for name, options in self._snapshot.libraries.items():
            is_due = self._is_imported(name) and options != self._libraries.get(name)
            if is_due and (self._is_initialized or not awaits_configuration(name)):
                self._apply_library(name, options)

    def _find_pending(self) -> Iterator[tuple[str, dict[str, Setting]]]:
        for module, settings in self._snapshot.modules.items():
            changed = {
                name: each for name, each in settings.items() if each != self._applied.get((module, name))
            }
            if changed and self._is_imported(module):
                yield module, changed

    def _is_imported(self, name: str) -> bool:
        module = sys.modules.get(name)
        # Until a module's code has run, its spec holds our loader.
        return type(module) is ModuleType and not isinstance(
            getattr(module.__spec__, "loader", None), _Loader
        )

    def _apply_module(self, module: str, settings: dict[str, Setting]) -> None:
        reasons = assign_settings(module, settings, self._counterparts)
        for name, setting in settings.items():
            self._applied[module, name] = setting
            self._obstacles.pop((module, name), None)
            if name in reasons:
                self._obstacles[module, name] = (
                    f"workers cannot get a copy of {module}.{name}: {reasons[name]}"
                )

    def _apply_library(self, module: str, options: dict[str, Option]) -> None:
        left_out = write_options(module, options, self._libraries.get(module))
        # What is left out is looked at again, because an initializer may set it.
        self._libraries[module] = {key: each for key, each in options.items() if key not in left_out}
        self._obstacles.pop(module, None)
        if left_out:
            names = ", ".join(f"{module}.{key}" for key in sorted(left_out))
            self._obstacles[module] = f"workers cannot get a copy of {names}"

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return what the other finders do, with a loader that applies the settings if the module has any."""
        snapshot = self._snapshot
        is_copied = name in snapshot.modules or name in snapshot.libraries
        if not (is_copied or name in snapshot.own_modules):
            return None
        finders = [
            each for each in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(each, "find_spec")
        ]
        spec: Any = next(filter(None, (each.find_spec(name, path, target) for each in finders)), None)
        if spec is not None and hasattr(spec.loader, "exec_module"):
            spec.loader = _Loader(spec, self)
        return spec  # type: ignore[no-any-return]


def _create_counterparts(snapshot: Snapshot) -> Counterparts:
    named = {(module, name) for module, settings in snapshot.modules.items() for name in settings}
    return Counterparts(snapshot.list_holders(), snapshot.find_scope(), named)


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
