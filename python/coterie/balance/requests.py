"""An adapter that balances the requests of a session. It needs requests: ``pip install requests``."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from typing import Any, NoReturn
from urllib.parse import urlsplit

import requests
from requests.adapters import HTTPAdapter
from urllib3 import HTTPConnectionPool, HTTPSConnectionPool
from urllib3.exceptions import ProtocolError

from coterie._base.types import Key
from coterie.balance._attempts import AdapterOptions, Attempts
from coterie.balance._balancer import Balancer
from coterie.exceptions import NoBackendError

__all__ = ["Adapter"]

# Each backend has its own connection pool. With the default limit of 10 pools, a service with more backends would keep
# losing its connections.
_POOLS_MAX = 1024
# Exceptions from the requests library do not show whether a failure happened while connecting. So each thread
# tracks this in `_attempt.is_connecting`, which stays true if the connection or handshake fails.
_attempt = threading.local()


def _instrumented(pool: type[HTTPConnectionPool]) -> type:
    """Return a subclass of a urllib3 pool class whose connections set `_attempt.is_connecting`."""

    def connect(connection: Any) -> None:
        _attempt.is_connecting = True
        pool.ConnectionCls.connect(connection)
        _attempt.is_connecting = False

    connections = type(pool.ConnectionCls.__name__, (pool.ConnectionCls,), {"connect": connect})
    return type(pool.__name__, (pool,), {"ConnectionCls": connections})


class Adapter(HTTPAdapter):
    """Sends each request of a ``requests.Session`` to the backend that a balancer chooses.

    It retries and addresses requests as :class:`coterie.balance.httpx.Transport` does. If there is no backend,
    ``requests.ConnectionError`` is raised. A forked child opens its own connections.

    Parameters
    ----------
    backends, attempts
        As in :class:`coterie.balance.httpx.Transport`.
    key : callable, optional
        Returns the key of a ``PreparedRequest``, for a :class:`~coterie.balance.Hashed` balancer.
    pool_maxsize : int, default 10
        Number of connections that are kept to each backend.

    Attributes
    ----------
    balancer : Balancer
        The balancer, for its statistics and for changes.

    Examples
    --------
    >>> import requests
    >>> from coterie.balance.requests import Adapter
    >>> with requests.Session() as session:
    ...     session.mount("http://web/", Adapter(["10.0.0.1:8000", "10.0.0.2:8000"]))
    """

    def __init__(
        self,
        backends: Balancer[str] | Iterable[str],
        *,
        attempts: int = 3,
        key: Callable[[requests.PreparedRequest], Key] | None = None,
        pool_maxsize: int = 10,
    ) -> None:
        self._settings = AdapterOptions(backends, attempts, key)
        self.balancer = self._settings.balancer
        super().__init__(pool_connections=_POOLS_MAX, pool_maxsize=pool_maxsize)

    def init_poolmanager(self, *args: Any, **options: Any) -> None:
        """Create the pools. requests calls this method."""
        super().init_poolmanager(*args, **options)  # type: ignore[no-untyped-call,unused-ignore]
        pools = {"http": _instrumented(HTTPConnectionPool), "https": _instrumented(HTTPSConnectionPool)}
        self.poolmanager.pool_classes_by_scheme = pools

    def __getstate__(self) -> NoReturn:
        # The base class's `__getstate__` would silently leave out the balancer.
        raise TypeError("an Adapter cannot be copied or pickled; make one in each process")

    def send(self, request: requests.PreparedRequest, *args: Any, **options: Any) -> requests.Response:
        """Send a request, and return the response or raise the error of its last attempt."""
        self._settings.after_fork(self.close)  # closing sends nothing, and the adapter stays usable
        has_whole_body = request.body is None or isinstance(request.body, (str, bytes))
        try:
            attempts = Attempts(self._settings, request, request.method, has_whole_body=has_whole_body)
        except NoBackendError as error:
            raise requests.ConnectionError(str(error), request=request) from error
        with attempts:
            while True:
                copy = _addressed(request, attempts)
                _attempt.is_connecting = False
                try:
                    response = super().send(copy, *args, **_with_no_proxy(copy, options))
                except requests.exceptions.ProxyError:
                    raise  # a proxy error says nothing about the backend
                except (requests.ConnectionError, requests.Timeout) as error:
                    is_unsent = _attempt.is_connecting or isinstance(error, requests.ConnectTimeout)
                    is_from_body = not (is_unsent or has_whole_body) and _is_from_body(error)
                    if is_from_body or not attempts.retry_after_error(is_unsent=is_unsent):
                        raise
                else:
                    if not attempts.retry_after_status(response.status_code):
                        # Restore the original URL and request, because the session resolves redirects against them, and
                        # a redirect must go through the balancer again.
                        response.url = str(request.url)
                        response.request = request
                        return response
                    response.close()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.balancer!r}, attempts={self._settings.attempts})"


def _addressed(request: requests.PreparedRequest, attempts: Attempts) -> requests.PreparedRequest:
    """Return a copy of the request that is addressed to the current backend."""
    url = urlsplit(str(request.url))
    copy = request.copy()
    copy.url = attempts.origin(url.scheme) + request.path_url
    copy.headers.setdefault("Host", url.netloc.rpartition("@")[2])
    return copy


def _with_no_proxy(request: requests.PreparedRequest, options: dict[str, Any]) -> dict[str, Any]:
    """Apply ``no_proxy`` to the backend's address. The session has checked only the mounted name."""
    proxies = options.get("proxies")
    if proxies and requests.utils.should_bypass_proxies(str(request.url), proxies.get("no_proxy")):
        return options | {"proxies": {}}
    return options


def _is_from_body(error: requests.RequestException) -> bool:
    """Return whether the error came from the file or iterator that supplies the request body.

    urllib3 reports such an error as a broken connection.
    """
    cause = error.args[0].args[-1] if error.args and isinstance(error.args[0], ProtocolError) else None
    return isinstance(cause, OSError) and not isinstance(cause, (ConnectionError, TimeoutError))


def __dir__() -> list[str]:
    return sorted(__all__)
