"""Pickling of the exceptions that tasks raise."""

from __future__ import annotations

import contextlib
import copyreg
import functools
import pickle
import traceback
from collections.abc import Callable
from multiprocessing.pool import MaybeEncodingError, RemoteTraceback  # type: ignore[attr-defined]
from types import WrapperDescriptorType
from typing import Any

from coterie._pool.copies import Reduced, Reducers
from coterie._pool.functions import Function, Main, dump_by_name, dump_by_value, loads
from coterie.exceptions import TaskError

_TBLIB = "tblib.pickling_support"


def dump_failure(error: BaseException) -> bytes:
    """Pickle an exception, the text of its traceback, and a summary in case it cannot be rebuilt."""
    try:
        text = "".join(traceback.format_exception(error))
        summary = "".join(traceback.format_exception_only(error)).strip()
    except BaseException:  # noqa: BLE001 - whatever a user's __getattr__ or __notes__ raises
        summary = type(error).__name__
        text = f"{''.join(traceback.format_tb(error.__traceback__))}{summary}\n"
    try:
        body = _dump_error(error)
    except BaseException as why:  # noqa: BLE001 - whatever a user's __reduce__ raises
        body = _dump_error(unencodable(why, error))
    # Put the text in triple quotes, as multiprocessing does for its `RemoteTraceback`.
    return pickle.dumps((f'\n"""\n{text}"""', summary, body))


def rebuild_error(failure: bytes, source: str, index: int | None = None) -> BaseException:
    """Return the exception that `dump_failure` has pickled, with the worker's traceback as its cause."""
    # The exception is pickled separately inside `failure`, so the traceback text survives even if the exception cannot
    # be rebuilt.
    text, summary, body = loads(failure)
    error: BaseException
    try:
        error = loads(body)
        if not isinstance(error, BaseException):
            raise TypeError(f"{error!r} is not an exception")  # noqa: TRY301 - the handler below reports it
    except Exception as why:  # noqa: BLE001 - whatever a user's class raises
        error = TaskError(
            f"{source} raised an exception that cannot be rebuilt here ({why!r}): {summary}", index=index
        )
    object.__setattr__(error, "__cause__", RemoteTraceback(text))  # the exception's class may be frozen
    return error


def _dump_error(error: BaseException) -> bytes:
    try:
        return bytes(dump_by_name(error))
    except Exception:
        # Try pickling by value. If that fails too, keep the first error, which is more informative.
        with contextlib.suppress(Exception):
            return dump_by_value(error, Main(is_pool=True))
        if error.__traceback__ is not None:
            # If tblib is installed, the traceback is pickled too, and it may be too deep to pickle. Drop the
            # traceback, because its text is sent anyway.
            with contextlib.suppress(Exception):
                error.__traceback__ = error.__cause__ = error.__context__ = None
                return bytes(dump_by_name(error))
        raise


def unencodable(why: BaseException, thing: object) -> BaseException:
    try:
        error: BaseException = MaybeEncodingError(why, thing)
    except BaseException as unprinted:  # noqa: BLE001 - whatever a user's __repr__ raises
        shown = f"<{type(thing).__name__} whose repr raises {type(unprinted).__name__}>"
        error = MaybeEncodingError(why, shown)
    error.__cause__ = why
    # Attach `why` only if it survives pickling. Otherwise the pool could not unpickle the whole error.
    with contextlib.suppress(Exception):
        loads(_dump_error(why))
        error.reason = why  # type: ignore[attr-defined]  # the executor raises pickle's own error instead
    return error


def tblib_reducers() -> Reducers:
    """Return a reducer for each exception class that tblib has registered."""
    return _find_errors(len(copyreg.dispatch_table))


@functools.lru_cache(1)
def _find_errors(_table_size: int) -> Reducers:
    """Return a reducer for each exception class that tblib has registered. The argument is only the cache key."""
    registered = copyreg.dispatch_table.items()
    return {kind: _reduce_error for kind, reduce in registered if reduce.__module__ == _TBLIB}


def _reduce_error(error: object) -> Reduced:
    """Reduce an exception with its traceback, as tblib does, but also keep the attributes that are stored in C.

    `dask.multiprocessing` makes tblib pickle all exceptions in the process, and tblib loses attributes such as
    `SystemExit.code`.
    """
    reduce: Callable[[object], Any] = copyreg.dispatch_table[type(error)]
    reduced: tuple[object, ...] = reduce(error)
    if not isinstance(error, BaseException) or reduce.__module__ != _TBLIB:
        return reduced
    rebuild, values, *state = reduced
    return _rebuild_error, (rebuild, values, error.args), *state


def _rebuild_error(rebuild: Function, values: tuple[object, ...], arguments: tuple[object, ...]) -> object:
    error = rebuild(*values)
    own = (vars(kind).get("__init__") for kind in type(error).__mro__)
    initialize = next(method for method in own if isinstance(method, WrapperDescriptorType))
    with contextlib.suppress(Exception):  # the built-in base class may take other arguments
        initialize(error, *arguments)
    return error
