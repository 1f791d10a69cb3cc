"""Transports that balance the requests of an httpx client. They need httpx: ``pip install httpx``."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable

import httpx

from coterie._base.types import Key
from coterie.balance._attempts import Attempts, Settings
from coterie.balance._balancer import Balancer
from coterie.exceptions import NoBackendError

__all__ = ["AsyncTransport", "Transport"]

_UNSENT = (httpx.ConnectError, httpx.ConnectTimeout)
# Other errors, such as a full pool or a malformed header, are the client's own.
_FAILURES = (*_UNSENT, httpx.NetworkError, httpx.ReadTimeout, httpx.WriteTimeout, httpx.RemoteProtocolError)


class Transport(httpx.BaseTransport):
    """Sends each request of an ``httpx.Client`` to the backend that a balancer chooses.

    Errors of the connection and statuses from 500 on count against the backend. Another backend gets the request
    if that is safe: nothing was sent, or the method is idempotent and the body is in memory.

    Parameters
    ----------
    backends : Balancer, or iterable of str
        A balancer of addresses, ``host:port`` or ``https://host:port``. A list of addresses or a
        :class:`coterie.client.Service` gets ``Healthy(LeastConnections(backends))``.
    attempts : int, default 3
        Number of backends that a request may try.
    key : callable, optional
        Returns the key of a request, for a :class:`~coterie.balance.Hashed` balancer.
    transport : httpx.BaseTransport, optional
        The transport that connects to the backends, with the settings of TLS and of the pool. It is closed with
        this one. By default ``httpx.HTTPTransport()``.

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
        self._settings = Settings(backends, attempts, key)
        self._transport = httpx.HTTPTransport() if transport is None else transport
        self.balancer = self._settings.balancer

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request, and return the response or raise the error of its last attempt."""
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


class AsyncTransport(httpx.AsyncBaseTransport):
    """Sends each request of an ``httpx.AsyncClient`` to the backend that a balancer chooses.

    Parameters
    ----------
    backends, attempts, key
        As in :class:`Transport`.
    transport : httpx.AsyncBaseTransport, optional
        As in :class:`Transport`; by default ``httpx.AsyncHTTPTransport()``.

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
        self._settings = Settings(backends, attempts, key)
        self._transport = httpx.AsyncHTTPTransport() if transport is None else transport
        self.balancer = self._settings.balancer

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request, and return the response or raise the error of its last attempt."""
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


def _attempts(settings: Settings, request: httpx.Request) -> Attempts:
    try:
        return Attempts(settings, request, has_whole_body=isinstance(request.stream, httpx.ByteStream))
    except NoBackendError as error:
        raise httpx.ConnectError(str(error), request=request) from error


def _retry_after(error: httpx.TransportError, request: httpx.Request, attempts: Attempts) -> bool:
    with contextlib.suppress(RuntimeError):  # most errors do not know their request yet
        if error.request is not request:  # the body comes from a download, which has failed
            return False
    return attempts.retry_after_error(is_unsent=isinstance(error, _UNSENT))


def _addressed(request: httpx.Request, attempts: Attempts) -> httpx.Request:
    """Return a copy for the current backend. The client needs the original for redirects and cookies."""
    url = httpx.URL(attempts.origin(request.url.scheme), raw_path=request.url.raw_path)
    return httpx.Request(
        request.method, url, headers=request.headers, stream=request.stream, extensions=request.extensions
    )


def __dir__() -> list[str]:
    return sorted(__all__)
