"""Chooses a client's core from the address of the cluster."""

from __future__ import annotations

import copyreg
import os
import re
import threading
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any, Literal

from coterie import _coterie
from coterie._base import simulated
from coterie._base.address import Address, safe_repr, wrong_address
from coterie._cluster.client.arguments import File, certificates, seconds, secret_source, text
from coterie._cluster.client.connections import Origin, PortableClient, refuse_pickling
from coterie._cluster.client.cores import Capabilities, StoppableCore
from coterie._cluster.connect.directories import LocalDirectory, directory_served_at
from coterie._cluster.connect.environment import SecretLines, completed, secret_in, variable
from coterie.exceptions import ConfigError

#: The address of every client in a simulation.
SIMULATED = "simulated:"
_FORM = "coterie://host:port,host:port"
_LOOPBACK = re.compile(r"(localhost|127\.[\d.]+|\[::1\]):\d+")
# The module and the class of each scheme's backend. The module is imported on first use.
_ETCD = ("etcd.locks", "EtcdCore")
_FILES = ("files", "FilesCore")
_REDIS = ("redis.locks", "RedisCore")
_ZOOKEEPER = ("zookeeper.locks", "ZookeeperCore")
_BACKENDS = {"etcd": _ETCD, "file": _FILES, "redis": _REDIS, "shm": _FILES, "zookeeper": _ZOOKEEPER}
_BACKENDS |= {"etcds": _ETCD, "rediss": _REDIS, "zookeepers": _ZOOKEEPER}
# The schemes that support TLS.
_ENCRYPTED = ("coterie", "etcds", "rediss", "zookeepers")


# All client and member objects refer to one of these types, so pickling any of them raises the same error.
for _kind in (_coterie.ClientCore, _coterie.ClientHold, _coterie.ClientWatch, _coterie.MemberCore):
    copyreg.pickle(_kind, refuse_pickling)


class _SimulatedImport(threading.local):
    #: While the thread has left its simulation to import a module, this function returns the default address.
    address: Callable[[], str] | None = None


simulated_import = _SimulatedImport()


def origin_for(kind: type[PortableClient], url: str | None, **options: object) -> Origin:
    """Return the origin of a client for the arguments of `connect`, completed from the environment."""
    if simulated.current.process is not None:
        settings: dict[str, Any] = completed(SIMULATED, **options) if url is None else options
        return Origin(kind, SIMULATED, settings | {"timeout": seconds("timeout", settings["timeout"])})
    for guard in simulated.guards:
        guard()
    if url is None:
        if (url := variable("URL")) is None and simulated_import.address is not None:
            url = simulated_import.address()
        if url is None:
            raise ConfigError(
                "connect() needs an address: pass one or set COTERIE_URL, for example to local:store for the "
                "directory 'store' on this machine, or to coterie://host:7433 for a cluster"
            )
        options = completed(url, **options)
    elif options["secret"] is None and options["tls"] is None and _leaves_machine(url):
        options["secret"] = secret_in("COTERIE_SECRET")  # `Member` reads the same variable
    settings = anchored(options)
    if (directory := LocalDirectory.of(url)) is not None:
        directory.check_options(settings["cluster"], settings["secret"], settings["tls"])
        url = directory.url
    return Origin(kind, url, settings)


def open_core(
    url: str,
    timeout: float,
    grace: float | None,
    cluster: str = "coterie",
    secret: File | Literal[False] | None = None,
    tls: tuple[File, File, File] | None = None,
    *,
    waits: bool = True,
    stays: bool = False,
) -> _coterie.ClientCore | StoppableCore:
    """Return the core of a client for `url`.

    With `waits` false, the client is an operator's tool: calls fail at once when no member is reachable, and it does
    not count toward ``clients_max``. With `stays`, the client does not move to the leader. The member of a ``local:``
    directory is not started here.
    """
    timeout = seconds("timeout", timeout)
    grace = None if grace is None else seconds("grace", grace, or_zero=True)
    cluster = text("cluster", cluster)
    secret = secret_source(secret)
    tls = certificates(tls)
    scheme, colon, rest = str(url).partition(":")
    if rest.startswith("//") and scheme in _BACKENDS:
        # Reject `secret` and `cluster`, because ignoring them would let the user believe that they protect the
        # connection.
        if secret is not None or cluster != "coterie":
            raise ConfigError(
                f"secret= and cluster= cannot be used with {scheme}://; put credentials into the address"
            )
        if tls is not None and scheme not in _ENCRYPTED:
            raise ConfigError(
                f"{scheme}:// does not use TLS: tls= can be used only with {', '.join(_ENCRYPTED)}"
            )
        module, name = _BACKENDS[scheme]
        kind = getattr(import_module(f"coterie._cluster.backends.{module}"), name)
        copyreg.pickle(kind, refuse_pickling)
        core: StoppableCore = kind(str(url), timeout, tls)
        return core
    if (directory := LocalDirectory.of(url)) is not None:
        directory.check_options(cluster, secret, tls)
        addresses = directory.client_addresses() if waits else directory.member_addresses()
        path = None if directory.cluster_addresses() else directory.path
        return _coterie.ClientCore.network(
            addresses, cluster, directory.secret_file, None, grace, waits, stays, path
        )
    if scheme == "memory" and colon:
        return _coterie.ClientCore.memory(rest or None, grace)
    if scheme == "coterie" and rest.startswith("//"):
        addresses = member_addresses(url)
        path = directory_served_at(addresses, secret) if tls is None else None
        return _coterie.ClientCore.network(addresses, cluster, secret, tls, grace, waits, stays, path)
    raise ConfigError(
        f"{safe_repr(url)} is not the address of a cluster; addresses start with coterie://, local:, memory:, etcd://, redis://, zookeeper://, file:/// or shm://"
    )


def anchored(options: dict[str, Any]) -> dict[str, Any]:
    """Return a client's options with absolute paths, so that they stay valid in another working directory."""

    def anchor(file: object) -> object:
        if isinstance(file, (str, os.PathLike)) and not isinstance(file, SecretLines):
            return str(Path(file).absolute())
        return file

    tls = certificates(options["tls"])
    return options | {
        "secret": anchor(secret_source(options["secret"])),
        "tls": tls and tuple(map(anchor, tls)),
    }


def capabilities_of(url: str) -> Capabilities:
    """Return the capabilities of the core for an address."""
    scheme = str(url).partition(":")[0]
    if scheme in _BACKENDS:
        return Capabilities(scheme, has_leases=_BACKENDS[scheme] is _ETCD)
    return Capabilities(scheme, has_leases=True, has_members=True, is_in_memory=scheme == "memory")


def _leaves_machine(url: str) -> bool:
    """Return whether `url` names a host other than localhost or a loopback address, without resolving names."""
    return str(url).startswith("coterie://") and not all(map(_LOOPBACK.fullmatch, member_addresses(url)))


def member_addresses(url: str) -> list[str]:
    """Return ``host:port`` of each member in the address of a cluster."""
    if (directory := LocalDirectory.of(url)) is not None:
        return directory.member_addresses()
    if (scheme := str(url).partition("://")[0]) in _BACKENDS:
        raise wrong_address(url, _FORM, f"{scheme}:// has none of Coterie's members")
    address = Address.of(url, _FORM, 7433)
    if address.user is not None:
        raise wrong_address(url, _FORM, "members have no user accounts: use `secret` or `tls`")
    if address.path or address.more:
        raise wrong_address(url, _FORM, f"{address.path + address.more!r} has no meaning")
    return address.hosts
