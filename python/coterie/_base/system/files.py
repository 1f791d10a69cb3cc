"""Files: binary access, privacy, flushing, replacing and locking."""

from __future__ import annotations

import contextlib
import errno
import os
import sys
from collections.abc import Callable
from pathlib import Path

if sys.platform == "win32":
    import ctypes
    import msvcrt
    import time
    from ctypes.wintypes import DWORD
    from typing import TypeVar

    from coterie._base.system import win32

    FLOCKS: tuple[Callable[..., None], ...] = ()

    # Locks on Windows also block reads and writes, so we lock a byte beyond the end of any file. Members lock the
    # same byte, in `src/net/system`.
    _LOCKED_BYTE = 1 << 62
    # The most that one call reads or writes.
    _TRANSFER_MAX = 1 << 30
    # Seconds to wait for another program, such as a virus scanner, to close a file.
    _SHARING_TIMEOUT = 2.0

    _T = TypeVar("_T")

    def open_file(path: str | os.PathLike[str], flags: int, mode: int = 0o666) -> int:
        """Like `os.open`, without any translation of line endings."""
        return os.open(path, flags | os.O_BINARY, mode)

    def create_private_file(path: Path) -> int:
        """Create a file that only this user can open, and return it open for writing. It must not exist."""
        with win32.naming(path) as name:
            handle = win32.CreateFile(
                name, win32.GENERIC_WRITE, win32.FILE_SHARE_ALL, win32.owner_only(), win32.CREATE_NEW, 0, None
            )
        return msvcrt.open_osfhandle(handle, os.O_WRONLY | os.O_NOINHERIT)

    def make_private_directory(path: Path) -> None:
        """Create a directory that only this user can open, unless it exists. Missing parents are not private."""
        if path.is_dir():
            return
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            with win32.naming(path) as name:
                win32.CreateDirectory(name, win32.owner_only())
        except FileExistsError:
            if not path.is_dir():
                raise

    def read_at(descriptor: int, length: int, offset: int, /) -> bytes:
        """Like `os.pread`. The file's position is undefined afterwards."""
        buffer = ctypes.create_string_buffer(min(length, _TRANSFER_MAX))
        count = DWORD()
        position = win32.Overlapped(offset=offset)
        try:
            win32.ReadFile(
                win32.handle_of(descriptor), buffer, len(buffer), ctypes.byref(count), ctypes.byref(position)
            )
        except OSError as error:
            if error.winerror != win32.ERROR_HANDLE_EOF:
                raise
        return ctypes.string_at(buffer, count.value)

    def write_at(descriptor: int, data: bytes, offset: int, /) -> int:
        """Like `os.pwrite`. The file's position is undefined afterwards."""
        length = min(len(data), _TRANSFER_MAX)
        count = DWORD()
        position = win32.Overlapped(offset=offset)
        win32.WriteFile(
            win32.handle_of(descriptor), data, length, ctypes.byref(count), ctypes.byref(position)
        )
        return count.value

    def sync(descriptor: int) -> None:
        """Flush a file to disk, and wait until that is done. It must be open for writing."""
        os.fsync(descriptor)

    def sync_directory(path: Path) -> None:
        """Flush a directory's entries to disk, and wait until that is done."""
        # Flushing requires write access, which a user may lack for a parent directory.
        with contextlib.suppress(PermissionError), win32.naming(path) as name:
            flags = win32.FILE_FLAG_BACKUP_SEMANTICS
            handle = win32.CreateFile(
                name, win32.GENERIC_WRITE, win32.FILE_SHARE_ALL, None, win32.OPEN_EXISTING, flags, None
            )
            try:
                win32.FlushFileBuffers(handle)
            except OSError as error:
                # Network shares cannot flush a directory.
                if error.winerror != win32.ERROR_INVALID_FUNCTION:
                    raise
            finally:
                win32.CloseHandle(handle)

    def replace(source: Path, target: Path) -> None:
        """Like `os.replace`. Windows refuses while either file is open, so this waits a moment for its readers."""
        _retry_while_in_use(target, source.replace)

    def read_bytes(path: Path) -> bytes:
        """Read a file that others may replace. Windows refuses during the rename, so this waits a moment."""
        return _retry_while_in_use(path, Path.read_bytes)

    def _retry_while_in_use(path: Path, action: Callable[[Path], _T]) -> _T:
        deadline = time.monotonic() + _SHARING_TIMEOUT
        while time.monotonic() < deadline and not path.is_dir():
            with contextlib.suppress(PermissionError):
                return action(path)
            time.sleep(0.01)
        return action(path)

    def try_lock(descriptor: int, *, shared: bool = False) -> bool:
        """Lock a file that this descriptor has not locked yet. Return False if another descriptor has locked it."""
        flags = win32.LOCKFILE_FAIL_IMMEDIATELY | (0 if shared else win32.LOCKFILE_EXCLUSIVE_LOCK)
        position = win32.Overlapped(offset=_LOCKED_BYTE)
        try:
            win32.LockFileEx(win32.handle_of(descriptor), flags, 0, 1, 0, ctypes.byref(position))
        except OSError as error:
            if error.winerror != win32.ERROR_LOCK_VIOLATION:
                raise
            return False
        return True

    def unlock(descriptor: int) -> None:
        """Release this descriptor's lock, if it has one. Windows may take its time over the lock of a closed file."""
        position = win32.Overlapped(offset=_LOCKED_BYTE)
        try:
            win32.UnlockFileEx(win32.handle_of(descriptor), 0, 1, 0, ctypes.byref(position))
        except OSError as error:
            # Wine reports a missing lock as a violation.
            if error.winerror not in (win32.ERROR_NOT_LOCKED, win32.ERROR_LOCK_VIOLATION):
                raise

    def open_directory_lock(directory: Path) -> int:
        """Return the descriptor by which `try_lock` locks a directory. Windows locks only files."""
        return open_file(directory / ".lock", os.O_RDONLY | os.O_CREAT)

