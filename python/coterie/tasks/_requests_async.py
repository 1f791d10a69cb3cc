"""The requests of a store that both threads and event loops make: they look for space, and follow a job."""

from __future__ import annotations

import contextlib
import json
import time
from math import inf
from typing import TYPE_CHECKING

from coterie._base import simulated
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.rules import NO_RECORDS
from coterie._cluster.client.watches_async import Watch
from coterie._cluster.recipes.queues.backlog import StoredItem
from coterie.exceptions import CompactedError, QuotaError, RequestError
from coterie.tasks._states import JobState, result_of

if TYPE_CHECKING:
    from coterie.tasks._store import JobStore, _Space

# The part of the reserve that even a short queue leaves free.
_LAST_RESERVE = 1 / 8
# The free space is measured again after a process has written this fraction of it, or at least some bytes in some time.
_MEASURE_SHARE = 1 / 64
_MEASURE_BYTES = 32_768
_MEASURE_INTERVAL = 1.0


async def wait_for_result(context: Context, store: JobStore, job: str, limit: float | None) -> object:
    """Implement `Job.result`."""
    end = inf if limit is None else time.monotonic() + limit
    while True:
        state = await read_job(context, store, job)
        if state.item is None or state.status == "failed":
            return result_of(job, state)
        if time.monotonic() >= end:
            raise TimeoutError(f"the job {job} is still {state.status} after {limit:g} seconds")
        changes = context.core.watch(state.item.key, False, state.revision + 1, False)
        async with Watch(changes) as watch:
            with contextlib.suppress(CompactedError):
                await _await_deletion(watch, end)


async def _await_deletion(watch: Watch, end: float) -> None:
    while (left := end - time.monotonic()) > 0:
        events = await watch.next_batch(None if left == inf else left)
        if not events or any(event.kind == "delete" for event in events):
            return


async def read_job(context: Context, store: JobStore, job: str) -> JobState:
    """Return the state of a job. It sends only reads, which add nothing to the members' log."""
    while True:
        with contextlib.suppress(CompactedError):
            state = await _read_once(context, store, job)
            break
    if state.status == "failed":
        simulated.note_read_failure(job)
    return state


async def _read_once(context: Context, store: JobStore, job: str) -> JobState:
    kv = context.kv
    results = await kv.range(key := store.key("result", job), limit=1)
    revision = results.revision
    if results and results[0].key == key.encode():
        return JobState("done", revision, result=results[0].value)
    for prefix in store.keys.item_prefixes:
        if live := await kv.entry(prefix + job.encode(), revision=revision):
            item = StoredItem.of(live)
            is_running = item.consumer and await kv.entry(store.keys.consumer(item.consumer))
            return JobState("running" if is_running else "waiting", revision, item)
    if dropped := await kv.entry(store.key("dropped", job), revision=revision):
        return JobState("done", revision, dropped=dropped.value.decode())
    if failed := await kv.entry(store.key("failed", job), revision=revision):
        return JobState("failed", revision, StoredItem.of(failed))
    canceled = await kv.entry(store.key("canceled", job), revision=revision)
    return JobState("canceled" if canceled else "unknown", revision)


async def reserve(context: Context, store: JobStore, space: _Space, size: int) -> None:
    """Count bytes that are about to be written. Raise `QuotaError` if the store is nearly full."""
    space.written += size
    is_stale = space.written > _MEASURE_BYTES and time.monotonic() > space.measured + _MEASURE_INTERVAL
    if is_stale or space.written > (space.free - store.reserved_share * space.quota) * _MEASURE_SHARE:
        await _measure(context, space)
    reserved = store.reserved_share * space.quota
    if not reserved or size <= space.free - reserved:
        return
    # If other data has filled the store, a queue may go on while its own keys take less than is left.
    if size * (await context.kv.count(store.home) + 1) > space.free - reserved * _LAST_RESERVE:
        raise QuotaError(
            f"the store is nearly full, with {max(space.free, 0):,.0f} of {space.quota:,.0f} bytes free: "
            "let workers finish the waiting jobs, discard failed ones, raise the members' quota, or lower reserve="
        )


async def _measure(context: Context, space: _Space) -> None:
    try:
        quota = json.loads(await context.core.report(NO_RECORDS, context.timeout))["quota"]
        status = await context.status(context.timeout)
        # Set both together. Concurrent callers would take a quota without free space for a full store.
        space.free, space.quota = quota - status.bytes, quota
    except RequestError:  # other backends do not report their quota
        space.free = inf
    space.measured = time.monotonic()
    space.written = 0
