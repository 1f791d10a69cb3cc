"""The event that ends each try, whatever the cause, and its listeners: the log and Sentry."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from typing import NamedTuple

from coterie.tasks._process.exceptions import rebuild_exception
from coterie.tasks._process.running import Outcome
from coterie.tasks._texts import escape_line, escape_lines

_log = logging.getLogger("coterie.tasks")


class TryEvent(NamedTuple):
    """The end of a try. The worker that stores the end emits it, just before."""

    #: The id by which users know the job.
    job: str
    task: str
    number: int
    outcome: Outcome
    #: How long the try took; None if it ran on a worker that was lost.
    seconds: float | None
    #: The exception of a failure. All listeners get the same object, so that Sentry reports it once.
    error: BaseException | None


Listener = Callable[[TryEvent], None]


def error_of(outcome: Outcome) -> BaseException | None:
    """Return the exception with which a try has ended, if any."""
    return None if outcome.exception is None else rebuild_exception(outcome.exception)


def report_to_sentry(end: TryEvent) -> None:
    """Report a failure, if the program has imported Sentry. Since version 3, it no longer reads the log by default."""
    if end.error is not None and (sentry := sys.modules.get("sentry_sdk")) is not None:
        job = {"id": end.job, "task": end.task, "try": end.number}
        sentry.capture_exception(end.error, tags={"task": end.task}, contexts={"job": job})


def log_end(end: TryEvent) -> None:
    """Write the line of a try. That of a failure has the exception as ``exc_info``."""
    outcome = end.outcome
    if outcome.returned:
        _log.info("%s %s has returned the job %s", escape_line(end.task), end.job, outcome.returned)
    elif outcome.kind == "canceled":
        _log.info("%s %s is canceled after %.3f s", escape_line(end.task), end.job, end.seconds)
    elif outcome.kind == "done":
        _log.info("%s %s is done after %.3f s", escape_line(end.task), end.job, end.seconds)
    elif outcome.kind == "postponed" and outcome.reason:
        _log.warning(
            "%s %s runs again later: %s", escape_line(end.task), end.job, escape_line(outcome.reason)
        )
    elif outcome.kind == "postponed":
        _log.info("%s %s is postponed by %g s", escape_line(end.task), end.job, outcome.delay)
    else:
        message = "%s %s has failed in try %d: %s"
        log_error(end.error, outcome.trace, message, end.task, end.job, end.number, outcome.reason[:300])


def log_error(error: BaseException | None, trace: str, message: str, *args: object) -> None:
    """Log an error with an exception and the text of its traceback."""
    if not _log.isEnabledFor(logging.ERROR):
        return
    info = None if error is None else (type(error), error, error.__traceback__)
    file, line, function, _ = _log.findCaller(stacklevel=2)
    args = tuple(escape_line(each) if isinstance(each, str) else each for each in args)
    record = _log.makeRecord(_log.name, logging.ERROR, file, line, message, args, info, function)
    # Formatters print this text. Unlike the rebuilt exception, it has the notes and the members of a group.
    record.exc_text = escape_lines(trace.rstrip()) or None
    _log.handle(record)
