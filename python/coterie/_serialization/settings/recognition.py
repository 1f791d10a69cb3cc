"""Tells which of a module's variables can be settings, by the values that an import has just given them."""

from __future__ import annotations

import argparse
import datetime as dt
import enum
import functools
import itertools
import sys
from collections.abc import Iterable, Mapping, Sized
from types import BuiltinFunctionType, FunctionType, SimpleNamespace
from typing import Any

from coterie._base.inspection.objects import stored_attributes
from coterie._serialization import introspection
from coterie._serialization.fingerprints import ATOMS
from coterie._serialization.settings.digests import ITEM, Digests
from coterie._serialization.settings.values import (
    Scope,
    compares_by_identity,
    is_proxy,
    name_kind,
    read_parts,
)

#: Says for each key of a module's `Digests` whether it can be a setting.
Candidates = dict[str, bool]

# These are values, although they equal only themselves.
_VALUES = ("string.Template", "torch.dtype")
_NUMPY_FUNCTIONS = ("numpy.ufunc", "numpy._ArrayFunctionDispatcher")


def find_candidates(module: str, digests: Digests, scope: Scope) -> Candidates:
    """Judge the globals that have digests, and their attributes."""
    variables = vars(sys.modules[module])
    candidates: Candidates = {}
    for name in digests.keys() & variables.keys():
        value = variables[name]
        has_data = _holds_data(value, scope)
        candidates[name] = has_data or _is_choice(name, value)
        for key, each in _read_attributes(value, scope).items():
            # An object keeps its memo in an attribute that is private, or that stands for a `cached_property`.
            is_private = key.startswith("_") or hasattr(type(each), "__get__")
            candidates[f"{name}.{key}"] = _holds_data(each, scope) if is_private else has_data
    return candidates


def is_candidate(key: str, candidates: Candidates) -> bool:
    """Return whether a variable can be a setting. A public attribute that the program has added to one is part of it."""
    key = key.partition(ITEM)[0]
    name, _, attribute = key.partition(".")
    if key in candidates or not attribute:
        return candidates.get(key, False)
    return not attribute.startswith("_") and candidates.get(name, False)


def _is_choice(name: str, value: Any) -> bool:
    """Return whether a global holds a definition of another name, as in ``DTYPE = numpy.float32``."""
    kind = type(value)
    # A closure is the work of a decorator, and may hold a memo.
    is_function = kind is BuiltinFunctionType or (kind is FunctionType and not value.__closure__)
    is_function = is_function or name_kind(value) in _NUMPY_FUNCTIONS
    return (is_function or issubclass(kind, type)) and value.__name__ != name


def _holds_data(value: object, scope: Scope) -> bool:
    """Return whether a value is data, or holds some. Functions, None and empty containers are not data."""
    parts = introspection.walk([value], lambda each: _list_parts(each, scope) or ())
    try:
        return any(_list_parts(each, scope) is None for each in parts)
    except Exception:  # noqa: BLE001 - an unusual object may refuse to be inspected
        return False


def _list_parts(value: Any, scope: Scope) -> Iterable[object] | None:  # noqa: PLR0911 - one for each kind of object
    """Return what an object holds, or None if it is data itself."""
    kind: Any = type(value)
    if value is None or is_proxy(value):
        return ()
    if kind in ATOMS or issubclass(kind, (enum.Enum, int, float, str, dt.tzinfo)):
        return None
    if name_kind(value) in _VALUES:
        return None
    if kind is functools.partial:
        return *value.args, *value.keywords.values()
    attributes = _read_attributes(value, scope).values()
    if issubclass(kind, dict):
        return itertools.chain(attributes, dict.values(value))
    if issubclass(kind, (frozenset, list, set, tuple)):
        return itertools.chain(attributes, value)
    if kind in (SimpleNamespace, argparse.Namespace):
        return stored_attributes(value).values()
    if attributes or callable(value):
        return attributes
    # A library's value, such as a path or an array, can equal another one. A lock, a client or a generator cannot.
    is_empty = issubclass(kind, Sized) and getattr(value, "shape", None) != () and not _count(value)
    return () if compares_by_identity(kind) or is_empty else None


def _count(value: Any) -> int:
    return (
        int(value.shape[0]) if getattr(value, "shape", None) else len(value)
    )  # a sparse matrix has no length


def _read_attributes(value: Any, scope: Scope) -> Mapping[str, object]:
    """Return the attributes of one of the program's classes or of its instance, with the inherited ones."""
    is_class = issubclass(type(value), type)
    bases = [each for each in (value if is_class else type(value)).__mro__ if scope.has_class(each)]
    attributes = {key: each for base in reversed(bases) for key, each in read_parts(base).items()}
    stored = stored_attributes(value) if bases and not is_class else {}
    return attributes | {key: each for key, each in stored.items() if not str(key).startswith("__")}
