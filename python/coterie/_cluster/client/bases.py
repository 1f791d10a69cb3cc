"""The parts of the client's classes that never wait, and so are the same for threads and for event loops."""

from __future__ import annotations

import contextlib
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable
from datetime import timedelta
from typing import Generic, SupportsIndex, TypeVar

from coterie._base.address import safe_repr
from coterie._cluster.client.arguments import applying, checked_name, request_timeout
from coterie._cluster.client.connections import Closable, Connection, Origin, origin_of
from coterie._cluster.client.cores import Capabilities, HoldState, WatchState
from coterie._cluster.client.deadlocks import HeldLocks
from coterie._cluster.client.holders import Labels
from coterie._cluster.client.holds import Holds, checked_ttl, shown
from coterie._cluster.client.values import Entry, Key, RawEvent
from coterie.exceptions import StoppedError

_Core = TypeVar("_Core")
_Closable = TypeVar("_Closable", bound=Closable)
_H = TypeVar("_H", bound=HoldState)
_L = TypeVar("_L")
_W = TypeVar("_W", bound=WatchState)


class Requester(Generic[_Core]):
    """Sends requests through a core, with a default timeout."""

    def __init__(self, core: _Core, timeout: float) -> None:
        self._core = core
        self._timeout = timeout

    def _wait(self, timeout: float | timedelta | None) -> float:
        """Return the seconds that a request may take, like `request_timeout`."""
        if timeout is None and not applying.name:  # the usual case, which saves a function call
            return self._timeout
        return request_timeout(timeout, self._timeout)


class Acquirer(Requester[_Core], Generic[_Core, _H]):
    """The settings and acquisitions of a lock or an election."""

    #: Returns the running thread or task.
    _owner: Callable[[], object]

    def __init__(self, core: _Core, name: Key, ttl: float | timedelta, request_seconds: float) -> None:
        self._core = core
        self._timeout = request_seconds
        self._name = checked_name(name)
        self._ttl = checked_ttl(ttl)
        self._holds: Holds[_H] = Holds()

    @property
    def name(self) -> Key:
        """The name of the lock or the election."""
        return self._name


class BaseLock(Acquirer[_Core, _H]):
    """The base class of all locks."""

    @property
    def token(self) -> int:
        """The fencing token of the latest acquisition: greater than the token of any earlier holder.

        The token is the `create_revision` of the lock's `key`. After an `acquire` that returned False it is
        0, which every `Fence` rejects.

        Raises
        ------
        RuntimeError
            If `acquire` was never called.
        """
        if self._holds.was_refused and self._holds.latest(self._owner()) is None:
            return 0
        return self._acquired().token

    @property
    def key(self) -> bytes:
        """The key in the store that represents this acquisition. It exists as long as the lock is held.

        A transaction that requires this key with `token` as its `create_revision` takes effect only under the
        lock.

        Examples
        --------
        >>> import coterie
        >>> with coterie.connect("memory:") as client, client.lock("door") as lock:
        ...     guarded = client.kv.transaction().require(lock.key, create_revision=lock.token)
        ...     print(guarded.put("open", "yes").commit().succeeded)
        True
        """
        return self._acquired().key

    def _acquired(self) -> _H:
        if (hold := self._holds.latest(self._owner())) is None:
            raise RuntimeError(f"{shown(self._name)} was not acquired by this object")
        return hold


class Reentrance(Generic[_L]):
    """The lock that a client's `RLock` objects of one name share, with the acquisition count of each owner.

    An owner that has lost the lock still counts as an owner until it releases the lock.
    """

    def __init__(self, lock: _L, held: set[Reentrance[_L]]) -> None:
        self.lock = lock
        self.counts: dict[object, int] = {}
        # The client's set of held locks. It keeps them alive even if nothing refers to their `RLock` objects.
        self._held = held

    def count(self, owner: object, change: int) -> int:
        """Add `change` to the acquisition count of `owner`, and return the new count."""
        if count := self.counts.pop(owner, 0) + change:
            self.counts[owner] = count
        self._held.discard(self)
        if self.counts:  # checked after `discard`, because another thread may have acquired the lock since
            self._held.add(self)
        return count


