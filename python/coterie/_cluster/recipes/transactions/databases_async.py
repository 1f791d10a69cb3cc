"""Atomic changes in several databases. The module `transactions.databases` explains the protocol."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
import uuid
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from datetime import timedelta
from functools import partial
from typing import Self

from coterie._base.exports import public
from coterie._cluster.client.arguments import check_not_applying, seconds
from coterie._cluster.client.asyncio_primitives import Mutex, sleep, try_spawn
from coterie._cluster.client.contexts_async import BaseClient, Context, context_of
from coterie._cluster.client.cores import Compare, Step
from coterie._cluster.client.keyvalue_async import KeyValue
from coterie._cluster.client.locks_async import RecipeLock
from coterie._cluster.recipes.transactions.databases import (
    CLUSTER_NAME_KEY,
    DECISION_PREFIX,
    INTENT_SUFFIX,
    LAST_STEP,
    Grace,
    PartOutcome,
    RecoveredPart,
    Tasks,
)
from coterie._cluster.recipes.transactions.drivers_async import Part, part_of
from coterie._cluster.recipes.transactions.intents_async import Intent
from coterie._cluster.recipes.transactions.parts import Xid, ended_early, is_lock_timeout, kept_changes, shown
from coterie.exceptions import (
    CompactedError,
    ConfigError,
    LockLostError,
    QuotaError,
    RequestError,
    UnavailableError,
    UnknownOutcomeError,
)

# The possible decisions. `_LEFT` also means commit, and tells `recover` not to wait for the coordinator.
_COMMIT = b"commit"
_ROLL_BACK = b"roll back"
_LEFT = b"commit, left to others"

# How many old decisions a write deletes, each with its intent. It must be less than half of `STEPS_MAX`.
_DELETIONS = 50
# Seconds before a separate write deletes old decisions. Usually the write of the next decision does so first.
_DELETION_INTERVAL = 0.05
# Seconds between two attempts to learn whether a decision was stored.
_RETRY_INTERVAL = 0.2
# Seconds to wait for an event from the store's history.
_HISTORY_TIMEOUT = 2.0
# How often the sessions are flushed before their hooks count as an endless loop. SQLAlchemy has the same limit.
_FLUSHES_MAX = 100


class _Coordinator:
    """A client's identity as the coordinator of transactions. It is valid as long as the client holds its lock."""

    def __init__(self, context: Context, cluster: str) -> None:
        self.id = uuid.uuid4().hex[:12]
        self._numbers = itertools.count()
        self._cluster = cluster
        self.context = context
        self.lock = _lock_of(context, self.id)
        self.helpers = Tasks()
        #: Whether the next transaction sends its intent early. Each short one allows that once, so that blocks that
        #: are long or fail cause no further writes.
        self.expects_short_block = False
        # The names of finished transactions, whose stored decisions can be deleted.
        self._ended = deque[str]()
        self._deleting = threading.Lock()
        # Whether a transaction has finished since `_delete` last checked.
        self._is_busy = False

    def next_name(self) -> str:
        """Return a name for a new transaction. The letter tells it from those of releases that store no intent."""
        return f"{self._cluster}.{self.id}.t{next(self._numbers)}"

    def forget(self, name: str) -> None:
        """Delete the decision about a transaction that has ended everywhere.

        Nobody waits for the deletion: it is done with the next decision, or else by a background write. If the deletion
        fails, the decision stays, which does no harm.
        """
        self._ended.append(name)
        self._is_busy = True
        # The lock is only a flag that shows that `_delete` is running. `_delete` releases it.
        if self._deleting.acquire(blocking=False):
            try_spawn(self._delete)

    def deletions(self) -> list[Step]:
        """Return the steps with which a write deletes old decisions."""
        steps: list[Step] = []
        with contextlib.suppress(IndexError):
            for _ in range(_DELETIONS):
                key = DECISION_PREFIX + self._ended.popleft()
                steps += ("delete", key, False), ("delete", key + INTENT_SUFFIX, False)
        return steps

    async def _delete(self) -> None:
        while True:
            try:
                if self._ended:
                    await self.context.core.transaction([], self.deletions(), [], self.context.timeout)
                # While transactions keep finishing, the writes of their decisions delete the older ones.
                while True:
                    self._is_busy = False
                    await sleep(_DELETION_INTERVAL)
                    if not self._is_busy:
                        break
            finally:
                self._deleting.release()
            # Check again after the release. If a name was added meanwhile, either this run or a new one handles it.
            if not (self._ended and self._deleting.acquire(blocking=False)):
                return


