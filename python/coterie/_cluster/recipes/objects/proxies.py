"""How a shared object gets the methods and operators of the program's class. Nothing here waits by itself."""

# ruff: noqa: SLF001 - a proxy has only private names

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar

from coterie._cluster.recipes.counters import TALLIES, FrozenTally, Tally
from coterie._cluster.recipes.objects.methods import (
    IN_PLACE,
    OPERATORS,
    Arguments,
    Keywords,
    class_attribute,
    is_marked,
    is_method,
    is_read,
    may_store,
)
from coterie._cluster.recipes.objects.pending import Pending
from coterie._cluster.recipes.objects.results import WHOLE, detach_error
from coterie._cluster.recipes.pickling.deep_copies import IMMUTABLE
from coterie.exceptions import ConfigError, StoppedError

if TYPE_CHECKING:
    from coterie._cluster.recipes.objects.calls_async import ObjectFollower
    from coterie._cluster.recipes.objects.calls_sync import ObjectFollower as ThreadFollower

    AnyFollower = ObjectFollower | ThreadFollower


# Bypasses `Proxy.__setattr__`, which refuses all attributes.
_assign = object.__setattr__


class Proxy:
    """The base class of `SharedObject` in both clients. It passes calls on to the copy of the object.

    All its own names are private, because the public ones belong to the program's class.
    """

    __slots__ = ("__dict__", "__weakref__", "_follower", "_is_attached")
    # This attribute is unset after a fork or unpickling, so its first access goes through `__getattr__`.
    _follower: AnyFollower
    _is_attached: bool
    _kind: ClassVar[type]
    _reads_locally: ClassVar[bool]
    # The following attributes differ between the threaded client and the asyncio client.
    _operators_wait: ClassVar[bool]
    _reopen: Callable[..., object]
    _update_and_call: Callable[..., Any]
    _synced: Callable[[], object]
    _copy_latest: Callable[[], object]
    _close: Callable[..., object]

    def __getattr__(self, name: str) -> Any:
        if name == "_follower":
            if not self._operators_wait:
                raise StoppedError(
                    "this shared object comes from another process: open it with `async with` before you read its local copy"
                )
            return self._reopen()
        if name.startswith("_"):
            raise AttributeError(f"a shared object does not expose private attributes, such as {name!r}")
        if name == "close":
            with self._follower.changed:
                if not hasattr(self._follower.replica.state, name):
                    return self._close
        if name == "synced" and not self._has_attribute(name):
            return lambda: self._awaitable(self._synced(), "synced()")
        # Answer `hasattr` without a request if the object cannot gain attributes.
        if (self._kind is Tally or not self._kind.__dictoffset__) and not self._has_attribute(name):
            raise AttributeError(f"{self._kind.__name__!r} object has no attribute {name!r}")
        return self._call(name, (), {})

    def _has_attribute(self, name: str) -> bool:
        if hasattr(self._kind, name) or (self._kind is Tally and name == "value"):
            return True
        if not (self._operators_wait or self._is_attached):
            return hasattr(self._kind, "__getattr__") and name != "synced"
        with self._follower.changed:
            return hasattr(self._follower.replica.state, name)

    def __setattr__(self, name: str, _value: object) -> None:
        raise AttributeError(
            f"a shared object changes only through its methods, so {name!r} cannot be set: call a method that sets it"
        )

    def __delattr__(self, name: str) -> None:
        raise AttributeError(
            f"a shared object changes only through its methods, so {name!r} cannot be deleted"
        )

    def __dir__(self) -> list[str]:
        with self._follower.changed:
            return [name for name in dir(self._follower.replica.state) if not name.startswith("_")]

    def __copy__(self) -> Any:
        return (
            self._local_copy() if self._reads_locally else self._awaitable(self._copy_latest(), "copy.copy")
        )

    def __deepcopy__(self, _memo: object) -> Any:
        if not (self._operators_wait or self._reads_locally):
            raise TypeError("deepcopy would have to wait for the cluster: write `await copy.copy(shared)`")
        return self.__copy__()

    def __repr__(self) -> str:
        if not self._is_attached:
            return "<SharedObject: not open in this process>"
        follower = self._follower
        follower.load()
        with follower.changed:
            return f"<SharedObject {follower.replica.name!r}: {follower.replica.state!r}>"

    def _call(self, name: str, args: Arguments, named: Keywords) -> Any:
        """Call a method of the shared object: a read uses the local copy, and a change is stored."""
        shared = [each for each in (*args, *named.values()) if isinstance(each, Proxy)]
        dispatch = self._dispatch if shared else self._read_or_change
        outdated = shared and _update_arguments(shared)
        if self._operators_wait or (self._reads_locally and is_read(self._kind, name)):
            if outdated:
                raise TypeError(
                    "reading the argument would have to wait for the cluster: pass `await copy.copy(shared)`"
                )
            return dispatch(name, args, named)
        if outdated or not self._is_attached:
            return Pending(self._update_and_call(outdated, name, args, named), name, self._find_loop)
        return Pending(dispatch(name, args, named), name, self._find_loop)

    def _awaitable(self, result: Any, name: str) -> Any:
        """Return the result of a method that waits. In the asyncio client, that is a coroutine."""
        return result if self._operators_wait else Pending(result, name, self._find_loop)

    def _find_loop(self) -> object:
        """Return the event loop of the client; None if the object is not open."""
        return getattr(self._follower.core, "loop", None) if self._is_attached else None

    def _dispatch(self, name: str, args: Arguments, named: Keywords) -> Any:
        """Call a method with the contents of the shared objects among the arguments."""
        named = {key: Proxy._contents(each) for key, each in named.items()}
        return self._read_or_change(name, tuple(map(Proxy._contents, args)), named)

    def _read_or_change(self, name: str, args: Arguments, named: Keywords) -> Any:
        follower = self._follower
        kind = follower.replica.kind
        if is_read(kind, name):
            if not self._reads_locally:
                return follower.read_latest(self, name, args, named)
            value = follower.read(name, args, named)
            return self if value is WHOLE else value
        if not TALLIES.isdisjoint(map(type, (*args, *named.values()))) and may_store(kind, name):
            raise ConfigError(
                "a counter cannot be stored in the cluster, where it would stop counting; store its name or its `value`"
            )
        return follower.change(self, name, args, named)

    @staticmethod
    def _contents(argument: object) -> object:
        """Return the argument unchanged, unless it is a shared object. In that case, return a copy of its contents."""
        return Proxy._whole(argument) if isinstance(argument, Proxy) else argument

    def _whole(self) -> Any:
        return self._follower.whole()

    def _local_copy(self) -> Any:
        whole = self._whole()
        return FrozenTally(whole.value) if self._kind is Tally else whole

    def _attach(self, follower: AnyFollower) -> None:
        """Attach this proxy to a local copy of the shared object."""
        _assign(self, "_follower", follower)
        _assign(self, "_is_attached", True)
        if self._reads_locally:
            if not follower.log.has_local_readers:
                follower.load(from_now_on=True)
            # Use the cache as `__dict__`, so that Python finds cached attributes without calling `__getattr__`.
            _assign(self, "__dict__", follower.log.reads.attributes)
            if _is_dict(self._kind):
                _assign(self, "__getitem__", follower.log.reads.items.__getitem__)

    def _detach(self) -> None:
        """Detach this proxy from its local copy until its next use."""
        _assign(self, "_is_attached", False)
        _assign(self, "__dict__", {})
        if self._reads_locally and _is_dict(self._kind):
            _assign(self, "__getitem__", lambda key: self._call("__getitem__", (key,), {}))

    def _leave_parent(self) -> None:
        """Detach this object in a forked child, unless it was closed."""
        if self._is_attached and self._follower.was_open:
            object.__delattr__(self, "_follower")
            self._detach()


