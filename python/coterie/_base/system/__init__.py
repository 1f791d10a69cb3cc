"""Everything that differs between Linux, macOS and Windows. No other module asks which system it runs on.

Each module covers one subject, and defines the same names on every system. `win32` declares the functions of
Windows that the standard library lacks. `scripts/platform_code.py` keeps such code out of the rest of the
package.
"""

from __future__ import annotations

import sys

from coterie._base.system.forks import at_fork as at_fork
from coterie.exceptions import ConfigError


def refuse_on_windows(feature: str, remedy: str) -> None:
    """Raise `ConfigError` on Windows. `docs/install.md` lists each feature that is refused."""
    if sys.platform == "win32":
        raise ConfigError(f"{feature} is not available on Windows; {remedy}")
