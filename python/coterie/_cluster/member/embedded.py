"""A member inside a web service: of the processes that share a data directory, one runs it, and the others stand by."""

from __future__ import annotations

import inspect
import os
from pathlib import Path
from typing import Any

from coterie._base.address import join_host_port, split_host_port
from coterie._base.system import forks
from coterie._cluster.client.arguments import address, directory_path, peer_addresses, refused
from coterie._cluster.client.connections import Origin, connection_of
from coterie._cluster.connect.client_sync import Client
from coterie._cluster.connect.environment import DEFAULTS, completed, variable
from coterie._cluster.connect.hosts import Host
from coterie._cluster.connect.urls import anchored, member_addresses
from coterie._cluster.member.member import Member, runtime_of


def embed(name: str, *, data_dir: str | os.PathLike[str], **options: Any) -> Client:
    """Run this machine's member inside your program's processes, and return a client of its cluster.

    Call it once, when your program is imported. One of the processes that share `data_dir` runs the member. Another
    process takes over when the first exits or closes its client. The call does not wait for a majority.

    Parameters
    ----------
    name
        The member's name. It must be the same in all processes on this machine, and unique in the cluster.
    data_dir
        The member's directory.
    **options
        The other arguments of `Member`. If you omit `join` or an argument that `connect` also has, its value comes
        from the environment.

    Raises
    ------
    ConfigError, StorageError
        The member could not start; see `Member`. A process that takes over later logs these errors and retries.

    Examples
    --------
    >>> import socket, tempfile
    >>> import coterie
    >>> with socket.create_server(("127.0.0.1", 0)) as unused:
    ...     listen = f"127.0.0.1:{unused.getsockname()[1]}"
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     with coterie.embed("a", listen=listen, data_dir=directory) as client:
    ...         client.counter("visits").add()
    1
    """
    client: Client = open_embedded(EmbeddedClient, Client, name, data_dir, options)
    return client


def open_embedded(
    kind: Any, plain: type, name: str, data_dir: str | os.PathLike[str], options: dict[str, Any]
) -> Any:
    """Implement `embed` with a client of the class `kind`, whose base class is `plain`."""
    forks.notice()
    # Check the option names in every process, including standby processes that do not run the member.
    inspect.signature(Member).bind(name, data_dir=data_dir, **options)
    if options.get("join") is None:
        options = options | {"join": variable("JOIN")}
    shared = {each: options.get(each, DEFAULTS.get(each)) for each in (*DEFAULTS, "secret", "tls")}
    shared = anchored(completed("coterie:", **shared))
    host = EmbeddedHost(name, Path(directory_path("data_dir", data_dir)).absolute(), options | shared)
    # Pass the base class to `Origin`, so that the client is pickled as an ordinary client, without the member.
    client = Origin(plain, _url(name, options), shared).new_client(kind)
    client._host = host  # noqa: SLF001 - the subclasses have no constructor of their own
    host.start()
    try:
        connection_of(client).opened()
    except BaseException:
        host.stop()
        raise
    # In a forked child, start the standby thread only at the client's first request. A child that never uses
    # the client then has no such thread.
    connection_of(client).on_open = host.stand_by
    return client


def _url(name: str, options: dict[str, Any]) -> str:
    """Return the URL for clients. The local member comes first. The others serve while the local one restarts."""
    peers = peer_addresses(options.get("peers"))
    listen = address("listen", options.get("listen") or peers.get(name) or "127.0.0.1:7433")
    try:
        host, port = split_host_port(listen)
    except ValueError:
        raise refused("listen", listen, "'host:port'") from None
    if port == 0:
        raise refused("listen", listen, "a fixed port, at which the other processes find the member")
    local = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # noqa: S104 - only a comparison
    own = options.get("advertise") or peers.get(name) or join_host_port(local, port)
    joined = member_addresses(options["join"]) if options.get("join") else []
    # A member that joins without `listen` or `advertise` chooses its own address, which is not known here.
    is_known = not joined or options.get("listen") or options.get("advertise")
    return "coterie://" + ",".join(dict.fromkeys([*([own] if is_known else []), *peers.values(), *joined]))


class EmbeddedHost(Host[Member]):
    """The host of the member that `embed` describes."""

    def __init__(self, name: str, directory: Path, options: dict[str, Any]) -> None:
        super().__init__(name, directory)
        self._options = options

    def _new_member(self) -> Member:
        return Member(self._name, data_dir=self._directory, **self._options)

    def _raise_if_failed(self, member: Member) -> None:
        runtime_of(member).raise_if_failed()


class EmbeddedClient(Client):
    """The client that `coterie.embed` returns."""

    _host: EmbeddedHost

    def _reopen(self) -> None:
        self._host.resume()
        try:
            super()._reopen()
        except BaseException:
            self._host.stop()
            raise

    def close(self) -> None:
        """Close the client, and let another process take over the member."""
        try:
            super().close()
        finally:
            self._host.stop()
