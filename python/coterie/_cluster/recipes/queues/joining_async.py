"""Waits until a queue has no items."""

from __future__ import annotations

import contextlib
import time
from math import inf

from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.values import Entries
from coterie._cluster.recipes.queues.backlog import Layout
from coterie.exceptions import CompactedError, UnavailableError


async def await_empty(context: Context, keys: Layout, timeout: float | None) -> bool:
    """Wait until a read finds no item; return False if `timeout` seconds pass first."""
    end = inf if timeout is None else time.monotonic() + timeout
    # Watch one item, not the whole queue. The keys are random, so about half of the others are finished before that
    # item, and a backlog costs a logarithmic number of requests.
    entries = await _any_item(context, keys)
    while entries:
        if (left := end - time.monotonic()) <= 0:
            return False
        watch = context.core.watch(entries[0].key, False, entries.revision + 1, False)
        with contextlib.closing(watch), contextlib.suppress(CompactedError, UnavailableError):
            await watch.next(None if left == inf else left)
        # The loop needs no pause in an outage, because each failed read has waited for the client's timeout.
        with contextlib.suppress(UnavailableError):
            entries = await _any_item(context, keys)
    return True


async def _any_item(context: Context, keys: Layout) -> Entries:
    """Return the first item; nothing if there was none at one revision."""
    ordinary, in_lines = keys.item_prefixes
    while True:
        entries = await context.kv.range(ordinary, limit=1, keys_only=True)
        with contextlib.suppress(CompactedError):
            return entries or await context.kv.range(
                in_lines, limit=1, keys_only=True, revision=entries.revision
            )
