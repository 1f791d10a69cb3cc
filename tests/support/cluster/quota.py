"""Fills a store to its quota."""

import contextlib
import itertools

import coterie

PREFIX = "filler/"


def fill_store(kv, largest=1 << 20):
    """Write ever smaller keys below `PREFIX` until the store has no room to recover."""
    numbers = itertools.count()
    size = largest
    while size >= 64:
        with contextlib.suppress(coterie.QuotaError):
            while True:
                kv[f"{PREFIX}{next(numbers)}"] = bytes(size)
        size //= 4


def make_room(client):
    """Discard the keys of `fill_store`, and their history."""
    client.kv.delete(prefix=PREFIX)
    client.compact(client.status().revision)
