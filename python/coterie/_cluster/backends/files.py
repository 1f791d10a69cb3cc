"""Locks and elections between processes of one machine, by a locked file for each name.

The operating system unlocks the file when its holder ends. The file begins with a futex word, on which waiting
processes sleep, and a byte that they set. After these come the latest token and the value that a leader publishes.

A released lock's file is deleted, so tokens come from the directory's counter. A file is deleted only while it is
locked, and whoever locks one checks that its path still leads to it. A lock that is in demand keeps its file a little
longer, because creating one takes most of an acquisition's time.

A process that may not write the counter counts in the lock's own file. Its token has no plus sign, and the file stays.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import sys
import threading
import time
from hashlib import sha256
from math import inf
from pathlib import Path
from urllib.parse import urlsplit

from coterie._base.address import safe_repr
from coterie._base.durable import make_directories
from coterie._base.file_locks import check_locks_are_shared
from coterie._base.system import at_fork, files, lock_files, memory_files
from coterie._base.system.clocks import now
from coterie._cluster.backends.core import Backend, should_stop, value_bytes
from coterie._cluster.backends.file_tokens import TokenCounter, clock_token
from coterie._cluster.client.keys import encoded
from coterie._cluster.client.values import Key, RawEntry, Value
from coterie.exceptions import ConfigError, StoppedError, StorageError, UnavailableError

# Seconds between a waiter's attempts to lock the file. The waiter wakes at once if the holder releases the
# lock, but not if the holder dies.
_NAP = 0.02
# Seconds before a caller retries, if a leader lookup or a deletion has locked the file for a moment.
_PROBE = 0.0005
# The byte offsets of the waiters' mark and of the token in the file.
_MARK = 4
_HEAD = 8
# Seconds between checks that the lock file still exists, while a caller waits for the lock to be lost.
_POLL_INTERVAL = 0.5
# File systems allow names of 255 bytes. This limit leaves room for the file extension.
_NAME_MAX = 200
# How many seconds an open file in shared memory is reused for further acquisitions. Reuse saves time, because
# opening the file is most of an acquisition's cost. The period is short, so a process that locks in a loop
# must often reopen the file, which gives waiters a chance to get the lock.
_REUSE_FOR = 0.005
# A lock is in demand if a process asks for it again within this many seconds of its release.
_DEMAND_WITHIN = 0.005
# The maximum number of unlocked files that a process keeps open, or has yet to delete.
_IDLE_MAX = 16


class _File:
    """The open file of a lock."""

    def __init__(self, path: str, reuse_for: float) -> None:
        self.path = path
        self.key = os.fsencode(path)
        self.reusable_until = now() + reuse_for
        self._is_durable = not reuse_for  # only files in memory are reused
        self.process = os.getpid()
        self.is_in_demand = now() - _RELEASED.get(path, (-inf,))[0] < _DEMAND_WITHIN
        #: Whether the file holds the only record of its tokens, and so must stay.
        self.is_permanent = False
        self._bell: lock_files.Bell | None = None
        try:
            self.descriptor = files.open_file(path, os.O_RDWR | os.O_CREAT)
        except (FileNotFoundError, NotADirectoryError):
            make_directories(Path(path).parent)
            self.descriptor = files.open_file(path, os.O_RDWR | os.O_CREAT)
        try:
            # The inode identifies this file, because no other file gets it while the descriptor is open.
            status = os.fstat(self.descriptor)
            self._inode, self._device = status.st_ino, status.st_dev
        except BaseException:
            os.close(self.descriptor)
            raise
        _OPEN.add(self)

    def bell(self) -> lock_files.Bell:
        """Return the file's futex. It is mapped at its first use, which most locks never need."""
        if self._bell is None:
            self._bell = lock_files.open_bell(Path(self.path), self.descriptor)
        return self._bell

    def listen(self) -> int:
        """Tell the holder that somebody waits, and return how often the bell has rung."""
        self.is_in_demand = True
        # This also extends a new file, so that it can be mapped. `ftruncate` could cut off the holder's token.
        files.write_at(self.descriptor, b"\1\0\0\0", _MARK)
        return self.bell().count()

    def nap(self, rung: int, seconds: float) -> None:
        """Wait for at most `seconds` until the bell (the file's futex) has rung more than `rung` times."""
        monkey = sys.modules.get("gevent.monkey")
        if monkey is not None and monkey.is_module_patched("time"):
            # Waiting on the futex would block all greenlets, including the one that holds the lock.
            time.sleep(seconds)
        else:
            self.bell().wait(rung, seconds)

    def is_only_probed(self) -> bool:
        """Return whether nobody holds the lock. If so, a failed attempt only collided with a shared lock."""
        if is_free := files.try_lock(self.descriptor, shared=True):
            files.unlock(self.descriptor)
        return is_free

    def size(self) -> int | None:
        """Return the file's size; None if the path no longer leads to this file."""
        try:
            status = os.stat(self.key)  # noqa: PTH116 - `Path.stat` is slower
        except OSError:
            return None
        return status.st_size if status.st_ino == self._inode and status.st_dev == self._device else None

    def stamp(self, value: bytes, size: int, timeout: float | None = None) -> int:
        """Write the next token and the holder's value to the locked file, and return the token.

        `size` is the file's current size. Without a `timeout` for the counter, the file counts on by itself.
        """
        last, _, self.is_permanent = _read(self.descriptor, size)
        token = last + 1
        if timeout is not None and not self.is_permanent:
            try:
                with TokenCounter(self.path, timeout, is_durable=self._is_durable) as counter:
                    token = counter.advance(token)
            except PermissionError:  # the directory or its counter belongs to another user
                self.is_permanent = True
        if self.is_permanent:
            token = max(token, clock_token())
        written = (b"%d %b" if self.is_permanent else b"+%d %b") % (token, value)
        # Write the token and the value in one call, and truncate afterwards, so that readers always see both.
        files.write_at(self.descriptor, written, _HEAD)
        if size > _HEAD + len(written):
            os.ftruncate(self.descriptor, _HEAD + len(written))
        if self.is_permanent:  # tokens must keep growing even after a power loss
            files.sync(self.descriptor)
        return token

    def release(self, *, is_current: bool) -> None:
        """Unlock the file, and delete it now or later. `is_current` says whether its path still leads to it."""
        stays = self.is_in_demand or self.is_permanent
        if is_current and not stays:
            with contextlib.suppress(OSError):  # Windows deletes no open file
                os.unlink(self.key)  # noqa: PTH108 - `Path` is slower
        # Closing alone would not unlock the file while a forked child process still has its copy open.
        files.unlock(self.descriptor)
        if self._bell is not None:
            self._bell.ring()
        elif stays or files.read_at(self.descriptor, 1, _MARK) == b"\1":
            self.bell().ring()
        if len(_RELEASED) > _IDLE_MAX or len(_IDLE) >= _IDLE_MAX:
            _tidy()
        released = now()
        _RELEASED[self.path] = released, stays and not self.is_permanent
        if not stays or released >= self.reusable_until or _IDLE.setdefault(self.path, self) is not self:
            self.close()

    def abandon(self) -> None:
        """Close a deleted file, and wake the next process that waits for it."""
        if self._bell is not None:
            self._bell.ring()
        self.close()

    def close(self) -> None:
        """Close the file. A forked child process closes its own copy."""
        _OPEN.discard(self)
        os.close(self.descriptor)


