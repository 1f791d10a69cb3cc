"""Tells `coterie.tasks` which jobs this process enqueues, so that a drain in a test can tell them from all others."""

from __future__ import annotations

from collections.abc import Callable, Sequence

#: Each is called with the prefix of a queue, and the ids of some of its items.
enqueue_listeners: list[Callable[[bytes, Sequence[str]], None]] = []


def note_enqueued(prefix: bytes, ids: Sequence[str]) -> None:
    """Tell the listeners of jobs that this process has enqueued."""
    for listener in enqueue_listeners.copy():
        listener(prefix, ids)
