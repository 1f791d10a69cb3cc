"""Makes this process's objects equal to described ones. They change in place, because other objects refer to them."""

from __future__ import annotations

import contextlib
import functools
import pickle
import sys
from collections.abc import Callable
from contextvars import ContextVar
from importlib import import_module
from types import FunctionType, ModuleType
from typing import Any

from coterie._base.inspection.objects import read_namespace
from coterie._serialization import introspection
from coterie._serialization.settings.descriptions import (
    Describer,
    Description,
    is_standard,
    name_kind,
    read_parts,
    resolver,
)

#: Stands for a variable or an item that does not exist.
MISSING: Any = type("Missing", (), {"__hash__": lambda _: 0})()
#: The keys that lead from a module to an object.
Path = tuple[Any, ...]


class ObjectPairs:
    """Pairs the described objects with those of this process, one to one."""

    def __init__(self, describer: Describer) -> None:
        self.describer = describer
        #: This process's objects, by the addresses of the described ones.
        self.objects: dict[int, object] = {}
        #: The addresses of this process's objects that stand for a described one.
        self.taken: set[int] = set()
        self._visited: set[tuple[int, int]] = set()

    def pair_unchanged(self, wanted: Description, own: object, earlier: Description | None = None) -> None:
        """Pair the objects that need no change.

        This comes first: after ``ACTIVE = PAID``, the object that `ACTIVE` held before must not be overwritten.
        """
        visit = wanted.address, id(own)
        if not wanted.address or visit in self._visited or wanted.kind != name_kind(own):
            return
        self._visited.add(visit)
        is_new = wanted.address not in self.objects and self.is_free(own)
        if is_new and (type(own) is ModuleType or wanted.equals(earlier or self.describer.describe(own))):
            self.pair(wanted.address, own)
        if wanted.parts:
            parts = read_parts(own)
            for key, part in wanted.parts.items():
                self.pair_unchanged(part, parts.get(key, MISSING), _list_parts(earlier).get(key))

    def pair(self, address: int, own: object) -> None:
        """Let an object stand for the described one at an address."""
        self.objects[address] = own
        self.taken.add(id(own))

    def is_free(self, own: object) -> bool:
        """Return whether an object stands for no described one yet."""
        return id(own) not in self.taken


class Merge:
    """A set of changes, of which none is made before `commit`."""

    def __init__(self, object_pairs: ObjectPairs) -> None:
        self._object_pairs = object_pairs
        self._merged: dict[int, object] = {}
        self._edits: list[Callable[[], object]] = []
        #: The values that differ and cannot be copied.
        self.obstacles: list[Path] = []
        #: The values that differ and can be copied.
        self.changes: list[Path] = []
        #: The containers that change, each with its present contents.
        self.originals: list[tuple[Any, Any]] = []

    def commit(self) -> None:
        """Make the changes."""
        for edit in self._edits:
            edit()
        self._object_pairs.objects |= self._merged

    def add(
        self, wanted: Description, own: Any, earlier: Description | None = None, path: Path = ()
    ) -> object:
        """Plan the changes for one object, and return what takes the place of `own`.

        What has not changed since the description `earlier` stays as this process has it.
        """
        if wanted == earlier:
            return own
        if wanted.address in self._merged:
            return self._merged[wanted.address]
        counterpart = self._object_pairs.objects.get(wanted.address, MISSING)
        target = own if counterpart is MISSING else counterpart
        is_alike = wanted.kind == name_kind(target)
        may_change = is_alike and (counterpart is not MISSING or self._object_pairs.is_free(own))
        if wanted.parts is not None:
            target = target if may_change else self._load(wanted, MISSING, path)
            if target is MISSING:
                return own
            self._remember(wanted, target)
            self._add_parts(wanted, target, earlier if target is own else None, path)
        elif not (is_alike and (wanted.equals(earlier) or self._is_current(wanted, target))):
            target = self._add_whole(wanted, target, path, may_change=may_change)
            self._remember(wanted, target)
        return target

    def _remember(self, wanted: Description, own: object) -> None:
        if wanted.address and wanted.kind == name_kind(own):
            self._object_pairs.taken.add(id(own))
            self._merged[wanted.address] = own

    def _is_current(self, wanted: Description, own: object) -> bool:
        return wanted.equals(self._object_pairs.describer.describe(own))

    def _load(self, wanted: Description, default: object, path: Path) -> Any:
        if wanted.pickled is not None:
            # An import or a user's class may raise anything.
            with contextlib.suppress(Exception), contextlib.ExitStack() as undo:
                undo.callback(resolver.reset, resolver.set(lambda each: self.add(each, MISSING, None, path)))
                return pickle.loads(wanted.pickled)
        self.obstacles.append(path)
        return default

    def _add_whole(self, wanted: Description, own: Any, path: Path, *, may_change: bool) -> object:
        copy = self._load(wanted, own, path)
        if copy is own:
            return own
        # The order of a set inside a value differs between processes, so compare again in this one.
        describe = self._object_pairs.describer.describe
        if may_change and describe(copy).equals(describe(own)):
            return own
        self.changes.append(path)
        if may_change and is_refillable(own):
            self._note_original(own)
            self._edits.append(functools.partial(refill_object, own, copy))
            return own
        return copy

    def _note_original(self, own: Any) -> None:
        if type(own) in (dict, list, set):
            self.originals.append((own, own.copy()))

    def _add_parts(self, wanted: Description, own: Any, earlier: Description | None, path: Path) -> None:
        present = read_parts(own)
        # The positions in a list may have shifted.
        before = {} if type(own) is list else _list_parts(earlier)
        parts = {
            key: self.add(part, present.get(key, MISSING), before.get(key), (*path, key))
            for key, part in _list_parts(wanted).items()
        }
        parts = {key: each for key, each in parts.items() if each is not MISSING}
        is_container = type(own) is list or (issubclass(type(own), dict) and earlier is None)
        removed = [key for key in (present if is_container else before) if key not in parts]
        self.changes += [(*path, key) for key in removed]
        if removed or parts.keys() != present.keys():
            self._note_original(own)
        if type(own) is introspection.Cached and parts.get(None) is not present.get(None):
            self.obstacles.append(path)
        if is_container and (removed or list(parts) != list(present)):
            self._edits.append(functools.partial(_refill_container, own, parts))
            return
        for key, value in (parts | dict.fromkeys(removed, MISSING)).items():
            if value is not present.get(key, MISSING):
                self._edits.append(functools.partial(_set_part, own, key, value))