class ClientState(Requester[_Closable], Generic[_Closable, _L]):
    """A client's address and reentrant locks, and how the client is forked and pickled."""

    def __init__(self, url: str, core: _Closable, timeout: float, capabilities: Capabilities) -> None:
        super().__init__(core, timeout)
        self._url = url
        self._capabilities = capabilities
        # Store a label (time, pid and host) in a lock's value only on Coterie's own members. On other
        # backends, third-party software such as etcd's election API may read that value.
        self._labels = Labels() if capabilities.has_members else None
        # The references are weak, so that a program that uses many lock names does not keep state for each name.
        # `_reentered` keeps the held locks alive.
        self._reentrances = weakref.WeakValueDictionary[bytes, Reentrance[_L]]()
        self._reentrances_lock = threading.Lock()
        self._reentered: set[Reentrance[_L]] = set()
        # Clients with the same address share a store, except for ``memory:``. A member's address is only its name.
        store = url if isinstance(core, Connection) and url != "memory:" else object()
        self._held_locks = HeldLocks(store)
        self._loop_hook: object = None

    def _leave_parent(self) -> None:
        """Forget the parent's locks in a forked child, after an event loop has finished, or when reopening."""
        self._loop_hook = None
        self._reentrances_lock = threading.Lock()
        for reentrance in self._reentered:
            reentrance.counts.clear()
        self._reentered.clear()

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[object, ...]:
        if (origin := origin_of(self._core)) is not None:
            return Origin.client, (origin,)
        return super().__reduce_ex__(protocol)  # pickling the core raises the error

    def __repr__(self) -> str:
        return f"{type(self).__name__}({safe_repr(self._url)}{', closed' if self._core.is_closed() else ''})"


class BaseElection(Acquirer[_Core, _H]):
    """The base class of `Election`."""

    @property
    def term(self) -> int:
        """The term in which this object leads: a fencing token, greater than the term of any earlier leader.

        Raises
        ------
        RuntimeError
            If this object does not lead.
        """
        return self._leading().token

    def _leading(self) -> _H:
        if (hold := self._holds.of(self._owner())) is None:
            raise RuntimeError(f"this object does not lead {shown(self._name)}")
        return hold

    def __repr__(self) -> str:
        hold = self._holds.of(None)
        state = f"term={hold.token}" if hold is not None else "does not lead"
        return f"{type(self).__name__}({shown(self._name)}, {state})"


class BaseLost(Generic[_H]):
    """The base class of `Lost`."""

    def __init__(self, hold: _H) -> None:
        self._hold = hold

    def is_set(self) -> bool:
        """Whether the lock is lost."""
        return self._hold.is_lost()

    def __bool__(self) -> bool:
        # Without this method, `if lock.lost:` would always be true.
        raise TypeError("an event is neither true nor false; ask lost.is_set()")

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {'set' if self._hold.is_lost() else 'not set'}>"


class BaseLease(Requester[_Core], Generic[_Core, _H]):
    """The base class of `KeyLease`."""

    def __init__(self, core: _Core, name: str, hold: _H, timeout: float) -> None:
        super().__init__(core, timeout)
        self._name = name
        self._hold = hold
        # Maps each key to the revision at which this lease set it. If somebody else sets the key later, it no
        # longer belongs to the lease. The revision is None while a write by `put_unique` is unconfirmed.
        self._revisions: dict[Key, int | None] = {}
        self._process = os.getpid()

    def _check_process(self) -> None:
        if self._process != os.getpid():
            raise StoppedError(
                "this lease belongs to the process that this one was forked from; open another one"
            )

    def __repr__(self) -> str:
        state = "lost" if self._hold.is_lost() else f"{len(self._revisions)} keys"
        return f"<{type(self).__name__}: {state}>"


class BaseWatch(Generic[_W]):
    """The base class of `Watch`."""

    def __init__(self, core: _W, *, skips_recipes: bool = False) -> None:
        self._core = core
        self._skips_recipes = skips_recipes
        # The events that the reader has not seen. They stay after `close`, because they determine `next_revision`.
        self._ready: deque[RawEvent] = deque()
        self._is_closed = False
        self._closed_at: int | None = None

    @property
    def next_revision(self) -> int | None:
        """The revision from which a new watch would miss no event; None until a member has reported it.

        If only some events of a revision were read, the new watch repeats all events of that revision.
        """
        # The core's `next_revision` is already past the buffered events.
        with contextlib.suppress(IndexError):
            return Entry(*self._ready[0][1]).mod_revision
        return self._closed_at if self._is_closed else self._core.next_revision

    def close(self) -> None:
        """End the watch. A caller that waits for its events stops waiting. `next_revision` stays valid."""
        if not self._is_closed:
            # Closing the core drops its own buffer. In a forked child, the core has no position.
            with contextlib.suppress(StoppedError):
                self._closed_at = self._core.next_revision
            self._is_closed = True
        self._core.close()

    def __repr__(self) -> str:
        start = "now on" if self.next_revision is None else f"revision {self.next_revision} on"
        return f"<{type(self).__name__} from {start}>"
