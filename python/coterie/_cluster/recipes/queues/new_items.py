"""The ids, sizes, priorities and times of new items and jobs. No I/O happens here."""

from __future__ import annotations

import hashlib
import operator
import os
import time
from datetime import timedelta
from math import isfinite

from coterie._cluster.client.arguments import refused, seconds, text
from coterie._cluster.client.keys import prefix_of
from coterie.exceptions import RequestError

#: A request is limited to 1.5 MiB.
REQUEST_MAX = 3 << 19
#: The most items that one request adds, ends or takes.
BATCH_MAX = 1024
# A request that writes an item has at most this many bytes besides the value, and the queue's prefix in six keys.
_REQUEST_OVERHEAD = 1330


def queue_prefix(name: str) -> bytes:
    """Return the prefix of all keys of a queue."""
    return prefix_of("queue", name).encode()


def new_ids(count: int, key: str | None = None) -> list[str]:
    """Return ascending ids, which decide the order of the items that one write adds. Those of one `key` begin alike."""
    group = (
        ""
        if key is None
        else hashlib.sha256(text("key", key).encode(errors="surrogatepass")).hexdigest()[:32]
    )
    if count == 1:
        return [group + os.urandom(16).hex()]
    # A store adds and deletes neighboring keys much faster. The rest of an id is still too long to be guessed.
    start = group + os.urandom(2).hex()
    return sorted([start + digits for digits in os.urandom(14 * count).hex(" ", 14).split()])


def check_size(prefix: bytes, size: int) -> None:
    """Raise `RequestError` if no request can hold an item of this many bytes."""
    if (excess := size + 6 * len(prefix) + _REQUEST_OVERHEAD - REQUEST_MAX) > 0:
        raise RequestError(
            f"an item of {size} bytes is too large by {excess} bytes: store the data elsewhere, and enqueue its address"
        )


def checked_priority(priority: int) -> int:
    """Return a priority. One beyond 64 bits becomes the nearest one within them."""
    return max(min(operator.index(priority), (1 << 63) - 1), -1 << 63)


def checked_delay(name: str, value: float | timedelta) -> float:
    """Return a finite number of seconds, 0 or more."""
    if not isfinite(number := seconds(name, value, or_zero=True)):
        raise refused(name, value, "a number of seconds")
    return number


def due_after(delay: float | timedelta) -> float | None:
    """Return the time at which an item with a delay may be taken."""
    # Without a delay no time is stored, so that a consumer whose clock is behind need not wait.
    return time.time() + checked if (checked := checked_delay("delay", delay)) else None
