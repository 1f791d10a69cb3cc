"""Clients in other processes: the core that connects again after a fork, and what the pickle of a client holds."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, NoReturn

# How many unpickled clients a process keeps for later tasks, and how many shared objects each of them keeps.
_KEPT_MAX = 16

_connections: weakref.WeakSet[Connection] = weakref.WeakSet()
# The unpickled clients of this process, by the token of their origin. Never the original, which a copy must not close.
_clients: weakref.WeakValueDictionary[bytes, Any] = weakref.WeakValueDictionary()
_unpickled: dict[bytes, Any] = {}
# Guards the opening of clients and cores. A list, because a forked child needs another lock.
_opening = [threading.RLock()]
# The cores of the parent process. Dropping them could close descriptors whose numbers are in use again.
_inherited: list[Any] = []


@dataclass(frozen=True)
class Origin:
    """How a client was made. All of its pickles have the same token, and so share one client in each process."""

    kind: Any
    url: str = field(repr=False)
    options: dict[str, Any] = field(repr=False)
    token: bytes = field(default_factory=lambda: os.urandom(16))

    def client(self) -> Any:
        """Return the unpickled client of this process. A new one connects at its first use, where errors reach the task."""
        with _opening[0]:
            client = _clients.get(self.token)
            if client is None or not client._core.is_usable():
                client = _clients[self.token] = self.kind._of(self)
                client._serve_successive_loops()
                keep(_unpickled, self.token, client)
            return client

    def kv(self) -> Any:
        """Return the keys of that client."""
        return self.client().kv

    def __deepcopy__(self, _memo: object) -> Origin:
        return replace(self, token=os.urandom(16))  # so that each deep copy can be closed by itself


def keep(kept: dict[bytes, Any], token: bytes, value: object) -> None:
    """Keep a value for later tasks, in place of the oldest one if there are too many."""
    kept[token] = value
    for oldest in [*kept][:-_KEPT_MAX]:
        kept.pop(oldest, None)


def refuse_pickling(_core: object) -> NoReturn:
    """Raise the error for all that cannot leave its process."""
    raise TypeError(
        "locks, leases, watches, members and clients of memory: belong to their process; "
        "pass a client of a cluster, or in another process, connect again"
    )


class Connection:
    """Stands for the core of a client, and opens one in each process that uses it."""

    # The dictionary holds nothing but the methods of the core, so that only their first use comes to `__getattr__`.
    __slots__ = ("__dict__", "__weakref__", "_inner", "_open_inner", "_was_closed", "on_open", "origin")

    def __init__(self, origin: Origin, open_inner: Callable[[], Any]) -> None:
        self.origin, self._open_inner = origin, open_inner
        self._inner: Any = None
        self._was_closed = False
        #: Called before the core is opened in a process.
        self.on_open: Callable[[], None] = lambda: None
        _connections.add(self)

    def opened(self) -> Any:
        """Return the core of this process."""
        if self._inner is None:
            self.on_open()
            with _opening[0]:
                if self._inner is None:
                    self._inner = self._open_inner()
        return self._inner

    def is_closed(self) -> bool:
        """Return whether the client is closed in this process."""
        return self._was_closed if self._inner is None else bool(self._inner.is_closed())

    def is_usable(self) -> bool:
        """Return whether the client is open, and not bound to an event loop that has ended."""
        loop = vars(self._inner).get("_loop") if hasattr(self._inner, "__dict__") else None
        return not self.is_closed() and not (loop is not None and loop.is_closed())

    def close(self) -> Any:
        """Close the core of this process. It stays closed in processes that are forked later."""
        self._was_closed = True
        return self.opened().close()

    def reset(self) -> None:
        """Forget the core, so that the next use opens another one."""
        self._inner = None
        vars(self).clear()

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self.opened(), name)
        if callable(attribute):
            vars(self)[name] = attribute
        return attribute

    def __reduce__(self) -> NoReturn:
        refuse_pickling(self)


def origin_of(core: object) -> Origin | None:
    """Return the origin of the client with this core; None if it cannot leave its process."""
    return core.origin if isinstance(core, Connection) else None


def _leave_parent() -> None:
    _opening[0] = threading.RLock()
    for connection in [*_connections]:
        if connection._inner is not None and not connection._was_closed:
            _inherited.append(connection._inner)
            connection.reset()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_leave_parent)
