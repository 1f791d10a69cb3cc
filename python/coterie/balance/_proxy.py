"""The proxy of `coterie.balance`: passes requests on to the backends that a balancer chooses."""

from __future__ import annotations

import os
import re
import socket
import ssl
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Self, SupportsFloat

from coterie import _coterie

# With its hooks, no thread of a proxy holds a lock while this process forks.
from coterie._base import fork_hooks  # noqa: F401 - see above
from coterie._base.exports import public
from coterie.balance._balancer import BackendStats, Balancer
from coterie.balance._policies import LeastConnections
from coterie.exceptions import ConfigError

_ADDRESS = re.compile(r"(https?://)?(\[[0-9a-fA-F:.%]+\]|[^\s:/@\[\]]+):(\d{1,5})/?")


@public("coterie.balance")
@dataclass(frozen=True, slots=True)
class ProxyStats:
    """What a proxy has done so far, from :meth:`Proxy.stats`.

    Attributes
    ----------
    connections, connections_open : int
        Numbers of connections of clients since the start, and now.
    requests, requests_open : int
        Numbers of requests since the start, and now.
    repeated : int
        Number of requests that another backend got, too, because the first one did not answer.
    refused : int
        Number of requests that the proxy has answered itself, because they were malformed or no backend answered.
    backends : dict
        The :class:`BackendStats` of each backend.

    Examples
    --------
    >>> from coterie.balance import Proxy
    >>> with Proxy("127.0.0.1:0", ["10.0.0.1:80"]) as proxy:
    ...     proxy.stats().requests
    0
    """

    connections: int
    connections_open: int
    requests: int
    requests_open: int
    repeated: int
    refused: int
    backends: dict[str, BackendStats]


@dataclass(frozen=True, slots=True)
class _Settings:
    tcp: bool
    timeout: float
    connect_timeout: float
    connections: int
    requests: int | None
    queue_timeout: float
    check: str | None
    certificate: tuple[str, str] | None
    authorities: str | None
    proxy_protocol: bool
    send_proxy_protocol: int | None
    access_log: str | None

    def __post_init__(self) -> None:
        for name in ("timeout", "connect_timeout", "queue_timeout"):
            span = getattr(self, name)
            if not (isinstance(span, (int, float)) and 0 < span < 1e9):
                raise ConfigError(f"{name}: {span!r} is not a positive number of seconds")
        for name in ("connections", "requests"):
            count = getattr(self, name)
            if count is not None and not (isinstance(count, int) and 0 < count < 2**31):
                raise ConfigError(f"{name}: {count!r} is not a positive whole number")
        if self.check is not None and (self.tcp or not re.fullmatch(r"/[!-~]*", self.check)):
            raise ConfigError(
                f"check: {self.check!r} must be a path that begins with /, and needs HTTP, not `tcp`"
            )
        if self.send_proxy_protocol is not None and not (self.send_proxy_protocol in (1, 2) and self.tcp):
            raise ConfigError("send_proxy_protocol: it must be 1 or 2, and needs `tcp`")


