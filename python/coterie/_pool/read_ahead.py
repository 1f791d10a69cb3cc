"""How far a lazy map runs ahead while its results are not being read."""

from __future__ import annotations

import contextlib
import gc
import sys
import time
from typing import Any

#: Maximum number of items that have been read from the input and have no result yet.
WINDOW_MAX = 1 << 15
# A lazy map pauses once its unread results reach `_UNREAD_MAX` bytes. Each counts as at least `_RESULT_MIN` bytes.
_UNREAD_MAX = 64 << 20
_RESULT_MIN = 256
# An input that is longer than this, such as `range(sys.maxsize)`, counts as endless.
_LENGTH_MAX = 1 << 24
# A paused lazy map resumes after this many seconds if its input is finite. The program may be waiting for the
# tasks' side effects instead of their results.
_STALL_TIMEOUT = 1.0


class ReadAhead:
    """Keeps the workers busy with at least `window_min` items, and the unread results within their limit."""

    def __init__(self, window_min: int, length: int | None) -> None:
        self._window_min = window_min
        self._is_finite = length is not None and length <= _LENGTH_MAX
        # The number of items that keeps the workers busy between two calls of `count`.
        self._depth = window_min
        # The size of a result in bytes, which is a guess until a result has been measured.
        self._result_size = 1 << 16
        # The number of results read so far, and the time at which that number last changed.
        self._read = 0
        self._read_at = time.monotonic()

    def measure(self, results: list[object], count: int = 1) -> None:
        """Learn the size of a result, which consists of `count` of these if the items are whole chunks."""
        self._result_size = count * max(_size(results) // len(results), _RESULT_MIN)

    def count(self, offered: int, unfinished: int, read: int, *, is_exhausted: bool) -> int:
        """Return how many more items to submit. With `is_exhausted`, unread results set no limit."""
        is_starved = unfinished < self._window_min // 2
        if read != self._read:
            self._read = read
            self._read_at = time.monotonic()
        room = max(_UNREAD_MAX // self._result_size, self._window_min) - (offered - read)
        if is_exhausted or (self._is_finite and time.monotonic() - self._read_at > _STALL_TIMEOUT):
            room = WINDOW_MAX
        depth = 2 * self._depth if is_starved else self._depth * 3 // 4
        self._depth = max(min(depth, room, WINDOW_MAX), self._window_min)
        return min(self._depth - unfinished, room)


def _size(value: Any, depth: int = 5) -> int:
    """Estimate the bytes that an object takes, from a sample of its parts."""
    if callable(value):
        return 0  # classes and functions belong to no single result
    with contextlib.suppress(Exception):
        return int(value.nbytes)
    parts = gc.get_referents(value) if depth else []
    sample = parts[:: len(parts) // 8 + 1]
    inside = sum(_size(part, depth - 1) for part in sample) * len(parts) // max(len(sample), 1)
    with contextlib.suppress(Exception):
        inside += sys.getsizeof(value)
    return inside