class _FileHold:
    """One acquisition of a lock, held by a locked open file. It never expires."""

    lease = 0

    def __init__(self, file: _File, token: int, client: object) -> None:
        self.key = file.key
        self.token = token
        self._file = file
        # This latch stays locked until the file lock is released. A `threading.Event` is slower: it would
        # account for a fifth of the time that acquiring the lock takes.
        self._latch = threading.Lock()
        self._latch.acquire()
        _HELD[self] = client

    def is_lost(self) -> bool:
        """Return whether the lock is lost. If its file was deleted, others may lock a new file."""
        return self not in _HELD or self._file.process != os.getpid() or self._file.size() is None

    def time_left(self) -> float:
        return inf

    def wait_lost(self, timeout: float | None) -> bool:
        end = inf if timeout is None else now() + timeout
        while not self.is_lost() and (left := end - now()) > 0:
            if self._latch.acquire(timeout=min(left, _POLL_INTERVAL)):
                self._latch.release()
        return self.is_lost()

    def release(self, _timeout: float) -> bool | None:
        was_held = not self.is_lost()
        # Check and remove in one step, so that only one thread continues if two release at once. A second
        # release could otherwise unlock the file after it has been reused for another acquisition.
        if _HELD.pop(self, None) is None:
            return None
        self._latch.release()
        self._file.release(is_current=was_held)
        return was_held


