"""Local paths, in the form that fsspec gives them: strings with forward slashes."""

# Paths are strings here, because pathlib would normalize them.
# ruff: noqa: PTH100, PTH109, PTH117, PTH118

from __future__ import annotations

import os
import sys

if sys.platform == "win32":
    import ctypes
    import re
    import stat
    from ctypes.wintypes import DWORD, HANDLE, LPWSTR

    from coterie._base.system import win32

    _DELETE = 0x0001_0000
    _ERROR_SHARING_VIOLATION = 32
    _PATH_MAX = 32_768
    _GetFinalPathName = win32.declare(
        win32.kernel32,
        "GetFinalPathNameByHandleW",
        DWORD,
        HANDLE,
        LPWSTR,
        DWORD,
        DWORD,
    )

    def with_slashes(path: str) -> str:
        """Return a path whose separators are all forward slashes."""
        return path.replace("\\", "/")

    def of_url(path: str) -> str:
        """Return the local path for what follows ``file://`` in a URL. That has no host, query or fragment."""
        from urllib.request import url2pathname  # it loads slowly

        escaped = re.sub(r"[?#]|(?<=\A/)/", lambda match: f"%{ord(match[0]):X}", with_slashes(path))
        return with_slashes(url2pathname(escaped))

    def absolute(path: str) -> str:
        """Return a path that does not depend on the working directory. If it can, it ends with the given path."""
        path = with_slashes(path)
        drive, rest = os.path.splitdrive(path)
        if drive.endswith(":") and not rest.startswith("/"):
            # Each drive has a working directory of its own.
            return with_slashes(os.path.join(os.path.abspath(drive), rest))
        return with_slashes(os.path.join(os.getcwd(), path))

    def of_descriptor(descriptor: int) -> str | None:
        """Return the path of an open file, or None if the system does not tell it."""
        path = ctypes.create_unicode_buffer(_PATH_MAX)
        try:
            _GetFinalPathName(win32.handle_of(descriptor), path, len(path), 0)
        except OSError:
            return None
        # The result has the prefix of long paths, which not every library accepts.
        return path.value.replace("\\\\?\\UNC\\", "\\\\", 1).removeprefix("\\\\?\\")

    def is_marked_hidden(path: str) -> bool:
        """Return whether a file has the attribute that hides it, as `desktop.ini` and `Thumbs.db` have."""
        return bool(os.lstat(path).st_file_attributes & stat.FILE_ATTRIBUTE_HIDDEN)

    def is_held_open(path: os.PathLike[str]) -> bool:
        """Return whether a file cannot be replaced, because a process has it open or mapped into memory."""
        name = win32.extended(path)
        try:
            handle = win32.CreateFile(name, _DELETE, win32.FILE_SHARE_ALL, None, win32.OPEN_EXISTING, 0, None)
        except OSError as error:
            return error.winerror == _ERROR_SHARING_VIOLATION
        win32.CloseHandle(handle)
        return False

else:
    from urllib.parse import unquote

    def with_slashes(path: str) -> str:
        """Return a path whose separators are all forward slashes."""
        return path

    def of_url(path: str) -> str:
        """Return the local path for what follows ``file://`` in a URL. That has no host, query or fragment."""
        return unquote(path, sys.getfilesystemencoding(), sys.getfilesystemencodeerrors())

    def absolute(path: str) -> str:
        """Return a path that does not depend on the working directory. If it can, it ends with the given path."""
        # Avoid `abspath`, which collapses `..` without regard to symbolic links.
        return path if os.path.isabs(path) else os.path.join(os.getcwd(), path)

    def of_descriptor(descriptor: int) -> str | None:
        """Return the path of an open file, or None if the system does not tell it."""
        link = f"/proc/self/fd/{descriptor}"
        return os.path.realpath(link) if os.path.exists(link) else None  # noqa: PTH110 - a str

    def is_marked_hidden(path: str) -> bool:  # noqa: ARG001 - as on Windows
        """Return False, because only its name hides a file."""
        return False

    def is_held_open(path: os.PathLike[str]) -> bool:  # noqa: ARG001 - as on Windows
        """Return False, because an open file can be replaced, and stays readable afterwards."""
        return False
