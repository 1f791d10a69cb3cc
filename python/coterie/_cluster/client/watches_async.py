"""Watches of keys."""

from __future__ import annotations

from typing import Self

from coterie._base.exports import public
from coterie._cluster.client.arguments import wait_timeout
from coterie._cluster.client.bases import BaseWatch
from coterie._cluster.client.loops import WatchCore
from coterie._cluster.client.values import Event, events_of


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
        while not self._ready:
            if (batch := await self._core.next(None)) is None:
                raise StopAsyncIteration
            self._ready.extend(events_of(batch))
        return self._ready.popleft()

    async def next_batch(self, timeout: float | None = None) -> list[Event]:
        """Return all buffered events, or else the next batch; an empty list if `timeout` seconds pass first.

        The events of one revision always come together.

        Raises
        ------
        CompactedError
            If the history that comes next was discarded.
        """
        if self._ready:
            events = list(self._ready)
            self._ready.clear()
            return events
        return events_of(await self._core.next(wait_timeout(timeout)) or [])

    async def __aenter__(self) -> Self:
        if self._core.next_revision is None:
            # Wait until the watch has a start revision, so that it sees every later change from any client.
            await self._core.begun()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
