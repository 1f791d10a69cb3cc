"""Notices and undoes changes to plain data, in much less time than a pickle takes."""

from __future__ import annotations

import array
import contextlib
import functools
import inspect
import itertools
import operator
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from types import MethodWrapperType
from typing import Any, Final

from coterie._base.inspection.objects import list_slots, read_namespace
from coterie._cluster.recipes.pickling.deep_copies import IMMUTABLE
from coterie._cluster.recipes.pickling.read_only import holds_plain_data, is_array

_CONTAINERS: Final = (list, dict, set, deque, bytearray, tuple)


class Outline:
    """The present contents of the containers in a value, and the attributes of the program's instances in it.

    The outermost containers are copied, up to a total of `limit` elements. Of those that do not fit, only the length is
    kept, and their elements are not visited. `find_hidden` may then return further containers whose length counts.
    The classes in the package of `module` count as the program's, even if it is installed.
    """

    def __init__(
        self, value: object, module: str, limit: int, find_hidden: Callable[[], Iterable[object]] = tuple
    ) -> None:
        self._module = module
        self._containers: list[Any] = []
        self._copies: list[Any] = []
        self._measured: list[Any] = []
        # The counters and arrays, and their `_describe`.
        self._others: list[object] = []
        # For each filled slot: what reads it, its instance, and its value.
        self._slot_readers: list[Any] = []
        self._slot_owners: list[object] = []
        self._slot_values: list[object] = []
        self._room = limit
        # The instances, by the ids of their `__dict__`.
        self._owners: dict[int, object] = {}
        #: The ids of all values that were visited.
        self.ids: set[int] = set()
        parts = [value]
        for part in parts:  # this loop also visits the parts that it appends
            if type(part) not in IMMUTABLE and id(part) not in self.ids:
                self.ids.add(id(part))
                parts += self._add(part)
        if self._measured:
            self._measured += [part for part in find_hidden() if id(part) not in self.ids]
        self._lengths = [*map(len, self._measured)]
        self._descriptions = [*map(_describe, self._others)]

    def _add(self, value: Any) -> list[object]:
        """Add a value, and return its parts."""
        kind: type = type(value)
        parts: list[object] = []
        if issubclass(kind, _CONTAINERS):
            # A subclass may have its own idea of equality.
            if len(value) <= self._room and is_equal(value, copy := _copy(value)):
                self._room -= len(copy)
                self._containers.append(value)
                self._copies.append(copy)
                parts += copy.values() if isinstance(copy, dict) else copy
            else:
                self._measured.append(value)
        elif kind is itertools.count or (
            (kind is array.array or is_array(kind)) and _size(value) <= self._room
        ):
            self._room -= _size(value)
            self._others.append(value)
        elif kind is MethodWrapperType:  # such as `itertools.count().__next__`
            parts.append(value.__self__)
        if _has_attributes(kind, self._module):
            parts.append(namespace := read_namespace(value))
            self._owners[id(namespace)] = value
            parts += self._add_slots(value)
        return parts

    def _add_slots(self, instance: object) -> list[object]:
        kind: type = type(instance)
        values = []
        for read in _list_slot_readers(kind) if self._room > 0 else ():
            with contextlib.suppress(AttributeError):  # it is empty, as for a cached property of attrs
                values.append(read(instance))
                self._slot_readers.append(read)
                self._slot_owners.append(instance)
        self._slot_values += values
        self._room -= len(values)
        return values

    def has_changed(self) -> bool:
        """Return whether the values have changed. Filling cached properties is no change, if nothing else has happened."""
        if (
            [*map(len, self._measured)] != self._lengths
            or self._have_others_changed()
            or self._have_slots_changed()
        ):
            return True
        if is_equal(self._containers, self._copies):
            return False
        changes = self._find_changes()
        if not all(is_equal(container, self._add_cached(container, copy)) for container, copy in changes):
            return True
        for container, copy in changes:
            copy.update(container)
        return False

    def _have_others_changed(self) -> bool:
        return bool(self._others) and not is_equal([*map(_describe, self._others)], self._descriptions)

    def _have_slots_changed(self) -> bool:
        try:
            return not is_equal(
                [*map(operator.call, self._slot_readers, self._slot_owners)], self._slot_values
            )
        except AttributeError:  # one is empty now
            return True

    def _find_changes(self) -> list[tuple[Any, Any]]:
        """Return the containers that differ from their copies, with these."""
        return [pair for pair in zip(self._containers, self._copies, strict=True) if not is_equal(*pair)]

    def _add_cached(self, container: Any, copy: Any) -> object:
        """Return a copy with the cached properties that have been filled since, if it is of an instance's `__dict__`."""
        if id(container) not in self._owners:
            return copy
        kind = type(self._owners[id(container)])
        return copy | {
            name: container[name] for name in container.keys() - copy.keys() if _is_cached(kind, name)
        }

    def undo(self) -> bool:
        """Restore the copied containers, and drop the new keys of other dicts. Return whether no change is left."""
        for read, owner, value in zip(self._slot_readers, self._slot_owners, self._slot_values, strict=True):
            read.__self__.__set__(owner, value)
        for container, copy in self._find_changes():
            container.clear()
            if isinstance(container, dict):
                for key, value in copy.items():
                    operator.setitem(container, key, value)
            else:
                (container.update if isinstance(container, set) else container.extend)(copy)
        for container, length in zip(self._measured, self._lengths, strict=True):
            while isinstance(container, dict) and len(container) > length:
                container.popitem()
        return not self.has_changed()


def is_equal(first: object, second: object) -> bool:
    """Compare two values. If that raises, as with two arrays, they differ."""
    # Containers compare identical elements without calling them, so only a replaced element can raise.
    try:
        return first is second or bool(first == second)
    except Exception:  # noqa: BLE001 - a user's class may raise any exception
        return False


@functools.cache
def _has_attributes(kind: type, module: str) -> bool:
    return kind.__module__ != "builtins" and holds_plain_data(kind, module)


@functools.cache
def _list_slot_readers(kind: type) -> list[Callable[[Any], object]]:
    return [slot.__get__ for slot in list_slots(kind).values()]


def _is_cached(kind: type, name: str) -> bool:
    """Return whether an attribute is a cached property, of `functools` or of a library such as Django."""
    member = inspect.getattr_static(kind, name, None)
    return hasattr(type(member), "__get__") and not (callable(member) or inspect.isdatadescriptor(member))


def _copy(container: Any) -> Any:
    # A subclass's `copy` may need other arguments for its constructor, and its `__getitem__` may move the key.
    if isinstance(container, OrderedDict):
        return OrderedDict(OrderedDict.items(container))
    return next(base for base in _CONTAINERS if isinstance(container, base))(container)


def _size(value: Any) -> int:
    return 0 if type(value) is itertools.count else len(value) if type(value) is array.array else value.size


def _describe(value: Any) -> object:
    return repr(value) if type(value) is itertools.count else value.tobytes()
