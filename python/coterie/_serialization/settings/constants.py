"""Keeps the identity of imported objects in functions that are sent by value to workers that import the script.

Functions compare such an object with what its module returns, and a copy would never be equal.
"""

from __future__ import annotations

import collections
import math
import pickle
import sys
from types import FunctionType, ModuleType
from typing import Any

from coterie._base.inspection.origins import is_user_code
from coterie._serialization import script
from coterie._serialization.fingerprints import ATOMS
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.settings.assignments import read_assignments
from coterie._serialization.settings.descriptions import Describer, Description, Scope, read_parts
from coterie._serialization.settings.merging import MISSING, Merge, ObjectPairs, Path, follow_path

# How far below a module's globals objects are looked for, and the length of the longest container that is searched.
_DEPTH_MAX = 4
_LENGTH_MAX = 10_000
_VALUE_LENGTH_MAX = 128
_CONTAINERS = (dict, frozenset, list, set, tuple)


class Constants:
    """The objects that the script imports, and those of the program's other modules. `main` describes the workers."""

    def __init__(self, main: WorkerNamespace) -> None:
        self._describer = Describer(Scope(), main)
        self._main = main
        variables = read_parts(sys.modules["__main__"])
        source = read_assignments("__main__")
        names = variables.keys() & (script.find_running_guard().names | source.imports.keys())
        # The script's globals that hold the same object in a worker.
        self._names = {
            id(variables[name]): name for name in names if ("__main__", name) not in source.assigned
        }
        self._imported = {address for address, name in self._names.items() if name in source.imports}
        self._paths: dict[int, tuple[object, Path]] = {}
        self._index_modules()

    def reduce(self, thing: Any) -> tuple[Any, ...] | None:
        """Return a reduction to the worker's own object; None if `thing` is to be copied."""
        kind: Any = type(thing)
        name = self._names.get(id(thing))
        is_foreign = id(thing) in self._paths or id(thing) in self._imported
        is_sentinel = name is not None and kind.__eq__ is object.__eq__ and kind.__module__ != "__main__"
        if not (is_foreign or is_sentinel) or not _has_identity(kind):
            return None
        # Only `is` tells the copy of a value from the original, which is not worth comparing large data.
        is_value = kind.__eq__ is not object.__eq__
        if is_value and not (len(thing) <= _VALUE_LENGTH_MAX if kind in _CONTAINERS else is_user_code(kind)):
            return None
        global_path = self._find_global(thing)
        # The description of a cycle depends on where it begins.
        describer = Describer(Scope(), self._main) if global_path else self._describer
        describer.room = 0 if is_value else math.inf
        wanted = describer.describe(thing)
        if not wanted.is_complete():
            return None
        paths = [
            (each, self._paths[each.address][1]) for each in wanted.walk() if each.address in self._paths
        ]
        return _find_own, (wanted, global_path, paths)

    def _find_global(self, thing: object) -> Path:
        """Return a global that has held an object since the import, if there is one."""
        if id(thing) in self._names:
            return "__main__", self._names[id(thing)]
        _, path = self._paths[id(thing)]
        if len(path) > 2:
            return ()
        dotted = (*path[0].split("."), path[1])
        return (
            () if any(dotted in read_assignments(each).assigned for each in ("__main__", path[0])) else path
        )

    def _index_modules(self) -> None:
        """Find the shortest path to each object of the program's modules."""
        modules = [name for name in list(sys.modules) if "main__" not in name and Scope().has_module(name)]
        pending = collections.deque[tuple[object, Path]]((sys.modules[name], (name,)) for name in modules)
        while pending:
            owner, path = pending.popleft()
            for key, value in _read_items(owner).items():
                if type(value) not in ATOMS and type(key) in ATOMS and id(value) not in self._paths:
                    self._paths[id(value)] = value, (*path, key)
                    if len(path) < _DEPTH_MAX and self._is_searched(value):
                        pending.append((value, (*path, key)))

    def _is_searched(self, value: Any) -> bool:
        return (
            len(value) <= _LENGTH_MAX
            if type(value) in (dict, list, tuple)
            else self._describer.has_parts(value)
        )


def _has_identity(kind: type) -> bool:
    """Return whether pickle would copy the objects of a class, and the class has no say in that."""
    if kind in ATOMS or issubclass(kind, (type, FunctionType, ModuleType)):
        return False
    methods = ("__reduce__", "__reduce_ex__")
    return kind in _CONTAINERS or all(getattr(kind, name) is getattr(object, name) for name in methods)


def _read_items(owner: Any) -> dict[Any, Any]:
    return dict(enumerate(owner)) if type(owner) is tuple else read_parts(owner)


class _ShallowMerge(Merge):
    """Changes only the outermost object in place. One of its parts may be another constant."""

    def add(
        self, wanted: Description, own: Any, earlier: Description | None = None, path: Path = ()
    ) -> object:
        is_changed = bool(path) and not wanted.equals(self._object_pairs.describer.describe(own))
        return super().add(wanted, MISSING if is_changed else own, earlier, path)


def _find_own(wanted: Description, global_path: Path, paths: list[tuple[Description, Path]]) -> object:
    """Return this worker's object, with the changes that the script has made to it; a copy if there is none."""
    object_pairs = ObjectPairs(Describer(Scope()))
    for description, path in paths:
        object_pairs.pair_unchanged(description, follow_path(path))
    merge = _ShallowMerge(object_pairs)
    own = merge.add(wanted, follow_path(global_path))
    if merge.obstacles:
        raise pickle.UnpicklingError(
            f"a worker cannot load an object of {wanted.kind}: make its class importable"
        )
    merge.commit()
    return own
