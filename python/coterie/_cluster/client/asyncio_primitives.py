"""Waiting primitives for the asyncio client. `thread_primitives` defines the same names for the threaded client."""

from __future__ import annotations

import asyncio
import contextlib
import os
import weakref
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, TypeVarTuple, cast

from coterie import _coterie
from coterie._base import simulated
from coterie._base.awaitables import in_thread
from coterie._cluster.client import thread_primitives
from coterie._cluster.client.asyncio_cores import BackendCore, ClientCore as ClientCore, Core, Hold  # noqa: PLC0414 - re-exported for the asyncio `Member`
from coterie._cluster.client.cores import StoppableCore
from coterie.exceptions import CoterieError

_T = TypeVar("_T")
_Ts = TypeVarTuple("_Ts")

Mutex = asyncio.Lock
owner = asyncio.current_task
sleep = asyncio.sleep
#: Whether operators such as ``x[key] = value`` may block while they wait for the cluster.
OPERATORS_WAIT: Final = False

# What type checkers see of a shared object: `Any`, because no type can say that only its changes are awaited.
if TYPE_CHECKING:
    from typing_extensions import TypeAliasType

    Shared = TypeAliasType("Shared", Any, type_params=(_T,))
else:
    Shared = _T | Any  # `Any` itself takes no subscript


def is_shutdown(error: BaseException) -> bool:
    """Return whether an exception tells the caller to stop, rather than reporting that its work has failed."""
    if isinstance(error, asyncio.CancelledError) and (task := owner()) is not None:
        return bool(task.cancelling())  # if false, the error came from another task that this task awaited
    return thread_primitives.is_shutdown(error)


def is_failure(error: BaseException) -> bool:
    """Return whether an exception reports that a piece of work has failed, and leaves the task free to go on."""
    return isinstance(error, (Exception, asyncio.CancelledError)) and not is_shutdown(error)


def cancel(task: object) -> None:
    """Cancel a task that `owner` has returned."""
    cast("asyncio.Task[object]", task).cancel()


def adapt_core(core: _coterie.ClientCore | StoppableCore, timeout: float) -> Core:
    """Return a core whose requests return awaitables."""
    # The core of a simulated client has the methods of the compiled one.
    if isinstance(core, _coterie.ClientCore) or simulated.current.process is not None:
        return ClientCore(cast("_coterie.ClientCore", core), timeout)
    return BackendCore(core, timeout)


async def run_blocking(function: Callable[[], None]) -> None:
    """Call a function that blocks, in a thread."""
    await in_thread(function)


def has_loop_ended(core: Core) -> bool:
    """Return whether a core is bound to an event loop that has ended."""
    return core.loop is not None and core.loop.is_closed()


def at_loop_end(method: weakref.WeakMethod[Callable[[], Awaitable[None]]]) -> object:
    """Arrange for `method` to be awaited when the running event loop shuts down.

    The caller must keep the returned object alive until then. The result is None if no loop is running.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return None
    process = os.getpid()

    # The hook is a generator, not a task, because `asyncio.run` closes generators only after all tasks have ended.
    # Those tasks may use the client until then.
    async def hook() -> AsyncIterator[None]:
        try:
            yield
        finally:
            if process == os.getpid() and (call := method()) is not None:
                await call()

    with contextlib.suppress(StopIteration):
        anext(generator := hook()).__await__().send(None)
    return generator


def first_revision(_core: Core, start: int | None, _timeout: float) -> int | None:
    """Return `start`. This function cannot wait, so a watch without a start gets one when ``async with`` is entered."""
    return start


class Scopes:
    """The tasks inside an ``async with`` of a lock. They are canceled when the lock is lost."""

    def __init__(self) -> None:
        # Each task's scopes, innermost last. A task has several if it holds several permits of a semaphore.
        self._by_task: dict[object, list[_Scope]] = {}

    def enter(self, hold: Hold) -> None:
        """Record that the running task enters the body."""
        self._by_task.setdefault(owner(), []).append(_Scope(hold))

    def leave(self, kind: type[BaseException] | None) -> bool:
        """Record that the body has ended, and return whether the loss of the lock has canceled it."""
        scopes = self._by_task.get(owner())
        if not scopes:
            return False
        scope = scopes.pop()
        if not scopes:
            del self._by_task[owner()]
        return scope.close(kind)


class _Scope:
    """Cancels a task when a lock is lost."""

    def __init__(self, hold: Hold) -> None:
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError(
                "a lock's scope must be entered in an asyncio task, which is canceled if the lock is lost"
            )
        self._task = task
        self._cancelled = False
        self._cancelling = task.cancelling()
        self._is_open = True
        self._lost = hold.lost()
        self._lost.add_done_callback(self._lose)

    def _lose(self, lost: asyncio.Future[bool]) -> None:
        if self._is_open and not lost.cancelled() and lost.exception() is None:
            self._cancelled = True
            self._task.cancel()

    def close(self, kind: type[BaseException] | None) -> bool:
        """Stop watching the lock, and return whether the lock's loss is the only reason why the task was canceled."""
        # Removing the callback would not be enough, because the loop may have scheduled it already.
        self._is_open = False
        self._lost.cancel()
        if not self._cancelled:
            return False
        # If the cancellation count is still higher than on entry, another caller has canceled the task too.
        ours = self._task.uncancel() <= self._cancelling
        return ours and (kind is None or issubclass(kind, asyncio.CancelledError))


