"""Reads of a shared object's local copy, whose results are cached until its next change."""

from __future__ import annotations

from collections.abc import Callable
from types import MemberDescriptorType

from coterie._cluster.recipes.objects.methods import Arguments, Keywords, class_attribute
from coterie._cluster.recipes.objects.positions import Position
from coterie._cluster.recipes.objects.replicas import Replica
from coterie._cluster.recipes.pickling.copies import IMMUTABLE, copier_of, copy_of


class Items(dict[object, object]):
    """Caches the reads of a shared dict since its last change: immutable values, and copiers for mutable ones."""

    __slots__ = ("copiers", "read")
    #: Returns the value of a key that is not cached.
    read: Callable[[object], object]

    def __init__(self) -> None:
        self.copiers: dict[object, Callable[[], object]] = {}

    def __missing__(self, key: object) -> object:
        try:
            return self.copiers[key]()
        except KeyError:
            pass
        return self.read(key)


class ReadCache:
    """Reads a replica, and remembers the results. A `SharedObject` looks them up without a lock."""

    def __init__(self, replica: Replica, position: Position) -> None:
        self._replica = replica
        self._position = position
        self.items = Items()
        self.attributes = dict[str, object]()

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
        value = self._replica.read(name, args, named)
        # Cache only stored attributes, because the results of methods and properties may depend on the time.
        is_stored = isinstance(class_attribute(self._replica.kind, name), MemberDescriptorType | None)
        if is_stored and type(value) in IMMUTABLE and not self._position.behind:
            self.attributes[name] = value
        return value

    def read_item(self, key: object) -> object:
        """Return the value for a key of a dict, and remember it."""
        value = self._replica.state[key]
        if not self._position.behind and key in self._replica.state:
            if type(value) in IMMUTABLE:
                self.items[key] = value
            elif (copier := copier_of(value, read_only=True)) is not None:
                self.items.copiers[key] = copier
                return copier()
        return value if type(value) in IMMUTABLE else copy_of(value, read_only=True)

    def clear(self) -> None:
        """Forget all results, because the copy has changed or is no longer current."""
        for cache in (self.items, self.items.copiers, self.attributes):
            cache.clear()
