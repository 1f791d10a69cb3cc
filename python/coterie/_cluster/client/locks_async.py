"""Cluster-wide locks."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from types import TracebackType
from typing import TYPE_CHECKING, NoReturn, Self, TypeVar, cast

from coterie._base.exports import public
from coterie._base.templates import alters_data
from coterie._cluster.client.arguments import checked_name, refused, wait_timeout, whole_number
from coterie._cluster.client.asyncio_cores import Core, Hold
from coterie._cluster.client.asyncio_primitives import OPERATORS_WAIT, Scopes, owner
from coterie._cluster.client.bases import BaseLock, BaseLost, Reentrance
from coterie._cluster.client.deadlocks import HeldLocks
from coterie._cluster.client.holders import Labels
from coterie._cluster.client.holds import checked_ttl, lock_timeout, lost_error, shown, timeout_error
from coterie._cluster.client.kept import keep_alive, let_go
from coterie._cluster.client.values import Key
from coterie.exceptions import CoterieError, RequestError, _LockUnansweredError

_Function = TypeVar("_Function", bound=Callable[..., Awaitable[object]])


@public("coterie.aio")
class Lost(BaseLost[Hold]):
    """An event that is set when a lock is lost, with the reading methods of an `asyncio.Event`.

    The event is set when the lock's time to live passes without a confirmed renewal, or when a member reports that the
    lock is gone. That is normally before another client can get the lock. See "Losing a lock" in :doc:`/coordination`.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client, client.lock("door") as lock:
    ...         print(lock.lost.is_set(), await lock.lost.wait(0.01))
    >>> asyncio.run(main())
    False False
    """

    async def wait(self, timeout: float | timedelta | None = None) -> bool:
        """Wait until the lock is lost, for at most `timeout` seconds, and return whether it is lost."""
        return await self._hold.wait_lost(wait_timeout(timeout))


class _Lock(BaseLock[Core, Hold]):
    """The methods that `Lock` and `RLock` have in common."""

    _owner = staticmethod(owner)
    # `_lock_kind` is the kind of lock to request. `_value` is stored in the lock's key unless the client uses `Labels`.
    _lock_kind = "lock"
    _value = b""
    # The acquisition counts of an `RLock`; None if the lock is not reentrant.
    _state: Reentrance[Lock] | None = None
    # Of the latest `acquire` that no member has answered: see `_LockUnansweredError`.
    _was_unavailable = False
    _keeps_client = True
    # A lock is callable as a decorator, and Django would call it before it looks up `token`.
    do_not_call_in_templates = True

    def __init__(
        self,
        core: Core,
        name: Key,
        ttl: float | timedelta,
        timeout: float | timedelta | None,
        request_seconds: float,
        labels: Labels | None = None,
        held_locks: HeldLocks | None = None,
    ) -> None:
        super().__init__(core, name, ttl, request_seconds)
        # `_block_timeout` is how many seconds `async with` waits for the lock. `_timeout` limits each request.
        self._block_timeout = lock_timeout(timeout, blocking=True)
        self._labels = labels
        # Semaphores and the locks of recipes have none, and so never warn.
        self._held_locks = held_locks
        self._scopes = Scopes()

    @property
    def lost(self) -> Lost:
        """An event that is set when the lock is lost."""
        return Lost(self._acquired())

    @alters_data
    async def acquire(self, blocking: bool = True, timeout: float | timedelta | None = None) -> bool:
        """Acquire the lock, and return whether it was acquired.

        Parameters
        ----------
        blocking
            Whether to wait while the lock is held elsewhere.
        timeout
            Seconds to wait; None, or -1 as in the module `threading`: no limit.
            A canceled task gives up its place in the queue. A free lock is acquired even if reaching the
            members takes longer, by up to five seconds. That extra wait ends sooner if the member has been silent for
            one second, or if connecting has taken two.

        Raises
        ------
        UnavailableError
            If `blocking` is false and no quorum answered.
        """
        wait = lock_timeout(timeout, blocking=blocking)
        if wait is None and self._held_locks is not None:
            self._held_locks.warn_if_held(self._name, self._lock_kind, owner())
        value = self._value if self._labels is None else self._labels.new()
        hold = silence = None
        try:
            hold = await self._core.acquire(
                self._name, value, self._ttl, wait, self._timeout, lock_kind=self._lock_kind
            )
        except _LockUnansweredError as error:
            silence = str(error)
            self._was_unavailable = error.was_unavailable
        if hold is None:
            self._holds.was_refused = True
            self._holds.silence = silence
            return False
        self._holds.add(caller := owner(), hold)
        if self._keeps_client:
            keep_alive(hold, self._core, self)
        if self._held_locks is not None:
            self._held_locks.add(self._name, self._lock_kind, caller, hold)
        return True

    @alters_data
    async def release(self) -> None:
        """Release the lock, so that the next client in the queue gets it.

        Raises
        ------
        RuntimeError
            If this object does not hold the lock.
        LockLostError
            If the lock was lost before this call.
        UnknownOutcomeError, UnavailableError
            If no quorum answered in time. The client keeps trying to release the lock in the background.
        """
        if (hold := self._holds.take(owner())) is None:
            raise RuntimeError("release unlocked lock")
        let_go(hold)
        if self._held_locks is not None:
            self._held_locks.remove(self._name, self._lock_kind, hold)
        if await hold.release(self._timeout) is False:
            raise lost_error(self._name, hold.token)

    async def __aenter__(self) -> Self:
        if self._block_timeout is None:
            await self.acquire()
        elif not await self.acquire(timeout=self._block_timeout):
            raise timeout_error(self._name, self._block_timeout, why_unanswered(self))
        # If an `RLock` is entered several times, losing the lock cancels only the outermost block.
        if self._state is None or self._state.counts.get(owner()) == 1:
            self._scopes.enter(self._acquired())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._state is not None and self._state.counts.get(owner()) != 1:  # an inner block of an `RLock`
            await self.release()
            return
        # Save the token now. After the release, `self.token` may belong to another caller that shares this object.
        token = self.token
        was_cancelled = self._scopes.leave(kind)
        try:
            await self.release()
        except CoterieError as problem:
            # If the block raised an exception, propagate that one instead of the release error. But raise the
            # release error if the block was canceled because the lock was lost.
            if error is None or was_cancelled:
                raise
            error.add_note(f"releasing the lock failed, too: {problem}")
        if was_cancelled:
            raise lost_error(self._name, token)

    def __call__(self, function: _Function) -> _Function:
        """Decorate a function, so that each call holds this lock, as `async with` does.

        Raises
        ------
        ConfigError
            If the function is a generator. Also if it is a coroutine function and the client is synchronous, or the
            reverse.

        Examples
        --------
        >>> import asyncio
        >>> import coterie.aio
        >>> async def main():
        ...     async with coterie.aio.connect("memory:") as client:
        ...
        ...         @client.lock("printer", timeout=5)
        ...         async def report():
        ...             return await client.lock("printer").acquire(blocking=False)
        ...
        ...         print(await report())
        >>> asyncio.run(main())
        False
        """
        return decorated(function, self)


def decorated(function: _Function, manager: AbstractAsyncContextManager[object, None]) -> _Function:
    """Return a function that enters a lock or a rate limit for each call."""
    _check_decorated(function)

    @functools.wraps(function)
    async def call(*args: object, **named: object) -> object:
        async with manager:
            return await function(*args, **named)

    return cast("_Function", call)


def _check_decorated(function: object) -> None:
    """Refuse a function whose body would run after the lock is released, or that does not match the client."""
    if not callable(function):
        raise refused("function", function, "a function")
    # `inspect` does not look into a static method, or into the `__call__` of an object.
    bodies = getattr(function, "__func__", function), type(function).__call__
    if any(inspect.isgeneratorfunction(body) or inspect.isasyncgenfunction(body) for body in bodies):
        raise refused(
            "function", function, "a function without `yield`; inside a generator, write `async with` instead"
        )
    # `OPERATORS_WAIT` is true only for the blocking client.
    if any(map(inspect.iscoroutinefunction, bodies)) is OPERATORS_WAIT:
        plain = "a plain function; for a coroutine function, use an asyncio client"
        coroutine = "a coroutine function; for a plain function, use a synchronous client"
        raise refused("function", function, plain if OPERATORS_WAIT else coroutine)


def hold_of(lock: _Lock) -> Hold:
    """Return a lock's latest acquisition."""
    return lock._acquired()  # noqa: SLF001 - a method would be public


