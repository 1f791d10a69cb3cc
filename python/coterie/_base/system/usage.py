"""What the system reports about processes: their files, memory and state."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple


class Usage(NamedTuple):
    """What this process uses. None stands for a figure that the system does not report."""

    files_max: int | None = None
    open_files: int | None = None
    resident_bytes: int | None = None
    virtual_bytes: int | None = None


class OpenFile(NamedTuple):
    """A file that a process has open."""

    process: int
    #: The path as that process knows it.
    path: Path
    #: The path by which we reach the file. It differs if the process runs in a container.
    our_path: Path


if sys.platform == "win32":

    def own_usage() -> Usage:
        """Return no figures, as `prometheus_client` does on Windows."""
        return Usage()

else:
    import resource

    def own_usage() -> Usage:
        """Return what this process uses."""
        files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        own = Path("/proc/self")
        if not own.exists():
            return Usage(files_max)
        open_files = len(list((own / "fd").iterdir()))
        virtual, resident, *_ = map(int, (own / "statm").read_bytes().split())
        return Usage(
            files_max, open_files, resident * resource.getpagesize(), virtual * resource.getpagesize()
        )


def files_of_lock_holders() -> Iterator[OpenFile]:
    """Yield the open files of all processes that have locked a file, as far as Linux shows them to this user."""
    with contextlib.suppress(OSError):  # other systems have no such file
        locks = [line.split() for line in Path("/proc/locks").read_text(encoding="ascii").splitlines()]
        # The line of a process that waits for a lock has "->" before the kind.
        for process in {words[4] for words in locks if words[1] == "FLOCK"}:
            # The process may end meanwhile, or belong to another user.
            with contextlib.suppress(OSError):
                yield from _files_of(int(process))


def _files_of(process: int) -> Iterator[OpenFile]:
    directory = Path(f"/proc/{process}")
    for link in (directory / "fd").iterdir():
        with contextlib.suppress(OSError):  # it was closed meanwhile
            path = link.readlink()
            if path.is_absolute():  # otherwise it is a socket or a pipe
                yield OpenFile(process, path, directory / "root" / path.relative_to("/"))


def is_suspended(process: int) -> bool:
    """Return whether a process from `files_of_lock_holders` is suspended."""
    return b"State:\tT" in Path(f"/proc/{process}/status").read_bytes()
