"""Runs the first import of a module outside the simulation, as if it had happened before the test.

If the module calls `connect` without an address, it gets a store in memory, with whose keys each run then begins.
"""

from __future__ import annotations

import contextlib
import random
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from types import ModuleType
from typing import Any

from coterie._cluster.connect.urls import simulated_import
from coterie.exceptions import CoterieError
from coterie.testing._actors.replacements import patches
from coterie.testing._actors.replacements.fixtures import ImportStore
from coterie.testing._actors.simulator.simulation import become, current, outside_simulation


class _Importing(threading.local):
    #: Whether the calling thread has left its simulation to import a module.
    is_outside = False


importing = _Importing()


class Imports:
    """A finder for `sys.meta_path`. Each import runs in a ``with`` block of `adopting`, which gets its spec."""

    def __init__(self, adopting: Callable[[ModuleSpec], contextlib.AbstractContextManager[object]]) -> None:
        self._adopting = adopting
        # The modules that were imported outside the simulation. A test that imports one again wants it for one run.
        self._imported: set[str] = set()
        # The modules that were looked for while the replacements were in place.
        self._exposed: set[str] = set()
        self._replacements = contextlib.ExitStack()

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Take part in imports during a ``with`` block, which lies within that of `patches.patched`."""
        with self._replacements:
            sys.meta_path.insert(0, self)
            try:
                yield
            finally:
                with contextlib.suppress(ValueError):
                    sys.meta_path.remove(self)
                patches.restore_originals(self._exposed)

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return what the other finders return, with a loader that leaves the simulation."""
        if not importing.is_outside:
            self._exposed.add(name)
        if current.thread is None or target is not None or name in self._imported:
            return None
        with outside_simulation():
            finders = (it for it in [*sys.meta_path] if hasattr(it, "find_spec"))
            spec = next(filter(None, (it.find_spec(name, path, None) for it in finders)), None)
        if spec is not None and hasattr(spec.loader, "exec_module"):
            loader: Any = _Loader(spec, self)
            spec.loader = loader
        return spec

    @contextlib.contextmanager
    def outside(self, spec: ModuleSpec) -> Iterator[ImportStore | None]:
        """Make the calling thread a real one during a ``with`` block, and prepare what it imports for the runs."""
        if (thread := current.thread) is None:
            yield None
            return
        simulation = current.simulation
        known = set(sys.modules) - {spec.name}
        with contextlib.ExitStack() as absence:
            become(simulation, None)
            absence.callback(become, simulation, thread)
            importing.is_outside = True
            absence.callback(setattr, importing, "is_outside", False)
            absence.callback(random.setstate, random.getstate())
            random.seed()
            absence.callback(self._replace_in_new_modules, known)
            absence.enter_context(patches.lifted())
            absence.enter_context(self._adopting(spec))
            store = absence.enter_context(contextlib.closing(ImportStore(spec, simulation)))
            simulated_import.address = store.address
            absence.callback(setattr, simulated_import, "address", None)
            yield store

    def _replace_in_new_modules(self, known: set[str]) -> None:
        self._replacements.enter_context(patches.extended_to(set(sys.modules) - known))

    def note_import(self, name: str) -> None:
        """Let further imports of a module run in the simulation."""
        self._imported.add(name)


class _Loader:
    """Stands in for the loader of a spec until its module runs."""

    def __init__(self, spec: ModuleSpec, imports: Imports) -> None:
        self._spec = spec
        self._real: Any = spec.loader
        self._imports = imports

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """The class of the real loader, for `isinstance`."""
        return self._real.__class__

    def create_module(self, spec: ModuleSpec) -> Any:
        if not isinstance(self._real, ExtensionFileLoader):
            return self._real.create_module(spec)
        with self._imports.outside(spec):  # a compiled module may run its code now
            return self._real.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        __tracebackhide__ = True
        spec = self._spec
        spec.loader = self._real
        if getattr(module, "__loader__", None) is self:
            module.__loader__ = self._real
        store = None
        try:
            with self._imports.outside(spec) as store:
                self._real.exec_module(module)
                _bind_to_package(spec.name)
        except CoterieError:
            if store is None or store.is_used:
                raise
            # The module needs a cluster, and there is only the simulated one.
            self._real.exec_module(module)
        self._imports.note_import(spec.name)


def _bind_to_package(name: str) -> None:
    """Do early what the import system does last, because the adapter of a library uses the module at once."""
    package, _, child = name.rpartition(".")
    if name in sys.modules and package in sys.modules:
        with contextlib.suppress(AttributeError):
            setattr(sys.modules[package], child, sys.modules[name])
