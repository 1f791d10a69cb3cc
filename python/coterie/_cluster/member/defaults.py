"""The defaults for a member's listen address and secret."""

from __future__ import annotations

import contextlib
import ipaddress
import json
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path

from coterie._base.address import join_host_port, split_host_port
from coterie.exceptions import ConfigError

_PORT = 7433


def listen_address(
    name: str, peers: Mapping[str, str], advertise: str | None, cluster: Sequence[str], data_dir: Path
) -> str:
    """Return the default of `listen`. `cluster` has the addresses from `join`, or is empty."""
    # If `advertise` is set, do not listen on the member's address in `peers`. That address is a forwarded port,
    # which may be on another machine.
    if name in peers and advertise is None:
        return peers[name]
    if not cluster:
        return f"127.0.0.1:{_PORT}"
    for address in cluster:
        with contextlib.suppress(OSError, UnicodeError):
            return join_host_port(_local_host(address), _PORT)
    # Fall back to the stored address, because the other members' host names may not resolve while they are stopped.
    with contextlib.suppress(OSError, ValueError):
        return str(json.loads((data_dir / "member.json").read_bytes())["listen"])
    raise ConfigError(
        f"join: this machine has no route to {', '.join(cluster)}: correct that, or give `listen`"
    )


def _local_host(address: str) -> str:
    """Return the host from which this machine reaches an address."""
    remote, _ = split_host_port(address)
    family, _, _, _, target = socket.getaddrinfo(remote, _PORT, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(target)  # chooses a route, and sends nothing
        return str(probe.getsockname()[0])


def is_wildcard(address: str) -> bool:
    """Return whether ``host:port`` stands for all interfaces."""
    try:
        return ipaddress.ip_address(split_host_port(address)[0]).is_unspecified
    except ValueError:
        return False


def is_off_loopback(address: str) -> bool:
    """Return whether other machines may reach ``host:port``. False if the host is unknown."""
    try:
        targets = socket.getaddrinfo(split_host_port(address)[0], None)
    except (OSError, ValueError):
        return False
    return not all(ipaddress.ip_address(target[4][0]).is_loopback for target in targets)
