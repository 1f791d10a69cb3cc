"""Reads the state of a job and waits for its end, for both threads and event loops."""

from __future__ import annotations

import contextlib
import time
from math import inf

from coterie._base import simulated
from coterie._cluster.client.watches_async import Watch
from coterie._cluster.recipes.queues.machines_async import QueueMachine
from coterie._cluster.recipes.queues.messages import JobState, ReadStates
from coterie.exceptions import CompactedError
from coterie.tasks._states import has_ended


async def wait_for_end(machine: QueueMachine, job: str, limit: float | None) -> JobState:
    """Return the state of a job when it has ended, or raise `TimeoutError`."""
    end = inf if limit is None else time.monotonic() + limit
    while True:
        is_late = time.monotonic() >= end
        state, revision = await read_state(machine, job)
        if has_ended(state):
            return state
        if is_late:
            raise TimeoutError(f"the job {job} is still {state.status} after {limit:g} seconds")
        changes = machine.context.core.watch(machine.prefix + state.path, False, revision + 1, False)
        async with Watch(changes) as watch:
            with contextlib.suppress(CompactedError):
                await _await_deletion(watch, end)


async def _await_deletion(watch: Watch, end: float) -> None:
    while (left := end - time.monotonic()) > 0:
        events = await watch.next_batch(None if left == inf else left)
        if not events or any(event.kind == "delete" for event in events):
            return


async def read_state(machine: QueueMachine, job: str) -> tuple[JobState, int]:
    """Return the state of a job, and a revision up to which it includes all changes."""
    [state], revision = await machine.ask_with_revision(ReadStates([job]))
    if state.status == "failed":
        simulated.note_read_failure(state.id)
    return state, revision