_coordinators: weakref.WeakKeyDictionary[BaseClient, _Coordinator] = weakref.WeakKeyDictionary()
_choosing: weakref.WeakKeyDictionary[BaseClient, Mutex] = weakref.WeakKeyDictionary()


async def _coordinator_of(client: BaseClient) -> _Coordinator:
    async with _choosing.get(client) or _choosing.setdefault(client, Mutex()):
        coordinator = _coordinators.get(client)
        if coordinator is None or not coordinator.lock.locked():
            context = context_of(client)
            # Use a new id if the lock was lost, because `recover` may have rolled back the old id's transactions.
            coordinator = _Coordinator(context, await _cluster_of(context))
            # No other client competes for this lock, so only an outage can delay it.
            if not await coordinator.lock.acquire(timeout=context.timeout):
                reason = context.core.trouble() or "the cluster is slow"
                raise UnavailableError(f"no lock could be acquired: {reason}")
            _coordinators[client] = coordinator
        return coordinator


def _lock_of(context: Context, coordinator: str) -> RecipeLock:
    return context.lock(f"coterie/coordinator/{coordinator}")


async def _cluster_of(context: Context) -> str:
    """Return the cluster's random id, by which `recover` recognizes transactions that another cluster decides."""
    while (name := await context.kv.get(CLUSTER_NAME_KEY)) is None:
        # If several clients race to create the name, one wins and all read that name.
        await context.kv.compare_and_swap(CLUSTER_NAME_KEY, None, uuid.uuid4().hex[:12])
    return name.decode()


@public("coterie.aio")
def transaction(
    client: BaseClient, *connections: object, timeout: float | timedelta = 30.0
) -> DatabaseTransaction:
    """Change several databases atomically: either all of them commit or none does.

    Use the connections in the ``with`` block as usual, but do not call `commit` or `rollback`, and do not run
    ``COMMIT`` or ``ROLLBACK`` statements. The end of the block commits the changes in all databases. If the
    block or a database fails before then, all changes are rolled back.

    Parameters
    ----------
    client
        A client of the cluster that stores the decision.
    connections
        One connection for each database, which must not be in a transaction. You can pass connections of
        psycopg, psycopg2 or mariadb, SQLAlchemy connections or sessions that use these drivers, Django's
        connections to PostgreSQL, or other connections with the two-phase methods of PEP 249. pg8000 is refused.
        PostgreSQL needs ``max_prepared_transactions`` greater than 0.
    timeout
        Seconds to store the decision, or to find out whether it was stored. Giving up takes another half
        second. With several databases, it also limits each wait for a lock in PostgreSQL and MariaDB, unless the
        connection has its own limit. That ends a deadlock between databases.

    Raises
    ------
    UnknownOutcomeError
        At the end of the block, if a database did not confirm the commit or the cluster did not report the
        decision. Do not retry the changes. Call `recover`, which carries out the decision.
    LockLostError, UnavailableError
        If the cluster could not be reached in time. Nothing was changed.
    RequestError
        If a statement failed or ended its database's transaction, the block called SQLAlchemy's `commit` or
        `rollback`, or the cluster refused the decision.

    Notes
    -----
    If this process dies, the databases keep the prepared changes and their locks until some process calls `recover`,
    so call it regularly. :doc:`/transactions` covers each driver, the errors and the cost. Decisions are deleted in
    the background, so a client that closes right after a transaction may leave a key of a few dozen bytes.

    From SQLAlchemy, you can pass a ``Connection``, a ``Session``, a ``scoped_session``, ``engine.raw_connection()``,
    and with psycopg their asyncio versions. As ``session.commit()`` does, the end of the block runs the hooks, flushes
    the session and expires its objects. A failed flush rolls everything back, unless it is inside
    ``session.begin_nested()``. A session that tries to use a second connection raises `RequestError`.

    With an untested driver, success is reported only when ``tpc_recover`` no longer lists the transaction. If its
    ``tpc_prepare`` returns False, as in oracledb, that part is read-only and gets no commit.

    A limit of your own on waits for locks comes before ``timeout``: any ``lock_timeout`` in PostgreSQL, and the
    session's ``innodb_lock_wait_timeout`` and ``lock_wait_timeout`` in MariaDB. A MariaDB server's shorter limit
    also stays.

    Coterie closes a connection on which it could neither commit nor roll back. It also closes a psycopg connection
    whose database refuses to prepare, as after a violated deferred constraint. Connections of SQLAlchemy and Django
    reconnect at their next use.

    Examples
    --------
    The statements are those of the driver:

    >>> import coterie.aio
    >>> async def move(client, stock, sales):  # two connections of psycopg
    ...     async with coterie.aio.transaction(client, stock, sales):
    ...         await stock.execute("UPDATE bolts SET number = number - 1")
    ...         await sales.execute("INSERT INTO sold VALUES ('bolt')")
    """
    return DatabaseTransaction(client, connections, timeout)


