"""The asyncio versions of the interfaces in `cores`: their requests return awaitables.

The compiled client resolves futures by itself. With a backend, each blocking call runs in its own thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import threading
import weakref
from collections.abc import Awaitable, Callable
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from coterie import _coterie
from coterie._base.system import sockets
from coterie._cluster.client import cores, thread_primitives
from coterie._cluster.client.values import Entry, Key, RawEvent, Value
from coterie.exceptions import StoppedError, UnavailableError

_P = ParamSpec("_P")
_T = TypeVar("_T")
_Batch = list[RawEvent] | None

# How many seconds a client keeps receiving responses to pending requests after it is closed.
_LINGER = 1.0
# Seconds after which an idle watch of a backend notes its position.
_PROGRESS_INTERVAL = 10.0
# The requests that change keys.
_CHANGES = (
    "put",
    "put_expiring",
    "expire",
    "put_many",
    "delete",
    "compare_and_swap",
    "transaction",
    "change_queue",
)


class _Request(Generic[_P, _T]):
    """The asyncio version of a method of `cores.Core`, with the same parameters."""

    def __init__(self, declaration: Callable[Concatenate[cores.Core, _P], _T]) -> None:
        self._name = declaration.__name__

    def __get__(self, core: _Requests, _owner: object) -> Callable[_P, Awaitable[_T]]:
        request = core.awaitable(self._name)
        setattr(core, self._name, request)  # cache it, so that the next access bypasses this descriptor
        return request


class _Requests:
    """The requests that the two cores for event loops have in common."""

    get = _Request(cores.Core.get)
    entry = _Request(cores.Core.entry)
    range = _Request(cores.Core.range)
    put = _Request(cores.Core.put)
    put_expiring = _Request(cores.Core.put_expiring)
    time_to_live = _Request(cores.Core.time_to_live)
    expire = _Request(cores.Core.expire)
    limit_rate = _Request(cores.Core.limit_rate)
    put_many = _Request(cores.Core.put_many)
    delete = _Request(cores.Core.delete)
    compare_and_swap = _Request(cores.Core.compare_and_swap)
    transaction = _Request(cores.Core.transaction)
    compact = _Request(cores.Core.compact)
    revoke = _Request(cores.Core.revoke)
    holder = _Request(cores.Core.holder)
    change_queue = _Request(cores.Core.change_queue)
    read_queue = _Request(cores.Core.read_queue)
    ping = _Request(cores.Core.ping)
    member_status = _Request(cores.Core.member_status)
    store_status = _Request(cores.Core.store_status)
    clock_lead = _Request(cores.Core.clock_lead)
    report = _Request(cores.Core.report)
    disarm = _Request(cores.Core.disarm)
    members = _Request(cores.Core.members)
    add = _Request(cores.Core.add)
    promote = _Request(cores.Core.promote)
    demote = _Request(cores.Core.demote)
    remove = _Request(cores.Core.remove)
    transfer = _Request(cores.Core.transfer)

    #: The event loop that the core is bound to, if any.
    loop: asyncio.AbstractEventLoop | None = None

    def __init__(self, blocking: cores.Core, timeout: float) -> None:
        self.trouble = blocking.trouble
        self.is_closed = blocking.is_closed
        self.timeout = timeout

    def awaitable(self, name: str) -> Callable[..., Awaitable[Any]]:
        """Return the asyncio version of the blocking core's method with this name."""
        raise NotImplementedError


