"""Gives equal values one digest, in all processes.

Values that are not equal may share a digest, too: that only costs a computation, whereas the reverse leaves a stale result.
"""

from __future__ import annotations

import dataclasses
import math
import sys
from collections import UserList, UserString, deque
from collections.abc import Mapping, Set as AbstractSet
from datetime import UTC, date, datetime, time, timedelta
from numbers import Number
from pathlib import PurePath, PureWindowsPath
from types import FunctionType, MethodType
from typing import Any
from uuid import UUID

from coterie._base.inspection.origins import is_user_code
from coterie._cluster.recipes.pickling.pickles import digest_of


def plain_digest(value: object) -> str:
    """Return the digest of a value's plain form; it is empty if the value has none."""
    try:
        return digest_of(_plain(value))
    except RecursionError:
        return ""


def _plain(value: Any) -> object:
    """Return the form that a value has in common with all that equal it. Most built-in values are their own."""
    if value is None or type(value) in (str, bytes):
        return value
    try:
        return _convert(value)
    except RecursionError:
        raise
    except Exception:  # noqa: BLE001 - a value that cannot be taken apart counts by its pickle
        return value


def _convert(value: Any) -> object:
    # Unlike `type`, `__class__` looks through a proxy, such as Django's `request.user`.
    kind = next(base for base in value.__class__.__mro__ if "__eq__" in vars(base))
    if _has_handwritten_equality(kind):
        return "any", kind.__qualname__
    if _is_instance(value, "numpy", "generic"):
        return _numpy_scalar(value)
    if isinstance(value, UserString) or _is_instance(value, "django.utils.functional", "Promise"):
        return _plain(str(value))
    if kind is object or isinstance(value, type | MethodType) or _is_instance(value, "numpy", "ndarray"):
        return value
    for convert in (_scalar, _moment, _container):
        if (form := convert(value)) is not None:
            return form
    return _record(value, kind)


def _has_handwritten_equality(kind: type) -> bool:
    """Return whether the program has written a class's `__eq__`, so that any two instances may be equal."""
    method = vars(kind)["__eq__"]
    if type(method) is not FunctionType or not is_user_code(kind):
        return False
    is_record = dataclasses.is_dataclass(kind) or hasattr(kind, "__attrs_attrs__")
    return not is_record or method.__code__.co_qualname.endswith(f"{kind.__name__}.__eq__")


def _is_instance(value: object, module: str, name: str) -> bool:
    """Return whether a value is of a library's class, without importing the library."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def _numpy_scalar(value: Any) -> object:
    if value.dtype.kind in "mM":  # in nanoseconds, `item` would return an integer
        return _plain(value.astype(f"{value.dtype.kind}8[us]").item())
    return _number(value) if isinstance(value, Number) else _plain(value.item())


def _scalar(value: Any) -> object:
    match value:
        case Number():
            return _number(value)
        case str():
            return str.__str__(value)  # `str` of an enum member may be its name
        case bytes() | bytearray():
            return bytes(memoryview(value))
        case UUID():
            return UUID(int=value.int)
        case PurePath():
            return "path", str(value).lower() if isinstance(value, PureWindowsPath) else str(value)
        case _:
            return None


def _number(value: Any) -> object:
    if value.imag:
        return "complex", _number(value.real), _number(value.imag)
    try:
        rounded = float(value.real)
    except OverflowError:
        return math.inf if value.real > 0 else -math.inf
    # An integer keeps all its digits, because large ids differ only in the last ones.
    return int(value.real) if rounded.is_integer() else rounded


def _moment(value: Any) -> object:
    match value:
        case datetime():
            # `==` ignores `fold`.
            naive = datetime.combine(value.date(), value.time().replace(fold=0))
            if (offset := naive.replace(tzinfo=value.tzinfo).utcoffset()) is not None:
                return (naive - offset).replace(tzinfo=UTC)
            return naive.date() if naive.time() == time.min else naive  # NumPy's days equal their midnights
        case date():
            return date(value.year, value.month, value.day)
        case time():
            since_midnight = datetime.combine(date.min, value, None) - datetime.combine(date.min, time.min)
            return "time", since_midnight - (value.utcoffset() or timedelta())
        case timedelta():
            return timedelta(value.days, value.seconds, value.microseconds)
        case _:
            return None


def _container(value: Any) -> object:
    match value:
        case tuple():
            return tuple(map(_plain, value))
        case list() | UserList() | deque():
            return [*map(_plain, value)]
        case range():
            return "range", [*value[:2]], [*value[-1:]]
        case AbstractSet():
            return "set", sorted(digest_of(_plain(element)) for element in value)
        case Mapping():
            return _mapping(value)
        case _:
            return None


def _mapping(value: Mapping[object, object]) -> object:
    # The `items` of Django's `QueryDict` has only a part of what it compares.
    items = dict.items(value) if isinstance(value, dict) else value.items()
    pairs = [(_plain(key), _plain(each)) for key, each in items]
    if all(type(key) is str for key, _ in pairs):
        return dict(sorted(pairs, key=lambda pair: str(pair[0])))
    return "dict", sorted(map(digest_of, pairs))


def _record(value: Any, kind: type) -> object:
    """Return what the `__eq__` of `kind` compares. Classes have no module, which may be `__main__` in one process."""
    if _is_instance(value, "django.db.models", "Model"):
        return value._meta.concrete_model._meta.label, _plain(value.pk)  # noqa: SLF001 - Django's public API
    if _is_instance(value, "pydantic.main", "BaseModel"):
        fields = {name: getattr(value, name, None) for name in value.__class__.model_fields}
        generic_name = value.__class__.__name__.partition("[")[0]
        return generic_name, _plain(fields), _plain(value.model_extra or {})
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind) if field.compare]
        return kind.__qualname__, [_plain(getattr(value, name)) for name in names]
    if (attributes := getattr(kind, "__attrs_attrs__", None)) is not None:
        compared = [(getattr(value, each.name), each.eq_key) for each in attributes if each.eq]
        return kind.__qualname__, [_plain(key(part) if key else part) for part, key in compared]
    # Other classes of libraries count by what they pickle: arguments, a state, and iterators of elements and items.
    if isinstance(reduced := value.__reduce_ex__(4), str):
        return value
    _, *parts = reduced
    return kind.__qualname__, _plain(parts[:2]), [_plain([*each]) for each in parts[2:4] if each is not None]
