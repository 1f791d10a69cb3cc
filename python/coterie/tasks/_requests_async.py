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
from coterie.tasks._states import JobState, is_running, moved_to, result_of, state_of_outcome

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
        is_late = time.monotonic() >= end
        state = await read_job(context, store, job, tells_running=is_late)
        if state.item is None or state.status == "failed":
            return result_of(job, state)
        if is_late:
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


async def read_job(context: Context, store: JobStore, job: str, *, tells_running: bool = True) -> JobState:
    """Return the state of a job. It sends only reads, which add nothing to the members' log.

    Without `tells_running`, which saves a request, a running job counts as waiting.
    """
    state: JobState | str = job
    while isinstance(state, str):
        with contextlib.suppress(CompactedError):
            state = await _read_once(context, store, state, tells_running=tells_running)
    if state.status == "failed":
        simulated.note_read_failure(state.job)
    return state


async def _read_once(context: Context, store: JobStore, job: str, *, tells_running: bool) -> JobState | str:
    """Return the state of a job, or the id of the job that stands for it."""
    kv = context.kv
    results = await kv.range(key := store.key("result", job), limit=1)
    revision = results.revision
    if results and results[0].key == key.encode():
        return JobState(job, "done", revision, result=results[0].value)
    for prefix in store.keys.item_prefixes:
        if live := await kv.entry(prefix + job.encode(), revision=revision):
            item = StoredItem.of(live)
            runs = tells_running and item.consumer and is_running(item)
            runs = runs and await kv.entry(store.keys.consumer(item.consumer)) is not None
            return JobState(job, "running" if runs else "waiting", revision, item)
    return await _read_ended(context, store, job, revision)


async def _read_ended(context: Context, store: JobStore, job: str, revision: int) -> JobState | str:
    """Do as `_read_once` does, for a job that has neither an item nor a result."""
    kv = context.kv
    if dropped := await kv.entry(store.key("dropped", job), revision=revision):
        return JobState(job, "done", revision, dropped=dropped.value.decode())
    if failed := await kv.entry(store.key("failed", job), revision=revision):
        return JobState(job, "failed", revision, StoredItem.of(failed))
    if await kv.entry(store.key("canceled", job), revision=revision):
        return JobState(job, "canceled", revision)
    if moved := await kv.entry(store.key("moved", job), revision=revision):
        return moved.value.decode()
    if outcome := await kv.entry(store.keys.outcome(job), revision=revision):
        return state_of_outcome(job, outcome.value, revision) or str(moved_to(outcome.value))
    return JobState(job, "unknown", revision)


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
