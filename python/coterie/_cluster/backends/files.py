"""Locks and elections between processes of one machine, by a locked file for each name.

The operating system unlocks the file when its holder ends. The file begins with a futex word, on which
waiting processes sleep. After it come the latest token and the value that a leader publishes. The file stays
after the release of the lock, so that tokens keep growing.
"""

from __future__ import annotations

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

from coterie._base.durable import make_directories
from coterie._base.file_locks import warn_if_locks_are_not_shared
from coterie._base.system import at_fork, files, lock_files, memory_files
from coterie._base.system.clocks import now
from coterie._cluster.backends.core import Backend, should_stop, value_bytes
from coterie._cluster.client.keys import encoded
from coterie._cluster.client.values import Key, RawEntry, Value
from coterie.exceptions import ConfigError, StoppedError, StorageError, UnavailableError

# Seconds between a waiter's attempts to lock the file. The waiter wakes at once if the holder releases the
# lock, but not if the holder dies.
_NAP = 0.02
# Seconds before an election candidate retries, if a leader lookup has locked the file for a moment.
_PROBE = 0.0005
# The maximum number of leaderless elections that a client remembers.
_VACANT_MAX = 1024
# The byte offset of the token in the file.
_HEAD = 8
# Seconds between checks that the lock file still exists, while a caller waits for the lock to be lost.
_POLL_INTERVAL = 0.5
# File systems allow names of 255 bytes. This limit leaves room for the file extension.
_NAME_MAX = 200
# How many seconds an open file in shared memory is reused for further acquisitions. Reuse saves time, because
# opening the file is most of an acquisition's cost. The period is short, so a process that locks in a loop
# must often reopen the file, which gives waiters a chance to get the lock.
_REUSE_FOR = 0.005
# The maximum number of unlocked files that a process keeps open.
_IDLE_MAX = 16


class _File:
    """The open file of a lock."""

    def __init__(self, path: Path, reuse_for: float) -> None:
        self.path = path
        self.key = os.fsencode(path)
        self.reusable_until = now() + reuse_for
        self.process = os.getpid()
        self.descriptor = files.open_file(path, os.O_RDWR | os.O_CREAT)
        try:
            if _size(self.descriptor) < _HEAD:
                # Extend the file by writing a byte that is never read. `ftruncate` could cut off data that
                # another process has written since.
                files.write_at(self.descriptor, b"\0", _HEAD - 1)
            # The inode identifies this file, because no other file gets it while the descriptor is open.
            self._status = os.fstat(self.descriptor)
            self.bell = lock_files.open_bell(path, self.descriptor)
        except BaseException:
            os.close(self.descriptor)
            raise
        _OPEN.add(self)

    def nap(self, rung: int, seconds: float) -> None:
        """Wait for at most `seconds` until the bell (the file's futex) has rung more than `rung` times."""
        monkey = sys.modules.get("gevent.monkey")
        if monkey is not None and monkey.is_module_patched("time"):
            # Waiting on the futex would block all greenlets, including the one that holds the lock.
            time.sleep(seconds)
        else:
            self.bell.wait(rung, seconds)

    def lock(self) -> bool:
        """Lock the file, and return True; return False if another process has locked it."""
        return files.try_lock(self.descriptor)

    def is_only_probed(self) -> bool:
        """Return whether nobody holds the lock. If so, a failed `lock` call only collided with a leader query."""
        if is_free := files.try_lock(self.descriptor, shared=True):
            files.unlock(self.descriptor)
        return is_free

    def size(self) -> int | None:
        """Return the file's size; None if the path no longer leads to this file."""
        try:
            status = os.stat(self.key)  # noqa: PTH116 - `Path.stat` is slower
        except OSError:
            return None
        return status.st_size if os.path.samestat(status, self._status) else None

    def stamp(self, value: bytes, size: int) -> int:
        """Write the next token and the holder's value to the locked file, and return the token.

        `size` is the file's current size.
        """
        token = _read(self.descriptor, size)[0] + 1
        written = b"%d %b" % (token, value)
        # Write the token and the value in one call, and truncate afterwards, so that readers always see both.
        files.write_at(self.descriptor, written, _HEAD)
        if size > _HEAD + len(written):
            os.ftruncate(self.descriptor, _HEAD + len(written))
        # Tokens must keep growing even after a power loss.
        files.sync(self.descriptor)
        if token == 1:  # the file is new, so sync its directory entry too
            files.sync_directory(self.path.parent)
        return token

    def set_aside(self) -> None:
        """Keep the unlocked file for the next acquisition, or close it."""
        if len(_IDLE) >= _IDLE_MAX:
            _close_idle()
        if now() >= self.reusable_until or _IDLE.setdefault(self.path, self) is not self:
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
        # Closing alone would not unlock the file while a forked child process still has its copy open.
        files.unlock(self._file.descriptor)
        self._file.bell.ring()
        self._latch.release()
        self._file.set_aside()
        return was_held


