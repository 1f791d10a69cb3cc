"""The event that ends each try, whatever the cause, and its line in the log."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import NamedTuple

from coterie.tasks._exceptions import rebuild_exception
from coterie.tasks._running import Outcome

_log = logging.getLogger("coterie.tasks")


class TryEnd(NamedTuple):
    """The end of a try. The worker that stores the end emits it, just before."""

    #: The id by which users know the job.
    job: str
    task: str
    number: int
    outcome: Outcome
    #: How long the try took; None if it ran on a worker that was lost.
    seconds: float | None


Listener = Callable[[TryEnd], None]


def log_end(end: TryEnd) -> None:
    """Write the line of a try. That of a failure has the exception as ``exc_info``."""
    outcome = end.outcome
    if outcome.kind == "done":
        _log.info("%s %s is done after %.3f s", end.task, end.job, end.seconds)
    elif outcome.kind == "postponed":
        _log.info("%s %s is postponed by %g s", end.task, end.job, outcome.delay)
    else:
        log_error(
            outcome, "%s %s has failed in try %d: %s", end.task, end.job, end.number, outcome.reason[:300]
        )


def log_error(outcome: Outcome, message: str, *args: object) -> None:
    """Log an error with the exception of an outcome."""
    if not _log.isEnabledFor(logging.ERROR):
        return
    error = None if outcome.exception is None else rebuild_exception(outcome.exception)
    info = None if error is None else (type(error), error, error.__traceback__)
    file, line, function, _ = _log.findCaller(stacklevel=2)
    record = _log.makeRecord(_log.name, logging.ERROR, file, line, message, args, info, function)
    # Formatters print this text. Unlike the rebuilt exception, it has the notes and the members of a group.
    record.exc_text = outcome.trace.rstrip() or None
    _log.handle(record)
