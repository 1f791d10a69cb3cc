"""Writes that survive a power loss."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from pathlib import Path

# The errors from a file system that does not support `F_FULLFSYNC`, such as SMB.
_UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)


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


def make_directories(path: Path, mode: int = 0o777) -> None:
    """Create a directory and its parents, if they are missing."""
    if path.is_dir():
        return
    missing = [each for each in (path, *path.parents) if not each.exists()]
    path.mkdir(mode, parents=True, exist_ok=True)
    for each in missing:
        sync_directory(each.parent)


def write_durably(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Atomically write a file. By default, only this user can read it."""
    # The temporary file is in the same directory, because a rename is atomic only within one file system.
    temporary = path.with_name(f".{path.name}")
    try:
        # Remove any leftover file, because it may be readable by others and `mode` applies only to new files.
        temporary.unlink(missing_ok=True)
        with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(content)
            file.flush()
            # Sync before the rename. Otherwise a power loss could leave the renamed file without its content.
            sync(file.fileno())
        temporary.replace(path)
    except BaseException:
        # Remove the temporary file. Otherwise each attempt on a full disk would leave another partial file behind.
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise
    sync_directory(path.parent)
