"""A proxy, for an event loop."""

# ruff: noqa: SLF001 - this class wraps `balance.Proxy`, and needs its private methods
from __future__ import annotations

import asyncio
import functools
import inspect
import time
from collections.abc import Generator, Iterable, Mapping
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Self, SupportsFloat

from coterie import balance
from coterie._base.awaitables import POLL_INTERVAL, in_thread
from coterie._base.durations import in_seconds
from coterie._base.exports import public
from coterie.balance._proxy import refuse_assignment
from coterie.balance._routes import Backends
from coterie.exceptions import StoppedError


@public("coterie.aio")
class Proxy:
    """A `coterie.balance.Proxy` that starts and stops without blocking the event loop.

    It takes the same arguments, and starts with ``async with`` or ``await``. Requests never pass through the event loop.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.Proxy("127.0.0.1:0", ["10.0.0.1:80"]) as proxy:
    ...         proxy.add("10.0.0.2:80")
    ...         print(sorted(proxy.stats().backends))
    >>> asyncio.run(main())
    ['10.0.0.1:80', '10.0.0.2:80']
    """

    def __init__(self, listen: str | Iterable[str], balancer: Backends, **options: Any) -> None:
        # Check the option names now. Their values are checked when the proxy starts.
        inspect.signature(balance.Proxy.__new__).bind(None, listen, balancer, **options)
        self._open = functools.partial(balance.Proxy, listen, balancer, **options)
        self._running: balance.Proxy | None = None
        self._starting = asyncio.Lock()
        self._closed = asyncio.Event()

    if not TYPE_CHECKING:  # type checkers would accept any attribute

        def __setattr__(self, name: str, value: object) -> None:
            if type(self) is Proxy:
                refuse_assignment(name)
            super().__setattr__(name, value)

    async def start(self) -> Self:
        """Start listening, unless the proxy has already started.

        This method raises the same errors as `coterie.balance.Proxy`. If it is canceled, the start completes and
        is undone before the cancellation takes effect.
        """

        def start() -> None:
            self._running = self._open()

        async with self._starting:
            if self._closed.is_set():
                raise StoppedError("the proxy is closed; create a new one")
            if self._running is None:
                try:
                    await in_thread(start)
                except asyncio.CancelledError:
                    await self._end()
                    raise
        return self

    def _started(self) -> balance.Proxy:
        if self._running is None:
            raise StoppedError("the proxy has not started: use `async with`, or await it")
        return self._running

    @property
    def address(self) -> str:
        """The first address at which clients connect, ``host:port``."""
        return self._started().address

    @property
    def addresses(self) -> list[str]:
        """All addresses at which clients connect."""
        return self._started().addresses

    async def reload(self, balancer: Backends, **options: Any) -> None:
        """Replace all backends and routes, as `coterie.balance.Proxy.reload` does."""
        await in_thread(functools.partial(self._started().reload, balancer, **options))

    @property
    def balancer(self) -> balance.Balancer[str]:
        """The balancer that chooses the backends."""
        return self._started().balancer

    @property
    def routes(self) -> Mapping[str, balance.Balancer[str]]:
        """The balancer of each route."""
        return self._started().routes

    def add(self, backend: str, weight: SupportsFloat = 1) -> None:
        """Add a backend, or return a draining backend to service."""
        self._started().add(backend, weight)

    def drain(self, backend: str) -> None:
        """Send no more requests to a backend, and remove it when its last request has finished."""
        self._started().drain(backend)

    def remove(self, backend: str) -> None:
        """Remove a backend at once. Its open requests continue, but are no longer counted."""
        self._started().remove(backend)

    def stats(self) -> balance.ProxyStats:
        """Return the proxy's statistics."""
        return self._started().stats()

    async def wait_closed(self) -> None:
        """Wait until another task has closed the proxy."""
        await self._closed.wait()

    async def close(self, timeout: float | timedelta = 30.0) -> None:  # noqa: ASYNC109 - the timeout only ends the wait for requests, and raises no error
        """Stop accepting connections, wait until all requests have finished, and shut down.

        After `timeout` seconds, or when the task is canceled, the connections of the remaining requests are closed.
        """
        timeout = in_seconds(timeout)
        began = time.monotonic()
        async with self._starting:
            proxy = self._running
        try:
            if proxy is not None:
                proxy._refuse_more()
                while proxy._is_busy(began) and time.monotonic() < began + timeout:  # noqa: ASYNC110 - the proxy's thread never calls Python
                    await asyncio.sleep(POLL_INTERVAL)
        finally:
            await self._end()

    async def _end(self) -> None:
        try:
            if self._running is not None:
                await in_thread(functools.partial(self._running.close, 0))
        finally:
            self._closed.set()

    def __await__(self) -> Generator[object, None, Self]:
        return self.start().__await__()

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        return "<Proxy: not started>" if self._running is None else repr(self._running)
