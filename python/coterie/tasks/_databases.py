"""Closes Django's old database connections around a job, as Django does around a request."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from typing import Any

_log = logging.getLogger("coterie.tasks")


def uses_databases() -> bool:
    """Return whether this process has imported Django's database layer, and has settings for it."""
    has_layer = hasattr(sys.modules.get("django.db"), "connections")
    return has_layer and bool(sys.modules["django.conf"].settings.configured)


def close_connections(should_close: Callable[[Any], bool]) -> None:
    """Close this thread's connections that are broken or old, and those that `should_close`."""
    if not uses_databases():
        return
    for database in sys.modules["django.db"].connections.all(initialized_only=True):
        try:
            database.close_if_unusable_or_obsolete()
            if database.connection is not None and should_close(database):
                database.close()
        except Exception:  # noqa: BLE001 - the next query opens another connection
            _log.exception("cannot close the connection to the database %r", database.alias)
