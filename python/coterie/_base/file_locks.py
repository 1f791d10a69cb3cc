"""Refuses a directory in which file locks may not exclude other processes."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

from coterie._coterie import shared_file_system
from coterie.exceptions import ConfigError

# With a file of this name, the user declares that all processes that use its directory, or one below it,
# share their locks.
_MARKER = ".locks-are-shared"


def check_locks_are_shared(directory: Path) -> None:
    """Raise `ConfigError` if a directory's file system may grant a lock twice. The directory need not exist yet."""
    path = Path(os.path.realpath(directory))
    upwards = [path, *path.parents]
    # Unlike `Path.exists`, this function never raises.
    existing = next(filter(os.path.exists, upwards), path)
    file_system = shared_file_system(existing)
    if file_system is None or any(map(os.path.exists, (each / _MARKER for each in upwards))):
        return
    create = "" if existing == path else f"mkdir -p -m 700 {shlex.quote(str(path))} && "
    raise ConfigError(
        f"{path} is on a file system that may not share file locks ({file_system}), so two containers or machines "
        "could hold the same lock, and destroy stored data. Nothing was changed. Use a local disk or a named volume; "
        "to keep existing data, stop its users and move the directory there. If only one machine or container ever "
        f"uses the directory, accept the risk with: {create}touch {shlex.quote(str(path / _MARKER))}"
    )
