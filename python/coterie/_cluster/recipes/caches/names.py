"""Tells apart the functions that are cached under one name, in the same way in all processes."""

from __future__ import annotations

import functools
import inspect
import logging
import secrets
import sys
import threading
import weakref
from abc import ABC
from collections.abc import Callable
from pathlib import Path
from types import BuiltinMethodType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Generic

from coterie._base.inspection.bytecode import outline_code
from coterie._base.inspection.objects import read_closure
from coterie._base.inspection.origins import is_user_code
from coterie._cluster.recipes.objects.attributes import attributes_of
from coterie._cluster.recipes.pickling.pickles import digest_of

_SCRIPTS = ("__main__", "__mp_main__")
# How deep closures and unpicklable values are taken apart.
_DEPTH_MAX = 50
# The modules of locks and thread pools, which hold no data.
_CONCURRENCY = (
    "_thread",
    "asyncio.locks",
    "concurrent.futures.thread",
    "multiprocessing.synchronize",
    "threading",
)


class _Value:
    """A value that is bound to a function, and its description at that time."""

    def __init__(self, value: Any, describe: Callable[[object], object]) -> None:
        self._value = value  # keeps its id from being reused
        kind = type(value)
        # The class may be defined in the script in one process, and in its import in another.
        digest = digest_of(value, kind.__module__)
        self.description = _name_of(kind), digest or digest_of(_describe_parts(value, describe))


# By their ids, so that a function stays the same if it changes such a value and is then decorated again.
_values = weakref.WeakValueDictionary[int, _Value]()
# The cached functions that this process can still call.
_identities = weakref.WeakValueDictionary[int, "Identity"]()


class Identity:
    """A cached function's module and qualified name, and the values that are bound to it."""

    def __init__(self, prefix: str, function: object, client: Any, tag: str = "") -> None:
        self.prefix = prefix
        self._values = list[_Value]()
        self._function = function
        self._client_ids = [id(client), id(client.kv)]
        self._tag = tag
        _identities[id(self)] = self

    @property
    def tag(self) -> str:
        """The digest of all that identifies the function, except for the cache's client, which differs by process.

        Its first use fixes it. The decorator runs too early, because a constructor may set attributes after it.
        """
        self._tag = self._tag or digest_of(self._describe(self._function, self._client_ids))[:16]
        return self._tag

    def is_alone(self) -> bool:
        """Return whether this process caches no other function under the same name."""
        others = filter(None, (reference() for reference in _identities.valuerefs()))
        return all(each.prefix != self.prefix or each.tag == self.tag for each in others)

    def _describe(self, value: Any, skipped: list[int]) -> object:
        if id(value) in skipped or len(skipped) > _DEPTH_MAX:
            return None
        # A closure may contain itself.
        describe = functools.partial(self._describe, skipped=[*skipped, id(value)])
        kind = type(value)  # `isinstance` would evaluate a lazy proxy
        wrapped = inspect.getattr_static(value, "__wrapped__", None)
        # The closure of a cached function holds the state of its process, and so may a library's wrapper.
        if callable(wrapped) and (
            "invalidate" in vars(value) if kind is FunctionType else not is_user_code(kind)
        ):
            description = describe(wrapped)
        elif kind is FunctionType:
            # All lambdas of a scope have one name.
            code = outline_code(value.__code__) if value.__code__.co_name == "<lambda>" else None
            bound_values = _bound_values(value)
            if callable(wrapped) and not is_user_code(
                value
            ):  # of a library's decorator, only the settings count
                bound_values = [wrapped, *filter(digest_of, bound_values)]
            description = _name_of(value), code, [*map(describe, bound_values)]
        elif kind is MethodType:
            description = describe(value.__func__), describe(value.__self__)
        elif kind is BuiltinMethodType:
            description = value.__qualname__, describe(value.__self__)
        elif issubclass(kind, functools.partial):
            keywords = [(name, describe(value.keywords[name])) for name in sorted(value.keywords)]
            description = describe(value.func), [*map(describe, value.args)], keywords
        elif issubclass(kind, type | ModuleType):
            description = _name_of(value) if issubclass(kind, type) else value.__name__
        else:
            bound = _values.get(id(value)) or _values.setdefault(id(value), _Value(value, describe))
            self._values.append(bound)
            description = bound.description
        return description


def _describe_parts(value: Any, describe: Callable[[object], object]) -> object:
    """Describe a value that cannot be pickled as a whole. An opaque one, such as a connection, equals only itself."""
    kind = type(value)
    if kind.__module__ in _CONCURRENCY and kind is not threading.local:
        return None
    if issubclass(kind, list | tuple):
        return [*map(describe, value)]
    if issubclass(kind, dict):
        return [*map(describe, [*value.keys(), *value.values()])]
    if kind is SimpleNamespace or all(
        is_user_code(base) or base in (ABC, Generic) for base in kind.__mro__[:-1]
    ):
        return [(name, describe(part)) for name, part in attributes_of(value).items()]
    _warn_once(".".join(_name_of(kind)))
    return secrets.token_hex()


@functools.cache
def _warn_once(kind: str) -> None:
    logging.getLogger("coterie.client").warning(
        "a cached function is bound to a %s, which cannot be compared, so other processes do not share its results: "
        "if they do not depend on that value, pass it as an argument named in ignore",
        kind,
    )


def _bound_values(function: Any) -> list[object]:
    """Return the values of a closure, and the defaults, with which a loop or a factory may bind values."""
    values = [*read_closure(function).values()]
    if "<" in function.__qualname__:
        values += [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    return values


def _name_of(definition: Any) -> tuple[str, str]:
    return _module_of(definition), definition.__qualname__


def _module_of(definition: Any) -> str:
    """Return the name of a definition's module. For the script, it is the name under which it would be imported."""
    name: str = definition.__module__
    if name not in _SCRIPTS:
        return name
    script = sys.modules.get(name)
    if (spec := getattr(script, "__spec__", None)) is not None:
        return str(spec.name)
    path = Path(getattr(script, "__file__", None) or "__main__").absolute()
    names = [path.stem]
    while path.parent.name and ((path := path.parent) / "__init__.py").exists():
        names.insert(0, path.name)
    return ".".join(names)
