"""What the current thread is doing for a computation."""

from __future__ import annotations

import threading
from collections.abc import Iterator

from coterie._base.contexts import contextmanager


class _ThreadState(threading.local):
    is_computing = False  # the engine has called a Python function on this thread
    deep = False  # a user's function is running: arrays that it computes use only this thread
    traces = False  # a user's function is being traced: arrays cannot be computed or changed
    context: object = None  # the `ComputeContext` of the request for which this thread works


this_thread = _ThreadState()


@contextmanager
def inside(**changes: object) -> Iterator[None]:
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
