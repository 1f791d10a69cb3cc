"""Deep copies of the values of shared objects."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from typing import Any, Final, TypeVar, cast

from coterie._cluster.recipes.pickling.read_only import read_only_class, read_only_copy

_T = TypeVar("_T")

#: Immutable types, whose values need no copy.
IMMUTABLE: Final = frozenset({bool, bytes, complex, float, int, str, type(None)})


def copier_of(value: _T, *, read_only: bool = False) -> Callable[[], _T] | None:
    """Return a fast function that returns copies of plain data as it is now; None for other values."""
    try:
        return _copier(value, set(), read_only) or (lambda: value)
    except (TypeError, RecursionError):
        return None


def _copier(value: Any, seen: set[int], read_only: bool) -> Callable[[], Any] | None:
    """Return a copier for nested built-in containers; None if they are immutable. Raise `TypeError` for others."""
    if (kind := type(value)) not in (dict, list, set, tuple, frozenset) or id(value) in seen:
        raise TypeError
    if kind not in (tuple, frozenset):
        seen.add(id(value))
    if kind in (list, set) and IMMUTABLE.issuperset(map(type, value)):  # a fast path
        return _shallow_copier(value, read_only)
    for key in value if kind is dict else ():
        if type(key) not in IMMUTABLE:
            _copier(key, seen, read_only)
    inner = [
        (key, copier)
        for key, part in (value.items() if kind is dict else enumerate(value))
        if type(part) not in IMMUTABLE and (copier := _copier(part, seen, read_only))
    ]
    if kind in (tuple, frozenset) and not inner:
        return None
    shallow = list(value).copy if kind is tuple else _shallow_copier(value, read_only)
    assign: Any = dict.__setitem__ if kind is dict else list.__setitem__

    def deep() -> Any:
        result = shallow()
        for key, copier in inner:
            assign(result, key, copier())
        return result

    return (lambda: tuple(deep())) if kind is tuple else deep if inner else shallow


def _shallow_copier(value: Any, read_only: bool) -> Callable[[], Any]:
    if read_only:  # calling the class itself would make a plain value
        kind: type = type(value)
        return functools.partial(type.__call__, read_only_class(kind), value.copy())
    return value.copy().copy  # type: ignore[no-any-return]


def copy_of(value: _T, *, read_only: bool = False) -> _T:
    """Return a deep copy."""
    if (copier := copier_of(value, read_only=read_only)) is not None:
        return copier()
    return cast("_T", read_only_copy(value)) if read_only else copy.deepcopy(value)
