"""Watches of keys."""

from __future__ import annotations

import time
from datetime import timedelta
from typing import Self

from coterie._base.exports import public
from coterie._cluster.client.arguments import wait_timeout
from coterie._cluster.client.asyncio_cores import WatchCore
from coterie._cluster.client.bases import BaseWatch
from coterie._cluster.client.keys import RECIPES
from coterie._cluster.client.values import Event, RawEvent, events_of


@public("coterie.aio")
class Watch(BaseWatch[WatchCore]):
    """A watch of keys: an iterator over their events, in order and without gaps, until the watch is closed.

    A watch buffers at most one batch of events. If the reader is so slow that the cluster has discarded the
    history that comes next, the watch raises `CompactedError`: read the present state, and begin a new watch
    from there.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         async with client.watch("color/") as watch:
    ...             _ = await client.kv.put("color/1", "red")
    ...             _ = await client.kv.delete("color/1")
    ...             async for event in watch:
    ...                 print(event.kind, event.key)
    ...                 if event.kind == "delete":
    ...                     break
    >>> asyncio.run(main())
    put b'color/1'
    delete b'color/1'
    """

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while self._is_closed or not self._ready:
            if not (batch := await self._receive(None)):
                raise StopAsyncIteration
            self._ready.extend(batch)
        return events_of([self._ready.popleft()])[0]

    async def next_batch(self, timeout: float | timedelta | None = None) -> list[Event]:
        """Return all buffered events, or else the next batch; an empty list if `timeout` seconds pass first.

        The events of one revision always come together.

        Raises
        ------
        CompactedError
            If the history that comes next was discarded.
        """
        if self._is_closed or not self._ready:
            # Bypass the buffer, where another thread could take the same events.
            return events_of(await self._receive(wait_timeout(timeout)))
        events = events_of([*self._ready])
        self._ready.clear()
        return events

    async def _receive(self, timeout: float | None) -> list[RawEvent]:
        """Return the next events; none after `timeout`, or if the watch is closed."""
        until = None if timeout is None else time.monotonic() + timeout
        while not self._is_closed and (batch := await self._core.next(timeout)):
            if self._skips_recipes:
                batch = [event for event in batch if not event[1][0].startswith(RECIPES)]
            if self._is_closed:
                # It was closed during the wait, and `next_revision` must not skip these events.
                self._ready.extend(batch)  # type: ignore[unreachable]
            elif batch or (until is not None and (timeout := until - time.monotonic()) <= 0):
                return batch
        return []

    async def __aenter__(self) -> Self:
        if self.next_revision is None:
            # Wait until the watch has a start revision, so that it sees every later change from any client.
            await self._core.begun()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
