"""Errors for calls that were written for `concurrent.futures`, and so do not fit a pool."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import ParamSpec

_P = ParamSpec("_P")


def refuses_max_workers(initialize: Callable[_P, None]) -> Callable[_P, None]:
    """Make a constructor name the remedy for ``max_workers=``. Python itself would suggest `keep_workers`."""

    @functools.wraps(initialize)
    def checked(*args: _P.args, **named: _P.kwargs) -> None:
        if "max_workers" in named:
            raise TypeError(
                f"Pool() got an unexpected keyword argument 'max_workers': write processes={named['max_workers']!r}, "
                "or use coterie.Executor, which has the interface of concurrent.futures"
            )
        initialize(*args, **named)

    return checked


def capped_chunksize(chunksize: int, limit: int) -> int:
    """Return `chunksize`, but at most `limit`. Name the remedy if it is a second iterable."""
    try:
        return min(chunksize, limit)
    except (TypeError, ValueError) as error:  # comparing a NumPy array raises the latter
        message = f"chunksize must be an int, not {type(chunksize).__name__}"
        if isinstance(chunksize, Iterable):
            message += ": a pool's map takes one iterable; for several, write pool.starmap(func, zip(xs, ys))"
        kind = TypeError if isinstance(error, TypeError) else ValueError
        raise kind(message) from None