class ClientCore(_Requests):
    """The compiled client, for one event loop."""

    def __init__(self, compiled: _coterie.ClientCore, timeout: float) -> None:
        super().__init__(compiled, timeout)
        self.compiled = compiled
        self._queue: _coterie.ClientQueue | None = None
        self._changes: set[object] = set()
        # The watches that do not know their first revision yet, by the futures of their starts.
        self._starting: dict[asyncio.Future[None], _coterie.ClientWatch] = {}

    def awaitable(self, name: str) -> Callable[..., Awaitable[Any]]:
        method = getattr(self.compiled, name)
        if name in _CHANGES:
            self._changes.add(method)
        return functools.partial(self.ask, method)

    def ask(self, method: Callable[..., _T], *arguments: object) -> Awaitable[_T]:
        """Call a compiled method, whose last argument is the timeout, and return a future of its answer."""
        loop = asyncio.get_running_loop()
        if loop is not self.loop or self._queue is None:
            self.expect()
        if self._starting and method in self._changes:
            return loop.create_task(self._change_later([*self._starting], method, *arguments))
        # Inline the common case of `expect` here, because a busy event loop spends most of its time in `ask`.
        future = loop.create_future()
        method(*arguments[:-1], (arguments[-1], self._queue, future))
        return future

    async def _change_later(
        self, starts: list[asyncio.Future[None]], method: Callable[..., _T], *arguments: Any
    ) -> _T:
        """Make a change once some watches have started. Otherwise it could overtake them, and they would miss it."""
        _, pending = await asyncio.wait(starts, timeout=arguments[-1])
        if pending:
            raise UnavailableError("no quorum answered in time; the request had no effect")
        queue, future = self.expect()
        method(*arguments[:-1], (arguments[-1], queue, future))
        result: _T = await future
        return result

    def expect(self) -> tuple[_coterie.ClientQueue, asyncio.Future[Any]]:
        """Return the destination of an answer: the queue of the running event loop, and a new future."""
        loop = asyncio.get_running_loop()
        # The loop is chosen at the first request, because `connect` may be called before any loop runs.
        if loop is not self.loop:
            self._enter(loop)
        if self._queue is None:
            raise StoppedError("stopped: the client is closed")
        return self._queue, loop.create_future()

    def start(self, method: Callable[..., object], *arguments: object) -> asyncio.Future[Any]:
        """Like `ask`, for a compiled method that takes the destination of its answer as a separate argument."""
        to = self.expect()
        method(*arguments, to)
        return to[1]

    def _enter(self, loop: asyncio.AbstractEventLoop) -> None:
        if self.loop is not None:
            raise RuntimeError(
                "this client belongs to another event loop; connect in each loop that needs one"
            )
        self._queue = _coterie.ClientQueue()
        self.loop = loop
        # Answers come through a pipe. With `call_soon_threadsafe`, the client's Rust thread would have to wait for
        # the GIL, and could renew leases too late.
        deliver = functools.partial(_deliver, loop, self._queue, weakref.ref(self))
        sockets.add_reader(loop, self._queue.fileno(), deliver)
        self._detach = weakref.finalize(self, _remove_reader, weakref.ref(loop), self._queue.fileno())
        self._detach.atexit = False

    async def acquire(
        self, name: Key, value: Value, ttl: float, wait: float | None, timeout: float, lock_kind: str = "lock"
    ) -> _CompiledHold | None:
        """Acquire a lock, or return None after `wait` seconds. Canceling the task removes it from the lock's queue."""
        to = self.expect()
        future = to[1]
        queueing = self.compiled.acquire(name, value, ttl, wait, (timeout, *to), lock_kind=lock_kind)
        try:
            if wait is not None and wait > 0:
                # Use `asyncio.wait`, because `wait_for` would cancel the future on timeout. The result is
                # still to come then, and must not be dropped.
                done, _ = await asyncio.wait([future], timeout=wait)
                if not done and queueing.time_out():
                    return None
            hold: _coterie.ClientHold | None = await future
        except asyncio.CancelledError:
            queueing.cancel()
            # Cancel the future. Otherwise it could still receive the lock, and the traceback would keep the lock alive.
            future.cancel()
            # The lock may have been granted just before the cancellation.
            if not future.cancelled() and future.exception() is None and (hold := future.result()):
                hold.release((timeout, *self.expect()))
            raise
        return None if hold is None else _CompiledHold(self, hold)

    def watch(self, key: Key, is_prefix: bool, start: int | None, previous: bool) -> _CompiledWatch:
        compiled = self.compiled.watch(key, is_prefix, start, previous)
        watch = _CompiledWatch(self, compiled)
        if start is None:
            with contextlib.suppress(RuntimeError):  # no event loop runs yet
                self._starting[watch.start()] = compiled
                watch.start().add_done_callback(self._starting.pop)
        return watch

    def watch_queue(self, name: Key, start: int | None) -> _CompiledWatch:
        return _CompiledWatch(self, self.compiled.watch_queue(name, start))

    async def close(self) -> None:
        """Close the client. No further calls are accepted."""
        with contextlib.suppress(StoppedError):
            await self.start(self.compiled.close)
        if self.loop is not None:
            self._detach()
        self._queue = None


