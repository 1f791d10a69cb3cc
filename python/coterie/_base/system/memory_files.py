"""Files that are stored in memory. Only Linux has them."""

from __future__ import annotations

import os
import sys
from pathlib import Path

#: The directory whose files are in shared memory.
DIRECTORY = Path("/dev/shm")  # noqa: S108 - this is the standard path


def are_available() -> bool:
    """Return whether this user can create files in `DIRECTORY`."""
    return sys.platform == "linux" and os.access(DIRECTORY, os.W_OK)


def anonymous_file(content: bytes) -> str:
    """Return a path by which only this process can read `content`, for as long as it runs."""
    import tempfile  # slow to import, and few runs need it

    # `os.memfd_create` is not used, because some builds of Python lack it.
    with tempfile.TemporaryFile(dir=DIRECTORY) as file:
        file.write(content)
        return f"/proc/self/fd/{os.dup(file.fileno())}"