class ModuleMerge(Merge):
    """The changes to one module, except at the paths `kept` and to the objects at the addresses `withheld`."""

    def __init__(self, object_pairs: ObjectPairs, kept: set[Path], withheld: set[int]) -> None:
        super().__init__(object_pairs)
        self._kept = kept
        self._withheld = withheld
        # The objects that this process lacks.
        self._created: set[Path] = set()

    def add(
        self, wanted: Description, own: Any, earlier: Description | None = None, path: Path = ()
    ) -> object:
        if wanted.address in self._withheld and wanted.kind == name_kind(own):
            return own
        if path in self._kept:
            if path[:-1] in self._created:  # a new object has no state of its own to keep
                self.obstacles.append(path)
            return own
        return super().add(wanted, own, earlier, path)

    def _load(self, wanted: Description, default: object, path: Path) -> Any:
        if wanted.parts is not None:
            self._created.add(path)
        # With copies of a generator, all workers would draw the same numbers.
        if wanted.is_random:
            wanted = wanted._replace(pickled=None)
        return super()._load(wanted, default, path)


def follow_path(path: Path) -> object:
    """Return the object at a path that begins with a module, or `MISSING`."""
    with contextlib.suppress(ImportError, LookupError):
        value: Any = sys.modules.get(path[0]) or import_module(path[0])
        for key in path[1:]:
            value = value[key] if type(value) in (dict, list, tuple) else read_parts(value)[key]
        return value
    return MISSING


def _list_parts(description: Description | None) -> dict[Any, Description]:
    return {} if description is None else description.parts or {}


def is_refillable(own: object) -> bool:
    """Return whether an object's state is in its items and attributes, and may change."""
    kind: Any = type(own)
    if issubclass(kind, (dict, list, set)):
        return True
    has_reducer = kind.__reduce__ is not object.__reduce__ or kind.__reduce_ex__ is not object.__reduce_ex__
    is_mutable = kind.__hash__ in (None, object.__hash__)
    return is_mutable and kind.__new__ is object.__new__ and not (is_standard(kind) or has_reducer)


def refill_object(own: Any, copy: Any) -> None:
    """Give an object the contents of another."""
    if isinstance(own, list):
        own[:] = copy
    elif isinstance(own, (dict, set)):
        own.clear()
        own.update(copy)
    else:
        read_namespace(own).clear()
        for name, value in read_parts(copy).items():
            _set_part(own, name, value)


def _refill_container(own: Any, parts: dict[Any, object]) -> None:
    refill_object(own, parts.values() if type(own) is list else parts)


def _set_part(owner: Any, key: Any, value: object) -> None:
    """Set or delete one of the parts that `read_parts` returns."""
    kind = type(owner)
    if kind is FunctionType:
        owner.__closure__[owner.__code__.co_freevars.index(key)].cell_contents = value
    elif kind is ContextVar:
        owner.set(None if value is MISSING else value)
    elif issubclass(kind, (dict, list)) or (key in read_namespace(owner) and not issubclass(kind, type)):
        items = owner if issubclass(kind, (dict, list)) else read_namespace(owner)
        if value is MISSING:
            items.pop(key, None)
        else:
            items[key] = value
    else:
        # The class's own `__setattr__` has run in the other process, and may refuse a second change.
        base: Any = type if issubclass(kind, type) else object
        if value is not MISSING:
            base.__setattr__(owner, key, value)
        else:
            with contextlib.suppress(AttributeError):
                base.__delattr__(owner, key)