@public("coterie.balance")
class Proxy(_coterie.Proxy):
    """Passes requests on to the backends that a balancer chooses, over HTTP/1.1 or TCP.

    It runs in a thread of its own, without the interpreter. Backends may be added and removed at any time.

    Parameters
    ----------
    listen : str
        The address for clients, ``host:port``. With port 0 the system chooses a port: see :attr:`address`.
    balancer : Balancer, or iterable of str
        Any balancer whose backends are addresses, ``host:port`` or ``https://host:port``. A list of addresses gets a
        :class:`LeastConnections` balancer.
    tcp : bool, default False
        Pass all bytes on as they are, for other protocols than HTTP.
    timeout : float, optional
        Seconds after which a client or backend that says nothing is given up. By default 60, and 3600 with `tcp`.
    connect_timeout : float, default 1.0
        Seconds that a backend may take to accept a connection. Then another one gets the request.
    connections : int, default 10000
        Number of clients' connections at a time. Further clients wait until one ends.
    requests : int, optional
        Number of requests that each backend may have at a time. By default there is no limit.
    queue_timeout : float, default 5.0
        Seconds that a request waits if all backends have that many. Then it is answered with status 503.
    check : str, optional
        Path that healthy backends answer with a status below 400, such as ``/health``. Each second every backend is asked
        for it, and gets no requests while it answers otherwise, unless no backend is healthy.
    certificate : str, optional
        PEM file with the certificate for clients. It is read again when it changes. By default connections are not
        encrypted.
    key : str, optional
        PEM file with the key of `certificate`.
    authorities : str, optional
        PEM file of the authorities that have signed the certificates of ``https://`` backends. By default those that the
        system trusts.
    proxy_protocol : bool, default False
        Expect the PROXY protocol from clients, version 1 or 2. Only for clients that are proxies themselves: others could
        claim any address.
    send_proxy_protocol : {1, 2}, optional
        Tell backends the client's address by this version of the PROXY protocol. Needs `tcp`; over HTTP they are told by
        ``X-Forwarded-For``.
    access_log : str, optional
        File to which a line is added for each request.

    Raises
    ------
    ConfigError
        An argument makes no sense.
    OSError
        The address is in use, or a file cannot be read.

    Examples
    --------
    >>> from coterie.balance import Proxy, RoundRobin
    >>> with Proxy("127.0.0.1:0", RoundRobin(["10.0.0.1:80", "10.0.0.2:80"])) as proxy:
    ...     proxy.add("10.0.0.3:80")
    ...     proxy.drain("10.0.0.1:80")
    ...     sorted(proxy.stats().backends)
    ['10.0.0.2:80', '10.0.0.3:80']
    """

    balancer: Balancer[str]
    _last: tuple[int, int, int, int, int, int]

    def __new__(
        cls,
        listen: str,
        balancer: Balancer[str] | Iterable[str],
        *,
        tcp: bool = False,
        timeout: float | None = None,
        connect_timeout: float = 1.0,
        connections: int = 10_000,
        requests: int | None = None,
        queue_timeout: float = 5.0,
        check: str | None = None,
        certificate: str | os.PathLike[str] | None = None,
        key: str | os.PathLike[str] | None = None,
        authorities: str | os.PathLike[str] | None = None,
        proxy_protocol: bool = False,
        send_proxy_protocol: int | None = None,
        access_log: str | os.PathLike[str] | None = None,
    ) -> Self:
        if not isinstance(balancer, Balancer):
            balancer = LeastConnections(balancer)
        for backend in balancer.backends:
            _checked(backend)
        if (certificate is None) != (key is None):
            raise ConfigError("`certificate` and `key` must be given together")
        if authorities is None and any(backend.startswith("https://") for backend in balancer.backends):
            trusted = ssl.get_default_verify_paths()
            authorities = trusted.cafile or trusted.openssl_cafile
        settings = _Settings(
            bool(tcp),
            (3600.0 if tcp else 60.0) if timeout is None else timeout,
            connect_timeout,
            connections,
            requests,
            queue_timeout,
            check,
            None if certificate is None or key is None else (os.fspath(certificate), os.fspath(key)),
            None if authorities is None else os.fspath(authorities),
            bool(proxy_protocol),
            send_proxy_protocol,
            None if access_log is None else os.fspath(access_log),
        )
        self = super().__new__(cls, _resolved(listen), balancer, settings)
        self.balancer, self._last = balancer, (0, 0, 0, 0, 0, 0)
        return self

    @property
    def address(self) -> str:
        """The address at which clients connect, ``host:port``."""
        return self._address

    def add(self, backend: str, weight: SupportsFloat = 1) -> None:
        """Add a backend, or return a draining one to service."""
        self.balancer.add(_checked(backend), weight)

    def drain(self, backend: str) -> None:
        """Send no more requests to a backend, and remove it when its last one has ended."""
        self.balancer.remove(backend)

    def remove(self, backend: str) -> None:
        """Remove a backend at once. Its open requests go on, but are not counted any more."""
        self.balancer.remove(backend, drain=False)

    def stats(self) -> ProxyStats:
        """Return what the proxy has done so far."""
        # A closed proxy has no counters any more, and shows the last ones that were read.
        self._last = self._counters() or self._last
        return ProxyStats(*self._last, self.balancer.stats().backends)

    def close(self, timeout: float = 30.0) -> None:
        """Take no more connections, wait until all requests have ended, and stop.

        Parameters
        ----------
        timeout : float, default 30.0
            Seconds after which the connections of the remaining requests are closed.
        """
        self._refuse_more()
        until = time.monotonic() + timeout
        # Without counters the proxy is closed already, or belongs to the parent process.
        while self.stats().requests_open and self._counters() and time.monotonic() < until:
            time.sleep(0.01)
        self._end()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"Proxy({self.address!r}, {self.balancer!r})"


def _checked(backend: Any) -> str:
    parts = _ADDRESS.fullmatch(backend) if isinstance(backend, str) else None
    if parts is None or not 0 < int(parts[3]) < 1 << 16:
        raise ConfigError(f"backend {backend!r} is no address: it must be host:port or https://host:port")
    return str(backend)


def _resolved(listen: str) -> str:
    """Return an IP address and a port for `listen`."""
    host, colon, port = str(listen).rpartition(":")
    if not (colon and port.isascii() and port.isdigit() and int(port) < 1 << 16):
        raise ConfigError(f"listen: {listen!r} must be host:port, such as 127.0.0.1:8000")
    host = host.removeprefix("[").removesuffix("]") or "0.0.0.0"  # noqa: S104 - ":8000" means everywhere, as elsewhere
    try:
        ip = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM)[0][4][0]
    except OSError as error:
        raise ConfigError(f"listen: the host of {listen!r} is unknown ({error.strerror})") from None
    return f"[{ip}]:{port}" if ":" in str(ip) else f"{ip}:{port}"