# All open files, whether they are locked, idle, or being waited for.
_OPEN: set[_File] = set()
# Maps each lock that this process holds to the client that acquired it.
_HELD: dict[_FileHold, object] = {}
# Open files that are not locked. A thread removes a file from this dict before using the file.
_IDLE: dict[Path, _File] = {}


def _close_idle() -> None:
    with contextlib.suppress(KeyError):
        while True:
            if (file := _IDLE.popitem()[1]).process == os.getpid():
                file.close()


def _close_in_child() -> None:
    """Close the child's copies of the files, which would keep a lock after its holder has died."""
    for file in [*_OPEN]:
        # Close without unlocking. Parent and child share the lock, so unlocking would take it from the parent.
        file.close()
    _IDLE.clear()
    _HELD.clear()


at_fork(after_in_child=_close_in_child)


class FilesCore(Backend):
    """The core of a client whose locks are files in a directory."""

    def __init__(self, url: str, _timeout: float, _tls: None) -> None:
        parts = urlsplit(url)
        self.product = f"{parts.scheme}://"
        if parts.query or parts.fragment:
            raise ConfigError(f"{url!r}: write ? as %3F and # as %23 in the name of a directory")
        if parts.scheme == "shm":
            if not memory_files.are_available():
                raise ConfigError(f"{url!r} works only on Linux; use file:// with the path of a directory")
            if not parts.netloc or parts.path.strip("/"):
                raise ConfigError(f"{url!r} must have the form shm://name")
            self._directory = memory_files.DIRECTORY / f"coterie-{parts.netloc}"
        elif (directory := lock_files.directory_of(url)) is not None:
            warn_if_locks_are_not_shared(directory)
            self._directory = directory
        else:
            raise ConfigError(
                f"{url!r} must name a directory on this machine, such as file:///run/lock/app or file:///C:/locks"
            )
        # Files on disk are not kept open for reuse. It would save little, because syncing takes much longer
        # than opening. An open file would also keep its file system busy.
        self._reuse_for = _REUSE_FOR if parts.scheme == "shm" else 0.0
        # For each election that had no leader when it was last probed, the `_state` of its file at that time.
        self._vacant: dict[Path, tuple[int, ...]] = {}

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
        elects = self.elects(lock_kind)
        path = _path(self._directory, encoded(name), elects)
        value = value_bytes(value)
        try:
            if (hold := self._lock_again(path, value)) is not None:
                return hold
            until = inf if wait is None else now() + wait
            make_directories(self._directory)
            return self._wait(path, value, until, stop, timeout if elects else None)
        except UnavailableError:  # it is a subclass of `OSError`, but must not be wrapped
            raise
        except OSError as error:
            raise StorageError(f"{path}: {error.strerror}", path=str(path)) from error

    def _lock_again(self, path: Path, value: bytes) -> _FileHold | None:
        """Lock a file that is still open from the last acquisition; return None if that is not possible at once."""
        # Check the pid: a fork in C code skips `_close_in_child`, so parent and child could both get the lock.
        if self._closed or (file := _IDLE.pop(path, None)) is None or file.process != os.getpid():
            return None
        try:
            # Check the size, because the file's futex (`bell`) is mapped into memory. If somebody has
            # truncated the file, accessing the futex would crash the process.
            if now() < file.reusable_until and file.lock() and (size := file.size() or 0) >= _HEAD:
                return _FileHold(file, file.stamp(value, size), self)
        except BaseException:
            file.close()
            raise
        file.close()
        return None

    def _wait(
        self, path: Path, value: bytes, until: float, stop: threading.Event | None, probes: float | None
    ) -> _FileHold | None:
        """Lock a file. A candidate waits up to `probes` extra seconds if only leader queries are blocking it."""
        file = _File(path, self._reuse_for)
        is_probed = False
        try:
            while not self._closed:
                # Read the futex's counter before trying the lock, so that the wait below cannot miss a release.
                rung = file.bell.count()
                is_locked = file.lock()
                # Check for deletion after trying the lock, because an earlier check could be out of date by then.
                if (size := file.size()) is None:  # the file was deleted, and other processes lock a new one
                    # Open the new file before closing the old one. Otherwise, if opening failed, the handler below
                    # would close the old file twice.
                    stale = file
                    file = _File(path, self._reuse_for)
                    stale.close()
                    continue
                if is_locked:
                    return _FileHold(file, file.stamp(value, size), self)
                if not should_stop(until, stop):
                    file.nap(rung, min(_NAP, max(0.0, until - now())))
                    continue
                is_probed = probes is not None and not should_stop(inf, stop) and file.is_only_probed()
                if not is_probed or now() >= until + (probes or 0):
                    break
                file.nap(rung, _PROBE)
        except BaseException:
            file.close()
            raise
        file.close()
        if self._closed:
            raise StoppedError("stopped: the client is closed")
        if is_probed:
            raise UnavailableError(
                f"{path} has no leader, but a process that asks for the leader has not let go of the file for {probes:g} "
                "seconds: it may be suspended"
            )
        return None

    def holder(self, name: Key, _timeout: float) -> RawEntry | None:
        """Return an election's leader as an entry with the file's path as its key; None without a leader."""
        path = _path(self._directory, encoded(name), True)
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            # If there was no leader, skip the lookup until the file changes, as it does with every new leader. A lookup
            # locks the file briefly, and candidates on older Coterie releases give up if they find it locked.
            if self._vacant.get(path) == _state(file.fileno()):
                return None
            # The shared lock is granted only if there is no leader.
            if not files.try_lock(file.fileno(), shared=True):
                token, value = _read(file.fileno(), _size(file.fileno()))
                # If the file has no token yet, the first candidate has not finished its campaign.
                return (os.fsencode(path), value, token, token, 1, 0) if token else None
            if len(self._vacant) >= _VACANT_MAX:
                self._vacant.clear()
            self._vacant[path] = _state(file.fileno())
            files.unlock(file.fileno())
        return None

    def close(self) -> None:
        super().close()
        for hold, client in _HELD.copy().items():
            if client is self:
                hold.release(0.0)
        _close_idle()


def _size(descriptor: int) -> int:
    return os.fstat(descriptor).st_size


def _state(descriptor: int) -> tuple[int, ...]:
    """Return numbers that change with each acquisition, even if the file was deleted and its inode used again."""
    status = os.fstat(descriptor)
    return status.st_ino, status.st_ctime_ns, _read(descriptor, status.st_size)[0]


def _read(descriptor: int, size: int) -> tuple[int, bytes]:
    """Return the latest token, and the value of its holder."""
    token, _, value = files.read_at(descriptor, size, _HEAD).partition(b" ")
    return int(token or b"0"), value


@functools.lru_cache(maxsize=128)
def _path(directory: Path, name: bytes, elects: bool) -> Path:
    """Return the path of a lock's file. The file name is the quoted lock name, or a prefix and a hash if long."""
    quoted = lock_files.quote_name(name)
    ending = "election" if elects else "lock"
    if len(quoted) <= _NAME_MAX:
        return directory / f"{quoted}.{ending}"
    digest = sha256(name).hexdigest()
    # The hyphen and the hash take 65 characters.
    return directory / f"{quoted[: _NAME_MAX - 65]}-{digest}.{ending}"
