"""Waits until a queue has no items."""

from __future__ import annotations

import contextlib
import time
from math import inf

from coterie._cluster.recipes.queues.machines_async import QueueMachine
from coterie._cluster.recipes.queues.messages import ReadPage
from coterie.exceptions import CompactedError, UnavailableError


async def await_empty(machine: QueueMachine, timeout: float | None) -> bool:
    """Wait until a read finds no item; return False if `timeout` seconds pass first."""
    end = inf if timeout is None else time.monotonic() + timeout
    # Watch one item, not the whole queue. The keys are random, so about half of the others are finished before that
    # item, and a backlog costs a logarithmic number of requests.
    item = await _any_item(machine)
    while item is not None:
        if (left := end - time.monotonic()) <= 0:
            return False
        key, revision = item
        watch = machine.context.core.watch(key, False, revision + 1, False)
        with contextlib.closing(watch), contextlib.suppress(CompactedError, UnavailableError):
            await watch.next(None if left == inf else left)
        # The loop needs no pause in an outage, because each failed read has waited for the client's timeout.
        with contextlib.suppress(UnavailableError):
            item = await _any_item(machine)
    return True


async def _any_item(machine: QueueMachine) -> tuple[bytes, int] | None:
    """Return the key of the first item and a revision at which it was there; None if there was no item at one revision."""
    after: str | None = ""
    while after is not None:
        (jobs, after), revision = await machine.ask_with_revision(
            ReadPage(1, ("waiting", "running"), None, after, True)
        )
        if jobs:
            return machine.prefix + jobs[0].path, revision
    return None