# All open files, whether they are locked, idle, or being waited for.
_OPEN: set[_File] = set()
# Maps each lock that this process holds to the client that acquired it.
_HELD: dict[_FileHold, object] = {}
# Open files that are not locked. A thread removes a file from this dict before using the file.
_IDLE: dict[str, _File] = {}
# When this process has released its latest locks, and whether it has yet to delete their files.
_RELEASED: dict[str, tuple[float, bool]] = {}


@atexit.register
def _tidy() -> None:
    """Close and delete the files of the locks that this process has released."""
    with contextlib.suppress(KeyError):
        while True:
            if (file := _IDLE.popitem()[1]).process == os.getpid():
                file.close()
    with contextlib.suppress(KeyError):
        while True:
            path, (_, is_left) = _RELEASED.popitem()
            if is_left:
                with contextlib.suppress(OSError):  # the next holder tries again
                    _delete_if_free(Path(path))


def _delete_if_free(path: Path) -> None:
    descriptor = files.open_file(path, os.O_RDONLY)
    try:
        # A shared lock does not pass for a holder. So it takes the counter's lock to exclude other deletions.
        with TokenCounter(str(path), _NAP) as counter:
            is_free = files.try_lock(descriptor, shared=True)
            if is_free and os.path.samestat(os.fstat(descriptor), path.stat()):
                token, _, is_permanent = _read(descriptor, _size(descriptor))
                if not is_permanent:
                    if token > counter.stored:
                        counter.advance(token)
                    path.unlink()
    finally:
        files.unlock_and_close(descriptor)


def _close_in_child() -> None:
    """Close the child's copies of the files, which would keep a lock after its holder has died."""
    for file in [*_OPEN]:
        # Close without unlocking. Parent and child share the lock, so unlocking would take it from the parent.
        file.close()
    _IDLE.clear()
    _HELD.clear()
    _RELEASED.clear()


at_fork(after_in_child=_close_in_child)


