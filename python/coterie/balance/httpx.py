"""Transports that balance the requests of an httpx client. They need httpx: ``pip install httpx``."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable

import httpx

from coterie._base.types import Key
from coterie.balance._attempts import AdapterOptions, Attempts
from coterie.balance._balancer import Balancer
from coterie.exceptions import NoBackendError

__all__ = ["AsyncTransport", "Transport"]

_UNSENT = (httpx.ConnectError, httpx.ConnectTimeout)
# Errors that count against the backend. Others, such as a full pool or a malformed header, are the client's fault.
_FAILURES = (*_UNSENT, httpx.NetworkError, httpx.ReadTimeout, httpx.WriteTimeout, httpx.RemoteProtocolError)
# httpx keeps only 20 connections by default, so with more backends each request would open a new one.
_LIMITS = httpx.Limits(max_connections=100, max_keepalive_connections=100)


class Transport(httpx.BaseTransport):
    """Sends each request of an ``httpx.Client`` to the backend that a balancer chooses.

    Connection errors and 5xx statuses count as failures of the backend. The request is retried on another backend
    if nothing was sent, or if the method is idempotent and the body is in memory. httpx sends ``files=`` as an
    iterator, so such requests are not retried. If there is no backend, ``httpx.ConnectError`` is raised.

    Backends see the mounted name in ``Host``. Cookies and redirects use that name, too. An address without a scheme
    gets the scheme of the request. With HTTPS, a backend's certificate must match the host in its address.

    Parameters
    ----------
    backends : Balancer, or iterable of str
        A balancer of addresses, ``host:port`` or ``https://host:port``. A list of addresses or a
        :class:`coterie.client.Service` gets least connections, and a backend that fails three times in a row is
        used only if no other one is left.
    attempts : int, default 3
        Number of backends that may receive a request. Failed connections and TLS handshakes do not count.
    key : callable, optional
        Returns the key of a request, for a :class:`~coterie.balance.Hashed` balancer.
    transport : httpx.BaseTransport, optional
        The transport that connects to the backends. It holds the TLS and pool settings, and is closed when the
        balancing transport is closed. httpx does not pass a client's ``verify`` and ``limits`` to mounted transports,
        so set them here. By default, up to 100 connections are kept. A forked child drops the inherited connections of
        an ``httpx.HTTPTransport``. If you pass any other kind of transport, do not use it both before and after a fork.

    Attributes
    ----------
    balancer : Balancer
        The balancer, for its statistics and for changes.

    Examples
    --------
    >>> import httpx
    >>> from coterie.balance.httpx import Transport
    >>> servers = httpx.MockTransport(lambda request: httpx.Response(200, text=str(request.url)))
    >>> with httpx.Client(mounts={"http://web": Transport(["10.0.0.1:8000"], transport=servers)}) as client:
    ...     client.get("http://web/users").text
    'http://10.0.0.1:8000/users'
    """

    def __init__(
        self,
        backends: Balancer[str] | Iterable[str],
        *,
        attempts: int = 3,
        key: Callable[[httpx.Request], Key] | None = None,
        transport: httpx.BaseTransport | None = None,
    ) -> None:
        self._settings = AdapterOptions(backends, attempts, key)
        self._given = transport
        self._transport = transport or httpx.HTTPTransport(limits=_LIMITS)
        self.balancer = self._settings.balancer

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request, and return the response or raise the error of its last attempt."""
        self._settings.after_fork(self._drop_connections)
        with _attempts(self._settings, request) as attempts:
            while True:
                copy = _addressed(request, attempts)
                try:
                    response = self._transport.handle_request(copy)
                except _FAILURES as error:
                    if not _retry_after(error, copy, attempts):
                        raise
                else:
                    if not attempts.retry_after_status(response.status_code):
                        return response
                    response.close()

    def close(self) -> None:
        """Close the connections to the backends."""
        self._transport.close()

    def _drop_connections(self) -> None:
        if self._given is None:
            self._transport = httpx.HTTPTransport(limits=_LIMITS)
        elif isinstance(self._given, httpx.HTTPTransport):
            self._given.close()  # closing sends nothing, and the pool stays usable

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.balancer!r}, attempts={self._settings.attempts})"


class AsyncTransport(httpx.AsyncBaseTransport):
    """Sends each request of an ``httpx.AsyncClient`` to the backend that a balancer chooses.

    Parameters
    ----------
    backends, attempts, key
        As in :class:`Transport`.
    transport : httpx.AsyncBaseTransport, optional
        As in :class:`Transport`.

    Attributes
    ----------
    balancer : Balancer
        The balancer, for its statistics and for changes.

    Examples
    --------
    >>> import httpx
    >>> from coterie.balance.httpx import AsyncTransport
    >>> client = httpx.AsyncClient(mounts={"http://web": AsyncTransport(["10.0.0.1:8000", "10.0.0.2:8000"])})
    """

    def __init__(
        self,
        backends: Balancer[str] | Iterable[str],
        *,
        attempts: int = 3,
        key: Callable[[httpx.Request], Key] | None = None,
        transport: httpx.AsyncBaseTransport | None = None,
    ) -> None:
        self._settings = AdapterOptions(backends, attempts, key)
        self._given = transport
        self._transport = transport or httpx.AsyncHTTPTransport(limits=_LIMITS)
        self.balancer = self._settings.balancer

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request, and return the response or raise the error of its last attempt."""
        self._settings.after_fork(self._drop_connections)
        with _attempts(self._settings, request) as attempts:
            while True:
                copy = _addressed(request, attempts)
                try:
                    response = await self._transport.handle_async_request(copy)
                except _FAILURES as error:
                    if not _retry_after(error, copy, attempts):
                        raise
                else:
                    if not attempts.retry_after_status(response.status_code):
                        return response
                    await response.aclose()

    async def aclose(self) -> None:
        """Close the connections to the backends."""
        await self._transport.aclose()

    def _drop_connections(self) -> None:
        if self._given is None:
            self._transport = httpx.AsyncHTTPTransport(limits=_LIMITS)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.balancer!r}, attempts={self._settings.attempts})"


def _attempts(settings: AdapterOptions[httpx.Request], request: httpx.Request) -> Attempts:
    has_whole_body = isinstance(request.stream, httpx.ByteStream)
    try:
        return Attempts(settings, request, request.method, has_whole_body=has_whole_body)
    except NoBackendError as error:
        raise httpx.ConnectError(str(error), request=request) from error


def _retry_after(error: httpx.TransportError, request: httpx.Request, attempts: Attempts) -> bool:
    # `error.request` raises `RuntimeError` in the usual case, where the error has no request attached yet.
    with contextlib.suppress(RuntimeError):
        # Do not retry if the error came from another request, such as a download that supplies this request's body.
        if error.request is not request:
            return False
    return attempts.retry_after_error(is_unsent=isinstance(error, _UNSENT))


def _addressed(request: httpx.Request, attempts: Attempts) -> httpx.Request:
    """Return a copy of the request that is addressed to the current backend.

    The client needs the original request for redirects and cookies.
    """
    url = httpx.URL(attempts.origin(request.url.scheme), raw_path=request.url.raw_path)
    return httpx.Request(
        request.method, url, headers=request.headers, stream=request.stream, extensions=request.extensions
    )


def __dir__() -> list[str]:
    return sorted(__all__)
