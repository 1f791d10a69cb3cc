"""Fits a worker's logging to the configuration that the user's module has made."""

from __future__ import annotations

import contextlib
import logging
import pickle
import sys
from collections.abc import Callable
from typing import NamedTuple

from coterie._base.logger_levels import read_levels, set_levels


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


class _Handler(NamedTuple):
    """A handler of the program. `target` is a file's path, "stdout" or "stderr"; it is empty for any other handler."""

    name: str
    target: str
    encoding: str | None
    level: int
    #: The pickle of its formatter and its filters.
    details: bytes

    def create(self) -> logging.Handler:
        handler: logging.Handler
        if self.target in ("stdout", "stderr"):
            handler = logging.StreamHandler(getattr(sys, self.target))
        else:  # only the worker rotates the file
            from logging.handlers import WatchedFileHandler

            handler = WatchedFileHandler(self.target, "a", self.encoding, True)
        handler.setLevel(self.level)
        handler.formatter, handler.filters = pickle.loads(self.details)  # noqa: S301 - the worker wrote it
        return handler


class Configuration:
    """The logging that a program has configured before it calls `Tasks.work`."""

    def __init__(self) -> None:
        candidates = [logging.root, *logging.root.manager.loggerDict.values()]
        loggers = [each for each in candidates if isinstance(each, logging.Logger)]
        self._levels = read_levels()
        self._disabled = logging.root.manager.disable
        # A library adds its handlers when it is imported, which may happen only in a job.
        self._modules = set(sys.modules)
        self._handlers = {
            each.name: (each.propagate, handlers)
            for each in loggers
            if (handlers := [_describe_handler(it) for it in _list_handlers(each)])
        }

    def apply_levels(self) -> None:
        """Give this process the program's levels."""
        logging.disable(self._disabled)
        set_levels(self._levels)

    def add_handlers(self) -> None:
        """Give this process the program's handlers, unless the import or a hook has created them."""
        for name, (propagates, handlers) in self._handlers.items():
            if name in self._modules and name not in sys.modules:
                continue
            logger = logging.getLogger(name)
            defaults = [each for each in logger.handlers if _is_unprinted in each.filters]
            present = [_describe_handler(each) for each in _list_handlers(logger) if each not in defaults]
            targets = {each.target or each.name for each in present}
            missing = [each for each in handlers if (each.target or each.name) not in targets]
            if len(present) >= len(handlers):
                continue
            if copies := [each.create() for each in missing if each.target]:
                logger.handlers = [each for each in logger.handlers if each not in defaults] + copies
                logger.propagate = propagates
            if names := ", ".join(sorted({each.name for each in missing if not each.target})):
                logging.getLogger("coterie.tasks").warning(
                    "jobs do not log to the program's %s: add it in an around_process hook", names
                )


def _list_handlers(logger: logging.Logger) -> list[logging.Handler]:
    """Return a logger's handlers, without those that have no output, or that pytest adds during a test."""
    handlers = [each for each in logger.handlers if not isinstance(each, logging.NullHandler)]
    return [each for each in handlers if not type(each).__module__.startswith("_pytest.")]


def _describe_handler(handler: logging.Handler) -> _Handler:
    from coterie._pool.functions import dump_by_value  # the processes of `coterie worker` do not need it
    from coterie._serialization.namespaces import WorkerNamespace

    kind = type(handler)
    streams = {id(sys.stdout): "stdout", id(sys.stderr): "stderr"}
    target = getattr(handler, "baseFilename", None) or streams.get(id(getattr(handler, "stream", ...)), "")
    if kind.__module__.partition(".")[0] == "logging":
        with contextlib.suppress(Exception):  # whatever a user's formatter raises
            details = dump_by_value((handler.formatter, handler.filters), WorkerNamespace())
            return _Handler(kind.__name__, target, getattr(handler, "encoding", None), handler.level, details)
    return _Handler(kind.__name__, "", None, handler.level, b"")
