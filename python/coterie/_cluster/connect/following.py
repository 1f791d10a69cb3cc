"""A client for threads that continues with whichever cluster answers at its address."""

from __future__ import annotations

import dataclasses

from coterie._base import simulated
from coterie._cluster.connect import history_bounds
from coterie._cluster.connect.client_sync import Client, open_client
from coterie._cluster.connect.directories import LocalDirectory
from coterie._cluster.connect.environment import DEFAULTS, variable
from coterie._cluster.connect.urls import origin_for

#: The client of the fixture `coterie_tasks`. It replaces the client of every `Tasks` object and of Django's caches.
test_client: list[Client] = []

_shared_clients = simulated.PerProcess(dict[str | None, Client])


def connect_following(url: str | None = None, *, is_lazy: bool = False, **options: object) -> Client:
    """Like `connect`, but the client connects anew if its cluster is restored or replaced, instead of closing.

    The request that notices the change is sent to the new cluster. Locks and leases are lost. Watches, mirrors and
    queues that were consuming raise `StoppedError`, and have to be opened again. A client that `is_lazy` opens no
    connection before its first use.
    """
    plain = origin_for(Client, url, **{**DEFAULTS, "secret": None, "tls": None, **options})
    origin = dataclasses.replace(plain, follows=True)
    return origin.new_client(Client) if is_lazy else open_client(origin)


def shared_client(url: str | None, *, history_bytes: int | None = None) -> Client:
    """Return this process's following client for an address. Django's backends share it, as it has threads of its own.

    If the client creates a ``local:`` store, `history_bytes` becomes the bound on its history.
    """
    clients = _shared_clients.get()
    if url not in clients:
        if history_bytes is not None and (directory := LocalDirectory.of(url or variable("URL") or "")):
            history_bounds.propose(directory.path, history_bytes)
        client = connect_following(url)
        if clients.setdefault(url, client) is not client:
            client.close()  # another thread was faster
    return clients[url]


def has_shared_client(url: str | None) -> bool:
    """Return whether `shared_client` has connected to an address."""
    return url in _shared_clients.get()