else:
    import fcntl

    #: The function `flock`, if the system has it.
    FLOCKS: tuple[Callable[..., None], ...] = (fcntl.flock,)

    # The errors from a file system that does not support `F_FULLFSYNC`, such as SMB.
    _UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)

    read_at = os.pread
    write_at = os.pwrite

    def open_file(path: str | os.PathLike[str], flags: int, mode: int = 0o666) -> int:
        """Like `os.open`."""
        return os.open(path, flags, mode)

    def create_private_file(path: Path) -> int:
        """Create a file that only this user can open, and return it open for writing. It must not exist."""
        return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)

    def make_private_directory(path: Path) -> None:
        """Create a directory that only this user can open, unless it exists. Missing parents are not private."""
        path.mkdir(0o700, parents=True, exist_ok=True)

    def sync(descriptor: int) -> None:
        """Flush an open file or directory to disk, and wait until that is done.

        On macOS, `os.fsync` only hands the data to the drive, which may keep it in its cache.
        """
        full = getattr(fcntl, "F_FULLFSYNC", None)
        if full is not None:
            try:
                fcntl.fcntl(descriptor, full)
            except OSError as error:
                # Any other error is raised, because the data may be lost even if a second sync succeeds.
                if error.errno not in _UNSUPPORTED:
                    raise
            else:
                return
        os.fsync(descriptor)

    def sync_directory(path: Path) -> None:
        """Flush a directory's entries to disk, and wait until that is done."""
        # Syncing a directory requires read permission, which a user may lack even with write permission.
        with contextlib.suppress(PermissionError):
            descriptor = os.open(path, os.O_RDONLY)
            try:
                sync(descriptor)
            finally:
                os.close(descriptor)

    def replace(source: Path, target: Path) -> None:
        """Like `os.replace`."""
        source.replace(target)

    def read_bytes(path: Path) -> bytes:
        """Read a file that others may replace."""
        return path.read_bytes()

    def try_lock(descriptor: int, *, shared: bool = False) -> bool:
        """Lock a file that this descriptor has not locked yet. Return False if another descriptor has locked it."""
        try:
            fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def unlock(descriptor: int) -> None:
        """Release this descriptor's lock, if it has one. Closing is not enough while a forked child has a copy."""
        fcntl.flock(descriptor, fcntl.LOCK_UN)

    def open_directory_lock(directory: Path) -> int:
        """Return the descriptor by which `try_lock` locks a directory."""
        return os.open(directory, os.O_RDONLY)


def unlock_and_close(descriptor: int) -> None:
    """Release this descriptor's lock, if it has one, and close the descriptor."""
    try:
        unlock(descriptor)
    finally:
        os.close(descriptor)
