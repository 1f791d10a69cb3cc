"""Sends a shared object's calls, and stores its snapshots. The module `logs` explains both, and makes the decisions."""

from __future__ import annotations

import contextlib
import time
from typing import Self

from coterie._base import simulated
from coterie._cluster.client.arguments import check_not_applying
from coterie._cluster.client.asyncio_primitives import Mutex, Reply, owner, run_later, spawn, try_spawn
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.transactions_async import Transaction
from coterie._cluster.client.values import Entries, RawEvent
from coterie._cluster.recipes.followers_async import Follower, delete_each, persist
from coterie._cluster.recipes.objects.errors import log as logger
from coterie._cluster.recipes.objects.methods import Arguments, Keywords
from coterie._cluster.recipes.objects.object_copies import ObjectCopy
from coterie._cluster.recipes.objects.outbox import Answer, Writer
from coterie._cluster.recipes.objects.records import HEADER, Saved, Snapshot, latest_migration, migrations_to
from coterie._cluster.recipes.objects.replicas import Replica
from coterie._cluster.recipes.objects.results import WHOLE
from coterie._cluster.recipes.objects.snapshots import Progress
from coterie.exceptions import (
    AuthError,
    CoterieError,
    OverloadedError,
    QuotaError,
    StoppedError,
    UnavailableError,
    UnknownOutcomeError,
    _LockUnansweredError,
)

# A read lists a log of up to this many keys, which takes less time than a second request.
_LISTED_MAX = 32