def _deliver(
    loop: asyncio.AbstractEventLoop, queue: _coterie.ClientQueue, client: weakref.ref[ClientCore]
) -> None:
    """Wake the tasks whose answers have arrived. If there are several, send their next requests together.

    The reference to the client is weak, because the loop must not keep a dropped client and its locks alive.
    """
    if queue.resolve() > 1 and (core := client()) is not None:
        core.compiled.cork(True)
        loop.call_soon(core.compiled.cork, False)  # this runs after the woken tasks


def _remove_reader(reference: weakref.ref[asyncio.AbstractEventLoop], descriptor: int) -> None:
    """Make a loop forget a closed or dropped client, once the client's pending calls have got their answers."""
    if (loop := reference()) is not None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(loop.call_later, _LINGER, sockets.remove_reader, loop, descriptor)


class _CompiledHold:
    def __init__(self, core: ClientCore, compiled: _coterie.ClientHold) -> None:
        self._core = core
        self._compiled = compiled
        self.is_lost = compiled.is_lost
        self.token = compiled.token
        self.key = compiled.key
        self.lease = compiled.lease
        self._loss: asyncio.Future[bool] | None = None

    def release(self, timeout: float) -> Awaitable[bool | None]:
        return self._core.ask(self._compiled.release, timeout)

    def lost(self) -> asyncio.Future[bool]:
        """Return a future that is done when the lock is lost."""
        return self._core.start(self._compiled.wait_lost, None)

    async def wait_lost(self, timeout: float | None) -> bool:
        # All waits share one future, because the compiled client keeps each future until the lock is lost.
        if self._loss is None:
            self._loss = self.lost()
        done, _ = await asyncio.wait([self._loss], timeout=timeout)
        # `is_lost` checks the clock, in case the thread that reports the loss has not run yet.
        return bool(done) or self.is_lost()


class _CompiledWatch:
    def __init__(self, core: ClientCore, compiled: _coterie.ClientWatch) -> None:
        self._core = core
        self._compiled = compiled
        self._starting: asyncio.Future[None] | None = None
        # The future for a batch of events that has been requested but not yet read.
        self._late: asyncio.Future[_Batch] | None = None
        # The position before that request, and whether its caller has left too late to cancel it.
        self._asked_at: int | None = None
        self._is_abandoned = False

    @property
    def next_revision(self) -> int | None:
        if (late := self._late) is None or not (late.done() or self._is_abandoned):
            return self._compiled.next_revision
        # The compiled watch is past a batch that no caller has seen.
        if late.done() and not (late.cancelled() or late.exception()) and (batch := late.result()):
            return Entry(*batch[0][1]).mod_revision
        return self._asked_at

    def start(self) -> asyncio.Future[None]:
        """Return a future that is done when the watch knows its first revision."""
        if self._starting is None:
            self._starting = self._core.start(self._compiled.begun)
            self._starting.add_done_callback(_ignore_error)
        return self._starting

    async def begun(self) -> None:
        done, _ = await asyncio.wait([self.start()], timeout=self._core.timeout)
        if not done:
            raise UnavailableError("the watch could not start in time: no quorum answered")
        self.start().result()

    async def next(self, timeout: float | None) -> _Batch:
        if self._late is None:
            self._asked_at = self._compiled.next_revision
            self._is_abandoned = False
        future: asyncio.Future[_Batch] = self._late or self._core.start(self._compiled.next, None)
        self._late = future
        try:
            done, _ = await asyncio.wait([future], timeout=timeout)
            if not done:
                # If it is too late to cancel, a batch is on its way, and dropping it would lose its events.
                if self._compiled.cancel():
                    self._late = None
                    return []
                await asyncio.wait([future])
        except asyncio.CancelledError:
            if self._compiled.cancel():
                self._late = None
            self._is_abandoned = True
            future.add_done_callback(_ignore_error)  # the event loop may end before the next call
            raise  # a batch that is already on its way stays in `_late`, for the next call
        self._late = None
        return future.result()

    def close(self) -> None:
        self._compiled.close()


