"""Reads of a shared object's local copy, whose results are cached until its next change."""

from __future__ import annotations

from collections.abc import Callable
from types import MemberDescriptorType, NoneType
from typing import Final

from coterie._base.inspection.objects import read_namespace
from coterie._cluster.recipes.objects.methods import Arguments, Keywords, class_attribute
from coterie._cluster.recipes.objects.positions import Position
from coterie._cluster.recipes.objects.replicas import Replica
from coterie._cluster.recipes.pickling.deep_copies import IMMUTABLE, copier_of, guarded_copy

# What the class has under the name of an attribute that an instance stores.
_STORED: Final = (MemberDescriptorType, NoneType)


class Items(dict[object, object]):
    """Caches the reads of a shared dict since its last change: immutable values, and copiers for mutable ones."""

    __slots__ = ("copiers", "read")
    #: Returns the value of a key that is not cached.
    read: Callable[[object], object]

    def __init__(self) -> None:
        self.copiers: dict[object, Callable[[], object]] = {}

    def __missing__(self, key: object) -> object:
        copier = self.copiers.get(key)
        return self.read(key) if copier is None else copier()


class ReadCache:
    """Reads a replica, and remembers the results. A `SharedObject` looks them up without a lock."""

    def __init__(self, replica: Replica, position: Position) -> None:
        self._replica = replica
        self._position = position
        self.items = Items()
        self.attributes = dict[str, object]()
        self._attribute_copiers = dict[object, Callable[[], object]]()
        # How often each mutable value has been read without a copier, by its cache and key.
        self._counts = dict[tuple[int, object], int]()

    def read(self, name: str, args: Arguments, named: Keywords) -> object:
        """Return the result of a read-only method, or an attribute."""
        state = self._replica.state
        if (
            name in ("__getitem__", "get")
            and type(state) is dict
            and not named
            and len(args) in (1, 2)
            and args[0] in state
        ):
            copier = self.items.copiers.get(args[0])
            return copier() if copier else self.read_item(args[0])
        if copier := self._attribute_copiers.get(name):
            return copier()
        value = self._replica.read(name, args, named)
        # Cache only stored attributes, because the results of methods and properties may depend on the time.
        is_stored = isinstance(class_attribute(self._replica.kind, name), _STORED)
        if is_stored and not self._position.behind:
            if type(value) in IMMUTABLE:
                self.attributes[name] = value
            elif isinstance(value, (list, dict, set)):
                self._note_read(self._attribute_copiers, name, read_namespace(state).get(name))
        return value

    def read_item(self, key: object) -> object:
        """Return the value for a key of a dict, and remember it."""
        if self._replica.definition.stores_state and key not in self._replica.state:
            return self._replica.read(
                "__getitem__", (key,), {}
            )  # the program's `__missing__` may add the key
        value = self._replica.state[key]
        is_lasting = not self._position.behind and key in self._replica.state
        if type(value) in IMMUTABLE:
            if is_lasting:
                self.items[key] = value
            return value
        if is_lasting:
            self._note_read(self.items.copiers, key, value)
        return guarded_copy(value, None)

    def _note_read(self, copiers: dict[object, Callable[[], object]], key: object, value: object) -> None:
        """Make a copier for a value at its second read. That costs more than one copy, and saves time later."""
        count = self._counts[id(copiers), key] = self._counts.get((id(copiers), key), 0) + 1
        if count == 2 and (copier := copier_of(value, read_only=True)) is not None:
            copiers[key] = copier

    def clear(self) -> None:
        """Forget all results, because the copy has changed or is no longer current."""
        for cache in (self.items, self.items.copiers, self.attributes, self._attribute_copiers, self._counts):
            cache.clear()
