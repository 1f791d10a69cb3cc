"""Gives each simulated process its own twin of a client, a lock or a queue that was opened outside of it.

A program may open them at import, or in a fixture. In production each process would have its own. So for the time of a
test, such an object becomes a stand-in: its class forwards each use by a simulated thread to the twin.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import weakref
from collections.abc import Callable, Iterator, Sequence
from types import FunctionType, MemberDescriptorType
from typing import Any, NamedTuple, NoReturn

from coterie._base import simulated
from coterie._base.inspection.objects import read_namespace
from coterie._cluster.client.connections import Connection, connectors, open_connections
from coterie._cluster.connect import interface_async, interface_sync
from coterie.exceptions import ConfigError
from coterie.testing._actors.replacements import recipes
from coterie.testing._actors.replacements.clients import is_simulated
from coterie.testing._actors.simulator.objects import UNKNOWN, attribute_of, is_a
from coterie.testing._actors.simulator.simulation import current

# What anybody may read of a lock that another process holds.
_STATE = frozenset({"name", "token", "key", "lost", "locked", "term", "permits", "__repr__"})
# The special methods that are not forwarded.
_KEPT = frozenset(
    {
        "__class__",
        "__del__",
        "__getattr__",
        "__getattribute__",
        "__hash__",
        "__init__",
        "__new__",
        "__setattr__",
    }
)
_CLIENTS = interface_sync.Client, interface_async.Client


class _StandIn(NamedTuple):
    reference: weakref.ref[Any]
    #: Returns the simulated process that uses the object itself, if any.
    owner: Callable[[], object]
    #: Returns a new twin for the calling process.
    opener: Callable[[], Any] | None


# By the ids of the objects, because their own hashes may be those of their twins.
_stand_ins: dict[int, _StandIn] = {}
_connections = weakref.WeakSet[Any]()


def _refuse() -> NoReturn:
    current.simulation.has_foreign_object = True
    raise ConfigError(
        "this object was opened before the simulation or by another process, and cannot be opened again for this "
        "one: open it in the actor, from a client"
    )


def _target(stand_in: object, name: str) -> object:
    """Return the object that serves an attribute of a stand-in in the calling thread."""
    if (process := simulated.current.process) is None:
        if leads_to_cluster(stand_in):
            for guard in simulated.guards:
                guard()
        return stand_in
    entry = _stand_ins.get(id(stand_in))
    if entry is None or entry.owner() is process:
        return stand_in
    if entry.reference not in process.values:
        is_held = recipes.is_held(stand_in)
        if is_held and name in _STATE:
            return _plain_copy(stand_in)
        if is_held or entry.opener is None:
            _refuse()
        process.values[entry.reference] = entry.opener()
    return process.values[entry.reference]


def _plain_copy(stand_in: object) -> object:
    kind: Any = type(stand_in).__base__
    vars(copy := object.__new__(kind)).update(read_namespace(stand_in))
    return copy


class _Reference(weakref.ref[Any]):
    """A weak reference that is equal only to itself."""

    __eq__ = object.__eq__
    __hash__ = object.__hash__


@functools.cache
def _stand_in_class(kind: type) -> type:
    def getattribute(self: object, name: str) -> object:
        # A client's `kv` is a stand-in itself. A method in the object's own attributes is a mock, which all must see.
        is_mock = name in read_namespace(self) and is_a(attribute_of(kind, name), FunctionType)
        target = self if is_mock or name in ("__class__", "kv") else _target(self, name)
        # A member has attributes that its twin, a client, lacks.
        if target is self or (is_a(target, _CLIENTS) and attribute_of(target, name) is UNKNOWN):
            return kind.__getattribute__(self, name)  # type: ignore[call-arg,arg-type]
        return getattr(target, name)

    inherited = (pair for base in kind.__mro__[:-1] for pair in vars(base).items())
    members: dict[str, object] = {
        name: _operator(kind, name) for name, it in inherited if _is_operator(name, it)
    }
    members |= {"__getattribute__": getattribute, "__hash__": kind.__hash__, "__slots__": ()}
    members |= {"__module__": kind.__module__, "__doc__": kind.__doc__}
    return type(kind.__name__, (kind,), members)


def _is_operator(name: str, member: object) -> bool:
    is_method = is_a(member, (FunctionType, MemberDescriptorType))
    return is_method and name.startswith("__") and name not in _KEPT


def _operator(kind: type, name: str) -> Callable[..., object]:
    def operate(self: Any, /, *args: object) -> object:
        target = _target(self, name)
        method = attribute_of(kind, name).__get__(self) if target is self else getattr(target, name)
        return method(*args)

    return operate


def stand_in(original: Any, opener: Callable[[], Any] | None, owner: object = None) -> None:
    """Make an object forward to twins, which `opener` returns. Without one, other processes are refused."""
    key = id(original)
    if key not in _stand_ins:
        reference = _Reference(original, lambda _: _stand_ins.pop(key, None))
        _stand_ins[key] = _StandIn(reference, (lambda: None) if owner is None else weakref.ref(owner), opener)
        kind: type = type(original)
        object.__setattr__(original, "__class__", _stand_in_class(kind))


def leads_to_cluster(value: object) -> bool:
    """Return whether an object is the stand-in of a client, or of one of a client's objects."""
    return id(value) in _stand_ins and type(value).__module__.startswith("coterie")


