"""Locks and elections between processes of one machine, by a locked file for each name.

The operating system unlocks the file when its holder ends. The file begins with a futex word, on which
waiting processes sleep. After it come the latest token and the value that a leader publishes. The file stays
after the release of the lock, so that tokens keep growing.
"""

from __future__ import annotations

import fcntl
import os
import sys
import threading
import time
import weakref
from hashlib import sha256
from math import inf
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from coterie._base.durable import make_directories, sync, sync_directory
from coterie._cluster.backends.core import Backend, Hold, RawEntry, key_bytes, now, should_stop, value_bytes
from coterie._coterie import Bell
from coterie.exceptions import ConfigError, StoppedError, StorageError, UnavailableError

# A waiting process is woken when the lock is released. It also checks at this interval (in seconds),
# in case the holder has died.
_NAP = 0.02
# Seconds until a candidate tries again whom a question for the leader has kept out.
_PROBE = 0.0005
# The number of elections of which a client remembers that they have no leader.
_VACANT_MAX = 1024
# The position of the token in the file.
_HEAD = 8
# The directory for files in shared memory on Linux.
_SHARED_MEMORY = Path("/dev/shm")  # noqa: S108 - the name is the point
# Seconds between checks whether a lock's file still exists, while a caller waits for the lock's loss.
_POLL_INTERVAL = 0.5
# File systems allow names of 255 bytes. This leaves room for the ending.
_NAME_MAX = 200


class _File:
    """The open file of a lock."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
        try:
            if _size(self.descriptor) < _HEAD:
                # Extend the file by writing a byte that is never read. `ftruncate` could cut off data that
                # another process has written since.
                os.pwrite(self.descriptor, b"\0", _HEAD - 1)
            self.bell = self._hang_bell()
        except BaseException:
            os.close(self.descriptor)
            raise

    def _hang_bell(self) -> Bell:
        """Map the file's first bytes, through another descriptor than the one that locks the file.

        A forked child closes its copy of the descriptor, but keeps what is mapped. Through the same descriptor,
        that would keep the lock after its holder has died.
        """
        try:
            other = os.open(self.path, os.O_RDWR | os.O_CLOEXEC)
        except FileNotFoundError:
            return Bell(self.descriptor)  # somebody has deleted the file, so it will not be locked
        try:
            return Bell(other)
        finally:
            os.close(other)

    def nap(self, rung: int, seconds: float) -> None:
        """Wait until the bell has rung more often than `rung`, for at most `seconds`."""
        monkey = sys.modules.get("gevent.monkey")
        if monkey is not None and monkey.is_module_patched("time"):
            # Waiting for the bell would stop all greenlets, also the one that holds the lock.
            time.sleep(seconds)
        else:
            self.bell.wait(rung, seconds)

    def lock(self) -> bool:
        """Lock the file, and return True; return False if another process has locked it."""
        try:
            fcntl.flock(self.descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def is_only_probed(self) -> bool:
        """Return whether nobody holds the file. If `lock` has failed, somebody has only asked for the leader."""
        try:
            fcntl.flock(self.descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        fcntl.flock(self.descriptor, fcntl.LOCK_UN)
        return True

    def is_there(self) -> bool:
        """Return whether the path still leads to this file."""
        try:
            return os.path.samestat(self.path.stat(), os.fstat(self.descriptor))
        except OSError:
            return False

    def stamp(self, said: bytes) -> int:
        """Write the next token and the holder's value, and return the token."""
        token = _read(self.descriptor)[0] + 1
        written = b"%d " % token + said
        # A single write before the file is shortened, so that readers always see a token and a value.
        os.pwrite(self.descriptor, written, _HEAD)
        os.ftruncate(self.descriptor, _HEAD + len(written))
        # Tokens must keep growing even after a power loss.
        sync(self.descriptor)
        if token == 1:  # the file is new, and so is its name
            sync_directory(self.path.parent)
        return token

    def close(self) -> None:
        """Close the file. A forked child process closes its own copy."""
        os.close(self.descriptor)


class _FileHold(Hold):
    """One acquisition of a lock, held by a locked open file."""

    def __init__(self, file: _File, token: int) -> None:
        super().__init__(os.fsencode(file.path), token, inf)
        self._file = file
        _OPEN.add(self)

    def is_lost(self) -> bool:
        """Return whether the lock is lost. If its file was deleted, others may lock a new file."""
        return super().is_lost() or not self._file.is_there()

    def wait_lost(self, timeout: float | None) -> bool:
        end = inf if timeout is None else now() + timeout
        while not self.is_lost() and (left := end - now()) > 0:
            super().wait_lost(min(left, _POLL_INTERVAL))
        return self.is_lost()

    def release(self, _timeout: float) -> bool | None:
        """Release the lock, and return whether it was held until then; None if it was released already."""
        if self not in _OPEN:
            return None
        was_held = not self.is_lost()
        _OPEN.discard(self)
        # Closing alone would not unlock the file while a forked child process still has its copy open.
        fcntl.flock(self._file.descriptor, fcntl.LOCK_UN)
        self._file.bell.ring()
        self._file.close()
        self.holds_until(0.0)
        return was_held

    def close_copy(self) -> None:
        """Close a forked child's copy of the file, which would keep the lock after its holder ends."""
        self._file.close()


