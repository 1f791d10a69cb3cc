"""The names under which the program's modules hold their objects."""

from __future__ import annotations

import enum
import itertools
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

from coterie._serialization.fingerprints import ATOMS
from coterie._serialization.settings.values import Scope, is_filled_getter, read_parts

#: A module and a global, and then any keys, positions or attributes, as in ``("shop", "PROFILES", "dev")``.
Place = tuple[Any, ...]

# The length of the longest place, and how many places below one global are listed.
_LENGTH_MAX = 6
_COUNT_MAX = 10_000


class Places:
    """The places in those of `modules` that are imported. They are read at the first use."""

    def __init__(self, modules: Iterable[str], scope: Scope) -> None:
        self._unread = list(modules)
        self._scope = scope
        self._module_count = 0
        # This also keeps the objects alive, so that no address is used twice.
        self._objects: dict[Place, object] = {}
        self._places: dict[int, list[Place]] = {}

    def locate(self, value: object) -> list[Place]:
        """Return the places that hold an object, shortest first."""
        self._read_imported()
        return sorted(self._places.get(id(value), ()), key=len)

    def follow(self, place: Place) -> object:
        """Return the object in a place, or None."""
        self._read_imported()
        return self._objects.get(place)

    def _read_imported(self) -> None:
        """Read the modules that have been imported since the last call."""
        if self._module_count == len(sys.modules):
            return
        self._module_count = len(sys.modules)
        imported = dict.fromkeys(name for name in self._unread if type(sys.modules.get(name)) is ModuleType)
        self._unread = [name for name in self._unread if name not in imported]
        for module in imported:
            for name, value in read_parts(sys.modules[module]).items():
                for place, each in itertools.islice(self._walk((module, name), value), _COUNT_MAX):
                    self._objects[place] = each
                    self._places.setdefault(id(each), []).append(place)

    def _walk(self, root: Place, value: object) -> Iterator[tuple[Place, object]]:
        pending = deque([iter([(root, value)])])
        while pending:
            for place, each in pending.popleft():
                if type(each) not in ATOMS and not issubclass(type(each), (ModuleType, enum.Enum)):
                    yield place, each
                    if len(place) < _LENGTH_MAX:
                        pending.append(self._read_members(place, each))

    def _read_members(self, place: Place, owner: Any) -> Iterator[tuple[Place, object]]:
        """Yield what a container, or one of the program's functions, classes or instances holds."""
        kind = type(owner)
        members: Iterable[tuple[object, object]] = ()
        if issubclass(kind, dict):
            members = dict.items(owner)
        elif issubclass(kind, (list, tuple)):
            members = enumerate((list if issubclass(kind, list) else tuple).__iter__(owner))
        elif kind is FunctionType and self._scope.has_module(owner.__module__):
            variables = read_parts(owner) | (owner.__kwdefaults__ or {})
            members = [*variables.items(), *enumerate(owner.__defaults__ or ())]
        elif is_filled_getter(owner):
            members = [("()", owner())]
        elif kind is SimpleNamespace or self._scope.has_class(owner if issubclass(kind, type) else kind):
            members = read_parts(owner).items()
        for position, (key, each) in enumerate(list(itertools.islice(members, _COUNT_MAX))):
            # A key that is an object means nothing in another process.
            yield (*place, key if type(key) in ATOMS else (position,)), each
