"""Who owns a file, and who else may open it."""

from __future__ import annotations

import sys
from pathlib import Path

if sys.platform == "win32":

    def is_own(path: Path) -> bool:  # noqa: ARG001 - the same signature on all systems
        """Return True. On Windows, a private file's access list keeps other users out."""
        return True

    def keep_others_out(path: Path) -> None:
        """Do nothing. On Windows, a private file stays private in any directory."""

else:
    import os
    import stat

    def is_own(path: Path) -> bool:
        """Return whether a file or a directory belongs to this process's user."""
        return path.stat().st_uid == os.geteuid()

    def keep_others_out(path: Path) -> None:
        """Take all permissions for a file or a directory from the group and from other users."""
        mode = stat.S_IMODE(path.stat().st_mode)
        if mode & 0o077:
            path.chmod(mode & ~0o077)
