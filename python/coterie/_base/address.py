"""Parses the addresses of servers. No part of an address is silently ignored."""

from __future__ import annotations

import re
from typing import NamedTuple
from urllib.parse import unquote

from coterie.exceptions import ConfigError

_PARTS = re.compile(r"(?P<scheme>\w+)://(?P<authority>[^/?#]*)(?P<path>[^?#]*)(?P<more>.*)", re.DOTALL)
# A host name, an IPv4 address or an IPv6 address in brackets, followed by an optional port.
_HOST = re.compile(r"(?:\[[\da-fA-F:.%]+\]|[^\[\]:@\s]+)(?::(?P<port>\d+))?")


class Address(NamedTuple):
    """The parts of an address, such as ``etcd://name:password@a:2379,b:2379``."""

    scheme: str
    #: The user name and password; None if the address has no user.
    user: tuple[str, str] | None
    #: ``host:port`` of each server.
    hosts: list[str]
    #: The path after the servers. It is empty, or has a leading slash and no trailing slash.
    path: str
    #: The query or fragment after the path, including its question mark or hash sign.
    more: str

    @classmethod
    def of(cls, url: str, form: str, port: int) -> Address:
        """Parse `url` into its parts. `form` describes the expected format in error messages.

        `port` is the default for servers whose address has no port.
        """
        parts = _PARTS.fullmatch(url)
        if parts is None:
            raise wrong_address(url, form, "it has no scheme")
        # Split at the last @, because the password may contain an @ too.
        user, at, hosts = parts["authority"].rpartition("@")
        servers = []
        for each in hosts.split(","):
            host = _HOST.fullmatch(each)
            if host is None or int(host["port"] or port) > 65_535:
                raise wrong_address(url, form, f"{each!r} is not the address of a server")
            servers.append(each if host["port"] else f"{each}:{port}")
        name, _, password = user.partition(":")
        credentials = (unquote(name), unquote(password)) if at else None
        return cls(parts["scheme"], credentials, servers, parts["path"].rstrip("/"), parts["more"])


def wrong_address(url: str, form: str, why: str) -> ConfigError:
    """Return the exception for a malformed address. The message does not show the password."""
    user, at, rest = url.partition("//")[2].rpartition("@")
    # A /, ? or # in the credentials ends the host part too early, so `why` might quote part of the password.
    if at and re.search("[/?#]", user):
        why = "in a name or a password, write / as %2F, ? as %3F and # as %23"
    shown = f"{url.partition(':')[0]}://{'***@' if at else ''}{rest}"
    return ConfigError(f"{shown!r} must have the form {form}: {why}")
