"""The private interfaces of Django."""

from __future__ import annotations

import sys
from typing import Any


def local_cache_tables() -> dict[tuple[str, str], dict[str, Any]]:
    """Return the dictionaries in which the local-memory caches keep their values and their times of expiry."""
    module = sys.modules.get("django.core.cache.backends.locmem")
    return {
        (kind, location): table
        for kind in ("_caches", "_expire_info")
        for location, table in getattr(module, kind, {}).items()
    }
