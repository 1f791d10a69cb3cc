"""A client for threads that continues with whichever cluster answers at its address."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from typing import Any, cast

from coterie._base import simulated
from coterie._cluster.client.connections import Origin
from coterie._cluster.client.cores import Core, WatchCore
from coterie._cluster.client.values import RawEvent
from coterie._cluster.connect.environment import DEFAULTS
from coterie._cluster.connect.synchronous.client import Client, open_client
from coterie._cluster.connect.urls import capabilities_of, origin_for
from coterie.exceptions import StoppedError

#: The client of the fixture `coterie_tasks`. It replaces the client of every `Tasks` object and of Django's caches.
test_client: list[Client] = []

_shared_clients = simulated.PerProcess(dict[str | None, Client])


class ClusterReplacedError(StoppedError):
    """An object has ended, because its client has gone on with a restored or new cluster."""

    def __reduce__(self) -> tuple[object, ...]:
        return StoppedError(*self.args).__reduce__()  # other releases know only the public class


def connect_following(url: str | None = None, *, is_lazy: bool = False, **options: object) -> Client:
    """Like `connect`, but the client connects anew if its cluster is restored or replaced, instead of closing.

    The request that notices the change is sent to the new cluster. Locks and leases are lost. Watches, mirrors and
    queues that were consuming raise `StoppedError`, and have to be opened again. A client that `is_lazy` opens no
    connection before its first use.
    """
    origin = origin_for(FollowingClient, url, **{**DEFAULTS, "secret": None, "tls": None, **options})
    return origin.new_client(FollowingClient) if is_lazy else open_client(FollowingClient, origin)


def shared_client(url: str | None) -> Client:
    """Return this process's following client for an address. Django's backends share it, as it has threads of its own."""
    clients = _shared_clients.get()
    if url not in clients:
        client = connect_following(url)
        if clients.setdefault(url, client) is not client:
            client.close()  # another thread was faster
    return clients[url]


class FollowingClient(Client):
    """The client that `connect_following` returns. Its pickles and forked copies follow too."""

    @classmethod
    def _open_core(cls, origin: Origin) -> Core:
        open_inner = functools.partial(super()._open_core, origin)
        capabilities = capabilities_of(origin.url)
        if capabilities.is_in_memory or not capabilities.has_members:  # these cores never close themselves
            return open_inner()
        return cast("Core", _FollowingCore(open_inner))


class _FollowingCore:
    """A proxy for a core, which replaces the core when it has closed itself."""

    def __init__(self, open_inner: Callable[[], Core]) -> None:
        self._open_inner = open_inner
        self._inner = open_inner()
        self._is_closed = False
        self._replacing = threading.Lock()

    def is_closed(self) -> bool:
        return self._is_closed

    def close(self) -> None:
        with self._replacing:
            self._is_closed = True
        self._inner.close()

    def trouble(self) -> str | None:
        return self._inner.trouble()

    def put(self, key: Any, value: Any, lease: int, timeout: float) -> object:
        if lease:  # in another cluster, the number may be that of another client's lease
            return self._inner.put(key, value, lease, timeout)
        return self._call("put", key, value, lease, timeout)

    def revoke(self, lease: int, timeout: float) -> object:
        return self._inner.revoke(lease, timeout)

    def watch(self, *arguments: object) -> _Watch:
        return self._watch("watch", *arguments)

    def watch_queue(self, *arguments: object) -> _Watch:
        return self._watch("watch_queue", *arguments)

    def __getattr__(self, name: str) -> Callable[..., object]:
        getattr(self._inner, name)  # raises if there is no such method
        return functools.partial(self._call, name)

    def _watch(self, name: str, *arguments: object) -> _Watch:
        inner = self._current()
        return _Watch(getattr(inner, name)(*arguments), lambda: self._has_left(inner))

    def _call(self, name: str, /, *args: object, **named: object) -> object:
        inner = self._current()
        try:
            return getattr(inner, name)(*args, **named)
        except StoppedError:
            if not self._has_left(inner):
                raise
        return getattr(self._current(), name)(*args, **named)

    def _has_left(self, inner: Core) -> bool:
        """Return whether a core has closed because its cluster is gone."""
        return inner.is_closed() and not self._is_closed

    def _current(self) -> Core:
        if self._has_left(self._inner):
            with self._replacing:
                if self._has_left(self._inner):
                    self._inner.close()
                    self._inner = self._open_inner()
        return self._inner


class _Watch:
    """A watch that raises when its cluster is gone. Its reader would otherwise take the end for that of the program."""

    def __init__(self, inner: WatchCore, has_left: Callable[[], bool]) -> None:
        self._inner = inner
        self._has_left = has_left

    def next(self, timeout: float | None) -> list[RawEvent] | None:
        try:
            batch = self._inner.next(timeout)
        except StoppedError:
            if not self._has_left():
                raise
            batch = None
        if batch is None and self._has_left():
            raise ClusterReplacedError("the cluster was restored or replaced; open this object again")
        return batch

    def __getattr__(self, name: str) -> object:
        return getattr(self._inner, name)
