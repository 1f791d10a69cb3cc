"""Blocking calls in event loops: starting and stopping members and proxies."""

from __future__ import annotations

import asyncio
import atexit
from collections.abc import Callable
from typing import TypeVar

from coterie import _coterie

_T = TypeVar("_T")

#: The polling interval, in seconds, while a task waits for a member or a proxy.
POLL_INTERVAL = 0.01


async def in_thread(function: Callable[[], _T]) -> _T:
    """Call a function in a thread, and return its result.

    A cancellation takes effect only after the call has ended, so that the caller can undo the call and nothing is left
    half started.
    """
    # `atexit` runs the newest handler first. Re-register ours, so that it joins the threads before other cleanup runs.
    atexit.unregister(_coterie.awaitable_join)
    atexit.register(_coterie.awaitable_join)
    future: asyncio.Future[_T] = _coterie.awaitable_call(function)
    cancellation = None
    while not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation from future.exception()
    return future.result()
