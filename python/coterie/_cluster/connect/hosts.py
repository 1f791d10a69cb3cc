"""Of the processes that share a member's directory, one runs the member, and the others stand by."""

from __future__ import annotations

import abc
import atexit
import logging
import os
import threading
import time
from pathlib import Path
from typing import Any, Generic, Protocol, TypeVar

from coterie._base.file_locks import check_locks_are_shared
from coterie._base.system import at_fork, files, forks
from coterie._cluster.client.connections import opening
from coterie.exceptions import ConfigError, CoterieError

_log = logging.getLogger("coterie.node")

# Seconds between attempts to lock the directory. We poll, because a blocking `flock` would stall gevent.
_POLL_INTERVAL = 0.05
# The initial and the maximum delay, in seconds, before a failed member is restarted.
_RESTART_DELAY = 0.2
_RESTART_DELAY_MAX = 30.0

_hosts: set[Host[Any]] = set()


class _Closable(Protocol):
    def close(self) -> None: ...


_Member = TypeVar("_Member", bound=_Closable)


class Host(abc.ABC, Generic[_Member]):
    """Runs the member while this process has the lock of the data directory, and otherwise waits for that lock."""

    def __init__(self, name: str, directory: Path) -> None:
        check_locks_are_shared(directory)
        self._name = name
        self._directory = directory
        self._reset()

    def _reset(self) -> None:
        """Forget the lock, the member and the thread."""
        self._lock: int | None = None
        self._has_lock = False
        self._member: _Member | None = None
        self._thread: threading.Thread | None = None
        self._stopping = threading.Event()
        self._starting = threading.Lock()

    def leave_parent(self) -> None:
        """In a forked child, let go of the parent's lock and member without closing the member."""
        if self._lock is not None:
            os.close(self._lock)  # otherwise the lock would outlive the parent
        _inherited.append(self._member)
        self._reset()

    def start(self) -> None:
        """Run the member if no other process does, and stand by from now on."""
        _hosts.add(self)
        try:
            files.make_private_directory(self._directory)
            try:
                self._take_over()
            except ConfigError:
                # Retry once, because a killed process may release this lock a moment before it releases its port and
                # the member's own lock.
                time.sleep(_RESTART_DELAY)
                self._take_over()
        except BaseException:
            self.stop()
            raise
        self.stand_by()

    def resume(self) -> None:
        """Start again, if `stop` was called."""
        with opening[0]:
            if self._stopping.is_set():
                self._reset()
                self.start()

    def stand_by(self) -> None:
        """Start this process's standby thread, unless it is running or was stopped."""
        with self._starting:
            if self._thread is None and not self._stopping.is_set():
                self._thread = threading.Thread(target=self._supervise, name="coterie-standby", daemon=True)
                self._thread.start()

    def stop(self) -> None:
        """Close the member if it runs here, and let another process take over."""
        self._stopping.set()
        with self._starting:
            if self._thread is not None:
                self._thread.join()
            self._release()
        _hosts.discard(self)

    def at_exit(self) -> None:
        """Stop, because the program ends."""
        self.stop()

    def _supervise(self) -> None:
        pause = _POLL_INTERVAL
        delay = _RESTART_DELAY
        while not forks.wait(self._stopping, pause):
            pause = _POLL_INTERVAL
            try:
                self._check()
            except (CoterieError, OSError) as error:
                _log.error("the member %r does not run; next attempt in %g s: %s", self._name, delay, error)
                self._release()
                pause = delay
                delay = min(2 * delay, _RESTART_DELAY_MAX)

    def _check(self) -> None:
        """Take over if that is possible, or raise the error that has stopped this process's member."""
        if self._member is None:
            self._take_over()
        else:
            self._raise_if_failed(self._member)

    def _take_over(self) -> None:
        """Start the member, unless another process has the lock."""
        if self._lock is None:
            self._lock = files.open_directory_lock(self._directory)
        self._has_lock = self._has_lock or files.try_lock(self._lock)
        if not self._has_lock:
            return
        self._member = self._new_member()
        _log.info("process %d runs the member %r", os.getpid(), self._name)

    @abc.abstractmethod
    def _new_member(self) -> _Member:
        """Start the member. This process has the lock."""

    @abc.abstractmethod
    def _raise_if_failed(self, member: _Member) -> None:
        """Raise the error that has stopped the member, if there is one."""

    def _release(self) -> None:
        if self._member is not None:
            self._member.close()
        lock = self._lock
        self._lock = None
        self._has_lock = False
        self._member = None
        if lock is not None:
            files.unlock_and_close(lock)


@atexit.register
def _stop_all() -> None:
    for host in [*_hosts]:
        host.at_exit()


# The members of the parent process, which a forked child must neither use nor drop.
_inherited: list[object] = []


def _leave_parent() -> None:
    for host in _hosts:
        host.leave_parent()


at_fork(after_in_child=_leave_parent)
