"""The proxy of `coterie.balance`: passes requests on to the backends that a balancer chooses."""

from __future__ import annotations

import ipaddress
import os
import re
import socket
import ssl
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Self, SupportsFloat

from coterie import _coterie

# With its hooks, no thread of a proxy holds a lock while this process forks.
from coterie._base import fork_hooks  # noqa: F401 - see above
from coterie._base.exports import public
from coterie.balance._balancer import BackendStats, Balancer
from coterie.balance._policies import Hashed, LeastConnections
from coterie.exceptions import ConfigError
from coterie.ring import Maglev

_ADDRESS = re.compile(r"(https?://)?(\[[0-9a-fA-F:.%]+\]|[^\s:/@\[\]]+):(\d{1,5})/?")
_ROUTE = re.compile(
    r"((?:\*\.)?[\w-]+(?:\.[\w-]+)*|\[[0-9a-f:.]+\])?((?:/(?!\.\.?(?:/|$))[^/?#%*]+)*/?)", re.IGNORECASE
)
# The default of `buffer_max`.
_BUFFER_MAX = 100 * 2**20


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
        The :class:`BackendStats` of each backend, also of those of the routes. A backend of several balancers has that of the
        first; ``proxy.routes[route].stats()`` has the others.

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
    check_host: str | None
    check_status: int | None
    buffer_max: int | None
    trusted_proxies: list[tuple[str, int]] | None
    sticky: str | None
    certificate: tuple[str, str] | None
    authorities: str
    needs_authorities: bool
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
        if self.buffer_max is not None and not (
            isinstance(self.buffer_max, int) and 0 < self.buffer_max < 2**63
        ):
            raise ConfigError(f"buffer_max: {self.buffer_max!r} is not a positive number of bytes")
        self._check_protocol()

    def _check_protocol(self) -> None:
        for name, pattern, form in (
            ("check", r"/[!-~]*", "a path that begins with /"),
            ("check_host", r"[!-~]+", "a host, such as example.com"),
            ("sticky", r"(cookie|header):[\w!#$%&'*+.^`|~-]+", "cookie:NAME or header:NAME"),
        ):
            text = getattr(self, name)
            if text is not None and not (isinstance(text, str) and re.fullmatch(pattern, text, re.ASCII)):
                raise ConfigError(f"{name}: {text!r} must be {form}")
        if self.check_status is not None and not (
            isinstance(self.check_status, int) and 200 <= self.check_status < 600
        ):
            raise ConfigError(f"check_status: {self.check_status!r} must be a status from 200 to 599")
        if self.check is None and (self.check_host or self.check_status):
            raise ConfigError("`check_host` and `check_status` need `check`")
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
        Any balancer whose backends are addresses, ``host:port``, ``https://host:port`` or ``unix:/path``. A list of
        addresses gets a :class:`LeastConnections` balancer, or with `sticky` a :class:`Hashed` one.
    routes : mapping, optional
        Other balancers or lists for some requests, by ``/prefix``, ``host`` or ``host/prefix``. A host may begin with ``*.``.
        The most specific host counts, and then the longest prefix.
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
    check_host : str, optional
        The ``Host`` of the request for `check`. By default the backend's address.
    check_status : int, optional
        The only status with which healthy backends answer `check`.
    buffer_requests : bool, default False
        Read a request's whole body before a backend gets it, as gunicorn and Django need. A slow client then holds no
        worker, and a body in chunks gets a length. Bodies above 64 KiB wait in the directory for temporary files.
    buffer_max : int, optional
        Bytes that a body may have with `buffer_requests`, by default 100 MiB. Larger ones are answered with status 413.
    trusted_proxies : iterable of str, optional
        Addresses or networks, such as ``10.0.0.0/8``, whose ``X-Forwarded-*``, ``Forwarded`` and ``X-Real-IP`` are passed on.
        Those of all other clients are removed. By default the client's address is appended to ``X-Forwarded-For``,
        ``X-Forwarded-Proto`` is replaced, and the others pass unchecked.
    sticky : str, optional
        ``cookie:NAME`` or ``header:NAME``: requests with the same value go to the same backend. Requests without one are
        placed by the client's address. Only :class:`Hashed` balancers use it.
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
        File to which a line is added for each request, or with `tcp` for each connection.

    Attributes
    ----------
    balancer : Balancer
        The balancer of the requests that belong to no route. :meth:`add`, :meth:`drain` and :meth:`remove` change it.
    routes : mapping
        The balancer of each route.

    Raises
    ------
    ConfigError
        An argument makes no sense, or a balancer overrides `pick`, which a proxy cannot call.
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
    routes: Mapping[str, Balancer[str]]
    _last: tuple[int, int, int, int, int, int]

    def __new__(
        cls,
        listen: str,
        balancer: Balancer[str] | Iterable[str],
        *,
        routes: Mapping[str, Balancer[str] | Iterable[str]] | None = None,
        tcp: bool = False,
        timeout: float | None = None,
        connect_timeout: float = 1.0,
        connections: int = 10_000,
        requests: int | None = None,
        queue_timeout: float = 5.0,
        check: str | None = None,
        check_host: str | None = None,
        check_status: int | None = None,
        buffer_requests: bool = False,
        buffer_max: int | None = None,
        trusted_proxies: Iterable[str] | None = None,
        sticky: str | None = None,
        certificate: str | os.PathLike[str] | None = None,
        key: str | os.PathLike[str] | None = None,
        authorities: str | os.PathLike[str] | None = None,
        proxy_protocol: bool = False,
        send_proxy_protocol: int | None = None,
        access_log: str | os.PathLike[str] | None = None,
    ) -> Self:
        for_http = {
            "routes": routes,
            "check": check,
            "buffer_requests": buffer_requests or None,
            "trusted_proxies": trusted_proxies,
            "sticky": sticky,
        }
        for name, value in for_http.items():
            if tcp and value is not None:
                raise ConfigError(f"{name}: it needs HTTP, not `tcp`")
        balancer = _balancer(balancer, sticky)
        routed = {route: _balancer(backends, sticky) for route, backends in (routes or {}).items()}
        balancers = [balancer, *routed.values()]
        if sticky is not None and not any(
            isinstance(layer, Hashed) for each in balancers for layer in _layers(each)
        ):
            raise ConfigError("sticky: only a Hashed balancer uses it; pass one, or a list of addresses")
        if (certificate is None) != (key is None):
            raise ConfigError("`certificate` and `key` must be given together")
        if buffer_max is not None and not buffer_requests:
            raise ConfigError("buffer_max: it needs `buffer_requests`")
        system = ssl.get_default_verify_paths()
        settings = _Settings(
            bool(tcp),
            (3600.0 if tcp else 60.0) if timeout is None else timeout,
            connect_timeout,
            connections,
            requests,
            queue_timeout,
            check,
            check_host,
            check_status,
            _BUFFER_MAX if buffer_requests and buffer_max is None else buffer_max,
            None if trusted_proxies is None else _networks(trusted_proxies),
            sticky,
            None if certificate is None or key is None else (os.fspath(certificate), os.fspath(key)),
            (system.cafile or system.openssl_cafile) if authorities is None else os.fspath(authorities),
            authorities is not None
            or any(backend.startswith("https://") for each in balancers for backend in each.backends),
            bool(proxy_protocol),
            send_proxy_protocol,
            None if access_log is None else os.fspath(access_log),
        )
        self = super().__new__(cls, _resolved(listen), balancer, _routes(routed), settings)
        self.routes = MappingProxyType(routed)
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
        backends: dict[str, BackendStats] = {}
        for balancer in (self.balancer, *self.routes.values()):
            for backend, stats in balancer.stats().backends.items():
                backends.setdefault(backend, stats)
        return ProxyStats(*self._last, backends)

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


