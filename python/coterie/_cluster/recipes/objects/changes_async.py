"""Runs the methods of an object whose state is stored. The module `states` explains how, and makes the decisions."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from typing import Self

from coterie._base.interrupts import Uninterrupted
from coterie._cluster.client.arguments import check_not_applying
from coterie._cluster.client.asyncio_primitives import sleep, try_spawn
from coterie._cluster.client.values import RawEvent
from coterie._cluster.recipes.objects.attempts import Base, Change, RefusedError, attempt
from coterie._cluster.recipes.objects.calls_async import ObjectFollower
from coterie._cluster.recipes.objects.errors import log as logger
from coterie._cluster.recipes.objects.outbox import Answer, Unsent
from coterie._cluster.recipes.objects.records import PART
from coterie._cluster.recipes.objects.replicas import Outcome
from coterie._cluster.recipes.objects.states import StateLog, Write
from coterie.exceptions import AuthError, CoterieError, QuotaError, UnknownOutcomeError

# The size in bytes above which the cost of a call is logged.
_LARGE = 1_000_000
# The seconds for which a process collects events while it waits for its turn.
_EVENT_INTERVAL = 0.004


class StateFollower(ObjectFollower):
    """Keeps the copy of a shared object current, and stores the results of its methods."""

    log: StateLog
    _log_type = StateLog
    _has_logged_cost = False

    async def open(self, *, replay: bool = False) -> Self:
        await super().open(replay=replay)
        try:
            with contextlib.suppress(AuthError, QuotaError):
                await self._store_initial_state()
        except BaseException:
            self.stop(repr(self.replica.name))
            raise
        return self

    async def _store_initial_state(self) -> None:
        """Store the initial state now if each process would get another one, as with a random id."""
        if self.replica.initial_loss and not (self.log.position.announced or self.log.commands()):
            raise self.replica.codec.refusal(self.replica.initial_loss)
        while not (self.log.position.announced or self.log.commands()) and self.replica.has_random_start():
            base = await self._base()
            change = Change(base.data, self.replica.codec.checked(base.data), None)
            if base.commands or not await self._write(base, change):
                await self.update()

    # Reading

    async def update(self) -> None:
        check_not_applying()
        self._check_running()
        if self.log.header is None or (entry := await self.kv.entry(self.log.keys.changed)) is None:
            await super().update()
        elif entry.mod_revision > self.log.changed_at or self.log.position.behind:
            await self._wait_for_revision(entry.mod_revision)
        self.load()
        self.check()

    async def _catch_up(self, revision: int) -> None:
        # A stored state needs no snapshot from another process.
        await (super()._catch_up if self.log.header is None else self._wait_for_revision)(revision)

    # Changing

    async def _send_first(self) -> None:
        # The calls of others stay behind, so that they are not affected if this caller is interrupted or canceled.
        with self.changed:
            calls = self.log.outbox.take(1)
        await self._answer(calls)

    async def _send(self) -> None:
        with self.changed:
            calls = self.log.outbox.take()
        await self._answer(calls)

    async def _answer(self, calls: Sequence[Unsent]) -> None:
        try:
            outcomes = await self._run(calls)
        except RefusedError as refusal:
            if half := len(calls) // 2:  # the other calls must still take effect
                await self._answer(calls[:half])
                return await self._answer(calls[half:])
            outcomes = [Outcome(None, refusal.error)]
        except CoterieError as error:
            outcomes = [Outcome(None, error)] * len(calls)
        for call, outcome in zip(calls, outcomes, strict=True):
            call.caller(Answer(call.caller, outcome))
        return None

    async def _run(self, calls: Sequence[Unsent]) -> list[Outcome]:
        """Run calls on the newest state, until their result is stored."""
        # The first attempt uses the local copy, which is nearly always current. Storing its result checks that.
        is_current = False
        try:
            while True:
                started = time.monotonic()
                base = await self._base()
                outcomes, change = attempt(self.replica, base, calls)
                if change is None:
                    if not is_current:
                        await self.update()
                    if is_current or base.commands == self.log.commands():
                        return outcomes
                elif await self._write(base, change):
                    self._log_cost(len(change.data), time.monotonic() - started)
                    return outcomes
                else:
                    await self._wait_for_turn(time.monotonic() - started)
                is_current = True
        finally:
            if (ticket := self.log.order.own) is not None:
                self.log.order.own = None
                try_spawn(self._delete_ticket, ticket)

    async def _base(self) -> Base:
        while True:
            with self.changed:
                self._check_running()
                if (base := self.log.base()) is not None:
                    return base
            await self.update()

    async def _write(self, base: Base, change: Change) -> bool:
        """Store a change. Return False if another process has changed the object, or has its turn."""
        await self._check_migrations()
        if self.log.header is None:
            kind = self.replica.codec.kind_name(has_state=True)
            await self._wait_for_revision(await self._append(self.log.keys.kind, kind.encode()))
        with self.changed:
            write = self.log.prepare(base, change)
        if write is None or not await self._commit(write):
            return False
        if write.saved is not None:
            with contextlib.suppress(CoterieError):  # the next snapshot deletes what is left
                await self._clean_up(write.saved.snapshot)
        return True

    async def _commit(self, write: Write) -> bool:
        parts = [] if write.saved is None else [*write.saved.parts()]
        # The last part is in the transaction, so a small snapshot takes one request.
        steps = write.steps + [("put", self._object_prefix + key, part) for key, part in parts[-1:]]
        try:
            for key, part in parts[:-1]:
                await self.kv.put(self._object_prefix + key, part)
            succeeded, _, revision = await self.core.transaction(write.conditions, steps, [], self.timeout)
        except UnknownOutcomeError:
            if self.log.pending is None:  # the answer was lost, but the watch has reported the change
                return True
            raise
        except QuotaError:
            await self._discard(write)
            raise
        if succeeded:
            with self.changed, Uninterrupted():
                self.log.note_stored(write, revision)
        else:
            await self._discard(write)
        return succeeded

    async def _discard(self, write: Write) -> None:
        self.log.pending = None
        if write.saved is not None and len(write.saved.data) > PART:
            await self.kv.delete(prefix=self._object_prefix + write.saved.snapshot.folder)

    def _log_cost(self, size: int, seconds: float) -> None:
        if size > _LARGE and not self._has_logged_cost:
            self._has_logged_cost = True
            message = "each call of %r pickles its whole state, which has %.1f MB; this one took %.0f ms. Keep large data in a shared dict: client.object(name, dict)"
            logger.warning(message, self.replica.name, size / 1e6, 1000 * seconds)

    # Taking turns

    async def handle(self, batch: list[RawEvent] | None, failure: CoterieError | None) -> bool:
        goes_on = await super().handle(batch, failure)
        # If all waiting processes woke up for each change, they would take the CPUs from the one that makes it.
        if goes_on and self.log.order.is_far_back():
            await sleep(_EVENT_INTERVAL)
        return goes_on

    async def _wait_for_turn(self, seconds: float) -> None:
        """Wait until the copy is current, and this process may write. `seconds` is how long its attempt has taken."""
        order = self.log.order
        if self.log.header is None or order.has_ticket():
            await self.update()
        else:
            started = time.monotonic()
            ticket = self._transaction().put(self.log.new_ticket(), order.ticket_for(seconds))
            if not (result := await ticket.commit()):
                raise self.log.deletion()
            seconds += time.monotonic() - started  # the attempt may have ended before its request
            await self._wait_for_revision(result.revision)
        while True:
            with self.changed:
                while self.failure is None and (delay := order.delay(seconds)) > 0:
                    await self.changed.wait(delay)
                overdue = order.first()
                if (
                    self.failure is not None
                    or overdue is None
                    or overdue == order.own
                    or not order.has_ticket()
                ):
                    return
            await self._delete_ticket(overdue)

    async def _delete_ticket(self, key: bytes) -> None:
        await self.kv.delete(key)
        with self.changed:
            self.log.order.remove(key)
