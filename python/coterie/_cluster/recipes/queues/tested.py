"""Tells `coterie.tasks` which jobs this process enqueues, so that a drain in a test can tell them from all others."""

from __future__ import annotations

from collections.abc import Callable, Sequence

#: Each is called with the keys of items. Only their queues and their names need be exact.
enqueue_listeners: list[Callable[[Sequence[bytes]], None]] = []


def note_enqueued(*keys: bytes) -> None:
    """Tell the listeners of jobs that this process has enqueued."""
    for listener in enqueue_listeners.copy():
        listener(keys)
