"""Tells `coterie.tasks` which jobs this process enqueues, so that a drain in a test can tell them from all others."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from coterie._cluster.recipes.queues.backlog import Layout

#: Each is called with the keys of a queue, and the names of some of its items.
enqueue_listeners: list[Callable[[Layout, Sequence[str]], None]] = []


def note_enqueued(keys: Layout, names: Sequence[str]) -> None:
    """Tell the listeners of jobs that this process has enqueued."""
    for listener in enqueue_listeners.copy():
        listener(keys, names)