class BackendCore(_Requests):
    """A backend, for event loops."""

    def __init__(self, backend: cores.StoppableCore, timeout: float) -> None:
        super().__init__(backend, timeout)
        self._backend = backend
        # Running calls that no task waits for: writes whose tasks were canceled, and the starts of watches.
        self._unawaited: set[asyncio.Future[Any]] = set()

    def awaitable(self, name: str) -> Callable[..., Awaitable[object]]:
        method = getattr(self._backend, name)
        return functools.partial(self._change if name in _CHANGES else _in_thread, method)

    def close(self) -> Awaitable[None]:
        return _in_thread(self._backend.close)

    async def _change(self, method: Callable[..., object], *arguments: object) -> object:
        """Make a change after all unawaited calls, so that no earlier write overwrites it, and no watch misses it."""
        # The futures of an event loop that has ended are never done.
        while calls := [it for it in [*self._unawaited] if it.get_loop() is asyncio.get_running_loop()]:
            await asyncio.wait(calls)
        change = _in_thread(method, *arguments)
        try:
            # The thread cannot be stopped. Shield its future from cancellation, so that the future still reports when
            # the thread has ended.
            return await asyncio.shield(change)
        except asyncio.CancelledError:
            if not change.done():
                self._run_before_changes(change)
            raise

    def _run_before_changes(self, call: asyncio.Future[Any]) -> None:
        self._unawaited.add(call)
        call.add_done_callback(self._unawaited.discard)
        call.add_done_callback(_ignore_error)

    async def acquire(
        self, name: Key, value: Value, ttl: float, wait: float | None, timeout: float, lock_kind: str = "lock"
    ) -> _BackendHold | None:
        """Acquire a lock, or return None after `wait` seconds. A canceled task soon leaves the queue."""
        stop = threading.Event()

        def acquire() -> cores.Hold | None:
            hold = self._backend.acquire(name, value, ttl, wait, timeout, lock_kind=lock_kind, stop=stop)
            if hold is not None and stop.is_set():
                hold.release(timeout)  # the lock was granted just before the cancellation
                return None
            return hold

        def give_back(done: asyncio.Future[cores.Hold | None]) -> None:
            if done.exception() is None and (late := done.result()) is not None:
                _in_thread(late.release, timeout)

        acquiring = _in_thread(acquire)
        try:
            hold = await asyncio.shield(acquiring)
        except asyncio.CancelledError:
            stop.set()
            # The thread may have checked `stop` just before `stop` was set, and so may still return the lock.
            acquiring.add_done_callback(give_back)
            raise
        return None if hold is None else _BackendHold(hold)

    def watch(self, key: Key, is_prefix: bool, start: int | None, previous: bool) -> _BackendWatch:

        def begin() -> cores.WatchCore:
            first = thread_primitives.first_revision(self._backend, start, self.timeout)
            return self._backend.watch(key, is_prefix, first, previous)

        watch = _BackendWatch(begin, start)
        if start is None:
            with contextlib.suppress(RuntimeError):  # no event loop runs yet
                self._run_before_changes(watch.start())
        return watch

    def watch_queue(self, name: Key, start: int | None) -> _BackendWatch:
        return _BackendWatch(lambda: self._backend.watch_queue(name, start), start)


