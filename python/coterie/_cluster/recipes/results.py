"""The keys, the stored format and the budget of a cached function's results. Without I/O."""

from __future__ import annotations

import contextlib
import enum
import functools
import inspect
import logging
import os
import secrets
import time
from collections.abc import Callable, Iterable
from math import inf
from types import FunctionType, MethodType
from typing import Any, Final, NamedTuple

from coterie._base.sizes import parse_bytes
from coterie._cluster.client.arguments import refused
from coterie._cluster.client.values import Entry
from coterie._cluster.recipes.methods import Arguments, Keywords
from coterie._cluster.recipes.pickles import digest_of, dumps_result, loads_result, shapes_of
from coterie._cluster.recipes.shapes import ShapeError
from coterie.exceptions import ConfigError

log = logging.getLogger("coterie.client")

#: While a result is computed, a key with this suffix exists. Deleting it prevents the result from being stored.
COMPUTING: Final = "/computing"
# Seconds after which such a key counts as left behind by a dead process.
_LONGEST_COMPUTATION = 3600.0
# The share of the store's free space that one cache may use. Any number of caches then leave some space free.
_FREE_SHARE = 1 / 8
# The share of the budget that an eviction frees, and that a process may fill before its next eviction.
_SLACK = 1 / 4
# The approximate bytes that the store needs for a key, in addition to its name and its value.
_KEY_OVERHEAD = 100
# The replacements for ignored variadic arguments. Other ignored arguments become None.
_EMPTY: dict[object, object] = {inspect.Parameter.VAR_POSITIONAL: (), inspect.Parameter.VAR_KEYWORD: {}}
_DATA = (int, float, str, bytes, tuple, frozenset, list, dict)


class Keys:
    """Gives all spellings of a call one key, or `invalidate` would miss some."""

    def __init__(self, home: str, function: Callable[..., object], ignore: tuple[str, ...]) -> None:
        self._home, self._ignore, self._signature = home, ignore, None
        with contextlib.suppress(ValueError):  # some compiled functions have none
            self._signature = inspect.signature(function, follow_wrapped=False)
        names = [] if self._signature is None else [*self._signature.parameters]
        if not all(name in names for name in ignore):
            # A decorator may add or drop arguments, so positions in the function that it wraps mean nothing.
            advice = "; put `cached` below the other decorators" if hasattr(function, "__wrapped__") else ""
            raise refused("ignore", ignore, f"some of the function's parameters, which are {names}{advice}")
        self._ending = _ending_of(function) + ",".join(sorted(ignore)).encode()

    def of(self, args: Arguments, named: Keywords) -> tuple[str, bytes]:
        """Return the key of a call, and the bytes that follow its result if the key still means that call."""
        if self._signature is not None:
            bound = self._bind(self._signature, args, named)
            args, named = bound.args, bound.kwargs
        # Sorted, so that the order of keyword arguments does not matter.
        if not (digest := digest_of((args, sorted(named.items())))):
            raise ConfigError(
                "an argument cannot be pickled or contains itself, so the call cannot be cached: name it in `ignore`"
            )
        # A key depends on the values of enum members, so after a change of the enum it may mean another call.
        return self._home + digest, self._ending + _shapes_digest([*args, *named.values()])

    def _bind(self, signature: inspect.Signature, args: Arguments, named: Keywords) -> inspect.BoundArguments:
        if self._ignore:
            bound = signature.bind_partial(*args, **named)
            for each in map(signature.parameters.__getitem__, self._ignore):
                bound.arguments[each.name] = _EMPTY.get(each.kind)
            # Otherwise an ignored parameter after one with a default would lose its position.
            bound.apply_defaults()
            if not all(name in bound.arguments for name in signature.parameters):
                signature.bind(*args, **named)  # raises the usual TypeError
        else:
            bound = signature.bind(*args, **named)
        parameters = [signature.parameters[name] for name in bound.arguments]
        # Defaults are left out, not filled in: they need not be picklable. But `*args` needs all before it.
        if not any(each.kind is each.VAR_POSITIONAL and bound.arguments[each.name] for each in parameters):
            for each in parameters:
                if each.kind is not each.POSITIONAL_ONLY and _is_same(
                    bound.arguments[each.name], each.default
                ):
                    del bound.arguments[each.name]
        return bound


class Call:
    """One call of a cached function, and its result once it is known."""

    def __init__(self, key: str, ending: bytes, age_max: float) -> None:
        self.key, self.marker, self._ending, self._age_max = key, key + COMPUTING, ending, age_max
        self.result: object = None
        #: Whether the function was started for this call, and whether it has returned.
        self.is_started = self.is_computed = False

    def record(self) -> bytes:
        """Return the result as it is stored."""
        return stamp() + dumps_result(self.result) + self._ending

    def read(self, stored: bytes | None) -> float:
        """Set `result`, and return its age in seconds; infinity if there is none that this code can use."""
        # A pickle ends with a period. Earlier releases store nothing after it, and ignore any trailing bytes.
        if stored is None or (age := _age_of(stored)) >= self._age_max:
            return inf
        if not stored.endswith((b".", self._ending)):
            return inf
        try:
            self.result = loads_result(stored.partition(b"\n")[2].removesuffix(self._ending))
        except ShapeError:
            return inf
        except Exception as error:  # noqa: BLE001 - as after a deployment that has renamed its class
            log.warning("a cached result cannot be unpickled, and is computed again: %r", error)
            return inf
        return age