class FilesCore(Backend):
    """The core of a client whose locks are files in a directory."""

    def __init__(self, url: str, _timeout: float, _tls: None) -> None:
        parts = urlsplit(url)
        self.product = f"{parts.scheme}://"
        if parts.query or parts.fragment:
            raise ConfigError(f"{safe_repr(url)}: write ? as %3F and # as %23 in the name of a directory")
        if parts.scheme == "shm":
            if not memory_files.are_available():
                raise ConfigError(
                    f"{safe_repr(url)} works only on Linux; use file:// with the path of a directory"
                )
            if not parts.netloc or parts.path.strip("/"):
                raise ConfigError(f"{safe_repr(url)} must have the form shm://name")
            self._directory = str(memory_files.DIRECTORY / f"coterie-{parts.netloc}")
        elif (directory := lock_files.directory_of(url)) is not None:
            check_locks_are_shared(directory)
            self._directory = str(directory)
        else:
            raise ConfigError(
                f"{safe_repr(url)} must name a directory on this machine, such as file:///run/lock/app or file:///C:/locks"
            )
        # Files on disk are not kept open for reuse. It would save little, because syncing takes much longer
        # than opening. An open file would also keep its file system busy.
        self._reuse_for = _REUSE_FOR if parts.scheme == "shm" else 0.0

    def acquire(
        self,
        name: Key,
        value: Value,
        _ttl: float,
        wait: float | None,
        timeout: float,
        *,
        lock_kind: str = "lock",
        stop: threading.Event | None = None,
    ) -> _FileHold | None:
        path = _path(self._directory, encoded(name), self.elects(lock_kind))
        value = value_bytes(value)
        try:
            if (hold := self._lock_again(path, value)) is not None:
                return hold
            until = inf if wait is None else now() + wait
            return self._wait(path, value, until, stop, timeout)
        except UnavailableError:  # it is a subclass of `OSError`, but must not be wrapped
            raise
        except OSError as error:
            raise StorageError(f"{path}: {error.strerror}", path=path) from error

    def _lock_again(self, path: str, value: bytes) -> _FileHold | None:
        """Lock a file that is still open from the last acquisition; return None if that is not possible at once."""
        # Check the pid: a fork in C code skips `_close_in_child`, so parent and child could both get the lock.
        if self._closed or (file := _IDLE.pop(path, None)) is None or file.process != os.getpid():
            return None
        try:
            # Check the size, because the file's futex (`bell`) is mapped into memory. If somebody has
            # truncated the file, accessing the futex would crash the process, and its last token is gone.
            is_locked = now() < file.reusable_until and files.try_lock(file.descriptor)
            if is_locked and (size := file.size() or 0) > _HEAD:
                return _FileHold(file, file.stamp(value, size), self)
        except BaseException:
            file.close()
            raise
        file.close()
        return None

    def _wait(
        self, path: str, value: bytes, until: float, stop: threading.Event | None, timeout: float
    ) -> _FileHold | None:
        """Lock a file. Wait up to `timeout` extra seconds if only shared locks are in the way."""
        file = _File(path, self._reuse_for)
        is_probed = False
        rung = None
        try:
            while not self._closed:
                is_locked = files.try_lock(file.descriptor)
                # Check for deletion after trying the lock, because an earlier check could be out of date by then.
                if (size := file.size()) is None:  # the file was deleted, and other processes lock a new one
                    # Open the new file before closing the old one. Otherwise, if opening failed, the handler below
                    # would close the old file twice.
                    stale = file
                    file = _File(path, self._reuse_for)
                    stale.abandon()
                    rung = None
                    continue
                if is_locked:
                    return _FileHold(file, file.stamp(value, size, timeout), self)
                if not should_stop(until, stop):
                    if rung is not None:
                        file.nap(rung, min(_NAP, max(0.0, until - now())))
                    # Read the futex's counter before trying the lock, so that the next wait cannot miss a release.
                    rung = file.listen()
                    continue
                is_probed = not should_stop(inf, stop) and file.is_only_probed()
                if not is_probed or now() >= until + timeout:
                    break
                time.sleep(_PROBE)
        except BaseException:
            file.close()
            raise
        file.close()
        if self._closed:
            raise StoppedError("stopped: the client is closed")
        if is_probed:
            raise UnavailableError(
                f"{path} has no holder, but a process that reads it has not let go of the file for {timeout:g} "
                "seconds: it may be suspended"
            )
        return None

    def holder(self, name: Key, _timeout: float) -> RawEntry | None:
        """Return an election's leader as an entry with the file's path as its key; None without a leader."""
        path = _path(self._directory, encoded(name), True)
        with contextlib.suppress(FileNotFoundError), Path(path).open("rb") as file:
            # The shared lock is granted only if there is no leader.
            if not files.try_lock(file.fileno(), shared=True):
                token, value, _ = _read(file.fileno(), _size(file.fileno()))
                # If the file has no token yet, the first candidate has not finished its campaign.
                return (os.fsencode(path), value, token, token, 1, 0) if token else None
            files.unlock(file.fileno())
        return None

    def close(self) -> None:
        super().close()
        for hold, client in _HELD.copy().items():
            if client is self:
                hold.release(0.0)
        _tidy()


def _size(descriptor: int) -> int:
    return os.fstat(descriptor).st_size


def _read(descriptor: int, size: int) -> tuple[int, bytes, bool]:
    """Return the latest token, the value of its holder, and whether the file must stay."""
    if size <= _HEAD:
        return 0, b"", False
    token, _, value = files.read_at(descriptor, size, _HEAD).partition(b" ")
    # After a power loss, a file that was not synced may be filled with zeros.
    return int(token.strip(b"\0") or b"0"), value, token.isdigit()


@functools.lru_cache(maxsize=128)
def _path(directory: str, name: bytes, elects: bool) -> str:
    """Return the path of a lock's file. The file name is the quoted lock name, or a prefix and a hash if long."""
    quoted = lock_files.quote_name(name)
    ending = "election" if elects else "lock"
    if len(quoted) > _NAME_MAX:
        # The hyphen and the hash take 65 characters.
        quoted = f"{quoted[: _NAME_MAX - 65]}-{sha256(name).hexdigest()}"
    return f"{directory.rstrip(os.sep)}{os.sep}{quoted}.{ending}"
