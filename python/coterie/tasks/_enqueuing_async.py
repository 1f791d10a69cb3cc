"""Stores new jobs. One transaction adds a job, looks for its duplicates, and keeps the results that it needs."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.cores import STEPS_MAX, Compare, Step
from coterie._cluster.recipes.queues.backlog import rules_of
from coterie._cluster.recipes.queues.producers_async import Producer
from coterie.exceptions import TaskError, UnavailableError
from coterie.tasks._new_jobs import NewJob, Pins, check_unreturned, fits, size_of_steps
from coterie.tasks._requests_async import read_job
from coterie.tasks._states import JobState

if TYPE_CHECKING:
    from coterie.tasks._store import JobStore

# Seconds for which the results of a job's arguments are kept, while the job itself is not stored yet.
_HOLD_TTL = 3600.0
# Each pin has two steps: a write, and a read.
_PINS_MAX = STEPS_MAX // 2
# From this many jobs on, their results are looked for in a range of at most so many keys for each.
_SCAN_MIN = 8
_SCAN_FACTOR = 4


class Enqueuer:
    """Adds jobs to the queue of a store."""

    def __init__(self, context: Context, store: JobStore, producer: Producer) -> None:
        self._context = context
        self._store = store
        self._keys = store.keys
        self._producer = producer

    async def add(self, jobs: Sequence[NewJob]) -> list[str]:
        """Store a batch of jobs, and return their ids. A job that exists already has the id of that one.

        Of plain jobs that are too many for a transaction, it may store only the first.
        """
        if not any(job.arguments or job.group or job.record or job.replaces for job in jobs):
            count = await self._producer.add_alike([job.item for job in jobs])
            return [job.id for job in jobs[:count]]
        ids = {job.id: job.id for job in jobs}
        pins = Pins(self._keys, [id for job in jobs for id in job.arguments])
        parent = jobs[0].parent
        is_live: list[Compare] = [("version", ">", self._keys.tickets + parent.encode(), False, 0)]
        while jobs:
            has_not_returned: Compare = "version", "==", self._keys.note(parent, "returned"), False, 0
            conditions = [*is_live, has_not_returned] if parent else []
            steps: list[Step] = []
            for job in jobs:
                ids[job.id] = await self._plan(pins.resolved(job), conditions, steps)
            if await self._commit(pins, conditions, steps):
                break
            remaining = []
            for job in jobs:
                if job.record and (earlier := await self._context.kv.get(job.record)) is not None:
                    ids[job.id] = earlier.decode()
                elif job.replaces is None or await self._is_unchanged(job.replaces):
                    remaining.append(job)
                else:
                    ids[job.id] = job.id
            jobs = remaining
            if jobs and parent:
                check_unreturned(state := await read_job(self._context, self._store, parent))
                # It has no ticket if it has failed, which its success may still undo.
                is_live = [("version", ">", state.item.key, False, 0)] if state.item else []
            pins.keep_only({id for job in jobs for id in job.arguments})
            await self._read(pins, pins.live())
        return [*ids.values()]

    async def _is_unchanged(self, key: bytes) -> bool:
        entry = await self._context.kv.entry(key)
        return entry is not None and entry.version == 1

    async def _plan(self, job: NewJob, conditions: list[Compare], steps: list[Step]) -> str:
        """Add to a transaction what a job needs, and return its id or that of the job which absorbs it."""
        id = job.id
        if job.group and (duplicate := await self._find_duplicate(job, conditions)):
            id = duplicate
            if job.replaces is not None:
                steps += [*self._keys.removal(job.item), self._store.step_to_move(job.id, id)]
        else:
            steps += self._keys.addition(job.item)
            if job.unique_for is not None:
                steps.append(("put", self._keys.unique(job.group), id.encode(), job.unique_for))
        if job.replaces is not None:
            conditions.append(("version", "==", job.replaces, False, 1))
        if job.record:
            conditions.append(("version", "==", job.record, False, 0))
            steps += [("put", job.record, id.encode()), ("put", self._keys.needed(id), b"")]
        return id

    async def _find_duplicate(self, job: NewJob, conditions: list[Compare]) -> str | None:
        """Return the id of a job that absorbs this one. Otherwise, add the conditions that none has appeared."""
        groups = [prefix + job.group.encode() for prefix in self._keys.item_prefixes]
        others, absences = await self._producer.read_groups(groups)
        for other in others:
            rules = rules_of(other.value)
            if "held" in rules or "canceled" in rules:
                continue
            if job.unique_for is not None or (
                "returned" not in rules and await self._producer.is_waiting(other)
            ):
                return other.name.decode()
        if job.unique_for is not None:
            key = self._keys.unique(job.group)
            if (earlier := await self._context.kv.get(key)) is not None:
                return earlier.decode()
            absences.append(("version", "==", key, False, 0))
        conditions += absences
        return None

    async def _commit(self, pins: Pins, conditions: list[Compare], steps: list[Step]) -> bool:
        """Run a transaction together with the pins, or after them if they are too many. Return False to try again."""
        ids = pins.all()
        pin_conditions, pin_steps = pins.transaction(ids, besides=steps)
        if not ids or fits([*conditions, *pin_conditions], [*steps, *pin_steps]):
            return await self._producer.add([*conditions, *pin_conditions], [*steps, *pin_steps])
        # Until the job is stored, this key keeps the pins from being garbage.
        hold = self._keys.child("", os.urandom(16).hex())
        kv = self._context.kv
        await kv.put(hold, " ".join(ids), ttl=_HOLD_TTL)
        try:
            for at in range(0, len(ids), _PINS_MAX):
                await self._pin(pins, ids[at : at + _PINS_MAX])
        except TaskError:
            await kv.delete(hold)
            raise
        conditions = [*conditions, ("version", ">", hold, False, 0)]
        if pins.all() == ids and await self._producer.add(conditions, [*steps, ("delete", hold, False)]):
            return True
        if not await kv.delete(hold):
            raise UnavailableError("the job is not stored, because keeping its arguments has taken too long")
        return False

    async def _pin(self, pins: Pins, ids: list[str]) -> None:
        """Keep the outcomes of some jobs. Whoever ends one after its pin stores its outcome, so no step is repeated."""
        transaction, timeout = self._context.core.transaction, self._context.timeout
        if live := pins.live(ids):
            conditions, steps = pins.transaction(live)
            reads: list[Step] = [("get", self._keys.tickets + id.encode(), False) for id in live]
            are_live, replies, _ = await transaction(conditions, steps, [*reads, *steps], timeout)
            await self._read(
                pins, [id for id, ticket in zip(live, replies, strict=False) if not (are_live or ticket)]
            )
        still_live = {*pins.live(ids)}
        _, copies = pins.transaction([id for id in ids if id not in still_live])
        while copies:
            count = len(copies)
            while count > 1 and not fits([], copies[:count]):
                count //= 2
            self._store.space.written += size_of_steps(copies[:count])
            await transaction([], copies[:count], [], timeout)
            del copies[:count]

    async def _read(self, pins: Pins, ids: list[str]) -> None:
        """Learn the states of some jobs. One request finds most results, unless many others lie between them."""
        results: dict[str, bytes] = {}
        if len(ids) >= _SCAN_MIN:
            prefix = self._store.key("result", "")
            start, end = prefix + min(ids), f"{prefix}{max(ids)}/"
            entries = await self._context.kv.range(
                prefix, start=start, end=end, limit=_SCAN_FACTOR * len(ids)
            )
            results = {entry.key.rpartition(b"/")[2].decode(): entry.value for entry in entries}
        for id in ids:
            if id in results:
                pins.note(id, JobState(id, "done", 0, result=results[id]))
            else:
                pins.note(id, await read_job(self._context, self._store, id, tells_running=False))