@public("coterie.aio")
async def recover(
    client: BaseClient, *connections: object, timeout: float | timedelta = 60.0
) -> list[RecoveredPart]:
    """Commit or roll back the transactions that dead processes have left prepared, as the cluster decided.

    Any process can call this function at any time, even while the cluster's store is full. Concurrent calls
    are safe. If a database fails, or does not let this user end a part, the call handles all other parts, and then
    raises the first exception.

    Parameters
    ----------
    client
        A client of the cluster that stores the decisions.
    connections
        Connections to the databases, as for `transaction`. They must not be in a transaction.
    timeout
        Seconds to wait for another process's recovery before raising `LockTimeoutError`.

    Returns
    -------
    list of RecoveredPart
        The prepared parts that were found in the databases. The list is empty if there were none.

    Notes
    -----
    A copy of a data directory that was made in the instant between a transaction's intent and its decision looks
    like a crash at that instant, which may include the first 50 ms of the block. Use
    ``coterie backup`` for a running store, because a restore rules that out.

    Examples
    --------
    >>> import coterie.aio
    >>> async def job(client, stock, sales):
    ...     for part in await coterie.aio.recover(client, stock, sales):
    ...         print(part.transaction, part.outcome)
    """
    parts = _parts_of(client, connections)
    recovery = _Recovery(context_of(client))
    try:
        async with context_of(client).lock("coterie/recovery", timeout):
            recovery.is_alone = True
            return await recovery.run(parts)
    except QuotaError:
        if recovery.is_alone:
            raise
    # The store is full and cannot grant the recovery lock, so continue without it. Otherwise the
    # databases would keep their own locks until the store has room again.
    return await recovery.run(parts)


def _parts_of(client: BaseClient, connections: tuple[object, ...]) -> list[Part]:
    if not isinstance(getattr(client, "kv", None), KeyValue):
        raise ConfigError(
            f"client must be a client that coterie.aio.connect has returned, not {shown(client)}"
        )
    if not connections or len({*map(id, connections)}) < len(connections):
        raise ConfigError("connections must be one connection for each database, and each only once")
    return [part_of(connection) for connection in connections]


