"""Remembers the jobs that Django's tests enqueue, so that a drain can tell them from those of the real site."""

from __future__ import annotations

import sys

#: The keys of the items that this process has enqueued under Django's test runner.
tested_items: set[bytes] = set()


def is_django_testing() -> bool:
    """Return whether Django's test runner, or pytest-django, has set up this process for tests."""
    # Django has no public sign for this. `mail.outbox` also exists wherever the locmem backend is used.
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return hasattr(state, "saved_data")


def note_enqueued(key: bytes) -> None:
    """Remember the key of a job that a test of Django has enqueued."""
    if is_django_testing():
        tested_items.add(key)