def adopt(recipe: Any, client: Any) -> Any:
    """Let other processes use twins of an object that the calling one has opened. Return the object."""
    if (describe := recipes.describers().get(type(recipe))) is not None:
        _stand_in_for_recipe(recipe, describe(recipe).opener, client, simulated.current.process)
    return recipe


def _stand_in_for_recipe(
    recipe: object, opener: Callable[[Any], Any] | None, client: Any, owner: object
) -> None:
    connect = interface_async.connect if recipes.is_asynchronous(recipe) else interface_sync.connect
    if opener is None:
        stand_in(recipe, None, owner)
    else:
        stand_in(recipe, lambda: opener(connect() if client is None else client), owner)


def _stand_in_for_client(client: Any) -> None:
    connect: Callable[[], Any]
    if client in connectors:
        connect = connectors[client][1]
    else:
        module = interface_sync if is_a(client, interface_sync.Client) else interface_async
        connect = functools.partial(module.connect, timeout=vars(client)["_timeout"])
    reference = weakref.ref(client)

    def own_kv() -> object:
        twin: Any = connect() if (whole := reference()) is None else _target(whole, "kv")
        return twin.kv

    stand_in(client.kv, own_kv)
    stand_in(client, connect)


class _GuardedConnection(Connection[Any]):
    """Refuses simulated threads. The compiled client does that itself, but those of etcd or Redis do not."""

    __slots__ = ()

    def __getattribute__(self, name: str) -> Any:
        if simulated.current.process is not None and name not in ("__class__", "origin"):
            _refuse()
        return super().__getattribute__(name)


def instances_of(kinds: set[int], candidates: Sequence[object]) -> Iterator[Any]:
    """Yield the objects whose classes have one of some ids. There may be millions of candidates."""
    return itertools.compress(candidates, map(kinds.__contains__, map(id, map(type, candidates))))


def _subclasses(kind: type[object]) -> list[type]:
    return [kind, *(each for subclass in kind.__subclasses__() for each in _subclasses(subclass))]


def adopt_existing(candidates: Sequence[object]) -> None:
    """Make stand-ins of all clients, and of the members and clients' objects among `candidates`, which no run may own."""
    describers = recipes.describers()
    wanted = {
        id(kind) for kind in (Connection, *describers, *(it for each in _CLIENTS for it in _subclasses(each)))
    }
    known = [*connectors, *open_connections()]
    objects: list[Any] = [*instances_of(wanted, known), *instances_of(wanted, candidates)]
    # An object may be left from a constructor that has failed.
    clients = [it for it in objects if is_a(it, _CLIENTS) and attribute_of(it, "members") is not UNKNOWN]
    clients_by_core = {id(attribute_of(client, "_core")): client for client in clients}
    for each in objects:
        if type(each) is Connection:
            each.__class__ = _GuardedConnection
            _connections.add(each)
        elif type(each) in describers:
            with contextlib.suppress(AttributeError):
                core, opener = describers[type(each)](each)
                _stand_in_for_recipe(each, opener, clients_by_core.get(id(core)), None)
    for client in clients:
        if id(client) not in _stand_ins and not is_simulated(client):
            _stand_in_for_client(client)


@contextlib.contextmanager
def installed(candidates: Sequence[object]) -> Iterator[None]:
    """Let what exists already forward to twins during a ``with`` block."""
    try:
        adopt_existing(candidates)
        yield
    finally:
        while _connections:
            _connections.pop().__class__ = Connection
        while _stand_ins:
            if (each := _stand_ins.popitem()[1].reference()) is not None:
                object.__setattr__(each, "__class__", type(each).__base__)