class _Recovery:
    """One call of `recover`."""

    def __init__(self, context: Context) -> None:
        self._context = context
        #: Whether this call has the recovery lock, so that no other call ends parts meanwhile.
        self.is_alone = False
        self._recovered: list[RecoveredPart] = []
        self._errors: list[Exception] = []

    async def run(self, parts: list[Part]) -> list[RecoveredPart]:
        """Recover all databases. Raise an error only at the end, so that it keeps no other part locked."""
        for number, part in enumerate(parts):
            with self._deferring_errors(f"database {number}"):
                try:
                    await part.open()
                    await self._recover(part, number)
                finally:
                    await part.finish()
        if self._errors:
            first, *others = self._errors
            first.add_note(f"It went on with the rest. Results: {self._recovered}. Further errors: {others}.")
            raise first
        return self._recovered

    @contextlib.contextmanager
    def _deferring_errors(self, subject: str, kind: type[Exception] = Exception) -> Iterator[None]:
        try:
            yield
        except kind as error:
            error.add_note(f"coterie.aio.recover has failed for {subject}.")
            self._errors.append(error)

    async def _recover(self, part: Part, number: int) -> None:
        # A part whose decision cannot be read keeps the outcome None, and is left alone.
        due: dict[str, PartOutcome | None] = {name: None for name, _ in await part.prepared()}
        for name in due:
            with self._deferring_errors(f"transaction {name} in database {number}", RequestError):
                due[name] = await self._outcome_due(name)
        # List the parts again, because a coordinator may have ended its own part before it exited.
        for name, xid in await part.prepared() if due else ():
            outcome = due.get(name, "in progress")
            with self._deferring_errors(f"transaction {name} in database {number}"):
                if outcome in {"committed", "rolled back"}:
                    outcome = await self._end(part, name, xid, commit=outcome == "committed")
                if outcome is not None:
                    self._recovered.append(RecoveredPart(name, number, outcome))

    async def _outcome_due(self, name: str) -> PartOutcome:
        """Return how a transaction's parts must end, or why they must be left alone."""
        kv = self._context.kv
        decision = await kv.get(DECISION_PREFIX + name)
        if decision not in (None, _COMMIT, _LEFT, _ROLL_BACK):
            raise RequestError(
                f'{DECISION_PREFIX}{name} has the value {decision!r}: store "commit" or "roll back"'
            )
        if decision is None and not await self._would_know(name):
            return "of another cluster"
        # Unless the decision is `_LEFT` or `_ROLL_BACK`, the coordinator may still be working on its parts.
        if decision not in (_LEFT, _ROLL_BACK):
            if not await _is_free(self._context, name.split(".")[1]):
                return "in progress"
            # Read again: the coordinator may have decided after the first read, just before it died.
            decision = await kv.get(DECISION_PREFIX + name)
        return "committed" if decision in (_COMMIT, _LEFT) else "rolled back"

    async def _would_know(self, name: str) -> bool:
        """Return whether this store would have a prepared transaction's decision, if there were one."""
        kv = self._context.kv
        cluster, _, rest = name.partition(".")
        if cluster.encode() != await kv.get(CLUSTER_NAME_KEY):
            return False
        coordinator, _, number = rest.partition(".")
        if number.isdecimal():  # from a release that stores no intent
            return await _has_seen(self._context, coordinator)
        return await kv.get(DECISION_PREFIX + name + INTENT_SUFFIX) is not None

    async def _end(self, part: Part, name: str, xid: Xid, *, commit: bool) -> PartOutcome | None:
        """End a prepared part, and return the outcome; None if another recovery may have ended it."""

        async def is_listed() -> bool:
            return any(tuple(each) == tuple(xid) for _, each in await part.prepared())

        try:
            if not await part.end(xid, commit=commit):
                return "in progress"
        except Exception as error:
            # After any other error, this call may have ended the part itself, and lost only the response.
            if not part.may_mean_missing(error) or await is_listed():
                raise
            return "ended by hand" if self.is_alone else None
        if not part.is_tested and await is_listed():
            raise UnknownOutcomeError(
                f"the driver has reported the end of {name}, but tpc_recover still lists it: recover with another driver"
            )
        return "committed" if commit else "rolled back"


async def _is_free(context: Context, coordinator: str) -> bool:
    """Return whether nobody holds a coordinator's lock. If so, its former holder can no longer decide."""
    lock = _lock_of(context, coordinator)
    try:
        if not await lock.acquire(blocking=False):
            return False
    except QuotaError:
        if not context.capabilities.has_members:
            raise
        return not await context.kv.count(_holders_of(coordinator))
    await lock.release()
    return True


