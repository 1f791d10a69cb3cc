"""Clients in other processes: the core that reconnects after a fork, and the contents of a client's pickle."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from os import getpid
from typing import Any, Generic, NoReturn, Protocol, Self, TypeVar, cast

from coterie._base.system import at_fork, forks
from coterie._cluster.client.kept import let_go_of_core
from coterie._coterie import forks_generation

_T = TypeVar("_T")

# How many unpickled clients a process keeps alive, and how many shared objects each of those clients keeps.
_KEPT_MAX = 16

_connections: weakref.WeakSet[Connection[Any]] = weakref.WeakSet()
# The unpickled clients in this process, keyed by `Origin.token`. The original client is never stored here,
# because closing a copy must not close the original.
_clients: weakref.WeakValueDictionary[bytes, PortableClient] = weakref.WeakValueDictionary()
_unpickled: dict[bytes, PortableClient] = {}
#: For each client that `connect` has created: its process id, and a function that creates an equivalent client.
connectors = weakref.WeakKeyDictionary[object, tuple[int, Callable[[], object]]]()
#: Held while opening a client, its core or a shared object. The list lets a forked child replace the lock.
opening = [threading.RLock()]
# The client cores inherited from the parent process. They are kept alive, because freeing one could close a
# descriptor number that has since been reused.
_inherited: list[object] = []


class PortableClient(Protocol):
    """The part of `Client` that this module needs, in the version for threads or for event loops."""

    @property
    def kv(self) -> object: ...
    @property
    def _core(self) -> object: ...
    @classmethod
    def _of(cls, origin: Origin, *, is_unpickled: bool = False) -> Self: ...


_C = TypeVar("_C", bound=PortableClient)


@dataclass(frozen=True)
class Origin:
    """How a client was created. All pickles of a client share a token, and so one client in each process."""

    kind: type[PortableClient]
    url: str = field(repr=False)
    options: dict[str, Any] = field(repr=False)
    token: bytes = field(default_factory=lambda: os.urandom(16))
    #: Whether `connect_following` has created the client.
    follows: bool = False

    def new_client(self, kind: type[_C], *, is_unpickled: bool = False) -> _C:
        """Return a client that opens its core at the first use in each process."""
        return kind._of(self, is_unpickled=is_unpickled)  # noqa: SLF001 - the constructor is private to keep it from users

    def client(self) -> PortableClient:
        """Return this process's unpickled client.

        A new client connects on first use, so that a connection error is raised in the task, not during unpickling.
        """
        with opening[0]:
            client = _clients.get(self.token)
            if client is None or not connection_of(client).is_usable():
                client = _clients[self.token] = self.new_client(self.kind, is_unpickled=True)
                keep(_unpickled, self.token, client)
            return client

    def kv(self) -> object:
        """Return the key-value store of this process's unpickled client."""
        return self.client().kv

    def __deepcopy__(self, _memo: object) -> Origin:
        return replace(self, token=os.urandom(16))  # so that each deep copy can be closed by itself


def keep(kept: dict[bytes, _T], token: bytes, value: _T) -> None:
    """Cache a value for later tasks, and evict the oldest value if there are too many."""
    kept[token] = value
    for oldest in [*kept][:-_KEPT_MAX]:
        kept.pop(oldest, None)


def refuse_pickling(_core: object) -> NoReturn:
    """Raise the error for an object that cannot leave its process."""
    raise TypeError(
        "locks, leases, watches, members and clients of memory: belong to their process; "
        "pass a client of a cluster, or in another process, connect again"
    )


class Closable(Protocol):
    """A core, in the version for threads or for event loops."""

    def is_closed(self) -> bool: ...
    def close(self) -> object: ...


_Core = TypeVar("_Core", bound=Closable)


