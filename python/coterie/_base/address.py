"""Parses the addresses of servers, and hides their passwords. No part of an address is silently ignored."""

from __future__ import annotations

import contextlib
import ipaddress
import re
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from coterie.exceptions import ConfigError

# The value ends at the next option of a query (&), of ODBC (;) or of libpq (a space), unless it is quoted.
_PASSWORD_OPTION = re.compile(
    r"""((?:password|passwd|pwd)\s*=\s*)(?:'(?:\\.|[^'\\])*'|"[^"]*"|\{(?:}}|[^}])*})?.*?(?=[&;\s]\w+\s*=|\Z)""",
    re.IGNORECASE | re.DOTALL,
)
# Addresses that name a directory or a store in memory. An @ in them is part of that name.
_WITHOUT_USER = re.compile(r"""['"]?(?:(?:local|memory|file|shm|unix):(?!//[^/])|\w+:///|[A-Za-z]:\\|/)""")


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
        scheme, has_scheme, rest = url.partition("://")
        if not has_scheme or not scheme.isalnum():
            raise wrong_address(url, form, "it has no scheme")
        # `urlsplit` cannot take the whole address, because it accepts only one server.
        authority, path, more = re.split(r"\A([^/?#]*)([^?#]*)", rest)[1:]
        # Split at the last @, because the password may contain an @ too.
        user, at, hosts = authority.rpartition("@")
        servers = []
        for each in hosts.split(","):
            try:
                servers.append(join_host_port(*split_host_port(each, port)))
            except ValueError:
                raise wrong_address(url, form, f"{each!r} is not the address of a server") from None
        name, _, password = user.partition(":")
        credentials = (unquote(name), unquote(password)) if at else None
        return cls(scheme, credentials, servers, path.rstrip("/"), more)


def split_host_port(address: str, default_port: int | None = None) -> tuple[str, int]:
    """Return the host, without brackets, and the port of ``host:port`` or ``[IPv6]:port``.

    Raises `ValueError` for anything else, also for a missing port, unless there is a `default_port`.
    """
    # Members may have an IPv6 address without brackets, which is unambiguous only if a port is required.
    written = re.sub(r"\A([^\[]*:.*):", r"[\1]:", address) if default_port is None else address
    with contextlib.suppress(ValueError):
        parts = urlsplit(f"//{written}")
        port = default_port if parts.port is None else parts.port
        if parts.hostname and port is not None and not re.search(r"[@/?#\s]|:\Z", address):
            # `hostname` is in lowercase, but members compare addresses as they are written.
            is_bracketed = written.startswith("[")
            host = written[is_bracketed:][: len(parts.hostname)]
            if is_bracketed:
                ipaddress.IPv6Address(host)
            return host, port
    raise ValueError(f"{without_password(address)!r} is not host:port")


def split_listener(address: str) -> tuple[str, int]:
    """Return the host and the port at which to listen. ``:port`` conventionally means all interfaces."""
    return split_host_port(re.sub(r"\A(?=:\d+\Z)", "0.0.0.0", address))  # noqa: S104 - see above


def split_origin(origin: str, default_port: int | None = None) -> tuple[str | None, str, int]:
    """Return the scheme, if any, the host and the port of ``[http[s]://]host:port[/]``, as `split_host_port` does."""
    scheme = next((each for each in ("http", "https") if origin.startswith(f"{each}://")), None)
    address = origin.removeprefix(f"{scheme}://") if scheme else origin
    return scheme, *split_host_port(address.removesuffix("/"), default_port)


def join_host_port(host: str, port: int) -> str:
    """Return ``host:port``, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def without_password(text: str) -> str:
    """Return an address, or text that may be one, with ``***`` for its credentials. It need not be well formed."""
    text = _PASSWORD_OPTION.sub(r"\1***", text)
    # Hide up to the last @, because a password may contain any character. A user name alone may be a token.
    before, at, after = text.rpartition("@")
    if _WITHOUT_USER.match(text) and "://" not in before.replace(":///", ""):
        return text
    start, separator, _ = before.partition("://" if "://" in before else ":")
    return f"{start}{separator}***{at}{after}" if separator else text


def safe_repr(value: object) -> str:
    """Return the `repr` of a value that may be or contain an address, without its password."""
    if type(value) is list:
        return f"[{', '.join(map(safe_repr, value))}]"
    return repr(without_password(value)) if type(value) is str else without_password(repr(value))


def wrong_address(url: str, form: str, why: str) -> ConfigError:
    """Return the exception for a malformed address. The message does not show the password."""
    # A /, ? or # in the credentials ends the host part too early, so `why` might quote part of the password.
    if re.search("[/?#]", url.partition("//")[2].rpartition("@")[0]):
        why = "in a name or a password, write / as %2F, ? as %3F and # as %23"
    why = _PASSWORD_OPTION.sub(r"\1***", why)  # it may quote the query
    return ConfigError(f"{without_password(url)!r} must have the form {form}: {why}")
