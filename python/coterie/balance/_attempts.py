"""The logic that the adapters of HTTP clients share: the choice of a backend, and retries."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Iterable
from typing import Generic, Self, TypeVar

from coterie._base.address import safe_repr, split_origin
from coterie._base.types import Key
from coterie.balance._balancer import Balancer, Lease, checked_whole, layers, service_of
from coterie.balance._layers import Healthy
from coterie.balance._policies import Hashed, LeastConnections
from coterie.exceptions import ConfigError, NoBackendError

_Request = TypeVar("_Request")

_log = logging.getLogger("coterie.balance")

# RFC 9110, section 9.2.2.
_IDEMPOTENT = frozenset({"GET", "HEAD", "PUT", "DELETE", "OPTIONS", "TRACE"})
#: After these statuses, a retry on another backend may succeed. A 500 is more likely the request's fault.
RETRIED_STATUSES = frozenset({502, 503, 504})
#: The number of failures in a row after which adapters and proxies consider a backend down.
FAILURES = 3


class AdapterOptions(Generic[_Request]):
    """The checked arguments of an adapter."""

    def __init__(
        self, backends: Balancer[str] | Iterable[str], attempts: int, key: Callable[[_Request], Key] | None
    ) -> None:
        if checked_whole("attempts", attempts) < 1:
            raise ConfigError(f"attempts is {attempts!r}; it must be 1 or more")
        self._last_resort: Balancer[str] | None = None
        if not isinstance(backends, Balancer):
            backends = Healthy(LeastConnections(backends), consecutive_failures=FAILURES, panic_threshold=0)
            self._last_resort = backends.below
        self.balancer: Balancer[str] = backends
        self.attempts = attempts
        self.key = key
        self._pid = os.getpid()
        # Skip the address check for a discovered service, because other processes may register invalid addresses.
        self._follows_service = service_of(self.balancer) is not None
        self._unusable: set[str] = set()
        for backend in () if self._follows_service else self.balancer.backends:
            _parse(backend)
        *_, policy = layers(self.balancer)
        if not (callable(key) if isinstance(policy, Hashed) else key is None):
            raise ConfigError(
                f"key is {key!r}; a Hashed balancer needs a function from a request to its key, and others take none"
            )

    def lease(self, key: Key | None, tried: Iterable[str] = ()) -> Lease[str]:
        """Choose a backend that has not been tried, skipping any service address that is invalid for HTTP."""
        while True:
            try:
                lease = self.balancer.lease(key, exclude=[*tried, *self._unusable])
            except NoBackendError:
                if self._last_resort is None:
                    raise
                # Fall back to an ejected backend, as the proxy does. It may have recovered, so trying it is better than
                # failing for certain.
                lease = self._last_resort.lease(key, exclude=[*tried, *self._unusable])
            try:
                if self._follows_service:
                    _parse(lease.backend)
            except ConfigError as error:
                lease.close(ok=None)
                self._unusable.add(lease.backend)
                _log.warning("skipping an address of the service: %s", error)
            else:
                return lease

    def after_fork(self, reset: Callable[[], None]) -> None:
        """Call `reset` if this is the first request of a forked child, which must not use inherited connections."""
        if self._pid != os.getpid():
            reset()
            self._pid = os.getpid()


class Attempts:
    """The attempts of one request, each with a different backend.

    Raises `NoBackendError` if there is no backend for the first attempt.

    An attempt that is still open at the end of the ``with`` block counts neither for nor against its backend.
    """

    def __init__(
        self,
        settings: AdapterOptions[_Request],
        request: _Request,
        method: str | None,
        *,
        has_whole_body: bool,
    ) -> None:
        self._take_lease = settings.lease
        self._is_repeatable = has_whole_body and method in _IDEMPOTENT
        self._key = None if settings.key is None else settings.key(request)
        self._tried: list[str] = []
        self._left = settings.attempts
        self._lease = settings.lease(self._key)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._lease.close(ok=None)

    def origin(self, scheme: str) -> str:
        """Return the URL of the current backend, without a path. `scheme` is used if the backend has no scheme."""
        own_scheme, authority = _parse(self._lease.backend)
        return f"{own_scheme or scheme}://{authority}"

    def retry_after_status(self, status: int) -> bool:
        """Report the backend's answer, and return whether another attempt has begun."""
        self._lease.close(ok=status < 500)
        return status in RETRIED_STATUSES and self._is_repeatable and self._begin_next(is_sent=True)

    def retry_after_error(self, *, is_unsent: bool) -> bool:
        """Report the backend's failure, and return whether another attempt has begun."""
        self._lease.close(ok=False)
        return (is_unsent or self._is_repeatable) and self._begin_next(is_sent=not is_unsent)

    def _begin_next(self, *, is_sent: bool) -> bool:
        self._tried.append(self._lease.backend)
        self._left -= is_sent
        if not self._left:
            return False
        try:
            self._lease = self._take_lease(self._key, self._tried)
        except NoBackendError:
            return False
        return True


def _parse(backend: object) -> tuple[str | None, str]:
    if isinstance(backend, str):
        with contextlib.suppress(ValueError):
            scheme, *_ = split_origin(backend, 80)
            return scheme, backend.rpartition("://")[2].removesuffix("/")
    raise ConfigError(
        f"backend {safe_repr(backend)} is no address: it must be host:port or https://host:port"
    )
