"""The context in which the current thread runs code for a computation."""

from __future__ import annotations

import threading
from collections.abc import Iterator

from coterie._base.contexts import contextmanager


class _Context(threading.local):
    is_computing = False  # the engine has called a Python function on this thread
    deep = False  # a user's function is running: arrays that it computes use only this thread
    traces = False  # a user's function is being traced: arrays cannot be computed or changed
    spills = False  # results go to a function that needs whole arrays: large ones may be stored in files
    workers: int | None = None  # the number of threads that the user chose; inner computations inherit it


this_thread = _Context()


@contextmanager
def inside(**changes: int | None) -> Iterator[None]:
    """Set attributes of `this_thread` inside a ``with`` block."""
    before = {name: getattr(this_thread, name) for name in changes}
    vars(this_thread).update(changes)
    try:
        yield
    finally:
        vars(this_thread).update(before)


def refuse_in_trace() -> None:
    """Raise an error if a function asks for a value, or changes its argument, while it is traced."""
    if this_thread.traces:
        raise TypeError("the elements of a block are not known while a function is traced")
