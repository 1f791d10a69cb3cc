"""Storages for the package `limits`, on which Flask-Limiter and slowapi are built.

Importing this module registers the addresses ``coterie://host:port``, ``coterie+local:DIRECTORY``, ``coterie+memory:``,
``coterie+etcd://host:port`` and ``coterie+etcds://host:port``. With ``async+`` in front, they give a storage for
`limits.aio`. The strategies ``fixed-window`` and ``moving-window`` are supported.

A hit raises within a second if no server answers, but waits for an election. See :doc:`/rate-limits`.
"""

from __future__ import annotations

from typing import Any

import limits.aio.storage
import limits.storage

from coterie._cluster.connect import client_async, client_sync
from coterie._cluster.recipes.rate_limits import storage_async, storage_sync

__all__ = ["AsyncCoterieStorage", "CoterieStorage"]

_SCHEMES = ["coterie", *(f"coterie+{scheme}" for scheme in ("local", "memory", "etcd", "etcds"))]


class CoterieStorage(storage_sync.RateStorage, limits.storage.Storage, limits.storage.MovingWindowSupport):
    """The storage for threads. Its attribute `storage` is its client.

    Parameters
    ----------
    uri
        One of the addresses of `coterie.limits`.
    wrap_exceptions
        Whether to raise Coterie's errors as `limits.errors.StorageError`.
    key_prefix
        Storages with the same prefix share their limits. With roles, grant `read` and `write` on
        ``coterie/limits/KEY_PREFIX/``.
    **options
        The options of `coterie.connect`, such as `timeout` and `secret`.

    Examples
    --------
    >>> import limits
    >>> import coterie.limits
    >>> storage = limits.storage.storage_from_string("coterie+memory:")
    >>> limiter = limits.strategies.MovingWindowRateLimiter(storage)
    >>> [limiter.hit(limits.parse("2/minute"), "ann") for _ in range(3)]
    [True, True, False]
    >>> storage.storage.close()
    """

    STORAGE_SCHEME = _SCHEMES
    storage: client_sync.Client

    def __init__(
        self, uri: str, wrap_exceptions: bool = False, *, key_prefix: str = "LIMITS", **options: Any
    ) -> None:
        super().__init__(client_sync.connect(uri.removeprefix("coterie+"), **options), key_prefix)
        limits.storage.Storage.__init__(self, uri, wrap_exceptions)


class AsyncCoterieStorage(
    storage_async.RateStorage, limits.aio.storage.Storage, limits.aio.storage.MovingWindowSupport
):
    """The storage for one event loop. The parameters are those of `CoterieStorage`.

    Examples
    --------
    >>> import asyncio
    >>> import limits
    >>> import coterie.limits
    >>> async def main():
    ...     storage = limits.storage.storage_from_string("async+coterie+memory:")
    ...     limiter = limits.aio.strategies.FixedWindowRateLimiter(storage)
    ...     print([await limiter.hit(limits.parse("2/minute"), "ann") for _ in range(3)])
    ...     await storage.storage.close()
    >>> asyncio.run(main())
    [True, True, False]
    """

    STORAGE_SCHEME = [f"async+{scheme}" for scheme in _SCHEMES]  # noqa: RUF012 - the interface of `limits`
    storage: client_async.Client

    def __init__(
        self, uri: str, wrap_exceptions: bool = False, *, key_prefix: str = "LIMITS", **options: Any
    ) -> None:
        url = uri.removeprefix("async+").removeprefix("coterie+")
        super().__init__(client_async.connect(url, **options), key_prefix)
        limits.aio.storage.Storage.__init__(self, uri, wrap_exceptions)


def __dir__() -> list[str]:
    return __all__