class Connection(Generic[_Core]):
    """A proxy for the core of a client, which opens a core in each process that uses it, and after `reopen`."""

    # `__dict__` only caches the core's methods, so that `__getattr__` runs only on the first use of each method.
    __slots__ = (
        "__dict__",
        "__weakref__",
        "_inner",
        "_is_stale",
        "_open_inner",
        "_process",
        "_was_closed",
        "is_portable",
        "on_open",
        "origin",
    )

    def __init__(
        self,
        origin: Origin,
        open_inner: Callable[[], _Core],
        is_stale: Callable[[_Core], bool],
        *,
        is_portable: bool,
    ) -> None:
        forks.notice()
        self.origin = origin
        #: Whether another process would reach the same store.
        self.is_portable = is_portable
        self._process = getpid()
        self._open_inner = open_inner
        self._is_stale = is_stale
        self._inner: _Core | None = None
        self._was_closed = False
        #: Called before the core is opened in a process.
        self.on_open: Callable[[], object] = lambda: None
        _connections.add(self)

    def opened(self) -> _Core:
        """Return the core of this process."""
        forks.notice()
        if self._inner is None:
            self.on_open()
            with opening[0]:
                if self._inner is None:
                    self._inner = self._open_inner()
        return self._inner

    def is_closed(self) -> bool:
        """Return whether the client is closed in this process."""
        forks.notice()
        return self._was_closed if self._inner is None else self._inner.is_closed()

    def is_usable(self) -> bool:
        """Return whether the client is open, and not bound to an event loop that has ended."""
        return not self.is_closed() and (self._inner is None or not self._is_stale(self._inner))

    def close(self) -> object:
        """Close the core of this process. It stays closed in processes that are forked later."""
        forks.notice()
        self._was_closed = True
        let_go_of_core(self)
        return self.opened().close()

    def can_reopen(self) -> bool:
        """Return whether the client is closed, and may open another core in this process."""
        return self.is_closed() and (self.is_portable or self._process == getpid())

    def reopen(self) -> None:
        """Replace the closed core. After an error, the client stays closed."""
        inner = self._open_inner()
        self._inner = inner
        self._was_closed = False
        vars(self).clear()

    def reset(self) -> None:
        """Forget the core, so that the next use opens another one."""
        self._inner = None
        vars(self).clear()

    def leave_parent(self) -> None:
        """Forget the parent's core in a forked child, unless it was closed or the child would get another store."""
        if self._inner is not None and self.is_portable and not self._was_closed:
            _inherited.append(self._inner)
            self.reset()

    def __getattr__(self, name: str) -> object:
        inner = self.opened()
        attribute = getattr(inner, name)
        if callable(attribute):
            vars(self)[name] = _in_this_process(self, name, attribute) if self.is_portable else attribute
            if inner is not self._inner:  # another thread has reopened the client meanwhile
                vars(self).pop(name, None)
        return attribute

    def __reduce__(self) -> NoReturn:
        refuse_pickling(self)


def _in_this_process(connection: Connection[Any], name: str, method: Callable[..., _T]) -> Callable[..., _T]:
    """Return a function that calls a core's method, or in a forked child that of the child's own core."""
    generation = forks_generation()
    reference = weakref.ref(connection)  # the connection stores the function

    def call(*args: object, **named: object) -> _T:
        if generation == forks_generation() or (inherited := reference()) is None:
            return method(*args, **named)
        return cast("_T", getattr(inherited.opened(), name)(*args, **named))

    return call


def connection_of(client: PortableClient) -> Connection[Any]:
    """Return the core of a client that `Origin.new_client` has created."""
    return cast("Connection[Any]", client._core)  # noqa: SLF001 - the package's accessor for this private attribute


def open_connections() -> list[Connection[Any]]:
    """Return the connections that exist in this process."""
    return [*_connections]


def origin_of(core: object) -> Origin | None:
    """Return the origin of the client with this core; None if it cannot leave its process."""
    return core.origin if isinstance(core, Connection) and core.is_portable else None


def _leave_parent() -> None:
    opening[0] = threading.RLock()
    for connection in [*_connections]:
        connection.leave_parent()


at_fork(after_in_child=_leave_parent)
