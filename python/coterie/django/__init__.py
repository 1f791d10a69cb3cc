"""Coterie for Django sites: `Cache` is a backend for the setting ``CACHES``. It needs Django 5.2 or later."""

# `_cache` has Django's interface, `_entries` reads and writes the keys, and `_space` limits the room that they take.
# `_increments` lets threads share a write, and `_reads` gets many keys at once.
#
# `coterie.tasks` exports the classes of `_tasks`, the backend for `django.tasks`, and of `_test_runner`. `_holds` ties jobs
# to transactions.

from coterie._base import exports
from coterie.django._cache import Cache

__all__ = ["Cache"]

exports.publish_classes(__name__)
