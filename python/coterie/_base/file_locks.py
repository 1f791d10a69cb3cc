"""The warning about a directory in which file locks may not exclude other processes."""

from __future__ import annotations

import os
from pathlib import Path

from coterie._base.warning import warn_caller
from coterie._coterie import shared_file_system

_warned: set[Path] = set()


def warn_if_locks_are_not_shared(directory: Path) -> None:
    """Warn once about a directory whose file system may grant a lock twice. The directory need not exist yet."""
    path = Path(os.path.realpath(directory))
    # Unlike `Path.exists`, this function never raises.
    existing = next(filter(os.path.exists, [path, *path.parents]), path)
    if path in _warned or (file_system := shared_file_system(existing)) is None:
        return
    _warned.add(path)
    warn_caller(
        f"{path} is on a file system that may not share file locks ({file_system}). If another container or machine "
        "uses this directory too, both can hold the same lock, and stored data can be destroyed: use a local disk or a "
        "named volume, or run a member there and connect to its address with coterie://"
    )
