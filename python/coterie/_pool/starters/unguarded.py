"""Reports a missing ``__main__`` guard once, however many workers notice it.

A spawned worker imports the script. If that starts a pool again, the worker exits silently with `EXIT_CODE`, and the
pool that has started the worker reports `REASON`.
"""

from __future__ import annotations

import contextlib
import functools
import multiprocessing
import operator
import os
import sys
from collections.abc import Callable, Iterator
from multiprocessing.process import BaseProcess
from types import TracebackType

from coterie._base.borrowed import stdlib

# It means nothing to Python, shells or sysexits.h.
EXIT_CODE = 113
REASON = (
    "a worker ended before it could work, because it imported your script, which started workers again. "
    'Put the script\'s work under `if __name__ == "__main__":`'
)

_MARK = "is_coterie_worker"


@contextlib.contextmanager
def marking_as_worker(process: BaseProcess) -> Iterator[None]:
    """Let a process that starts in the block know that a pool reads its exit code."""
    # Of the process object, only the name reaches the child before it imports the script.
    name = process.name
    process.name = _MarkingName(name)
    try:
        yield
    finally:
        process.name = name


def log_failure() -> None:
    """Log one line, because a program that reads no result never sees the pool's exception."""
    import logging  # seldom needed

    logging.getLogger("coterie.pool").error("No worker can start: the script lacks its `__main__` guard.")


def refuse_during_import() -> None:
    """Raise `RuntimeError`, as multiprocessing does, if this process is a child that still imports the script."""
    if stdlib.is_importing_script():
        # Do not exit here: a script that catches the error works without a guard.
        error = RuntimeError(REASON)
        sys.excepthook = functools.partial(_handle_uncaught, error, sys.excepthook)
        raise error


def _handle_uncaught(
    refusal: RuntimeError,
    previous_hook: Callable[..., object],
    kind: type[BaseException],
    error: BaseException,
    traceback: TracebackType | None,
) -> None:
    if error is not refusal:
        previous_hook(kind, error, traceback)
    elif hasattr(multiprocessing.current_process(), _MARK):
        # The child of a fork server would ignore the code of `sys.exit`.
        stdlib.run_exit_functions()
        stdlib.flush_streams()
        os._exit(EXIT_CODE)
    else:
        # No pool reports for a fork server, or for the child of another library.
        previous_hook(kind, RuntimeError(REASON), None)


class _MarkingName(str):
    """Is unpickled as a plain string, and then sets `_MARK` on the current process."""

    __slots__ = ()

    def __reduce__(self) -> tuple[object, ...]:
        # Name only the standard library, because the child has not yet received `sys.path`.
        mark = _UnpickledAsCall(
            setattr, _UnpickledAsCall(multiprocessing.process.current_process), _MARK, True
        )
        return operator.getitem, ([str(self), mark], 0)


class _UnpickledAsCall:
    """Is unpickled as the result of a call."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        self._call = (function, arguments)

    def __reduce__(self) -> tuple[object, ...]:
        return self._call
