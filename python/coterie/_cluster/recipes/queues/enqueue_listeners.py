"""Tells `coterie.tasks` which jobs this process enqueues, so that a drain in a test can tell them from all others."""

from __future__ import annotations

from collections.abc import Callable, Sequence

#: Each is called with the prefix of a queue, the ids of some of its items, and the `cause` of `note_enqueued`.
enqueue_listeners: list[Callable[[bytes, Sequence[str], str], None]] = []


def note_enqueued(prefix: bytes, ids: Sequence[str], cause: str = "") -> None:
    """Tell the listeners of jobs that this process has enqueued. A handler has its failed job as its `cause`."""
    for listener in enqueue_listeners.copy():
        listener(prefix, ids, cause)