def _update_arguments(shared: list[Proxy]) -> list[Proxy]:
    """Bring the shared objects among a call's arguments up to date. Return those for which that must be awaited."""
    linearizable = [each for each in shared if not each._reads_locally]
    for each in linearizable:
        if each._operators_wait:
            each._synced()
    return [each for each in linearizable if not each._operators_wait]


def _method(kind: type, name: str) -> Callable[..., object]:
    def call(self: Proxy, /, *args: object, **named: object) -> object:
        return self._call(name, args, named)

    return functools.wraps(getattr(kind, name))(call)


def _reading(kind: type, name: str) -> Callable[..., object]:
    """Return a faster version of `_method` for a read-only method, without the steps that most calls skip."""
    method = getattr(kind, name)
    # The program's own code may change the copy, which `Replica.read` undoes.
    is_own = is_marked(kind, name) and kind is not Tally

    def read(self: Proxy, /, *args: object, **named: object) -> object:
        follower = self._follower
        if named or follower.log.position.is_troubled or (args and not IMMUTABLE.issuperset(map(type, args))):
            return self._call(name, args, named)
        with follower.changed:
            if is_own:
                value = follower.replica.read(name, args, named)
                return self if value is WHOLE else value
            try:
                value = method(follower.replica.state, *args)
            except Exception as error:
                detach_error(error)
                raise
            if type(value) in IMMUTABLE:
                return value
            value = follower.replica.for_caller(value, name, args)
        return self if value is WHOLE else value

    def get(self: Proxy, key: object, default: object = None, /) -> object:
        try:
            return self[key]  # type: ignore[index]
        except KeyError:
            return default

    return functools.wraps(method)(get if kind is dict and name == "get" else read)


