"""The proxy of `coterie.balance`: passes requests on to the backends that a balancer chooses."""

from __future__ import annotations

import ipaddress
import logging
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

_log = logging.getLogger("coterie.proxy")

_ADDRESS = re.compile(r"(https?://)?(\[[0-9a-fA-F:.%]+\]|[^\s:/@\[\]]+):(\d{1,5})/?")
_ROUTE = re.compile(
    r"((?:\*\.)?[\w-]+(?:\.[\w-]+)*|\[[0-9a-f:.]+\])?((?:/(?!\.\.?(?:/|$))[^/?#%*]+)*/?)", re.IGNORECASE
)
# The default of `buffer_max`.
_BUFFER_MAX = 100 * 2**20
# Seconds that a closing proxy waits for the first request of a client that has connected already.
_FIRST_REQUEST_WAIT = 1.0


@public("coterie.balance")
@dataclass(frozen=True, slots=True)
class ProxyStats:
    """The counters of a proxy, from :meth:`Proxy.stats`.

    Attributes
    ----------
    connections, connections_open : int
        Number of client connections since the start, and number of open ones.
    requests, requests_open : int
        Number of requests since the start, and number of open ones.
    repeated : int
        Number of retries after a backend did not answer.
    refused : int
        Number of requests that the proxy answered itself, because they were malformed or no backend answered.
    backends : dict
        The :class:`BackendStats` of each backend, including the backends of routes. If several balancers share a backend,
        this has the statistics of the first balancer, and ``proxy.routes[route].stats()`` has the others.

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
    backend_alpn: str | None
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
            ("backend_alpn", r"[!-+\--~]{1,255}", "the name of one protocol, such as h2"),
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
        if self.backend_alpn is not None and not self.tcp:
            raise ConfigError("backend_alpn: it needs `tcp`")
        if self.send_proxy_protocol is not None and not (self.send_proxy_protocol in (1, 2) and self.tcp):
            raise ConfigError("send_proxy_protocol: it must be 1 or 2, and needs `tcp`")


@public("coterie.balance")
class Proxy(_coterie.Proxy):
    """A reverse proxy that forwards HTTP/1.1 requests or TCP connections to the backends of a balancer.

    The proxy runs in its own thread and does not need the GIL. You can add and remove backends at any time.

    Parameters
    ----------
    listen : str
        The address for clients, ``host:port``. With port 0 the system chooses a port: see :attr:`address`.
    balancer : Balancer, or iterable of str
        Any balancer whose backends are addresses: ``host:port``, ``https://host:port`` or ``unix:/path``. A list of
        addresses gets a :class:`LeastConnections` balancer, or a :class:`Hashed` balancer with `sticky`.
    routes : mapping, optional
        Other balancers or lists for some requests, by ``/prefix``, ``host`` or ``host/prefix``. A host may start with ``*.``.
        The most specific host wins, and then the longest prefix. ``/static`` matches ``/static`` and the paths below it,
        while ``/static/`` matches only the paths below it. Paths are compared after decoding and resolving ``..``, and are
        forwarded unchanged.
    tcp : bool, default False
        Forward the bytes of each connection unchanged, for protocols other than HTTP/1.1.
    timeout : float, optional
        Seconds that a client or backend may be silent (default 60, or 3600 with `tcp`). The whole head of a request must
        also arrive within this time after its first byte.
    connect_timeout : float, default 1.0
        Seconds that a backend may take to accept a connection. Then another backend gets the request.
    connections : int, default 10000
        Maximum number of open client connections. At the limit, a new client replaces the HTTP connection that has been
        idle longest, if that is at least a second. Otherwise the new client waits, and the next response closes its connection.
    requests : int, optional
        Maximum number of open requests for each backend. By default there is no limit.
    queue_timeout : float, default 5.0
        Seconds that a request waits if all healthy backends have reached `requests`. Then it gets status 503.
    check : str, optional
        Path that healthy backends answer with a status below 400, such as ``/health`` (not with `tcp`). The proxy requests it
        from every backend each second, and from a failing backend five times a second. The response must begin within 2 seconds,
        or within `connect_timeout` if that is longer. A backend that is new or has failed gets no requests until it passes,
        unless no backend passes. A backend that is removed and added again is new.
    check_host : str, optional
        The ``Host`` header for `check`. By default it is the backend's address.
    check_status : int, optional
        The only status that passes `check`.
    buffer_requests : bool, default False
        Read a request's whole body before a backend gets it, as gunicorn and Django need. A slow client then holds no
        worker. A chunked body gets a ``Content-Length`` and loses its trailers. Bodies above 64 KiB wait in unnamed files in
        ``TMPDIR``, which together can reach `connections` times `buffer_max`.
    buffer_max : int, optional
        Maximum size of a body in bytes with `buffer_requests` (default 100 MiB). A larger body gets status 413.
    trusted_proxies : iterable of str, optional
        Addresses or networks, such as ``10.0.0.0/8``, whose ``X-Forwarded-*``, ``Forwarded`` and ``X-Real-IP`` headers are
        forwarded. These headers are removed from the requests of all other clients. By default the client's address is
        appended to ``X-Forwarded-For``, ``X-Forwarded-Proto`` is replaced, and the other headers pass unchecked.
    sticky : str, optional
        ``cookie:NAME`` or ``header:NAME``: requests with the same value go to the same backend. The value is hashed, so
        several proxies with the same backends agree. The proxy sets no cookie. A request without the value is placed by the
        client's address, so the next request, with the value, may go to another backend. Only :class:`Hashed` balancers use it.
        While a backend has reached `requests`, its sessions go to another backend.
    certificate : str, optional
        PEM file with the TLS certificate that clients see. It is read again when it changes. By default connections are not
        encrypted.
    key : str, optional
        PEM file with the key of `certificate`.
    authorities : str, optional
        PEM file with the certificate authorities of ``https://`` backends. By default the system's authorities are used.
        Certificates are always verified.
    backend_alpn : str, optional
        With `tcp`, the protocol to offer ``https://`` backends if the client offers none, such as ``h2`` for gRPC. A client
        without TLS never offers one.
    proxy_protocol : bool, default False
        Expect the PROXY protocol from clients, version 1 or 2. Use it only if all clients are proxies, because a client can
        claim any address.
    send_proxy_protocol : {1, 2}, optional
        With `tcp`, send backends the client's address in this version of the PROXY protocol. Both addresses are sent ahead
        of TLS, without further fields (TLVs). HTTP backends get ``X-Forwarded-For`` instead.
    access_log : str, optional
        File that gets a line for each request, or with `tcp` for each connection. Requests never wait for it. If it cannot be
        written, or is 4 MiB behind, the proxy drops lines and logs a warning once a minute. Lines appear up to a second late.
        A request that is cut when the proxy closes gets its line, too, with status 444 if its response had not begun.

    Attributes
    ----------
    balancer : Balancer
        The balancer of the requests that match no route. :meth:`add`, :meth:`drain` and :meth:`remove` change it.
    routes : mapping
        The balancer of each route.

    Raises
    ------
    ConfigError
        An argument is invalid, or a balancer overrides `pick`, which a proxy cannot call.
    OSError
        The address is in use, or a file cannot be read.

    Notes
    -----
    **Backends.** A host name is one backend for the balancer, for `requests` and in the statistics. An address of the name
    that fails is left out for ten seconds, or until it passes `check`. If a lookup fails, the last addresses stay. A backend
    that refuses connections or fails `check` is tried again every 0.2 seconds. A backend that passes `check` is always
    preferred to one that does not, even after a timeout or an ejection by :class:`Healthy`. If a service lists an invalid
    address, the proxy logs a warning and skips it.

    **Retries.** The idempotent methods are GET, HEAD, PUT, DELETE, OPTIONS and TRACE. The proxy retries such a request only
    if it has the whole body: with `buffer_requests`, or for a ``Content-Length`` of up to 64 KiB without ``Expect``. If a
    backend closes an idle connection just as such a request arrives, the retry counts toward no limit. All other requests
    get a new connection, or one that was idle for less than half a second.

    **Failures.** The balancer learns of a failure if a backend refuses a connection, times out, closes a new connection
    without an answer, sends a malformed response, answers a complete request with 5xx, or cuts its response. It learns of
    none if the client stalls or leaves, if the backend gives up while the client still owes it bytes or has stalled the
    response for a second, or if the proxy has too many open files (status 503). When a client leaves, the proxy closes the
    backend's connection. The latency for :class:`PeakEwma` runs from the end of the request to the head of the response.
    With `tcp` it is the time to connect.

    **Incomplete responses.** A response without a length is sent in chunks, and lacks the last chunk if it was cut. An
    HTTP/1.0 client gets a reset instead, as does the other end of a TCP connection or WebSocket that fails. No proxy can
    detect a missing end if a backend sends neither a length nor chunks and then closes its connection normally, with or
    without TLS's ``close_notify``.

    **HTTP.** Requests that two servers could parse differently get status 400: two lengths, a length together with chunks,
    lines that do not end in CR LF, folded lines, and malformed hosts, chunk lengths and trailers. So do requests with more
    than 100 elements in ``Connection``, and plain HTTP requests to a proxy with a `certificate`. If a backend answers before
    the end of an upload, the proxy discards the rest for up to 30 seconds, so that the client can read the response.

    **ALPN.** With `tcp` and a `certificate`, an ``https://`` backend chooses among the protocols that the client offers. For
    a backend without TLS, the proxy accepts ``http/1.1`` if the client offers it, else ``h2``, else the client's first choice.

    **Resources.** Unlike the command, this class does not raise the process's limit of open files. Idle connections hold no
    buffers, except those of TLS.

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
        backend_alpn: str | None = None,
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
            backend_alpn,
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
        """Return the proxy's counters."""
        # A closed proxy has no counters any more, and shows the last ones that were read.
        self._last = self._counters() or self._last
        backends: dict[str, BackendStats] = {}
        for balancer in (self.balancer, *self.routes.values()):
            for backend, stats in balancer.stats().backends.items():
                backends.setdefault(backend, stats)
        return ProxyStats(*self._last, backends)

    def close(self, timeout: float = 30.0) -> None:
        """Take no more connections, wait until all requests have ended, and stop.

        A client that has connected already gets a second to send its first request.

        Parameters
        ----------
        timeout : float, default 30.0
            Seconds after which the connections of the remaining requests are closed.
        """
        self._refuse_more()
        began = time.monotonic()
        while self._is_busy(began) and time.monotonic() < began + timeout:
            time.sleep(0.01)
        self._end()

    def _is_busy(self, closing_since: float) -> bool:
        """Return whether a closing proxy has a request to wait for."""
        # Before the counters are read, because a newcomer turns into an open request.
        expects_request = time.monotonic() < closing_since + _FIRST_REQUEST_WAIT and self._has_newcomers()
        # Without counters the proxy is closed already, or belongs to the parent process.
        return bool(self.stats().requests_open and self._counters()) or expects_request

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
        try:
            _checked(backend)
        except ConfigError as error:
            # Any server can register in a service, and its mistake must not keep the others from being served.
            if balancer._source is None:  # noqa: SLF001 - the same package
                raise
            _log.warning("skips an address of the service: %s", error)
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
