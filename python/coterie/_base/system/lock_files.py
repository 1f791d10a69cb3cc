"""What the backend of lock files needs: their names and URLs, and a way to wake the processes that wait for one."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from urllib.parse import quote, urlsplit

from coterie._base.system import files, paths


def sync_data(descriptor: int) -> None:
    """Flush a file's content to disk. On Linux, that spares the wait for the file system's journal."""
    getattr(os, "fdatasync", files.sync)(descriptor)


if sys.platform == "win32":
    import time

    from coterie._base.system import win32

    # Windows ignores case, and takes these names for devices whatever their extension.
    _UPPER_CASE = re.compile(r"%..|[A-Z]")
    _DEVICE = re.compile(r"(con|prn|aux|nul|com\d|lpt\d)(\.|$)")
    # A drive letter may follow two slashes or three, because `f"file://{directory}"` is what people write.
    _URL = re.compile(r"file:(?://(?:localhost)?)?/?([a-z]:[\\/].*)", re.IGNORECASE | re.DOTALL)

    def directory_of(url: str) -> Path | None:
        """Return the local directory that a ``file:`` URL names, or None."""
        match = _URL.fullmatch(url)
        return None if match is None else Path(win32.extended(Path(paths.of_url(match[1]))))

    def quote_name(name: bytes) -> str:
        """Return a file name, without an extension, that no other `name` has."""
        quoted = _UPPER_CASE.sub(_quote_letter, quote(name, safe=""))
        return f"%{ord(quoted[0]):X}{quoted[1:]}" if _DEVICE.match(quoted) else quoted

    def _quote_letter(match: re.Match[str]) -> str:
        return match[0] if match[0].startswith("%") else f"%{ord(match[0]):X}"

    class Bell:
        """Makes waiters poll. Windows wakes no other process through a mapped word, and cannot truncate its file."""

        def count(self) -> int:
            return 0

        def ring(self) -> None:
            pass

        def wait(self, _count: int, seconds: float, /) -> None:
            time.sleep(seconds)

    def open_bell(_path: Path, _descriptor: int) -> Bell:
        """Return the bell of an open lock file."""
        return Bell()

else:
    from coterie._coterie import Bell as Bell  # noqa: PLC0414 - it is exported

    def directory_of(url: str) -> Path | None:
        """Return the local directory that a ``file:`` URL names, or None."""
        parts = urlsplit(url)
        is_local = parts.netloc in ("", "localhost") and parts.path.startswith("/")
        return Path(paths.of_url(parts.path)) if is_local else None

    def quote_name(name: bytes) -> str:
        """Return a file name, without an extension, for `name`."""
        return quote(name, safe="")

    def open_bell(path: Path, descriptor: int) -> Bell:
        """Map the first bytes of an open lock file, through another descriptor than the one that locks it.

        A forked child closes its copy of the descriptor, but keeps the mapping. A mapping of the locking descriptor
        would keep the file locked after its holder has died.
        """
        try:
            other = os.open(path, os.O_RDWR)
        except FileNotFoundError:
            return Bell(descriptor)  # the file was deleted, so nobody will lock it
        try:
            return Bell(other if os.path.sameopenfile(other, descriptor) else descriptor)
        finally:
            os.close(other)