def _is_dict(kind: type) -> bool:
    return class_attribute(kind, "__getitem__") is dict.__getitem__ and is_read(kind, "__getitem__")


def _operator(name: str) -> Callable[..., object]:
    def operate(self: Proxy, *args: object) -> object:
        if not (self._operators_wait or (self._reads_locally and is_read(self._kind, name))):
            raise TypeError(f"{name} would have to wait for the cluster: {_awaitable_spelling(self, name)}")
        return self._call(name, args, {})

    return operate


def _awaitable_spelling(shared: Proxy, name: str) -> str:
    """Return what the asyncio client offers instead of an operator."""
    kind = shared._kind
    if name in IN_PLACE or (name == "__call__" and not is_read(kind, name)):
        return "await a method instead, such as update()"
    if kind is Tally:
        return "use `await counter.value`"
    if is_read(kind, name) and not shared._has_attribute("synced"):
        example = "`await shared.get(key)`, or " if name == "__getitem__" and _is_dict(kind) else ""
        return f"use {example}`await shared.synced()`, whose result has the same operators"
    return f"apply it to `{'' if shared._reads_locally else 'await '}copy.copy(shared)`, or await a method"


def _refuse_in_place(_counter: Proxy, number: object) -> object:
    """Answer ``+=`` and ``-=`` on a counter. Operands other than numbers may have a reflected operator."""
    if type(number) in (int, float):
        raise TypeError("a counter has no += or -=: call its method add, as in add(1) or add(-1)")
    return NotImplemented


@functools.cache
def class_for(base: type[Proxy], kind: type, *, reads_locally: bool, operators_wait: bool) -> type:
    """Return a subclass of `base` with the methods and operators of `kind`."""
    # Python looks up operators in the class, and never asks `__getattr__` for them.
    operators = [name for name in OPERATORS if class_attribute(kind, name) is not None]
    members: dict[str, object] = {name: _operator(name) for name in operators}
    # Forward these two methods only if they are marked as reads, because printing an object must not change it.
    for name in ("__format__", "__str__"):
        if class_attribute(kind, name) is not None and is_read(kind, name):
            members[name] = _operator(name)
    public = [name for name in dir(kind) if not name.startswith("_")]
    members |= {name: _method(kind, name) for name in public if is_method(kind, name)}
    for name in [name for name in members if reads_locally and is_read(kind, name)]:
        # Skip static methods, class methods and inner classes, which do not take the instance as an argument.
        method = getattr(kind, name)
        if class_attribute(kind, name) is method and hasattr(method, "__get__") and callable(method):
            members[name] = _reading(kind, name)
    if reads_locally and _is_dict(kind):
        del members["__getitem__"]
        members["__slots__"] = ("__getitem__",)
    if kind is Tally:
        members["__iadd__"] = members["__isub__"] = _refuse_in_place
    members |= {"_kind": kind, "_reads_locally": reads_locally, "_operators_wait": operators_wait}
    return type(base.__name__, (base,), members)
