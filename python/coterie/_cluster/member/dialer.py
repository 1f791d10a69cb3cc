"""The settings with which members and commands connect to a cluster."""

from __future__ import annotations

from typing import Literal, NamedTuple, cast

from coterie._cluster.client.arguments import File
from coterie._cluster.connect.urls import open_core
from coterie._coterie import ClientCore


class Dialer(NamedTuple):
    """Opens connections with these arguments of `connect`. Unlike `connect`, it reads no environment variables."""

    timeout: float
    cluster: str
    secret: File | Literal[False] | None
    tls: tuple[File, File, File] | None

    def open(self, url: str, *, waits: bool = False, stays: bool = False) -> ClientCore:
        """Return the core of a client; see `open_core`."""
        timeout, cluster, secret, tls = self
        core = open_core(url, timeout, None, cluster, secret, tls, waits=waits, stays=stays)
        return cast("ClientCore", core)  # callers pass only URLs of Coterie members, not of other backends

    def open_member(self, address: str) -> ClientCore:
        """Return the core of a client that asks only the member at ``host:port``, and does not move to the leader."""
        return self.open(f"coterie://{address}", stays=True)
