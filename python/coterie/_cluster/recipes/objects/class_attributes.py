"""What a call may leave in a class. Only instances are stored, so a change to a class attribute would be lost."""

from __future__ import annotations

import functools
import inspect
import logging
import operator
from collections.abc import Iterable
from enum import Enum
from typing import Any, Final

from coterie._cluster.recipes.objects.outlines import Outline, is_equal
from coterie._cluster.recipes.pickling.deep_copies import IMMUTABLE
from coterie._cluster.recipes.pickling.read_only import is_own_class

# Of one attribute, at most this many elements are compared, before and after each call.
_ELEMENTS_MAX = 4000
_LOCK_MODULES: Final = ("_thread", "threading", "asyncio.locks", "multiprocessing.synchronize")
_MISSING: Final = object()
_CACHE: Final = type(functools.cache(len))


class ClassAttributes:
    """The data attributes that a class itself has before a call."""

    def __init__(self, owner: type) -> None:
        self.owner = owner
        self._remember()

    def _remember(self) -> None:
        self._members = vars(self.owner).copy()
        #: The attributes that are not exempt.
        self.data = {name: value for name, value in self._members.items() if not _is_exempt(name, value)}
        self._outlines = {
            name: Outline(value, self.owner.__module__, _ELEMENTS_MAX)
            for name, value in self.data.items()
            if type(value) not in IMMUTABLE
        }

    def refresh(self) -> None:
        """Accept what the program has changed outside of calls."""
        if self._has_other_members() or self.find_changes():
            self._remember()

    def _has_other_members(self) -> bool:
        members = vars(self.owner).copy()
        return len(members) != len(self._members) or not all(
            map(operator.is_, members.values(), self._members.values())
        )

    def find_changes(self) -> list[str]:
        """Return the names of the attributes that have changed."""
        names = [name for name, outline in self._outlines.items() if outline.has_changed()]
        if self._has_other_members():
            names += filter(self._is_replaced, self._members | vars(self.owner).copy())
        return names

    def _is_replaced(self, name: str) -> bool:
        old = self._members.get(name, _MISSING)
        new = vars(self.owner).get(name, _MISSING)
        # A descriptor may put its result into the class that it is read from, as a cached class property does.
        inherited = [vars(base).get(name) for base in self.owner.__mro__[1:]]
        return not (is_equal(old, new) or any(_is_exempt(name, value) for value in (old, new, *inherited)))

    def restore(self) -> None:
        """Undo the changes. Otherwise the same call would seem to change nothing the next time."""
        for name in dict.fromkeys(self.find_changes()):
            if name in self._members:
                setattr(self.owner, name, self._members[name])
            else:
                delattr(self.owner, name)
            if name in self._outlines:
                self._outlines[name].undo()


def _is_exempt(name: str, value: object) -> bool:
    kind = type(value)
    is_tool = issubclass(kind, logging.Logger | logging.LoggerAdapter) or kind.__module__ in _LOCK_MODULES
    return (name.startswith("__") and name.endswith("__")) or hasattr(kind, "__get__") or is_tool


def own_classes(shared: type, classes: Iterable[type]) -> list[type]:
    """Return the program's classes among those of a state, and among their bases."""
    return [*dict.fromkeys(base for kind in [*classes] for base in _own_bases(kind, shared.__module__))]


@functools.cache
def _own_bases(kind: type, module: str) -> list[type]:
    return [] if issubclass(kind, Enum) else [base for base in kind.__mro__ if is_own_class(base, module)]


def clear_method_caches(shared: type, classes: Iterable[type]) -> None:
    """Empty the `functools.cache` of each method. Its keys hold `self`, and so a copy of the state."""
    for kind in own_classes(shared, classes):
        for cache in _find_method_caches(kind):
            cache.cache_clear()


@functools.cache
def _find_method_caches(kind: type) -> list[Any]:
    options = vars(kind).get("__dataclass_params__")
    if options is not None and options.frozen and options.eq:  # all copies of such a value share one entry
        return []
    members = [member.fget if type(member) is property else member for member in vars(kind).copy().values()]
    methods = [
        member
        for member in members
        if hasattr(type(member), "__get__") and not isinstance(member, staticmethod | classmethod)
    ]
    # Other decorators may stand above the cache.
    functions = [inspect.unwrap(method, stop=_is_cache) for method in methods if callable(method)]
    return [*filter(_is_cache, functions)]


def _is_cache(function: object) -> bool:
    return isinstance(function, _CACHE)