class Stored(NamedTuple):
    """A key of a cache, without its value."""

    age: float
    size: int
    key: bytes

    @classmethod
    def of(cls, entry: Entry) -> Stored:
        """Describe an entry."""
        return cls(_age_of(entry.value), size_of(entry.key, entry.value), entry.key)

    @property
    def is_result(self) -> bool:
        """Whether it is a result, and not the marker of a computation."""
        return not self.key.endswith(COMPUTING.encode())

    def is_expired(self, age_max: float) -> bool:
        """Return whether no caller will use it any more."""
        return self.age >= (age_max if self.is_result else _LONGEST_COMPUTATION)


class Budget:
    """Decides when a process evicts results, and which.

    No key has the total size, because all callers would contend for it. Instead, a process measures the cache
    whenever it has stored a quarter of the budget, and evicts until a quarter is free.
    """

    def __init__(self, budget: int | str) -> None:
        try:
            self._bytes = 0 if isinstance(budget, bool) else parse_bytes(budget)
        except (OverflowError, TypeError, ValueError):
            self._bytes = 0
        if self._bytes <= 0:
            raise refused("budget", budget, 'a positive number of bytes, or a size such as "64 MiB"')
        #: The free bytes of the store, and when they were measured.
        self.free, self.measured = inf, -inf
        # The share of the budget that the process with this id has stored since its last eviction.
        self._process, self._used = 0, 0.0

    @property
    def limit(self) -> float:
        """The bytes that the results may take now."""
        return max(1, min(self._bytes, self.free * _FREE_SHARE))

    def spend(self, size: int) -> bool:
        """Count a new result, and return whether to evict before it is stored."""
        if self._process != os.getpid():
            # From a random start, so that processes which store little each also evict often enough.
            self._process, self._used = os.getpid(), _SLACK * secrets.SystemRandom().random()
        share = size / self.limit
        is_due = self._used + share > _SLACK
        self._used = share if is_due else self._used + share
        return is_due

    def evicted(self, stored: list[Stored], size: int, age_max: float) -> list[bytes]:
        """Return the keys to delete before a result of this size is stored: expired ones, and the oldest."""
        room, keys = min(self.limit * (1 - _SLACK), self.limit - size * (size <= self.limit)), []
        for each in sorted(stored):
            room -= each.size
            if each.is_expired(age_max) or (room < 0 and each.is_result):
                keys.append(each.key)
        return keys


class Method:
    """A cached function in a class. Unlike a plain function, it can tell `invalidate` the instance."""

    def __init__(self, call: Any) -> None:
        functools.update_wrapper(self, call)
        self._call = call

    def __get__(self, instance: object, _owner: type | None = None) -> object:
        if instance is None:
            return self._call
        bound = Method(self._call)
        vars(bound)["invalidate"] = functools.partial(self._call._invalidate_method, instance)  # noqa: SLF001 - hidden from users
        return MethodType(bound, instance)

    def __call__(self, /, *args: object, **named: object) -> Any:
        return self._call(*args, **named)

    def __getattr__(self, name: str) -> object:
        return getattr(self._call, name)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        # It passes for a function, so that `inspect`, pydantic and other frameworks treat it as a method.
        return FunctionType

    def __eq__(self, other: object) -> bool:
        return type(other) is Method and other._call is self._call

    def __hash__(self) -> int:
        return hash(self._call)

    def __reduce__(self) -> str | tuple[object, ...]:
        # The name leads to this object if it is a static method, and otherwise to its function.
        target: object = inspect.getmodule(self._call)
        for name in self._call.__qualname__.split("."):
            target = getattr(target, name, None)
        return self._call.__qualname__ if target is self else (Method, (self._call,))


def is_in_class(function: Callable[..., object]) -> bool:
    """Return whether a function was defined in the body of a class."""
    scope = function.__qualname__.rpartition(".")[0] if inspect.isfunction(function) else ""
    return bool(scope) and not scope.endswith(">")


def checked_names(ignore: Iterable[str]) -> tuple[str, ...]:
    """Return the argument `ignore` as a tuple."""
    if isinstance(ignore, str) or not isinstance(ignore, Iterable):
        raise refused("ignore", ignore, 'a list of the names of parameters, such as ["self"]')
    return tuple(ignore)


def stamp() -> bytes:
    """Return the first line of each value of a cache, from which all releases read its age."""
    return f"{time.time()}\n".encode()


def size_of(key: str | bytes, value: bytes) -> int:
    """Return the bytes that an entry takes of the budget."""
    return len(key) + len(value) + _KEY_OVERHEAD


def _age_of(stored: bytes) -> float:
    # The absolute value, because a clock that was set back must not keep a result forever.
    return abs(time.time() - float(stored.partition(b"\n")[0]))


def _is_same(value: object, default: object) -> bool:
    # Not `==`: 1 and True are different arguments. Other objects may be sentinels, which differ only in identity.
    return value is default or (isinstance(default, _DATA) and digest_of(value) == digest_of(default) != "")


def _ending_of(function: Callable[..., object]) -> bytes:
    """Return the bytes that follow a function's results: with other parameters or defaults, a key means another call."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:  # some compiled functions have none
        return b"\n-"
    # Other defaults, such as connections, may differ from process to process.
    plain = (*_DATA, enum.Enum, type(None))
    described = [
        (each.name, digest_of(each.default) if isinstance(each.default, plain) else "") for each in parameters
    ]
    defaults: list[object] = [
        each.default for each in parameters if isinstance(each.default, plain) and digest_of(each.default)
    ]
    return f"\n{digest_of(described)}".encode() + _shapes_digest(defaults)


def _shapes_digest(values: list[object]) -> bytes:
    shapes = shapes_of(values)
    return digest_of(sorted(shapes.items())).encode() if shapes else b""