class ObjectFollower(ObjectCopy, Follower):
    """Keeps the copy of a shared object current, and sends its changes."""

    def __init__(self, context: Context, kind: str, replica: Replica) -> None:
        super().__init__(context, kind, replica, Progress(time.monotonic, owner))
        # Held while a state is written.
        self._saving = Mutex()
        # Held while a state is pickled and written.
        self._flushing = Mutex()
        # The revision of this process's latest calls.
        self._sent_at = 0

    async def open(self, *, replay: bool = False) -> Self:
        """Begin to follow the object. The first process that opens it records what kind of object it is."""
        try:
            self.replica.calls.is_forced = replay
            version = self.replica.migration.last_foreign_migration()
            if version and (saved := latest_migration(await self._migrations(range(version + 1)))):
                self.replica.migration.use_migration(*saved)
            await self.follow()
            await self._read_writer()
            # Ignore `AuthError`. A read-only user may follow an object before it exists, but may not request snapshots.
            if not self.log.position.created:
                with contextlib.suppress(AuthError):
                    kind = self.replica.codec.kind_name()
                    await self.core.compare_and_swap(self.log.keys.kind, None, None, kind, self.timeout)
                # Read the key again, in case another process has created the object first, with a different kind.
                await self._read()
            if replay:
                self.log.check_behind(has_waited=True)  # raises if the copy is still behind after the replay
                await self._wait_for_revision(await self._ask_for_snapshot(stops_callers=True))
                self.replica.calls.is_forced = False
            elif self.log.position.behind:
                await self._catch_up(self.revision)
            with self.changed:
                self.log.open()
            if replay:
                await self._store()
            await self._save_migration()
            self.check()
        except BaseException:
            self.stop(repr(self.replica.name))
            raise
        self._plan_snapshot()
        self.keep()
        return self

    async def is_current(self) -> bool:
        """Bring this open counter up to date for reuse. Return False if it has to be opened again instead."""
        if self.failure is not None or (entry := await self.kv.entry(self.log.keys.changed)) is None:
            return False
        try:
            await self._wait_for_revision(entry.mod_revision)
        except StoppedError:  # the counter was deleted and created again
            return False
        self.keep()
        return True

    # Reading

    async def read_latest(self, shared: object, name: str, args: Arguments, named: Keywords) -> object:
        """Call `read` once the copy contains all previously completed changes. This writes nothing."""
        await self.update()
        value = self.read(name, args, named)
        return shared if value is WHOLE else value

    async def update(self) -> None:
        """Wait until the copy contains all changes that were completed before."""
        check_not_applying()
        self._check_running()
        if self.log.keys.is_counter and (entry := await self.kv.entry(self.log.keys.changed)) is not None:
            await self._catch_up(entry.mod_revision)
        elif self.log.known_keys() <= _LISTED_MAX or not await self._has_all_calls():
            await self._catch_up(self.log.latest_change(await self.kv.range(self.prefix, keys_only=True)))

    async def _has_all_calls(self) -> bool:
        """Return whether the copy is sure to be current, without listing the log."""
        _, _, count, revision = await self.core.range(
            self.prefix, None, True, 0, False, False, True, None, self.timeout
        )
        if self._is_complete(revision):
            return True
        last = await self.kv.range(self.prefix, limit=2, descending=True, keys_only=True)
        return self._is_complete(revision, count, last)

    async def _catch_up(self, revision: int) -> None:
        if self.log.position.behind:
            with contextlib.suppress(AuthError, QuotaError):
                await self._ask_for_snapshot()
        await self._wait_for_revision(revision)

    async def _wait_for_revision(self, revision: int) -> None:
        """Wait until the copy contains all calls up to `revision`, which must be a revision that changed the log."""
        with self.changed:
            if not self.log.position.has_reached(revision):
                await self.wait_until(
                    lambda: self.log.position.has_reached(revision), self.log.snapshot_timeout()
                )
            self._check_running()
            if self.log.position.has_reached(revision):
                return
            self.log.check_behind(has_waited=True)
        raise UnavailableError(f"the latest changes of {self.replica.name!r} did not arrive in time")

    # Sending calls

    async def change(self, shared: object, method: str, args: Arguments, named: Keywords) -> object:
        """Call a method that may change the object, and return its result once the change is stored."""
        check_not_applying()
        self._check_running()
        self.keep()
        command = self.replica.encode(method, args, named)
        reply: Reply[Answer] = Reply()
        with self.changed:
            is_first = self.log.outbox.submit(method, command, reply.give)
        # The first caller sends its own call, which saves a context switch. Calls that queue up meanwhile are
        # sent in the background, so that this caller is not stuck sending other callers' calls forever.
        if is_first:
            try:
                await self._send_first()
            finally:
                if self._goes_on_sending():
                    spawn(self._send_rest)
        try:
            # Allow one request timeout for the calls ahead of this one, and one for this call.
            _, outcome, saved = await reply.take(2 * self.timeout)
        except TimeoutError:
            self._check_running()
            raise UnknownOutcomeError(
                f"{method} may have changed {self.replica.name!r}: its result did not arrive here within {2 * self.timeout:g} seconds"
            ) from None
        if saved is not None:
            # Store the snapshot here rather than in the event reader, which must not wait for the cluster.
            with contextlib.suppress(CoterieError):  # the calls stay in the log, so nothing is lost
                await self._save(saved)
        if outcome.error is not None:
            raise outcome.error
        return shared if outcome.value is WHOLE else outcome.value

    async def _send_first(self) -> None:
        await self._send()

    async def _send_rest(self) -> None:
        while self._goes_on_sending():
            await self._send()

    async def _send(self) -> None:
        with self.changed:
            key, value = self.log.outbox.next_batch()
        try:
            # Check before sending. If the local copy has just stopped, this batch's callers would never get a reply.
            self._check_running()
            if not self.log.position.announced:
                # Store the initial state in the cluster, so that it stays the same even if the factory changes later.
                await self._store()
            if self.replica.definition.version:
                await self._check_migrations()
            revision = await self._append(key, value)
        except CoterieError as error:
            with self.changed:
                self.log.fail_batch(key, error)
                self._act()
        else:
            self._take_sent(key, value, revision)
            # While nobody else writes to the store, events only repeat calls that are applied already. A simulation
            # gains nothing from a delay, and its seeds depend on the order of requests.
            is_alone = self._sent_at + 1 == revision <= self.revision and not self.log.has_local_readers
            self._sent_at = revision
            self.event_delay.allow(is_alone and simulated.current.process is None)

    async def _check_migrations(self) -> None:
        """Raise `StoppedError` if a change by this process would undo a stored migration."""
        versions = self.replica.migration.skipped_migrations()
        if versions and await self._migrations(versions, keys_only=True):
            raise StoppedError(
                f"{self.replica.name!r} was migrated after this process had opened it, and is unchanged: open it again"
            )

    async def _append(self, key: bytes, value: bytes) -> int:
        """Add a key to the log, and return its revision."""
        end = time.monotonic() + self.timeout
        while True:
            append = self._put_calls if self.log.outbox.may_write() else self._take_over
            if revision := await append(key, value):
                return revision
            if time.monotonic() > end:
                raise UnavailableError(
                    f"{self.replica.name!r} was not changed: processes with other code kept changing it for {self.timeout:g} seconds"
                )

    async def _put_calls(self, key: bytes, value: bytes) -> int:
        """Append calls if the key `writer` is unchanged since it was last seen. Return their revision, or else 0."""
        writer = self.log.outbox.writer
        if self.revision < writer.revision or self.log.position.behind:
            await self._wait_for_revision(writer.revision)
        if (
            behind := self.log.position.behind
        ):  # the copy stays behind if it cannot read the requested snapshot
            await self._wait_for_revision(behind.revision)
        conditions, steps = self.log.outbox.appending(writer, key, value)
        succeeded, _, revision = await self.core.transaction(conditions, steps, [], self.timeout)
        if succeeded:
            self.log.outbox.note_appended(writer, revision)
            return revision
        self._check_running()  # the object may have been deleted
        await self._read_writer()
        return 0

    async def _read_writer(self) -> None:
        entry = await self.kv.entry(self.log.keys.writer)
        self.log.outbox.writer = Writer(None, 0) if entry is None else Writer(entry.value, entry.mod_revision)

    async def _take_over(self, key: bytes, value: bytes) -> int:
        """Stop the callers that run different code, and append calls as `_put_calls` does."""
        hold = None
        # The lock is optional. It only makes the processes take turns, so that they need fewer attempts.
        with contextlib.suppress(AuthError, _LockUnansweredError):
            name = f"coterie/lease/{self._object_prefix}"
            hold = await self.core.acquire(name, b"", 10.0, self.timeout / 2, self.timeout)
        try:
            await self._read_writer()
            if not self.log.outbox.may_write():
                self.log.outbox.writer = Writer(b"", await self._ask_for_snapshot(stops_callers=True))
            return await self._put_calls(key, value)
        finally:
            if hold is not None:
                with contextlib.suppress(CoterieError):
                    await hold.release(self.timeout)

    async def _ask_for_snapshot(self, *, stops_callers: bool = False) -> int:
        change = self._transaction().put(self.log.outbox.new_key(), b"")
        if stops_callers:
            change = change.put(self.log.keys.writer, b"")
        if not (result := await change.commit()):
            raise self.log.deletion()
        return result.revision

    def _transaction(self) -> Transaction:
        """Return a transaction that fails if the object was deleted."""
        return self.kv.transaction().require(self.log.keys.kind, create_revision=self.log.position.created)

    # Following the log

    async def handle(self, batch: list[RawEvent] | None, failure: CoterieError | None) -> bool:
        goes_on = await super().handle(batch, failure)
        if goes_on and self.log.needs_read:
            try:
                await persist(self._read)
            except CoterieError as error:
                self.fail(error)
        return goes_on and self.failure is None

    async def _read(self) -> None:
        is_done = False
        while not is_done:  # retry if a later snapshot replaced the one being read
            entries = await self.kv.range(self.prefix)
            snapshot = self.log.needed_snapshot(entries)
            parts = await self.kv.range(self._object_prefix + snapshot.folder) if snapshot else ()
            is_done = self._take_log(entries, parts)

    def _act(self) -> None:
        """Carry out the effects of the log. Answer callers last, because the program may then exit at once."""
        effects = self.log.take_effects()
        if self.failure is None and (effects.snapshots or (effects.saves and self._save_now is None)):
            with contextlib.suppress(RuntimeError):  # the program is exiting
                for saved in effects.snapshots:
                    spawn(self._save, saved)
                if effects.saves and self._save_now is None:
                    self._save_now = run_later(
                        self.log.snapshots.delay(), self._save_later, self.is_progressing
                    )
        if effects.is_asked and self._save_now is not None:
            self._save_now()
        for answer in effects.answers:
            answer.caller(answer)

    # Storing snapshots

    async def _save_later(self) -> None:
        with self.changed:
            self._save_now = None
        try:
            await self._save_changes()
        except (OverloadedError, UnavailableError, UnknownOutcomeError):
            self._plan_snapshot()

    async def flush(self) -> None:
        if self.log.outbox.callers:
            # A canceled call may still be in flight, so wait for it by committing an empty transaction. The
            # transaction is ordered after the call, whereas a read would not be.
            await self.kv.transaction().commit()
            await self._read()
        await self._save_changes()

    async def _save_changes(self) -> None:
        with self._progress.saving():
            async with self._flushing:
                await self.wait_until(lambda: not self.log.needs_read, self.timeout)
                if self.log.snapshots.has_unsaved_calls():
                    await self._store()
                await self._save_migration()

    async def _store(self) -> None:
        """Save the present state."""
        with self.changed, self._progress.computing():
            saved = self.log.snapshots.snapshot()
        if saved is not None:
            await self._save(saved)

    async def _save(self, saved: Saved) -> None:
        """Store a state, and delete the calls that it contains. If this fails, the calls stay, and nothing is lost."""
        snapshot = saved.snapshot
        with self._progress.saving():
            async with self._saving:
                if self.log.position.stored >= snapshot.commands or not await self._put_parts(saved):
                    return
                if not await self._announce(saved):
                    await self.kv.delete(prefix=self._object_prefix + snapshot.folder)
                    return
        await self._clean_up(snapshot)

    async def _clean_up(self, snapshot: Snapshot) -> None:
        # Delete old calls in the foreground the first time, or a short-lived process could exit before deleting any.
        if self._has_deleted:
            try_spawn(self._delete_before, snapshot)  # if this fails at exit, the next snapshot deletes them
        elif snapshot.commands:
            await self._delete_before(snapshot)

    async def _put_parts(self, saved: Saved) -> bool:
        """Write the parts of a state, unless the state is unreadable.

        The header is written later, so that it never refers to missing parts.
        """
        with self._progress.computing():
            if not self.log.snapshots.is_readable(saved):
                return False
        for key, part in saved.parts():
            await self.kv.put(self._object_prefix + key, part)
            self._progress.note()
        return True

    async def _announce(self, saved: Saved) -> bool:
        """Set the snapshot's header, and return whether it was set.

        It is not set if another process has already stored a snapshot with at least the same calls.
        """
        key = self.log.keys.header
        while True:
            with self.changed:
                announced = self.log.position.announced
                if self.log.position.stored >= saved.snapshot.commands or self.failure is not None:
                    return False
            change = self._transaction().require(key, mod_revision=announced)
            result = await change.put(key, saved.header()).commit()
            # Do not wait on a closed watch. It is closed at shutdown, when the event loop cancels the event reader.
            timeout = 0 if self.watch is not None and self.watch.is_closed else self.timeout
            has_changed = await self.wait_until(lambda: self.log.position.announced != announced, timeout)  # noqa: B023 - used at once
            if result or not has_changed:
                return result.succeeded

    async def _delete_before(self, snapshot: Snapshot) -> None:
        """Delete the calls, states and migrations that a snapshot replaces."""
        if self._is_deleting:
            return
        self._is_deleting = True
        self._has_deleted = True
        try:
            calls = await self.kv.range(self.prefix, keys_only=True)
            old = await self.kv.range(
                f"{self._object_prefix}state/", end=self._object_prefix + snapshot.folder, keys_only=True
            )
            if self.replica.definition.version:
                old += await self._migrations(range(self.replica.definition.version + 1), keys_only=True)
            keys = self.log.calls_until(snapshot.revision, calls) + [entry.key for entry in old]
            await delete_each(self.kv, keys)
        finally:
            self._is_deleting = False

    # Storing migrations

    async def _migrations(self, versions: range, *, keys_only: bool = False) -> Entries:
        """Return the entries of the stored migrations to these versions."""
        start = self._object_prefix + migrations_to(versions.start)
        end = self._object_prefix + migrations_to(versions.stop)
        return await self.kv.range(
            f"{self._object_prefix}migration/", start=start, end=end, keys_only=keys_only
        )

    async def _save_migration(self) -> None:
        """Store the result of `migrate`, if there is a new one."""
        with self.changed, self._progress.computing():
            saved = self.log.snapshots.migration()
        if saved is None:
            return
        try:
            with contextlib.suppress(AuthError):  # a user who may only read
                await self._put_migration(saved)
        except QuotaError as error:
            message = "the migration of %r is not stored, so keep its migrate function: %s"
            logger.warning(message, self.replica.name, error)
        else:
            self.log.snapshots.stored_migration = saved.snapshot.commands

    async def _put_migration(self, saved: Saved) -> None:
        parts = self._object_prefix + saved.snapshot.folder
        prefix = self._object_prefix + migrations_to(self.replica.definition.version)
        keys = [entry.key for entry in await self.kv.range(prefix, keys_only=True)]
        headers = [key for key in keys if key.endswith(HEADER.encode())]
        # Another process may have stored this migration already.
        latest = await self.kv.get(headers[-1]) if headers else None
        if (latest and Snapshot.of(latest).covers(saved.snapshot)) or not await self._put_parts(saved):
            return
        if await self._transaction().put(parts + HEADER, saved.header()).commit():
            await delete_each(self.kv, [key for key in keys if key < parts.encode()])
        else:
            await self.kv.delete(prefix=parts)