def why_unanswered(lock: _Lock) -> str | None:
    """Return why no server answered a lock's latest unsuccessful `acquire`; None if one said that the lock is held."""
    return lock._holds.silence or lock._core.trouble()  # noqa: SLF001 - a method would be public


def was_unavailable(lock: _Lock) -> bool:
    """Return whether the client had found the cluster unavailable when an unsuccessful `acquire` reached its timeout."""
    if lock._holds.silence is None:  # noqa: SLF001 - a method would be public
        return why_unanswered(lock) is not None
    return lock._was_unavailable  # noqa: SLF001 - as above


@public("coterie.aio")
class Lock(_Lock):
    """A cluster-wide lock with the methods of an `asyncio.Lock`. Clients get it in the order of requests.

    The lock belongs to the task that acquired it, but another task may release it through the same
    object. A Rust thread renews the lease, even while Python code holds the GIL for long. When the process
    dies, the lock is free within milliseconds if the cluster sees the connection close, and otherwise after
    `ttl`. Tasks may share the object; each sees the `token` and `lost` of its own acquisition. As a decorator, a lock
    is held during each call of the function.

    If the lock is lost, the body of its ``async with`` is canceled, and `LockLostError` is raised.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         lock = client.lock("printer")
    ...         async with lock:
    ...             print(await client.lock("printer").acquire(blocking=False))
    ...         print(await client.lock("printer").acquire(blocking=False))
    >>> asyncio.run(main())
    False
    True
    """

    def locked(self) -> bool:
        """Return whether this object holds the lock, as far as this process knows.

        This says nothing about other holders. `Client.locks` lists them.
        """
        return self._holds.is_held()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({shown(self._name)}, {self._holds})"