_OPEN: set[_FileHold] = set()


def _close_in_child() -> None:
    for hold in _OPEN:
        # Without unlocking: parent and child share the lock, so that would take it from the parent.
        hold.close_copy()
    _OPEN.clear()


os.register_at_fork(after_in_child=_close_in_child)


class FilesCore(Backend):
    """The core of a client whose locks are files in a directory."""

    def __init__(self, url: str, _timeout: float, _tls: None) -> None:
        parts = urlsplit(url)
        self.product = f"{parts.scheme}://"
        if parts.query or parts.fragment:
            raise ConfigError(f"{url!r}: write ? as %3F and # as %23 in the name of a folder")
        if parts.scheme == "shm":
            if not parts.netloc or parts.path.strip("/") or not _SHARED_MEMORY.is_dir():
                raise ConfigError(f"{url!r} must have the form shm://name, which works only on Linux")
            self._directory = _SHARED_MEMORY / f"coterie-{parts.netloc}"
        elif parts.netloc in ("", "localhost") and parts.path.startswith("/"):
            self._directory = Path(unquote(parts.path))
        else:
            raise ConfigError(f"{url!r} must name a folder on this machine, such as file:///run/lock/app")
        self._closed = False
        # For each election that had no leader when it was last probed: `_state` of its file then.
        self._vacant: dict[Path, tuple[int, ...]] = {}
        self._held: weakref.WeakSet[_FileHold] = weakref.WeakSet()

    def acquire(
        self,
        name: str | bytes,
        value: bytes | str,
        _ttl: float,
        wait: float | None,
        timeout: float,
        *,
        purpose: str = "lock",
        stop: threading.Event | None = None,
    ) -> Any:
        """Acquire a lock; return None if it was held elsewhere for `wait` seconds, or if `stop` was set."""
        elects = self.elects(purpose)
        path, said = self._directory / _file_name(name, elects=elects), value_bytes(value)
        until = inf if wait is None else now() + wait
        try:
            make_directories(self._directory)
            hold = self._wait(path, said, until, stop, timeout if elects else None)
        except UnavailableError:  # which is an OSError, too
            raise
        except OSError as error:
            raise StorageError(f"{path}: {error.strerror}", path=str(path)) from error
        if hold is not None:
            self._held.add(hold)
        return hold

    def _wait(
        self, path: Path, said: bytes, until: float, stop: threading.Event | None, probes: float | None
    ) -> _FileHold | None:
        """Lock a file. `probes` is how many seconds after `until` questions for the leader are waited out; None for locks."""
        file, is_probed = _File(path), False
        try:
            while not self._closed:
                # Read the count before trying the lock, so that the wait below cannot miss a release.
                rung = file.bell.count()
                is_locked = file.lock()
                # After the attempt, because the file may be deleted at any moment before it.
                if not file.is_there():  # it was deleted, and others lock a new file
                    # Open first: if that fails, the handler below must not close the old file twice.
                    stale, file = file, _File(path)
                    stale.close()
                    continue
                if is_locked:
                    return _FileHold(file, file.stamp(said))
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

    def holder(self, name: str | bytes, _timeout: float) -> RawEntry | None:
        """Return an election's leader as an entry with the file's path as its key; None without a leader."""
        path = self._directory / _file_name(name, elects=True)
        try:
            with path.open("rb") as file:
                # A probe keeps candidates out for a moment, and those of earlier releases then give up. Each new leader
                # changes the file, so one probe is enough until then.
                if self._vacant.get(path) == _state(file.fileno()):
                    return None
                try:
                    # A shared lock is granted only if there is no leader. Closing the file ends it.
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    token, value = _read(file.fileno())
                    # Without a token, the first candidate has not finished its campaign.
                    return (os.fsencode(path), value, token, token, 1, 0) if token else None
                if len(self._vacant) >= _VACANT_MAX:
                    self._vacant.clear()
                self._vacant[path] = _state(file.fileno())
        except FileNotFoundError:
            pass
        return None

    def is_closed(self) -> bool:
        """Return whether the client was closed."""
        return self._closed

    def close(self) -> None:
        """Release all locks, and close the client."""
        self._closed = True
        for hold in list(self._held):
            hold.release(0.0)


def _size(descriptor: int) -> int:
    return os.fstat(descriptor).st_size


def _state(descriptor: int) -> tuple[int, ...]:
    """Return what differs after each acquisition, also if the file was deleted and its inode used again."""
    status = os.fstat(descriptor)
    return status.st_ino, status.st_ctime_ns, _read(descriptor)[0]


def _read(descriptor: int) -> tuple[int, bytes]:
    """Return the latest token, and the value of its holder."""
    token, _, value = os.pread(descriptor, os.fstat(descriptor).st_size, _HEAD).partition(b" ")
    return int(token or b"0"), value


def _file_name(name: str | bytes, *, elects: bool) -> str:
    """Return the file name for a lock: the quoted name, or for a long name its beginning and a hash."""
    quoted, ending = quote(key_bytes(name), safe=""), "election" if elects else "lock"
    if len(quoted) <= _NAME_MAX:
        return f"{quoted}.{ending}"
    digest = sha256(key_bytes(name)).hexdigest()
    # The hyphen and the hash take 65 characters.
    return f"{quoted[: _NAME_MAX - 65]}-{digest}.{ending}"