def _balancer(backends: Balancer[str] | Iterable[str], sticky: str | None) -> Balancer[str]:
    """Return a balancer that a proxy can use."""
    if isinstance(backends, str):
        raise ConfigError(f"the backends {backends!r} are one text; put the address into a list")
    if isinstance(backends, Balancer):
        balancer: Balancer[str] = backends
    else:
        balancer = LeastConnections(backends) if sticky is None else hashed(backends)
    for layer in _layers(balancer):
        layer._resume()  # noqa: SLF001 - the same package
        owner = next(base for base in type(layer).__mro__ if "pick" in vars(base))
        if "pick" in vars(layer) or not owner.__module__.startswith("coterie."):
            raise ConfigError(
                f"{type(layer).__name__} overrides pick, which a proxy cannot call, because it runs without the interpreter; "
                "steer the choice with weights, Trusted, `routes` or `sticky`"
            )
    for backend in balancer.backends:
        _checked(backend)
    return balancer


def hashed(backends: Iterable[str]) -> Balancer[str]:
    """Return a balancer that gives each key the same backend, and follows `backends` if they are a service."""
    balancer = Hashed(Maglev(backends if isinstance(backends, Mapping) else list(backends)))
    balancer._follow(backends)  # noqa: SLF001 - the same package
    return balancer


def _layers(balancer: Balancer[str] | None) -> Iterator[Balancer[str]]:
    while balancer is not None:
        yield balancer
        balancer = getattr(balancer, "below", None)


def _routes(routes: Mapping[str, Balancer[str]]) -> list[tuple[str, str, Balancer[str]]]:
    """Return the host, the prefix and the balancer of each route."""
    parsed: dict[tuple[str, str], Balancer[str]] = {}
    for route, balancer in routes.items():
        parts = _ROUTE.fullmatch(route) if isinstance(route, str) and route else None
        if parts is None:
            raise ConfigError(
                f"routes: {route!r} must be /prefix, host or host/prefix, without a port, a query, escapes or patterns"
            )
        host, prefix = (parts[1] or "").lower(), "" if parts[2] == "/" else parts[2]
        if (host, prefix) in parsed:
            raise ConfigError(f"routes: {route!r} means the same as an earlier route")
        parsed[host, prefix] = balancer
    return [(host, prefix, balancer) for (host, prefix), balancer in parsed.items()]


def _networks(proxies: Iterable[str]) -> list[tuple[str, int]]:
    try:
        networks = [
            ipaddress.ip_network(each) for each in ([proxies] if isinstance(proxies, str) else proxies)
        ]
    except ValueError as error:
        raise ConfigError(
            f"trusted_proxies: {error}; name addresses, or networks such as 10.0.0.0/8"
        ) from None
    return [(str(network.network_address), network.prefixlen) for network in networks]


def _checked(backend: Any) -> str:
    if isinstance(backend, str) and re.fullmatch(r"unix:\.{0,2}/[^\0]+", backend):
        return backend
    parts = _ADDRESS.fullmatch(backend) if isinstance(backend, str) else None
    if parts is None or not 0 < int(parts[3]) < 1 << 16:
        raise ConfigError(
            f"backend {backend!r} is no address: it must be host:port, https://host:port or unix:/path"
        )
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