@public("coterie.aio")
class Semaphore(Lock):
    """A cluster-wide semaphore: up to `permits` holders at a time, in the order of their requests.

    It has the methods of a `Lock`, and each holder has a lease and a token of its own. One object can take several
    permits; each `release` gives back one.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         async with client.semaphore("uploads", 2), client.semaphore("uploads", 2):
    ...             print(await client.semaphore("uploads", 2).acquire(blocking=False))
    ...         print(await client.semaphore("uploads", 2).acquire(blocking=False))
    >>> asyncio.run(main())
    False
    True
    """

    _lock_kind = "permit"

    def __init__(
        self,
        core: Core,
        name: Key,
        permits: int,
        ttl: float | timedelta,
        timeout: float | timedelta | None,
        request_seconds: float,
    ) -> None:
        super().__init__(core, name, ttl, timeout, request_seconds)
        self._permits = whole_number("permits", permits, least=1)
        # The members check that all holders use the same number of permits.
        self._value = str(self._permits).encode()

    @property
    def permits(self) -> int:
        """The maximum number of holders at a time."""
        return self._permits

    @alters_data
    async def acquire(self, blocking: bool = True, timeout: float | timedelta | None = None) -> bool:
        """Take a permit, and return whether it was taken. The parameters are those of `Lock.acquire`.

        Raises
        ------
        RequestError
            If the semaphore is in use with a different number of permits.
        """
        try:
            return await super().acquire(blocking, timeout)
        except RequestError as error:
            error.args = (f"{shown(self._name)} with {self._permits} permits was refused: {error}",)
            raise


