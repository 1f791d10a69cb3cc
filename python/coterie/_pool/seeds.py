"""Random numbers that depend only on the pool's seed, the call and the item, not on the worker."""

from __future__ import annotations

import hashlib
import random

from coterie._pool.functions import CallStyle, Function, call_with


def call_seeded(function: Function, style: CallStyle, call: str, numbered: tuple[int, object]) -> object:
    """Call a function after seeding Python's `random` and NumPy's legacy global generator."""
    index, item = numbered
    digest = hashlib.blake2b(f"{call}/{index}".encode(), digest_size=32).digest()
    random.seed(digest)
    try:
        import numpy.random  # it must be seeded before a task imports it
    except ImportError:
        pass
    else:
        words = [int.from_bytes(digest[offset : offset + 4], "little") for offset in range(0, 32, 4)]
        numpy.random.seed(words)  # noqa: NPY002 - tasks draw from the global generator
    return call_with(function, style, item)
