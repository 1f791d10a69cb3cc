"""Notices that a method has changed an attribute of a class. Only instances are stored, so that would be lost."""

from __future__ import annotations

import dataclasses
import functools
from collections import deque
from collections.abc import Iterable
from enum import Enum
from numbers import Number
from typing import Any, Final, NamedTuple

from coterie._base.inspection.origins import is_user_code

_CONTAINERS: Final = (list, dict, set, deque)
# Of one attribute, at most this many elements are compared. Beyond them, only the lengths of containers are.
_ELEMENTS_MAX = 256


class _Contents(NamedTuple):
    container: Any
    length: int
    #: A shallow copy; None if the container is too large for that.
    copy: Any


class ClassAttribute:
    """The value that a class attribute has before a call."""

    def __init__(self, owner: type, name: str) -> None:
        self.owner = owner
        self.name = name
        self._value = getattr(owner, name, None)
        self._is_inherited = name not in vars(owner)
        self._contents: list[_Contents] = []
        room = _ELEMENTS_MAX
        containers = [self._value] if isinstance(self._value, _CONTAINERS) else []
        for container in containers:  # this loop also visits the containers that it appends
            is_small = len(container) <= room
            self._contents.append(
                _Contents(container, len(container), container.copy() if is_small else None)
            )
            if is_small:
                room -= len(container)
                containers += [each for each in _elements(container) if isinstance(each, _CONTAINERS)]

    def has_changed(self) -> bool:
        """Return whether the attribute has another value now. An empty container or text may be replaced, as a lazy one is."""
        if any(map(_differs, self._contents)):
            return True
        value = getattr(self.owner, self.name, None)
        if value is self._value or not (self._value or isinstance(self._value, Number)):
            return False
        return not (type(value) is type(self._value) and _is_equal(value, self._value))

    def restore(self) -> None:
        """Undo the change. Otherwise the same call would seem to change nothing the next time."""
        if not self._is_inherited:
            setattr(self.owner, self.name, self._value)
        elif self.name in vars(self.owner):
            delattr(self.owner, self.name)
        for container, _, copy in filter(_differs, self._contents):
            if copy is not None:
                container.clear()
                (container.extend if isinstance(container, list | deque) else container.update)(copy)


def class_attributes_of(shared: type, parts: Iterable[type]) -> list[ClassAttribute]:
    """Return the present values of the attributes of a shared object's class, and of the classes of its parts."""
    kinds = [shared, *(kind for kind in parts if kind is not shared and _is_own(kind, shared.__module__))]
    return [ClassAttribute(owner, name) for kind in kinds for owner, name in checked_names(kind)]


def may_count(kind: type) -> bool:
    """Return whether a class has an integer that is not just the default of a field."""
    fields = [each.name for each in dataclasses.fields(kind)] if dataclasses.is_dataclass(kind) else []
    names = checked_names(kind) if _is_own(kind, "") else []
    return any(type(_inherited(owner, name)) is int and name not in fields for owner, name in names)


@functools.cache
def _is_own(kind: type, module: str) -> bool:
    return (kind.__module__ == module or is_user_code(kind)) and not issubclass(kind, Enum)


@functools.cache
def checked_names(kind: type) -> list[tuple[type, str]]:
    """Return the attributes to check. The result is cached, so that a table that is built later never counts."""
    return [
        (owner, name)
        for owner in kind.__mro__
        for name in dir(owner)
        if _is_checked(name, _inherited(owner, name))
    ]


def _inherited(kind: type, name: str) -> object:
    # Unlike `getattr`, this runs no descriptor.
    return next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), None)


def _is_checked(name: str, value: object) -> bool:
    # Private attributes are taken for caches, except that an integer may be a counter.
    if name.startswith("_"):
        return type(value) is int and not name.endswith("__")
    # A flag usually says that a lazy attribute has been built.
    return isinstance(value, (Number, str, *_CONTAINERS)) and not isinstance(value, bool)


def _elements(container: Any) -> Any:
    return container.values() if isinstance(container, dict) else container


def _differs(contents: _Contents) -> bool:
    container, length, copy = contents
    return len(container) != length or (copy is not None and not _is_equal(container, copy))


def _is_equal(one: object, other: object) -> bool:
    # Containers compare identical elements without calling them, so only a replaced element can raise, as arrays do.
    try:
        return bool(one == other)
    except Exception:  # noqa: BLE001 - a user's class may raise any exception
        return False
