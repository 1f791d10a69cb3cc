"""Backends in event loops: each blocking call runs in its own thread."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable
from typing import Any

from coterie._cluster.client import threads
from coterie._cluster.client.values import Key, Value


def _in_thread(call: Callable[..., Any], *arguments: Any, **named: Any) -> asyncio.Future[Any]:
    """Run `call` in a daemon thread, and return a future of its result."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[Any] = loop.create_future()

    def settle(result: Any, error: BaseException | None) -> None:
        # The task may have been cancelled while the call went on.
        if future.done():
            return
        if error is None:
            future.set_result(result)
        else:
            future.set_exception(error)

    def run() -> None:
        result, error = None, None
        try:
            result = call(*arguments, **named)
        except BaseException as raised:  # noqa: BLE001 - the future raises it
            error = raised
        with contextlib.suppress(RuntimeError):  # the loop has ended
            loop.call_soon_threadsafe(settle, result, error)

    threading.Thread(target=run, name="coterie-engine", daemon=True).start()
    return future


# The methods that change something on the server.
_CHANGES = ("put", "put_many", "delete", "compare_and_swap", "transaction")


class LoopCore:
    """A backend with the interface of `coterie._cluster.client.tasks.ClientCore`: its methods return futures."""

    def __init__(self, backend: Any, timeout: float) -> None:
        self._backend, self._timeout = backend, timeout
        # These do not wait, so they must not go through `__getattr__`.
        self.trouble, self.is_closed = backend.trouble, backend.is_closed
        # Changes that go on in their threads though their tasks were cancelled.
        self._abandoned: set[asyncio.Future[Any]] = set()

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        method = getattr(self._backend, name)
        if name in _CHANGES:
            return lambda *arguments: self._change(method, *arguments)
        return lambda *arguments: _in_thread(method, *arguments)

    async def _change(self, method: Callable[..., Any], *arguments: Any) -> Any:
        """Make a change after all that were abandoned, so that none of them replaces a later one."""
        while self._abandoned:
            await asyncio.wait(self._abandoned)
        change = _in_thread(method, *arguments)
        try:
            # The thread cannot be stopped, so its future must survive a cancellation to tell when it has
            # ended.
            return await asyncio.shield(change)
        except asyncio.CancelledError:
            if not change.done():
                self._abandoned.add(change)
                change.add_done_callback(self._forget)
            raise

    def _forget(self, change: asyncio.Future[Any]) -> None:
        self._abandoned.discard(change)
        if not change.cancelled():
            change.exception()  # nobody waits for it

    async def acquire(
        self,
        name: Key,
        value: Value,
        ttl: float,
        wait: float | None,
        timeout: float,
        *,
        purpose: str = "lock",
    ) -> _LoopHold | None:
        """Acquire a lock, or return None after `wait` seconds. A cancelled task soon leaves the queue."""
        stop = threading.Event()

        def acquire() -> Any:
            hold = self._backend.acquire(name, value, ttl, wait, timeout, purpose=purpose, stop=stop)
            if hold is not None and stop.is_set():
                hold.release(timeout)  # the lock was granted just before the cancellation
                return None
            return hold

        def give_back(done: asyncio.Future[Any]) -> None:
            if done.exception() is None and (late := done.result()) is not None:
                _in_thread(late.release, timeout)

        acquiring = _in_thread(acquire)
        try:
            hold = await asyncio.shield(acquiring)
        except asyncio.CancelledError:
            stop.set()
            # The thread may have looked at `stop` just before it was set, and still return the lock.
            acquiring.add_done_callback(give_back)
            raise
        return None if hold is None else _LoopHold(hold)

    def watch(self, key: Key, is_prefix: bool, start: int | None, previous: bool) -> _LoopWatch:
        """Return a watch of keys."""

        def begin() -> Any:
            first = threads.first_revision(self._backend, start, self._timeout)
            return self._backend.watch(key, is_prefix, first, previous)

        return _LoopWatch(begin, start)

    def watch_queue(self, name: Key, start: int | None) -> _LoopWatch:
        """Return a watch of an election's leader."""
        return _LoopWatch(lambda: self._backend.watch_queue(name, start), start)


class _LoopHold:
    """One acquisition of a lock, like `coterie._cluster.client.tasks.ClientHold`."""

    def __init__(self, hold: Any) -> None:
        self._hold = hold
        self.token, self.key, self.lease = hold.token, hold.key, hold.lease
        self.is_lost = hold.is_lost

    def release(self, timeout: float) -> Awaitable[bool | None]:
        """Release the lock, and return whether it was held until then."""
        return _in_thread(self._hold.release, timeout)

    def lost(self) -> asyncio.Future[Any]:
        """Return a future that is done when the lock is lost or released."""
        return _in_thread(self._hold.wait_lost, None)

    def wait_lost(self, timeout: float | None) -> Awaitable[bool]:
        """Wait until the lock is lost, for at most `timeout` seconds, and return whether it is lost."""
        return _in_thread(self._hold.wait_lost, timeout)


class _LoopWatch:
    """A watch, like `coterie._cluster.client.tasks.ClientWatch`. It begins when a task first waits for it."""

    def __init__(self, begin: Callable[[], Any], start: int | None) -> None:
        self._begin, self._start = begin, start
        self._watch: Any = None
        self._is_closed = False
        # A cancelled task leaves its thread behind, which must not begin a second watch beside the next task's.
        self._beginning = threading.Lock()
        # The future of a batch that was requested and not yet read.
        self._late: asyncio.Future[Any] | None = None

    @property
    def next_revision(self) -> int | None:
        """The revision from which a new watch would miss no event; None while it is unknown."""
        revision: int | None = self._start if self._watch is None else self._watch.next_revision
        return revision

    async def begun(self) -> None:
        """Begin the watch, and wait until its first revision is known."""
        if self._watch is None and not self._is_closed:
            await _in_thread(self._begin_once)

    def _begin_once(self) -> None:
        with self._beginning:
            if self._watch is None:
                self._watch = self._begin()
        # `close` may have come meanwhile, and found no watch.
        if self._is_closed:
            self._watch.close()

    async def next(self, timeout: float | None) -> Any:
        """Return the next batch of events; an empty list after `timeout`; None when the watch was closed."""
        await self.begun()
        if self._is_closed:
            return None
        # The thread waits without a limit, and outlasts this call. Its batch then goes to the next call.
        if self._late is None:
            self._late = _in_thread(self._watch.next, None)
        done, _ = await asyncio.wait([self._late], timeout=timeout)
        if not done:
            return []
        late, self._late = self._late, None
        return late.result()

    def close(self) -> None:
        """End the watch."""
        self._is_closed = True
        if self._watch is not None:
            self._watch.close()
