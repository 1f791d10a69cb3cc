"""Warns a thread or a task that is about to wait without a limit for a lock that it holds itself."""

from __future__ import annotations

import threading
import weakref

from coterie._base import simulated
from coterie._base.system import at_fork
from coterie._base.warning import warn_caller
from coterie._cluster.client.cores import HoldState
from coterie._cluster.client.holders import LOCK_KINDS
from coterie._cluster.client.holds import shown
from coterie._cluster.client.values import Key

# The store, the name and the kind of a lock.
_LockId = tuple[object, Key, str]

# The client of this process that has last acquired each lock. The references are weak, so that a client is
# freed once it is closed.
_holders: dict[_LockId, weakref.ref[HeldLocks]] = {}
at_fork(after_in_child=_holders.clear)


class HeldLocks:
    """The locks that one client holds. They outlive their lock objects, as when a notebook's cell runs again."""

    def __init__(self, store: object) -> None:
        self._store = store
        self._reference = weakref.ref(self)
        # The thread is recorded, too, because a new thread may get the identifier of one that has ended.
        self._holds: dict[_LockId, tuple[object, threading.Thread, HoldState]] = {}

    def add(self, name: Key, lock_kind: str, owner: object, hold: HoldState) -> None:
        """Record an acquisition."""
        if simulated.current.process is None:  # a simulation reports its deadlocks itself
            lock = self._store, name, lock_kind
            self._holds[lock] = owner, threading.current_thread(), hold
            _holders[lock] = self._reference

    def remove(self, name: Key, lock_kind: str, hold: HoldState) -> None:
        """Forget an acquisition, before it is released."""
        lock = self._store, name, lock_kind
        entry = self._holds.get(lock)
        if entry is not None and entry[2] is hold:
            self._holds.pop(lock, None)
            _holders.pop(lock, None)

    def warn_if_held(self, name: Key, lock_kind: str, owner: object) -> None:
        """Warn if `owner` holds a lock that blocks this request, through any client of the same store."""
        if not _holders:
            return
        for blocker in LOCK_KINDS[lock_kind][1]:
            lock = self._store, name, blocker
            if lock in _holders and _is_held_by(lock, owner):
                warn_caller(
                    f"this call waits for the lock {shown(name)}, which the same thread or task already holds, so it "
                    "may wait forever: release the lock first, as a `with` block does, or close the client that holds "
                    "it; to nest acquisitions, use client.rlock()"
                )
                return


def _is_held_by(lock: _LockId, owner: object) -> bool:
    reference = _holders.get(lock)
    client = None if reference is None else reference()
    entry = None if client is None else client._holds.get(lock)  # noqa: SLF001 - a class of this module
    if entry is None:
        return False
    holder, thread, hold = entry
    return holder == owner and thread is threading.current_thread() and not hold.is_lost()