class ReadLock(Lock):
    """The lock of an `RWLock`'s readers."""

    _lock_kind = "reader"


class WriteLock(Lock):
    """The lock of an `RWLock`'s writers."""

    _lock_kind = "writer"


@public("coterie.aio")
class RWLock:
    """A cluster-wide read-write lock: either any number of readers hold it together, or one writer.

    Requests are served in order, so a reader that arrives after a waiting writer waits for that writer.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         table = client.rwlock("table")
    ...         async with table.reading(), table.reading():
    ...             print(await table.writing().acquire(blocking=False))
    ...         async with table.writing():
    ...             print(await table.reading().acquire(blocking=False))
    >>> asyncio.run(main())
    False
    False
    """

    def __init__(
        self,
        core: Core,
        name: Key,
        ttl: float | timedelta,
        timeout: float | timedelta | None,
        request_seconds: float,
        labels: Labels | None = None,
        held_locks: HeldLocks | None = None,
    ) -> None:
        name = checked_name(name)
        self._arguments = core, name, checked_ttl(ttl), timeout, request_seconds, labels, held_locks

    @property
    def name(self) -> Key:
        """The name of the lock."""
        return self._arguments[1]

    def reading(self) -> Lock:
        """Return the read lock, which waits only for writers."""
        return ReadLock(*self._arguments)

    def writing(self) -> Lock:
        """Return the write lock, which waits for readers and for other writers."""
        return WriteLock(*self._arguments)

    if not TYPE_CHECKING:  # hidden, so that type checkers report this misuse before the program runs

        async def __aenter__(self) -> NoReturn:
            raise TypeError(f"{self!r} is held for reading or for writing: add .reading() or .writing()")

        async def __aexit__(self, *_: object) -> None:
            """Do nothing. This method exists because Python would not call `__aenter__` without it."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}({shown(self.name)})"


class RecipeLock(Lock):
    """A lock with the extra method that recipes need."""

    # It ends with its recipe, which the program may drop.
    _keeps_client = False

    async def release_within(self, timeout: float) -> None:
        """Release the lock, and limit this and later requests to `timeout` seconds."""
        self._timeout = timeout
        await self.release()


@public("coterie.aio")
class RLock(_Lock):
    """A cluster-wide lock that its owning task may acquire again, with the methods of `asyncio.Lock`.

    All objects that one client returns for the same name share one lock.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         async with client.rlock("printer") as outer, client.rlock("printer") as inner:
    ...             print(outer.token == inner.token, await client.lock("printer").acquire(blocking=False))
    >>> asyncio.run(main())
    True False
    """

    _state: Reentrance[Lock]

    def __init__(self, state: Reentrance[Lock], timeout: float | timedelta | None) -> None:
        # Share the underlying lock's settings, acquisitions and scopes. Only `_block_timeout` is per object.
        vars(self).update(vars(state.lock))
        self._state = state
        self._block_timeout = lock_timeout(timeout, blocking=True)

    @alters_data
    async def acquire(self, blocking: bool = True, timeout: float | timedelta | None = None) -> bool:
        """Acquire the lock, or acquire it once more if this task owns it; return whether that succeeded.

        The parameters are those of `Lock.acquire`.

        Raises
        ------
        LockLostError
            If this task owns the lock and has lost it.
        """
        if owner() in self._state.counts:
            # Do not re-enter a lost lock. That would report success although another client may hold the lock.
            if self.lost.is_set():
                raise lost_error(self._name, self.token)
        elif not await super().acquire(blocking, timeout):
            return False
        self._state.count(owner(), 1)
        return True

    @alters_data
    async def release(self) -> None:
        """Undo one acquisition; the last one releases the lock to the next client. See `Lock.release`."""
        if owner() not in self._state.counts:
            raise RuntimeError("cannot release un-acquired lock")
        if not self._state.count(owner(), -1):
            await super().release()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({shown(self.name)}, count={sum(self._state.counts.values())})"
