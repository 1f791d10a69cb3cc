"""Watches of keys."""

from __future__ import annotations

from collections import deque
from typing import Self

from coterie._base.exports import public
from coterie._cluster.client.arguments import wait_timeout
from coterie._cluster.client.loops import WatchCore
from coterie._cluster.client.values import Event, events_of


@public("coterie.aio")
class Watch:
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

    def __init__(self, core: WatchCore) -> None:
        self._core = core
        self._ready: deque[Event] = deque()

    @property
    def next_revision(self) -> int | None:
        """The revision from which a new watch would miss no event; None until a member has reported it.

        If only some events of a revision were read, the new watch repeats all events of that revision.
        """
        # The core has gone past the buffered events, but the reader has not seen them.
        return self._ready[0].revision if self._ready else self._core.next_revision

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while not self._ready:
            batch = await self._core.next(None)
            if batch is None:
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

    def close(self) -> None:
        """End the watch. A caller that waits for its events stops waiting."""
        self._core.close()
        self._ready.clear()

    async def __aenter__(self) -> Self:
        if self._core.next_revision is None:
            # Wait for the first revision, so that the watch sees every later change, by any client.
            await self._core.begun()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        start = "now on" if self.next_revision is None else f"revision {self.next_revision} on"
        return f"<{type(self).__name__} from {start}>"