class _BackendHold:
    def __init__(self, hold: cores.Hold) -> None:
        self._hold = hold
        self.is_lost = hold.is_lost
        self.token = hold.token
        self.key = hold.key
        self.lease = hold.lease

    def release(self, timeout: float) -> Awaitable[bool | None]:
        return _in_thread(self._hold.release, timeout)

    def lost(self) -> asyncio.Future[bool]:
        """Return a future that is done when the lock is lost or released."""
        return _in_thread(self._hold.wait_lost, None)

    def wait_lost(self, timeout: float | None) -> Awaitable[bool]:
        return _in_thread(self._hold.wait_lost, timeout)


class _BackendWatch:
    """A watch that begins in a thread, at the latest when a task first waits for it."""

    def __init__(self, begin: Callable[[], cores.WatchCore], start: int | None) -> None:
        self._begin = begin
        # This lags behind the backend's watch, whose thread may have read a batch that no caller has seen.
        self.next_revision = start
        self._watch: cores.WatchCore | None = None
        self._is_closed = False
        self._starting: asyncio.Future[None] | None = None
        # The future for a batch of events that has been requested but not yet read.
        self._late: asyncio.Future[_Batch] | None = None

    def start(self) -> asyncio.Future[None]:
        """Begin the watch unless that is under way, and return the future of that call."""
        if self._starting is None:
            self._starting = _in_thread(self._open)
        return self._starting

    async def begun(self) -> None:
        if self._watch is None and not self._is_closed:
            try:
                await asyncio.shield(self.start())
            except Exception:
                self._starting = None  # the next call tries again
                raise

    def _open(self) -> None:
        watch = self._begin()
        self.next_revision = watch.next_revision
        self._watch = watch
        # `close` may have been called in the meantime, when there was no watch to close yet.
        if self._is_closed:
            watch.close()

    async def next(self, timeout: float | None) -> _Batch:
        await self.begun()
        if self._is_closed or self._watch is None:
            return None
        # The thread waits with no timeout. If this call times out first, the next call gets the thread's events.
        if self._late is None:
            self._late = _in_thread(self._read, self._watch)
        done, _ = await asyncio.wait([self._late], timeout=timeout)
        if not done:
            return []
        late = self._late
        self._late = None
        if batch := late.result():
            self.next_revision = self._watch.next_revision
        return batch

    def _read(self, watch: cores.WatchCore) -> _Batch:
        while (batch := watch.next(_PROGRESS_INTERVAL)) == []:
            self.next_revision = watch.next_revision
        return batch

    def close(self) -> None:
        self._is_closed = True
        if self._watch is not None:
            self._watch.close()


def _ignore_error(future: asyncio.Future[_T]) -> None:
    """Retrieve the exception of a future that nobody awaits, so that asyncio does not log it."""
    if not future.cancelled():
        future.exception()


def _in_thread(call: Callable[_P, _T], *arguments: _P.args, **named: _P.kwargs) -> asyncio.Future[_T]:
    """Run `call` in a daemon thread, and return a future of its result."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[_T] = loop.create_future()

    def settle(set_outcome: Callable[[], None]) -> None:
        if not future.done():  # the task may have been canceled during the call
            set_outcome()

    def run() -> None:
        try:
            set_outcome = functools.partial(future.set_result, call(*arguments, **named))
        except BaseException as error:  # noqa: BLE001 - the future raises it
            set_outcome = functools.partial(future.set_exception, error)
        with contextlib.suppress(RuntimeError):  # the loop has ended
            loop.call_soon_threadsafe(settle, set_outcome)

    threading.Thread(target=run, name="coterie-backend", daemon=True).start()
    return future


Core = ClientCore | BackendCore
Hold = _CompiledHold | _BackendHold
WatchCore = _CompiledWatch | _BackendWatch