class Condition:
    """Tells waiting tasks that something has changed, like a `threading.Condition`. It needs no lock."""

    def __init__(self) -> None:
        self._waiting: OrderedDict[asyncio.Future[None], None] = OrderedDict()

    def __enter__(self) -> None:
        """Do nothing: no other task runs until the next ``await``."""

    def __exit__(self, *_: object) -> None:
        """Do nothing."""

    def notify(self) -> None:
        """Wake the task that has waited longest."""
        while self._waiting:
            # Skip canceled tasks, whose futures stay in `_waiting` until the tasks run again.
            if not (future := self._waiting.popitem(last=False)[0]).done():
                return future.set_result(None)
        return None

    def notify_all(self) -> None:
        """Wake all waiting tasks."""
        while self._waiting:
            self.notify()

    async def wait(self, timeout: float | None = None) -> None:
        """Wait for a notification, for at most `timeout` seconds."""
        loop = asyncio.get_running_loop()
        future = loop.create_future()
        self._waiting[future] = None
        # Before Python 3.11.3, `asyncio.timeout` raises `CancelledError` in a task that was once canceled.
        timer = None if timeout is None else loop.call_later(timeout, _wake, future)
        try:
            await future
        finally:
            self._waiting.pop(future, None)
            if timer is not None:
                timer.cancel()

    async def wait_for(self, holds: Callable[[], bool], timeout: float | None = None) -> bool:
        """Wait until `holds` returns true, for at most `timeout` seconds, and return what it returned last."""
        clock = asyncio.get_running_loop().time
        end = None if timeout is None else clock() + timeout
        while not holds():
            await self.wait(None if end is None else end - clock())
            if end is not None and clock() >= end:
                return holds()
        return True


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class Reply(Generic[_T]):
    """A value that another task delivers once."""

    def __init__(self) -> None:
        self._future: asyncio.Future[_T] = asyncio.get_running_loop().create_future()

    def give(self, value: _T) -> None:
        """Give the value to the task that waits for it."""
        # The future is already done if the caller has timed out, was canceled, or already has the value.
        if not self._future.done():
            self._future.set_result(value)

    async def take(self, timeout: float) -> _T:
        """Wait for the value, and return it; raise `TimeoutError` after `timeout` seconds."""
        # A timer is cheaper than `asyncio.timeout`, which matters because there are thousands of replies.
        timer = self._future.get_loop().call_later(timeout, self._give_up)
        try:
            return await self._future
        finally:
            timer.cancel()

    def _give_up(self) -> None:
        if not self._future.done():
            self._future.set_exception(TimeoutError())


# Keeps the tasks alive, because event loops hold only weak references to them.
_spawned: set[asyncio.Task[None]] = set()


def spawn(
    function: Callable[[*_Ts], Awaitable[None]], *arguments: *_Ts, end: Callable[[], None] | None = None
) -> None:
    """Run a function in a background task. Call `end` once the task has finished or was canceled with the loop.

    Coterie's errors in the task are dropped, because the client may be closed at any time.
    """

    async def run() -> None:
        with contextlib.suppress(CoterieError):
            await function(*arguments)

    task = asyncio.get_running_loop().create_task(run())
    _spawned.add(task)
    task.add_done_callback(_spawned.discard)
    if end is not None:
        # Use a callback, because a `finally` in `run` would be skipped if the task is canceled before it starts.
        task.add_done_callback(lambda _: end())


def spawn_daemon(function: Callable[[], Awaitable[None]], name: str, on_end: Callable[[], None]) -> None:
    """Run a user's function in a task, and then call `on_end`, even if the task is canceled before it begins."""

    async def run() -> None:
        await function()

    task = asyncio.get_running_loop().create_task(run(), name=name)
    _spawned.add(task)
    task.add_done_callback(_spawned.discard)
    task.add_done_callback(lambda _: on_end())


def try_spawn(
    function: Callable[[*_Ts], Awaitable[None]], *arguments: *_Ts, end: Callable[[], None] | None = None
) -> bool:
    """Call `spawn`, and return True; return False if no event loop runs any more."""
    with contextlib.suppress(RuntimeError):
        spawn(function, *arguments, end=end)
        return True
    return False


def run_later(
    delay: float, function: Callable[[], Awaitable[None]], _is_progressing: Callable[[], bool]
) -> Callable[[], None]:
    """Run a function in a task after `delay` seconds, or earlier if the event loop ends.

    Return a callable that cuts the delay short.
    """
    reply = Reply[None]()

    async def run() -> None:
        with contextlib.suppress(TimeoutError, asyncio.CancelledError):
            await reply.take(delay)
        try:
            await function()
        except asyncio.CancelledError:  # the loop is shutting down, and waits for this task
            await function()

    spawn(run)
    return lambda: reply.give(None)
