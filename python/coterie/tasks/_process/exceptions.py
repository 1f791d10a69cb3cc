"""Carries a job's exception to the worker, for log handlers that read ``exc_info``, as Sentry's does.

An exception is not pickled, because a pickle has no frames, and loading one may fail or import modules.
"""

from __future__ import annotations

import contextlib
import sys
import traceback
from collections.abc import Iterable
from operator import attrgetter
from types import FrameType, TracebackType
from typing import NamedTuple

# Limits on the innermost frames of one exception, on the causes that it drags along, and on the length of its message.
_FRAMES_MAX = 100
_CAUSES_MAX = 5
_MESSAGE_MAX = 4_000
# Since version 3, Sentry sets this private attribute, and reports no exception that has it. Without it, an exception
# that the job's process has reported is reported again.
_SENTRY_MARK = "_handled_by_sentry"
_OWN_FRAME = compile("get_frame()", "", "eval")


class FrameRecord(NamedTuple):
    """One line of a traceback."""

    module: str
    file: str
    line: int
    function: str


class ExceptionRecord(NamedTuple):
    """An exception as plain data."""

    module: str
    name: str
    message: str
    #: The key of a `KeyError`, whose message is not its argument. Otherwise the message.
    argument: str
    frames: list[FrameRecord]
    cause: ExceptionRecord | None
    #: Whether Sentry has reported it already.
    is_reported: bool


def record_frames(frames: Iterable[tuple[FrameType, int]]) -> list[FrameRecord]:
    """Return the records of frames and their lines."""
    return [
        FrameRecord(
            str(frame.f_globals.get("__name__")), frame.f_code.co_filename, line or 1, frame.f_code.co_name
        )
        for frame, line in [*frames][-_FRAMES_MAX:]
    ]


def record_exception(
    error: BaseException, frames: TracebackType | None, causes: int = _CAUSES_MAX
) -> ExceptionRecord:
    """Return the record of an exception with these frames."""
    message = ""
    with contextlib.suppress(Exception):  # the class may have a broken `__str__`
        message = str(error)[:_MESSAGE_MAX]
    has_key = isinstance(error, KeyError) and len(error.args) == 1 and type(error.args[0]) is str
    argument = error.args[0][:_MESSAGE_MAX] if has_key else message
    cause = error.__cause__ if error.__suppress_context__ else error.__context__
    cause_record = (
        record_exception(cause, cause.__traceback__, causes - 1) if causes and cause is not None else None
    )
    kind = type(error)
    lines = record_frames(traceback.walk_tb(frames))
    is_reported = _SENTRY_MARK in vars(error)
    return ExceptionRecord(
        str(kind.__module__), kind.__qualname__, message, argument, lines, cause_record, is_reported
    )


def rebuild_exception(record: ExceptionRecord) -> BaseException:
    """Return an exception with the recorded class, message, frames and causes. Its frames have no variables."""
    error = _new_instance(record)
    if record.is_reported:
        vars(error)[_SENTRY_MARK] = True
    if record.cause is not None:
        error.__cause__ = rebuild_exception(record.cause)
    frames = None
    for each in reversed(record.frames):
        frames = TracebackType(frames, _new_frame(each), -1, each.line)
    return error.with_traceback(frames)


def _new_instance(record: ExceptionRecord) -> BaseException:
    """Use the real class if it is imported and gives the same message. Otherwise use a new class of the same name."""
    with contextlib.suppress(Exception):
        kind = attrgetter(record.name)(sys.modules[record.module])
        error = kind.__new__(kind)
        error.args = (record.argument,)
        if isinstance(error, BaseException) and str(error) == record.message:
            return error
    names = {"__module__": record.module, "__qualname__": record.name}
    substitute: type[Exception] = type(record.name.rpartition(".")[2], (Exception,), names)
    return substitute(record.message)


def _new_frame(record: FrameRecord) -> FrameType:
    code = _OWN_FRAME.replace(
        co_filename=record.file,
        co_firstlineno=record.line,
        co_name=record.function,
        co_qualname=record.function,
    )
    names = {"__name__": record.module, "get_frame": sys._getframe}  # noqa: SLF001 - documented, despite its name
    frame: FrameType = eval(code, names, {})  # noqa: S307 - the code is the constant above
    return frame
