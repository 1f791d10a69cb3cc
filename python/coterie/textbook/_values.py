"""How the textbook's classes compare and copy the values that a program gives them."""

from __future__ import annotations

import copy
import operator
from typing import Any, TypeVar

_T = TypeVar("_T")
_CONTAINERS = (list, dict, set, tuple)
# A lookup in this set is several times faster than an `isinstance` that fails.
_SCALARS = frozenset({int, float, str, bool, type(None)})


def same(one: object, other: object) -> bool:
    """Return whether two values are equal and have the same type, so that 0 and False differ."""
    try:
        return one is other or (type(one) is type(other) and bool(one == other))
    except (
        RecursionError,
        ValueError,
    ):  # a value contains itself, or the comparison of arrays has no truth value
        return False


def is_alike(one: object, other: object) -> bool:
    """Return whether two values may be copies of one, which need not be equal to each other."""
    if isinstance(one, list | tuple) and isinstance(other, list | tuple) and not same(one, other):
        return len(one) == len(other) and all(map(is_alike, one, other))
    has_no_equality = type(one) is type(other) and type(one).__eq__ is object.__eq__
    return same(one, other) or has_no_equality or repr(one) == repr(other)


def snapshot(value: _T) -> _T:
    """Return a value with its lists, dicts and sets copied, at any depth. All other objects keep their identity."""
    if type(value) in _SCALARS or not isinstance(value, _CONTAINERS):
        return value
    return _copy_containers(value)


def _copy_containers(value: _T) -> _T:
    copies: dict[int, Any] = {}
    # The copies that still have the items of their originals. A loop fills them, because values may nest deeply.
    unfilled: list[Any] = []

    def copy_of(item: Any) -> Any:
        if not isinstance(item, _CONTAINERS):
            return item
        if isinstance(item, tuple):
            parts = [copy_of(part) for part in item]
            is_unchanged = all(map(operator.is_, parts, item))
            return item if is_unchanged else tuple.__new__(type(item), parts)
        if id(item) not in copies:
            copies[id(item)] = copy.copy(item)
            unfilled.append(copies[id(item)])
        return copies[id(item)]

    result: _T = copy_of(value)
    while unfilled:
        container = unfilled.pop()
        if isinstance(container, set):
            continue  # its items are hashable, so none is a list, a dict or a set
        for key, item in list(container.items() if isinstance(container, dict) else enumerate(container)):
            if (item_copy := copy_of(item)) is not item:
                container[key] = item_copy
    return result
