"""The core of a ``local:`` client, which takes its turn at running the directory's member."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, cast

from coterie._cluster.client.arguments import seconds
from coterie._cluster.client.asyncio_cores import Core
from coterie._cluster.client.asyncio_primitives import adapt_core, run_blocking
from coterie._cluster.client.connections import Origin
from coterie._cluster.connect.directories import LocalDirectory
from coterie._cluster.connect.urls import open_core

if TYPE_CHECKING:
    from coterie._cluster.connect.local_hosts import LocalHost
    from coterie._coterie import ClientCore


def open_hosted(directory: LocalDirectory, origin: Origin) -> Core:
    """Return the core of a client, and start the directory's member unless a process runs it."""
    from coterie._cluster.connect import local_hosts

    timeout = seconds("timeout", origin.options["timeout"])

    def connect(host: LocalHost) -> _HostedCore:
        blocking = open_core(origin.url, **origin.options)
        return _HostedCore(adapt_core(blocking, timeout), cast("ClientCore", blocking), host)

    return cast("Core", local_hosts.add_client(directory, timeout, connect))


class _HostedCore:
    """A proxy for a core, which leaves its host when it is closed."""

    def __init__(self, inner: Core, compiled: ClientCore, host: LocalHost) -> None:
        self._inner = inner
        self.compiled = compiled
        self._host = host

    async def close(self) -> None:
        try:
            await self._inner.close()
        finally:
            if self._inner.is_closed():
                await run_blocking(functools.partial(self._host.remove_client, self))

    def __getattr__(self, name: str) -> object:
        return getattr(self._inner, name)