async def _has_seen(context: Context, coordinator: str) -> bool:
    """Return whether a coordinator holds its lock, or the store's history shows that it did."""
    # etcd stores a lock's holder under the lock's name.
    prefix = (
        _holders_of(coordinator)
        if context.capabilities.has_members
        else f"coterie/coordinator/{coordinator}/"
    )
    with contextlib.suppress(RequestError):  # the backend has no such history
        if await context.kv.count(prefix):
            return True
        start = 1
        while True:
            with contextlib.closing(context.core.watch(prefix, True, start, False)) as watch:
                try:
                    return bool(await watch.next(_HISTORY_TIMEOUT))
                except CompactedError as error:
                    start = max(error.revision, start + 1)
    return False


def _holders_of(coordinator: str) -> str:
    """Return the prefix of the keys in which Coterie's members store the holder of a coordinator's lock."""
    return f"\0queue/lock/coterie/coordinator/{coordinator}\0"


@public("coterie.aio")
class DatabaseTransaction:
    """A context manager for a transaction over several databases. Created by `transaction`.

    Attributes
    ----------
    name : str
        The transaction's name in the databases. It is empty until the block starts.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         coterie.aio.transaction(client, "no connection")
    >>> asyncio.run(main())
    Traceback (most recent call last):
        ...
    coterie.exceptions.ConfigError: 'no connection' has no two-phase methods (PEP 249: tpc_begin and others)
    """

    def __init__(
        self, client: BaseClient, connections: tuple[object, ...], timeout: float | timedelta
    ) -> None:
        self._parts = _parts_of(client, connections)
        self._client = client
        self._timeout = seconds("timeout", timeout)
        self.name = ""
        self._request_timeout = min(self._timeout, context_of(client).timeout)
        self._grace = Grace()
        self._may_have_intent = False

    async def __aenter__(self) -> Self:
        if self.name:
            raise RequestError("this transaction has ended or is in progress; start a new one")
        check_not_applying()
        self._coordinator = await _coordinator_of(self._client)
        self.name = self._coordinator.next_name()
        self._intent = Intent(self._client.kv, self.name, self._request_timeout)
        if self._coordinator.expects_short_block:
            self._coordinator.expects_short_block = False
            self._intent.send_early(self._coordinator.helpers)
        try:
            for number, part in enumerate(self._parts):
                await part.open()
                await part.begin(self.name, number)
                # A single database sees its own deadlocks.
                await part.guard(self.name, self._timeout if len(self._parts) > 1 else None)
        except BaseException as error:
            try:
                await self._roll_back(error)
            finally:
                await self._finish(error)
            raise
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            await self._conclude(error)
        except BaseException as failure:
            error = failure
            raise
        finally:
            await self._finish(error)

    async def _finish(self, error: BaseException | None) -> None:
        """Finish all parts. If `error` is propagating, ignore new exceptions, except Ctrl-C and cancellation."""
        failures = []
        steps = [part.finish for part in self._parts]
        if all(part.state == "committed" for part in self._parts):
            steps += [part.run_callbacks for part in self._parts]
        for step in steps:
            try:
                await step()
            except BaseException as failure:  # noqa: BLE001 - a session's hook may fail; raised below
                failures.append(failure)
        for raised in failures:
            if error is None:
                raised.add_note("Everything was committed.")
                raise raised
            if not isinstance(raised, Exception):
                raise raised from error

    async def _conclude(self, error: BaseException | None) -> None:
        """Commit all parts, or roll them back."""
        if error is not None:
            await self._roll_back(error)
            return
        try:
            await self._prepare()
        except BaseException as failure:
            await self._roll_back(failure)
            raise
        end = time.monotonic() + self._timeout
        unexpected = None
        try:
            is_decided = await self._decide()
        except (RequestError, UnavailableError) as failure:  # nothing was stored
            await self._roll_back(failure)
            raise
        except BaseException as unknown:  # noqa: BLE001 - raised after all databases have carried out the decision
            self._grace.notice(unknown)
            # The decision may or may not be stored, so a rollback now could contradict a later `recover`.
            is_decided = await self._settle(end)
            unexpected = None if isinstance(unknown, UnknownOutcomeError) else unknown
        if not is_decided:
            interruption = self._grace.interruption or unexpected
            cause = interruption or LockLostError(
                "everything was rolled back: this process was disconnected from the cluster for too long to store the decision",
                token=self._coordinator.lock.token,
            )
            await self._roll_back(cause)
            raise cause
        await self._commit()
        if late := self._grace.interruption or unexpected:
            late.add_note("Everything was committed.")
            raise late

    async def _flush(self) -> None:
        """Flush all sessions until none has changes, because the hooks of one may add changes to another."""
        for part in self._parts:
            await part.run_hooks()
        for _ in range(_FLUSHES_MAX):
            flushed = [await part.flush() for part in self._parts]
            if not any(flushed):
                return
        raise RequestError(
            f"everything was rolled back, because the sessions still have changes after {_FLUSHES_MAX} flushes: check whether their hooks keep adding objects to each other"
        )

    async def _prepare(self) -> None:
        await self._flush()
        await self._check()
        await self._store_intent()
        # Set `may_be_prepared` first, because `prepare` may succeed in a database even if the response is lost.
        for part in self._parts:
            part.may_be_prepared = True
        failures = await self._on_all(lambda part: part.prepare())
        if self._grace.interruption is not None:
            raise self._grace.interruption
        for part in failures:  # if the connection is still open, the database has refused to prepare
            part.may_be_prepared = bool(getattr(part.driver, "closed", True))
        if failures:
            raise next(iter(failures.values()))

    async def _check(self) -> None:
        """Raise `RequestError` if a part has ended or failed. PostgreSQL would report no error when it is prepared."""
        for part in self._parts:
            await part.check()
        if ended := ended_early(self._parts):
            raise RequestError(ended)
        for number, part in enumerate(self._parts):
            if part.has_failed():
                raise RequestError(
                    f"everything was rolled back, because a statement has failed in database {number}, or its transaction was aborted, as by Django's set_rollback"
                )

    async def _store_intent(self) -> None:
        self._may_have_intent = True
        try:
            self._coordinator.expects_short_block = await self._intent.store()
        except (UnknownOutcomeError, TimeoutError) as error:
            raise UnavailableError(
                "everything was rolled back, because the cluster does not answer"
            ) from error

    async def _decide(self) -> bool:
        """Store the decision to commit, unless this process has lost its lock; return whether it is stored."""
        key = DECISION_PREFIX + self.name
        lock = self._coordinator.lock
        # Require that no decision exists, because `_settle` stores a rollback if this request is delayed.
        conditions: list[Compare] = [
            ("version", "==", key, False, 0),
            ("create_revision", "==", lock.key, False, lock.token),
        ]
        steps = [("put", key, _COMMIT), *self._coordinator.deletions()]
        succeeded, _, _ = await self._coordinator.context.core.transaction(
            conditions, steps, [], self._request_timeout
        )
        return succeeded

    async def _settle(self, end: float) -> bool:
        """Return whether the in-flight decision to commit was stored. If it was not, store a rollback instead."""
        kv = self._client.kv
        key = DECISION_PREFIX + self.name
        grace = self._grace
        cause = None

        def left() -> float:
            return min(min(end, grace.end) - time.monotonic(), self._request_timeout)

        while (timeout := left()) > 0:
            try:
                with contextlib.suppress(UnavailableError, UnknownOutcomeError):
                    # A read alone would prove nothing, because the delayed decision could arrive after the read. Once
                    # the key exists, the delayed decision can no longer take effect.
                    await kv.compare_and_swap(key, None, _ROLL_BACK, timeout=timeout)
                    return await kv.get(key, timeout=max(left(), LAST_STEP)) == _COMMIT
                await sleep(max(min(left(), _RETRY_INTERVAL), 0))
            except BaseException as error:  # noqa: BLE001 - raised below
                grace.notice(error)
                if error is not grace.interruption:  # only the first interruption is given a grace period
                    cause = error
                    break
        # Neither a commit nor a rollback is safe. The prepared parts outlive their connections.
        for part in self._parts:
            await part.close()
        await self._release()
        raise self._grace.unknown_outcome(
            "the cluster does not answer, so it is unknown whether the databases will commit or roll back; do not repeat the changes: coterie.aio.recover carries out the decision",
            cause,
        )

    async def _commit(self) -> None:
        try:
            failures = await self._on_all(lambda part: part.commit())
            if not failures and not all(part.is_tested for part in self._parts):
                # Finish all commits before checking, because a server lists the prepared parts of all its databases.
                failures = await self._on_all(lambda part: part.confirm(self.name))
        except BaseException as error:  # Ctrl-C arrived while a helper was still using its connection
            self._grace.notice(error)
            await self._hand_over(_LEFT)
            error.add_note(
                "everything is committed, but not all databases have confirmed it; do not repeat the changes: coterie.aio.recover completes them"
            )
            raise
        if not failures:
            # Delete the decision only after all commits, because `recover` needs it for a part that is left.
            self._coordinator.forget(self.name)
            return
        await self._hand_over(_LEFT)
        for part in failures:
            await part.close()
        first = next(iter(failures.values()))
        raise self._grace.unknown_outcome(
            f"everything is committed, but {len(failures)} of {len(self._parts)} databases did not confirm it ({str(first) or 'interrupted'}); do not repeat the changes: coterie.aio.recover completes them",
            first,
        )

    async def _roll_back(self, cause: BaseException) -> None:
        """Roll back the parts that were begun. The caller raises `cause`, unless this raises an interruption."""
        self._grace.notice(cause)
        failures = await self._on_all(lambda part: part.roll_back())
        # psycopg cannot use a connection again after its database has refused to prepare.
        for part in failures:
            await part.close()
        if is_left := any(part.may_be_prepared for part in failures):
            await self._hand_over(_ROLL_BACK)
        elif self._may_have_intent:
            self._coordinator.forget(self.name)
        raised = self._grace.interruption or cause
        for note in self._notes_on_rollback(raised, is_left=is_left):
            raised.add_note(note)
        if raised is not cause:
            raise raised
        if self._grace.interruption is None:
            await self._intent.withdraw()

    def _notes_on_rollback(self, raised: BaseException, *, is_left: bool) -> list[str]:
        notes = kept_changes(self._parts)
        if (ended := ended_early(self._parts)) and (ended,) != raised.args:
            notes.append(ended)
        if is_left:
            start = "A" if notes else "Nothing is committed, but a"
            notes.append(
                f"{start} database may keep its prepared changes and their locks: call coterie.aio.recover."
            )
        elif not notes and raised is self._grace.interruption and self._may_have_intent:
            notes.append("Everything was rolled back.")
        if is_lock_timeout(self._parts, raised):
            notes.append(
                f"A statement waits at most timeout={self._timeout:g} seconds for a lock, which ends deadlocks between databases. Retry, or pass a greater timeout."
            )
        return notes

    async def _on_all(self, step: Callable[[Part], Awaitable[None]]) -> dict[Part, BaseException]:
        """Run a step on all parts concurrently, and return the exceptions of the parts that have failed."""
        calls = [partial(step, part) for part in self._parts]
        errors = await self._coordinator.helpers.together(calls, self._grace)
        return {part: error for part, error in zip(self._parts, errors, strict=True) if error is not None}

    async def _hand_over(self, decision: bytes) -> None:
        """Let `recover` end the parts that are left, although this process is still running."""
        timeout = min(self._grace.left() or self._request_timeout, self._request_timeout)
        try:
            await self._client.kv.put(DECISION_PREFIX + self.name, decision, timeout=timeout)
        except BaseException as error:  # noqa: BLE001 - the caller raises an interruption
            self._grace.notice(error)
            # Once the lock is free, `recover` carries out the stored decision, or rolls back if there is none.
            await self._release()

    async def _release(self) -> None:
        """Give up the coordinator's lock, so that `recover` treats its parts as those of a dead process."""
        try:
            await self._coordinator.lock.release_within(LAST_STEP)  # retries in the background if it fails
        except BaseException as error:  # noqa: BLE001 - the caller raises an interruption
            self._grace.notice(error)

    def __repr__(self) -> str:
        name = repr(self.name) if self.name else "(not begun)"
        return f"<{type(self).__name__} {name} over {len(self._parts)} connections>"
