"""Runs the commands of a queue on the keys that this client has read, and commits them under compare-and-swap.

That serves etcd, and members of an older format. The rules are those of the members, in `store/queue/copy.rs`, so
nothing here knows about jobs. A run asks for the keys that it lacks. If it needs the queue's index, the client reads
the whole queue, and follows it from then on.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import json
import random
import time
from collections.abc import Iterator, Sequence
from math import ceil, inf
from typing import Any, cast

from coterie import _coterie
from coterie._cluster.client.asyncio_primitives import Mutex, sleep
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.cores import OUTAGES, STEPS_MAX, Compare, Step
from coterie._cluster.client.keys import prefix_end
from coterie._cluster.client.rules import NO_RECORDS
from coterie._cluster.client.values import Event, RawEntry
from coterie._cluster.recipes.followers_async import Follower
from coterie._cluster.recipes.queues.messages import (
    Missing,
    Plan,
    QueueCommand,
    QueueQuery,
    QueueReply,
    RateRule,
)
from coterie._cluster.recipes.queues.new_items import REQUEST_MAX
from coterie._cluster.recipes.rate_limits.decisions_async import decide, give_back
from coterie._cluster.recipes.rate_limits.rates import Rate
from coterie.exceptions import (
    AuthError,
    CompactedError,
    CoterieError,
    OverloadedError,
    QuotaError,
    RequestError,
    StoppedError,
    UnavailableError,
    UnknownOutcomeError,
)

# Seconds that the copy waits for an expected event before it rereads all keys.
_EVENT_TIMEOUT = 2.0
# The longest pause after a failed compare-and-swap, in seconds.
_BACKOFF_MAX = 0.05
# After this many of them without an event, the copy rereads all keys.
_SILENT_CONFLICTS_MAX = 8
# The most keys that one request reads.
_PAGE = 4096
# Only early releases have accepted larger values. A request that stores one again may be too large.
_VALUE_MAX = REQUEST_MAX - 1024
# The members' free space is measured again after this many seconds, or after this part of it was written.
_MEASURE_INTERVAL = 1.0
_MEASURE_SHARE = 1 / 64


class _Run:
    """What one command or query has read, and the turns of rate limits that it has taken and not used."""

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self.turns = collections.Counter[RateRule]()
        #: The error with which the store has refused a write, so that it now accepts only deletions.
        self.refusal: RequestError | None = None
        self.forget_reads()

    def forget_reads(self) -> None:
        """Start over, because the keys have changed."""
        self.reads = _coterie.QueueReads(self._prefix)
        #: The revision of the first read. All ranges are read at it, so that a listing misses no job that moves.
        self.revision = 0


class SwappingRunner(Follower):
    """Does the members' work for one queue."""

    def __init__(self, context: Context, prefix: bytes) -> None:
        super().__init__(context, prefix)
        self._context = context
        self._empty = _coterie.QueueCopy(prefix, STEPS_MAX)
        self._copy = _coterie.QueueCopy(prefix, STEPS_MAX)
        # Concurrent commands on the copy would all choose the same items.
        self._using_copy = Mutex()
        self._committed_at = 0
        # The members' quota and their free bytes, when those were measured, and how many may be written until next time.
        self._room: tuple[int, int] | None = None
        self._measured_at = -inf
        self._unmeasured = 0.0
        self._reports_quota = context.capabilities.has_members

    async def run(self, command: QueueCommand, since: int) -> tuple[QueueReply, int]:
        """Carry out a command that sees all changes up to a revision. Return its reply and its revision.

        If it has written nothing, the revision is that of the copy, or 0. Nobody may wait for an event that never comes.
        """
        if answer := await self._run_on(self._empty, command):
            return answer
        async with self._using_copy:
            if not self.has_started():
                await self.follow()
            await self._await_revision(max(since, self._committed_at))
            return cast("tuple[QueueReply, int]", await self._run_on(self._copy, command))

    async def answer(self, query: QueueQuery, time_limit: float) -> tuple[Any, int]:
        """Return the answer to a query, and a revision up to which it includes all changes."""
        copy = self._empty
        run = _Run(self.prefix)
        room = await self._measure_room()
        while True:
            with self.changed:  # the copy must not be in the middle of a revision
                answer = copy.answer(query, run.reads, room)
            if not isinstance(answer, Missing):
                return answer, run.revision
            if not answer.needs_copy:
                await self._fetch(answer, run)
            elif self.has_started():
                await self._await_revision(self._committed_at)
                copy = self._copy
                run.revision = self.revision
            else:
                copy = _coterie.QueueCopy(self.prefix, STEPS_MAX)
                entries, run.revision = await self._read_queue(time.monotonic() + time_limit)
                copy.install(entries)

    def close(self) -> None:
        """Stop following the queue."""
        if self.has_started():
            self.stop("the queue")

    # Committing

    async def _run_on(self, copy: _coterie.QueueCopy, command: QueueCommand) -> tuple[QueueReply, int] | None:
        """Run a command until its transaction succeeds. Return None if it needs a complete copy, and this is none."""
        run = _Run(self.prefix)
        conflicts = 0
        end = inf
        try:
            while True:
                spread = random.getrandbits(32) + 1 if conflicts or run.refusal else 0
                room = await self._measure_room()
                with self.changed:
                    plan = copy.plan(command, run.reads, room, run.refusal is not None, spread)
                    planned_at = self.revision
                if plan is None:
                    raise run.refusal or QuotaError("the store is full")
                if isinstance(plan, Missing):
                    if plan.needs_copy:
                        return None
                    await self._fetch(plan, run)
                    continue
                try:
                    if (revision := await self._commit(plan, run, planned_at)) is not None:
                        return _as_of(plan.reply, planned_at, revision), revision or planned_at
                except RequestError as error:
                    if run.refusal is not None or not _is_unwritable(plan, error):
                        raise
                    run.refusal = error
                    run.forget_reads()
                    continue
                conflicts += 1
                # Count from the first conflict, because the reads before it may have taken long.
                end = min(end, time.monotonic() + self.timeout)
                await self._recover(conflicts, end, planned_at if copy is self._copy else None)
                run.forget_reads()
        finally:
            await self._give_back([(rate, 0.0) for rate in run.turns.elements()])

    async def _commit(self, plan: Plan, run: _Run, planned_at: int) -> int | None:
        """Return the revision of a plan's transaction; 0 if it writes nothing, and None if it does not hold any more."""
        prefix = self.prefix
        conditions: list[Compare] = [
            ("mod_revision", "==", prefix + path, False, at) for path, at in plan.unchanged
        ]
        conditions += [
            ("mod_revision", "<", prefix + path, True, at + 1) for path, at in plan.unchanged_prefixes
        ]
        steps: list[Step] = [("delete", prefix + path, False) for path in plan.deletions]
        for path, (value, ttl) in plan.puts:
            steps.append(("put", prefix + path, value) if ttl is None else ("put", prefix + path, value, ttl))
            self._unmeasured -= len(value) + 2 * len(prefix + path)
        if not (conditions or steps):
            return 0
        if not await self._take_turns(plan.turns, run):
            return None
        # If the outcome is unknown, the jobs may have been taken. Whoever gives them back also gives their turns back.
        turns = dict(plan.turns)
        run.turns.subtract(turns)
        try:
            succeeded, _, revision = await self.core.transaction(conditions, steps, [], self.timeout)
        except (RequestError, UnavailableError):
            run.turns.update(turns)
            raise
        if not succeeded:
            run.turns.update(turns)
            return None
        # Without a write, the store's revision may be that of other keys, for which the copy gets no event.
        revision = revision if steps else 0
        self._committed_at = max(self._committed_at, revision)
        for path, value in plan.unstored:
            self._copy.remember(path, value, revision or planned_at)
        await self._give_back(plan.refunds)
        return revision

    async def _recover(self, conflicts: int, end: float, planned_at: int | None) -> None:
        """Wait until another try makes sense. `planned_at` is the revision of the copy, if the plan has used it."""
        if time.monotonic() >= end:
            raise OverloadedError(
                f"other clients kept changing the queue for {self.timeout:g} seconds; nothing was changed, so try again"
            )
        if conflicts > 1:
            await sleep(random.uniform(0, min(conflicts / 1000, _BACKOFF_MAX)))  # noqa: S311 - not used for security
        if planned_at is not None:
            # No event comes if only a rate limit has changed.
            has_changed = await self.wait_until(lambda: self.revision > planned_at, conflicts * _BACKOFF_MAX)
            if not has_changed and conflicts % _SILENT_CONFLICTS_MAX == 0:
                await self._read()
            self.check()

    # Rate limits, whose keys belong to no queue

    async def _take_turns(self, turns: Sequence[tuple[RateRule, int]], run: _Run) -> bool:
        """Take the turns that a plan needs, unless an earlier plan has left them. Return whether there are enough."""
        for rate, count in turns:
            if (cost := count - run.turns[rate]) > 0:
                if not await decide(self._context, rate.key.decode(), Rate(rate.n, rate.per), cost):
                    return False
                run.turns[rate] += cost
        return True

    async def _give_back(self, turns: Sequence[tuple[RateRule, float]]) -> None:
        for rate, age in turns:
            with contextlib.suppress(CoterieError):  # the turn only counts for longer
                await give_back(self._context, rate.key.decode(), Rate(rate.n, rate.per), age)

    async def _room_of(self, rate: RateRule, run: _Run) -> tuple[int, int] | None:
        if run.refusal is not None:
            return None
        try:
            decision = await decide(self._context, rate.key.decode(), Rate(rate.n, rate.per), 0)
        except (*OUTAGES, StoppedError):
            raise
        except RequestError:  # a missing permission, which need not stop other tasks
            return None
        return decision.remaining + run.turns[rate], ceil(1000 * decision.reset_after)

    # Reading

    async def _fetch(self, missing: Missing, run: _Run) -> None:
        """Read what a run lacks."""
        prefix = self.prefix
        for paths in _batches_of(missing.paths):
            results, revision = await self._read_together([("get", prefix + path, False) for path in paths])
            run.revision = run.revision or revision
            for path, entries in zip(paths, results, strict=True):
                run.reads.add_key(path, entries[0] if entries else None)
        try:
            for scan in missing.scans:
                keys = prefix + scan.start, prefix + scan.end
                entries, run.revision = await self._read_range(
                    keys, run.revision, scan.limit, scan.has_values
                )
                run.reads.add_scan(scan, entries, run.revision)
        except CompactedError:
            run.forget_reads()
        for path in missing.counts:
            run.reads.add_count(path, await self.kv.count(prefix + path))
        for rate in missing.rates:
            run.reads.add_rate(rate.key, await self._room_of(rate, run))

    async def _read_together(self, steps: Sequence[Step]) -> tuple[list[Any], int]:
        try:
            _, results, revision = await self.core.transaction([], steps, [], self.timeout)
        except UnknownOutcomeError as error:  # these steps change nothing
            raise UnavailableError(str(error)) from error
        return results, revision

    async def _read_range(
        self,
        keys: tuple[bytes, bytes | None],
        revision: int,
        limit: int = 0,
        has_values: bool = True,
        end: float = inf,
    ) -> tuple[list[RawEntry], int]:
        """Return the first entries of a range at a revision, by default the present one, and that revision."""
        entries: list[RawEntry] = []
        start, stop = keys
        while True:
            if time.monotonic() > end:
                raise TimeoutError("the queue is too long to read it in time")
            size = min(limit - len(entries), _PAGE) if limit else _PAGE
            page, has_more, _, present = await self.core.range(
                start, stop, False, size, False, not has_values, False, revision or None, self.timeout
            )
            entries += page
            revision = revision or present
            if not has_more or len(entries) == limit:
                return entries, revision
            start = page[-1][0] + b"\0"

    async def _read_queue(self, end: float = inf) -> tuple[list[RawEntry], int]:
        """Return the entries of a complete copy, and their revision."""
        prefixes = [self.prefix + path for path in _coterie.QueueCopy.prefixes()]
        while True:
            entries: list[RawEntry] = []
            revision = 0
            with contextlib.suppress(CompactedError):
                for prefix in prefixes:
                    part, revision = await self._read_range((prefix, prefix_end(prefix)), revision, end=end)
                    entries += part
                return entries, revision
            # No compaction can interrupt a single request. But members would cut its answer short.
            if not self._context.capabilities.has_members:
                parts, revision = await self._read_together([("get", prefix, True) for prefix in prefixes])
                return [entry for part in parts for entry in part], revision

    async def _measure_room(self) -> tuple[int, int] | None:
        """Return the members' quota and their free bytes. Other backends do not tell theirs."""
        is_stale = self._unmeasured < 0 or time.monotonic() > self._measured_at + _MEASURE_INTERVAL
        if is_stale and self._reports_quota:
            try:
                quota = json.loads(await self.core.report(NO_RECORDS, self.timeout))["quota"]
            except (*OUTAGES, StoppedError):
                raise
            except RequestError:  # a cluster in memory or in a simulation
                self._reports_quota = False
                return None
            free = quota - (await self._context.status(self.timeout)).bytes
            self._room = quota, min(free, (1 << 63) - 1)
            self._measured_at = time.monotonic()
            self._unmeasured = free * _MEASURE_SHARE
        return self._room

    # Following

    async def _read(self) -> None:
        entries, revision = await self._read_queue()
        with self.changed:
            if revision > self.revision:
                self._copy.install(entries)
                self.revision = revision
                self.changed.notify_all()

    def _apply(self, events: list[Event]) -> None:
        for kind, entry, _ in events:
            self._copy.update(kind != "delete", entry)

    async def _await_revision(self, revision: int) -> None:
        await self.wait_until(lambda: self.revision >= revision, _EVENT_TIMEOUT)
        await self.wait(revision)


def _batches_of(paths: Sequence[bytes]) -> Iterator[list[bytes]]:
    """Divide paths into requests. Those with the same last part share one, because a value may move between them."""
    batch: list[bytes] = []
    for _, group in itertools.groupby(sorted(paths, key=_last_part), _last_part):
        together = [*group]
        if len(batch) + len(together) > STEPS_MAX:
            yield batch
            batch = []
        batch += together
    if batch:
        yield batch


def _last_part(path: bytes) -> bytes:
    return path.rpartition(b"/")[2]


def _is_unwritable(plan: Plan, error: RequestError) -> bool:
    """Return whether a plan has failed because the store is full, or an earlier release's value is too large."""
    is_large = any(len(value) > _VALUE_MAX for _, (value, _) in plan.puts)
    has_other_cause = isinstance(error, (AuthError, OverloadedError, StoppedError))
    return isinstance(error, QuotaError) or (is_large and not has_other_cause)


def _as_of(reply: QueueReply, planned_at: int, revision: int) -> QueueReply:
    """Return a reply that holds at the revision of its transaction. Items may have arrived since it was planned."""
    if reply.offer is None or revision <= planned_at + 1:
        return reply
    return reply._replace(offer=reply.offer._replace(is_empty=False))
