"""Temporary files that several processes append to and read, and that disappear with the process that made them."""

from __future__ import annotations

import errno
import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import IO

if sys.platform == "win32":
    import ctypes
    import msvcrt

    from coterie._base.system import win32

    _GENERIC_READ = 0x8000_0000
    # Locks also block reads and writes, so writers lock a byte beyond the end of any file.
    _LOCKED_BYTE = 1 << 62

    def create() -> tuple[IO[bytes], str]:
        """Return a new file, and the path by which other processes reach it until it is closed."""
        # Windows deletes this file when its handle is closed, even if the process is killed.
        file = tempfile.NamedTemporaryFile(dir=os.environ.get("TMPDIR") or None)  # noqa: SIM115 - the caller closes it
        return file, file.name

    def open_for_reading(path: str) -> int:
        """Return a new descriptor of such a file."""
        return _open(path, _GENERIC_READ)

    def append(path: str, data: bytes) -> int:
        """Append less than 2 GiB in one piece, and return where they start."""
        # `O_APPEND` would seek and then write, and another process could append in between.
        descriptor = _open(path, win32.GENERIC_WRITE)
        handle = win32.handle_of(descriptor)
        position = ctypes.byref(win32.Overlapped(offset=_LOCKED_BYTE))
        try:
            # The wait is short: a holder makes one write, and Windows releases the lock of a killed process.
            win32.LockFileEx(handle, win32.LOCKFILE_EXCLUSIVE_LOCK, 0, 1, 0, position)
            try:
                start = os.lseek(descriptor, 0, os.SEEK_END)
                _write(descriptor, data)
            finally:
                win32.UnlockFileEx(handle, 0, 1, 0, position)
        finally:
            os.close(descriptor)
        return start

    def _open(path: str, access: int) -> int:
        # `os.open` does not share the right to delete, which the owner holds. With `O_TEMPORARY` it does, but then
        # closing this descriptor would delete the file.
        with win32.naming(path) as name:
            handle = win32.CreateFile(name, access, win32.FILE_SHARE_ALL, None, win32.OPEN_EXISTING, 0, None)
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)

else:

    def create() -> tuple[IO[bytes], str]:
        """Return a new file, and the path by which other processes reach it until it is closed."""
        # Avoid `/tmp`, which may be backed by memory. In a read-only container, it is often the only choice.
        directory = os.environ.get("TMPDIR") or ("/var/tmp" if os.access("/var/tmp", os.W_OK) else None)  # noqa: S108 - the file is private
        # An unlinked file disappears when the process ends, even if the process is killed.
        unlinked = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115 - the caller closes it
        path = f"/proc/{os.getpid()}/fd/{unlinked.fileno()}"
        if os.path.exists(path):  # noqa: PTH110 - a str
            return unlinked, path
        # Without /proc, the file needs a name.
        unlinked.close()
        named = tempfile.NamedTemporaryFile(dir=directory)  # noqa: SIM115 - the caller closes it
        return named, named.name

    def open_for_reading(path: str) -> int:
        """Return a new descriptor of such a file."""
        return os.open(path, os.O_RDONLY)

    def append(path: str, data: bytes) -> int:
        """Append less than 2 GiB in one piece, and return where they start."""
        # With O_APPEND, each write goes to the end of the file atomically, even if other processes write too.
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND)
        try:
            _write(descriptor, data)
            # The descriptor is not shared, so its offset marks the end of our write even if others have appended since.
            return os.lseek(descriptor, 0, os.SEEK_CUR) - len(data)
        finally:
            os.close(descriptor)


def free_space(path: str) -> int:
    """Return the number of bytes by which such a file can grow."""
    # Windows needs a directory. On Linux, the path's directory is in `/proc`, which is another file system.
    return shutil.disk_usage(Path(path).parent if sys.platform == "win32" else path).free


def _write(descriptor: int, data: bytes) -> None:
    if os.write(descriptor, data) < len(data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
