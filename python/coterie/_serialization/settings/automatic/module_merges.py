"""Decides for each value that differs from a worker's import whether the worker gets the program's, or keeps its own."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from types import FunctionType

from coterie._base.inspection.objects import read_namespace
from coterie._serialization import introspection
from coterie._serialization.settings.automatic.assignments import CALL, Dotted, read_assignments, split_module
from coterie._serialization.settings.automatic.setups import Setup, overlaps
from coterie._serialization.settings.automatic.snapshots import Analysis
from coterie._serialization.settings.descriptions import CACHED_PROPERTY, Description
from coterie._serialization.settings.merging import MISSING, ModuleMerge, ObjectPairs, Path
from coterie._serialization.settings.snapshots import Snapshot


class AutomaticMerge(ModuleMerge):
    """The changes to one module, without the values that seem to be this process's own."""

    def __init__(
        self, object_pairs: ObjectPairs, module: str, snapshot: Snapshot, kept: set[Path], withheld: set[int]
    ) -> None:
        super().__init__(object_pairs, kept, withheld)
        self._module = module
        self._snapshot = snapshot
        self._analysis: Analysis = snapshot.analysis
        # The parts of created objects that have no value yet.
        self._blank: set[Path] = set()
        # The objects whose parts count as changed if they differ, because the source cannot show otherwise.
        self._opaque: set[Path] = set()
        #: The program's values of what this process creates for itself.
        self.lazy_values: dict[Path, Description] = {}
        #: The values that are copied, although they may be this process's own state.
        self.unclear: list[Path] = []
        #: The objects of libraries that differ in their public attributes.
        self.reconfigured: list[Path] = []
        #: The values that this process keeps, although the program may have assigned them.
        self.ignored: list[Path] = []

    def _is_own_state(
        self, wanted: Description, own: object, earlier: Description | None, path: Path
    ) -> bool:
        if path[:-1] in self._created and wanted.is_blank():
            self._blank.add(path)
        if not path or wanted == earlier or wanted.kind == CACHED_PROPERTY:
            return False
        self._compare_options(wanted, own, earlier, path)
        return self._is_created_here(wanted, path) or self._is_unchanged(wanted, own, earlier, path)

    def _compare_options(
        self, wanted: Description, own: object, earlier: Description | None, path: Path
    ) -> None:
        if not wanted.options or (earlier and earlier.options and not wanted.compare_options(earlier)):
            return
        different = wanted.compare_options(self._object_pairs.describer.describe(own))
        if different and not self.keeps_own(path):
            # Using a client may change its numbers and texts, but it does not replace what the client connects to.
            is_replaced = any(isinstance(each, tuple) for each in different.values())
            (self.obstacles if is_replaced else self.reconfigured).append(path)

    def _is_created_here(self, wanted: Description, path: Path) -> bool:
        """Return whether one function creates an immutable value at its first use, and nothing else uses it."""
        lazy = self._analysis.lazy
        dotted = (*self._module.split("."), *path)
        is_private = lazy.get(dotted, lazy.get(("", path[-1])) if path[1:] else None)
        if (
            is_private is None
            or not wanted.is_immutable
            or wanted.is_blank()
            or dotted in self._analysis.chosen
        ):
            return False
        if is_private and path[:-1] not in self._created:
            self.lazy_values[path] = wanted
            return True
        self.unclear.append(path)
        return False

    def _is_unchanged(
        self, wanted: Description, own: object, earlier: Description | None, path: Path
    ) -> bool:
        """Return whether a value differs only because this process's import has computed another one."""
        is_closure = type(own) in (FunctionType, introspection.Cached)
        if wanted.parts is not None and (earlier or is_closure or wanted.digest is None):
            self._opaque.add(path)
        if earlier or own is MISSING or any(path[: index + 1] in self._opaque for index in range(len(path))):
            return False
        if wanted.parts is not None:
            return False  # each part has its own answer
        if wanted.equals(self._object_pairs.describer.describe(own)) or not self._snapshot.is_own(
            self._module
        ):
            return False
        source = read_assignments(self._module)
        name = next((key for key in reversed(path) if source.has_origin(key)), path[0])
        origins = {each for each in source.trace_origin(name, set()) if each[-1] != CALL}
        if self._is_assigned(path) or not any(map(self._is_external, origins)):
            return False
        return self._judge_external(wanted, path, origins)

    def _judge_external(self, wanted: Description, path: Path, origins: set[Dotted]) -> bool:
        """Return `_is_unchanged` for a value that the import computes with a library, and note any doubt."""
        is_exposed = self._is_exposed(path)
        is_clear = wanted.is_immutable and not (is_exposed or self._analysis.has_unread_code)
        if is_clear and self._describes_worker(origins):
            return True
        roots = set(self._list_names(path[:1]))
        if self.keeps_own(path):
            self.ignored += [path] if is_exposed else []
        elif all(each[: len(root)] != root for root in roots for each in self._analysis.changed):
            self.unclear.append(path)  # no setter has changed it
        return False

    def _is_external(self, origin: Dotted) -> bool:
        """Return whether a name is a library's, and may give each process another value. A standard class does not."""
        module, names = split_module(origin)
        if not names or self._snapshot.is_own(module):
            return False
        is_class = isinstance(introspection.attribute(sys.modules[module], list(names)), type)
        return not (is_class and origin[0] in sys.stdlib_module_names)

    def _describes_worker(self, origins: set[Dotted]) -> bool:
        """Return whether an import asks for the parent process, or for a variable that is set for workers only."""
        if ("multiprocessing", "parent_process") in origins:
            return True
        if origins.isdisjoint([("os", "environ"), ("os", "getenv")]):
            return False
        theirs = self._snapshot.environment
        names = os.environ.keys() & {each[1] for each in origins if not each[0]}
        return any(os.environ[name] != theirs.get(name) for name in names)

    def _list_names(self, path: Path) -> Iterator[Dotted]:
        """Yield the dotted names of a value and of its owners, without their modules."""
        for module in {self._module, *self._find_defining_modules(path[0])}:
            yield from ((*module.split("."), *path[: index + 1]) for index in range(len(path)))

    def _is_assigned(self, path: Path) -> bool:
        """Return whether the source of the running modules changes a value or one of its owners."""
        changed = self._analysis.changed | read_assignments(self._module).assigned
        is_attribute = not self._snapshot.scope.attributes.isdisjoint(path[1:])
        return is_attribute or not changed.isdisjoint(self._list_names(path))

    def _is_exposed(self, path: Path) -> bool:
        """Return whether any other code may assign a value, for instance by a computed name."""
        module = tuple(self._module.split("."))
        names = {module, (*module, "__dict__"), (*module, "globals"), *self._list_names(path)}
        return not (
            names.isdisjoint(self._analysis.exposed) and (names - {module}).isdisjoint(self._analysis.changed)
        )

    def select(self, paths: list[Path], names: set[Dotted]) -> dict[Path, Path]:
        """Return the paths that belong to one of a `Setup`'s variables, each with the path of that variable."""
        module = self._module.split(".")
        selected = {}
        for path in set(paths) - self._blank:
            for name in sorted(names, reverse=True):
                if not name[0] and name[1] in path[1:]:
                    selected[path] = path[: path.index(name[1], 1) + 1]
                elif len(name) > len(module) and overlaps((*module, *path), [name]):
                    selected[path] = path[: len(name) - len(module)]
        return selected

    def find_disputed(self, setup: Setup) -> list[Path]:
        """Return the changes of a set-up that may be settings, and so must not be left out silently."""
        resources = self.select(self.obstacles, setup.writes).values()
        plain = [
            path for path, root in self.select(self.changes, setup.writes).items() if root not in resources
        ]
        return [*self.select(plain, setup.shared), *self.select(list(resources), setup.chosen)]

    def keeps_own(self, path: Path) -> bool:
        """Return whether each import computes another value, such as ``os.getpid()``, and nothing else assigns it."""
        name = next(key for key in reversed(path) if isinstance(key, str))
        # The variable, or the class of its object, may have been imported from another module.
        modules = {self._module, *self._find_defining_modules(path[0])}
        sources = [read_assignments(module) for module in modules]
        changed = self._analysis.changed.union(*(each.assigned for each in sources))
        is_global_assigned = any((*module.split("."), name) in changed for module in modules)
        is_assigned = is_global_assigned or name in self._snapshot.scope.attributes
        return not is_assigned and any(each.is_varying(name) for each in sources)

    def _find_defining_modules(self, name: str) -> Iterator[str]:
        value = vars(sys.modules[self._module]).get(name)
        for module in self._snapshot.modules:
            if (
                module == type(value).__module__
                or read_namespace(sys.modules.get(module)).get(name, MISSING) is value
            ):
                yield module

    def is_replaced(self, path: Path) -> bool:
        return len(path) == 1 and (*self._module.split("."), *path) in self._analysis.replaced

    def needs_warning(self) -> bool:
        """Return whether more is left out than connections or data that the module creates at their first use."""
        paths = self.obstacles + self.changes
        blocked = {path[0] for path in self.obstacles}
        modules = {self._module}.union(*map(self._find_defining_modules, blocked))
        on_demand = set[str]().union(*(read_assignments(module).on_demand for module in modules))
        return any(
            path[0] not in blocked or on_demand.isdisjoint(path) or self.is_replaced(path) for path in paths
        )
