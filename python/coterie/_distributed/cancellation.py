"""Lets a running task stop between two blocks or items when its result is no longer wanted.

Dask cannot interrupt a task, and only marks it as cancelled. Ray raises `KeyboardInterrupt` in the task, so it needs
none of this.
"""

from __future__ import annotations

import functools
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from coterie._base.borrowed.distributed import running_task

_T = TypeVar("_T")


def checkpoint() -> Callable[..., None]:
    """Return a function that raises if the task of the calling thread was cancelled. Any thread may call it."""
    states = _states()
    return (lambda *_: None) if states is None else functools.partial(_check, states)


def checked(elements: Iterable[_T]) -> Iterable[_T]:
    """Return elements whose iteration raises once the task of the calling thread is cancelled."""
    states = _states()
    # Built-in iterators make the check, so that it costs no Python call for each element.
    return elements if states is None else itertools.compress(elements, itertools.chain(states, _stop()))


def is_stop(error: BaseException) -> bool:
    """Whether an exception is the one that ends a cancelled task, which Dask must receive unchanged."""
    return isinstance(error, getattr(sys.modules.get("distributed"), "Reschedule", ()))


def _states() -> Iterator[object] | None:
    """Return the state of this thread's Dask task again and again until it is cancelled; None outside such a task."""
    task = running_task()
    return None if task is None else iter(functools.partial(getattr, task, "state"), "cancelled")


def _check(states: Iterator[object], *_: object) -> None:
    if next(states, None) is None:
        next(_stop())


def _stop() -> Iterator[object]:
    yield from ()
    # The scheduler may want the task again by now. It then starts over, whereas another exception would be its result.
    raise sys.modules["distributed"].Reschedule
