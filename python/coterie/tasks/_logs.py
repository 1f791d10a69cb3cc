"""Fits a worker's logging to the configuration that the user's module has made."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable


def set_up(configure: Callable[[], object]) -> None:
    """Call `configure`, which gives the root logger a handler if it has none. That handler repeats no line."""
    was_configured = bool(logging.root.handlers)
    configure()
    if not was_configured:
        for handler in logging.root.handlers:
            handler.addFilter(_is_unprinted)
    # By default, `dictConfig` disables each logger that exists already.
    logging.getLogger("coterie.tasks").disabled = False


def _is_unprinted(record: logging.LogRecord) -> bool:
    """Return whether no handler below the root has written a record to standard output or standard error."""
    logger = logging.getLogger(record.name)
    while logger.parent is not None:
        for handler in logger.handlers:
            is_console = getattr(handler, "stream", None) in (sys.stdout, sys.stderr)
            if is_console and record.levelno >= handler.level and handler.filter(record):
                return False
        logger = logger.parent
    return True
