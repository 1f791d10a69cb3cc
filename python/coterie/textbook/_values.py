"""How the textbook's classes compare and copy the values that a program gives them."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import operator
from collections import deque
from collections.abc import Callable, Iterable
from types import MethodType
from typing import Any, TypeVar

from coterie._base.inspection.objects import stored_attributes
from coterie.exceptions import ConfigError
from coterie.textbook._memory import Remembering, recall, remember

_T = TypeVar("_T")
# A lookup in this set is several times faster than an `isinstance` that fails.
_SCALARS = frozenset({int, float, str, bytes, bool, type(None)})
_CONTAINERS = frozenset({list, tuple, dict})


def same(one: Any, other: Any) -> bool:
    """Return whether two values are equal and have the same type, so that 0 and False differ."""
    if one is other or type(one) is not type(other):
        return one is other
    try:
        if hasattr(one, "shape") and hasattr(one, "equals"):  # a data frame
            return bool(one.equals(other))
        if hasattr(one, "shape") and hasattr(one, "all"):  # an array, whose NaNs count as equal
            return one.shape == other.shape and bool(((one == other) | (one != one) & (other != other)).all())  # noqa: PLR0124
        is_plain = type(one) in _CONTAINERS or dataclasses.is_dataclass(one)
        with contextlib.suppress(ValueError):  # it contains an array, whose comparison has no truth value
            if (is_equal := bool(one == other)) or not is_plain:
                return is_equal
        return _have_same_parts(one, other)  # a NaN among them equals itself
    except RecursionError:  # a value contains itself
        return False


def _have_same_parts(one: Any, other: Any) -> bool:
    if isinstance(one, list | tuple | deque):
        return len(one) == len(other) and all(map(same, one, other))
    one, other = (it if isinstance(it, dict) else stored_attributes(it) for it in (one, other))
    return bool(one) and one.keys() == other.keys() and all(same(one[key], other[key]) for key in one)


def is_alike(one: object, other: object) -> bool:
    """Return whether two values may be copies of one, which need not be equal to each other."""
    if same(one, other):
        return True
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(map(is_alike, one, other))
    has_no_equality = type(one) is type(other) and type(one).__eq__ is object.__eq__
    return has_no_equality or repr(one) == repr(other)


def keep_identity(nodes: Iterable[object]) -> None:
    """Mark objects as nodes, so that :func:`snapshot` does not copy them even if they compare by content."""
    for node in filter(_is_copied, nodes):
        remember(node, "node", {})


def snapshot(value: _T) -> _T:
    """Return a value in which all that compares by content is copied, at any depth.

    Nodes, and objects that compare by identity, keep their identity.
    """
    if not _is_copied(value):
        return value
    copies: dict[int, tuple[object, Any]] = {}
    # The copies that still have the parts of their originals. A loop fills them, because values may nest deeply.
    unfilled: list[Any] = []

    def copy_of(item: Any) -> Any:
        if not _is_copied(item):
            return item
        if isinstance(item, tuple):
            if _are_scalars(item):
                return item
            parts = [copy_of(part) for part in item]
            is_unchanged = all(map(operator.is_, parts, item))
            return item if is_unchanged else tuple.__new__(type(item), parts)
        if id(item) not in copies:
            # Arrays and data frames know best how to copy their buffers.
            is_deep = not isinstance(item, (list, dict)) and hasattr(type(item), "__deepcopy__")
            duplicate = _copy(item, is_deep=is_deep)
            copies[id(item)] = item, duplicate  # the original is held, so that no other object gets its id
            if not is_deep and duplicate is not item:
                unfilled.append(duplicate)
        return copies[id(item)][1]

    result: _T = copy_of(value)
    while unfilled:
        _replace_parts(unfilled.pop(), copy_of)
    return result


def _replace_parts(whole: object, copy_of: Callable[[Any], Any]) -> None:
    if isinstance(whole, (dict, list, deque)):
        if _are_scalars(whole.values() if isinstance(whole, dict) else whole):
            return
        for key, item in list(whole.items() if isinstance(whole, dict) else enumerate(whole)):
            if (item_copy := copy_of(item)) is not item:
                whole[key] = item_copy
    else:
        for name, item in stored_attributes(whole).items():
            if (item_copy := copy_of(item)) is not item:
                object.__setattr__(whole, name, item_copy)  # also if the object is frozen


def _are_scalars(items: Iterable[object]) -> bool:
    return _SCALARS.issuperset(map(type, items))


def _is_copied(item: object) -> bool:
    kind = type(item)
    if kind in _CONTAINERS:
        return True
    if kind in _SCALARS or kind.__eq__ is object.__eq__:
        return False
    return not isinstance(item, (Remembering, MethodType)) and recall(item, "node") is None


def _copy(item: _T, *, is_deep: bool) -> _T:
    try:
        return copy.deepcopy(item) if is_deep else copy.copy(item)
    except (TypeError, copy.Error) as error:
        raise ConfigError(
            f"a {type(item).__name__} cannot be copied, so a later change would reach the nodes: "
            "pass its content, such as a list, a dict or bytes"
        ) from error
