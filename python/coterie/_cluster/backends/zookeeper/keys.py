"""Keys, transactions and watches in ZooKeeper.

There is one node for each key, one for the current revision, and one for the changes of each recent revision. Each
change also updates the revision node in the same transaction, and succeeds only if that node has not changed since the
client read it (optimistic locking). So changes are totally ordered, and a change that is resent after a lost answer is
not applied twice.
"""

from __future__ import annotations

import contextlib
import functools
import secrets
import threading
import time
from abc import abstractmethod
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, NamedTuple

from coterie._base.system.clocks import now
from coterie._cluster.backends.core import is_within, key_range
from coterie._cluster.backends.keys import TooLargeError
from coterie._cluster.backends.records import (
    RecordKeys,
    Revision,
    check_steps,
    condition,
    decode_record,
    unpacked,
)
from coterie._cluster.backends.zookeeper.batch import BYTES_PER_KEY, Batch, Commits, Transaction, check_size
from coterie._cluster.backends.zookeeper.server import Pending, ZookeeperServer, name_of, node_of
from coterie._cluster.client.cores import Compare, PlainStep, RangeReply, TransactionReply
from coterie._cluster.client.keys import encoded, without_recipes
from coterie._cluster.client.values import Key, RawEntry
from coterie.exceptions import CoterieError, RequestError, UnavailableError, UnknownOutcomeError

if TYPE_CHECKING:
    from kazoo.client import KazooClient
    from kazoo.protocol.states import WatchedEvent, ZnodeStat

    from coterie._cluster.backends.renewals import RenewedHold

    #: The content of a node, and its metadata.
    _Node = tuple[bytes, ZnodeStat]


#: The number of past revisions that a watch can still read.
HISTORY = 1_000
# The number of nodes that are read at a time.
_READ_BATCH = 100
# Seconds before a watch retries a read that has failed.
_PAUSE = 0.01
# For this many seconds after a conflict, a client queues up with other writers before each commit.
_CONTENTION_TIME = 5.0
# Seconds after which a watch polls for changes, even if no notification has arrived.
_POLL_INTERVAL = 1.0
# The size of the random id at the beginning of each change, in bytes.
_ID_SIZE = 12


class _Latest(NamedTuple):
    """The latest revision, and the version of its node."""

    revision: int
    version: int


class _Snapshot:
    """The store at one revision, for a reader that needs several requests while other clients write.

    ZooKeeper cannot read several nodes atomically. But each change in the history has the record that it replaced,
    so whatever was read too late can be set back.
    """

    def __init__(self, revision: int) -> None:
        self.revision = revision
        #: The latest revision whose changes are known.
        self.known = revision
        #: The records at `revision` of the keys that have changed since. That of a missing key is empty.
        self.replaced = dict[bytes, bytes]()

    def names(self, listed: Iterable[bytes], low: bytes, high: bytes | None) -> set[bytes]:
        """Return the keys in a range, given those that were `listed` before the latest known revision."""
        changed = {name for name in self.replaced if is_within(name, low, high)}
        return (set(listed) - changed) | {name for name in changed if self.replaced[name]}

    def records(self, read: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Return the records of keys, given those that were `read` before the latest known revision."""
        return {name: self.replaced.get(name, record) for name, record in read.items()}


class _OvertakenError(UnavailableError):
    """The history no longer has the changes that were made during a read."""


class _Notifications:
    """The changes of nodes that the servers report.

    Kazoo keeps each watch's callback until the node changes, but stores the same callback only once. So all watches
    share one callback, `notify`. This object does not refer to the client, which may be dropped before the node
    changes.
    """

    def __init__(self) -> None:
        self.count = 0
        #: The path of the node that was deleted last.
        self.deleted = ""
        self._changed = threading.Condition()

    def notify(self, event: WatchedEvent) -> None:
        """Wake up all threads that wait for a change."""
        with self._changed:
            self.count += 1
            if event.type == "DELETED":
                self.deleted = event.path
            self._changed.notify_all()

    def wait(self, count: int, seconds: float) -> None:
        """Wait until more than `count` changes were reported, for at most `seconds`."""
        with self._changed:
            self._changed.wait_for(lambda: self.count != count, seconds)


class ZookeeperKeys(ZookeeperServer, RecordKeys):
    """The key-value store in ZooKeeper."""

    bytes_at_once = 300_000

    def __init__(self, url: str, timeout: float, tls: object) -> None:
        super().__init__(url, timeout, tls)
        self._keys = f"{self.root}/keys"
        self._changes = f"{self.root}/changes"
        self._revision = f"{self.root}/revision"
        self.notifications = _Notifications()
        self._commits = Commits(self._commit_waiting)
        # Until this time, the client queues up with other writers before each commit, because it has recently
        # conflicted with one of them.
        self._contended_until = 0.0

    def is_lock(self, key: bytes) -> bool:
        return key.startswith((f"{self.root}/locks/".encode(), f"{self.root}/elections/".encode()))

    def _path_of(self, key: bytes) -> str:
        """Return the path of a key's node. The key of a lock is its path."""
        path = key.decode(errors="replace") if self.is_lock(key) else f"{self._keys}/{node_of(key)}"
        check_size(len(path))
        return path

    def entry(self, key: Key, revision: int | None, timeout: float) -> RawEntry | None:
        self._refuse_history(revision)
        name = encoded(key)
        nodes = self.read_linearizably(lambda client: self.get_all(client, [self._path_of(name)]), timeout)
        record = self._decoded([name], nodes)[name]
        return decode_record(name, record) if record else None

    def range(self, *arguments: Any) -> RangeReply:
        start, end, prefix, limit, descending, keys_only, count_only, revision, timeout = arguments
        self._refuse_history(revision)
        low, high = key_range(start, end, prefix=prefix)
        # Each request gets the full timeout, because reading many records may be slow.
        until = now() + timeout
        self.confirm_leader(timeout)
        while True:
            snapshot = _Snapshot(self._latest(timeout).revision)
            try:
                listed = self._names(low, high, timeout)
                self._catch_up(snapshot, timeout)
                names = snapshot.names(listed, low, high)
                if count_only:
                    parts = without_recipes(low, high)
                    count = sum(is_within(name, *part) for part in parts for name in names)
                    return [], False, count, snapshot.revision
                chosen = sorted(names, reverse=descending)[: limit or None]
                records = dict[bytes, bytes]()
                for at in range(0, len(chosen), _READ_BATCH):
                    records |= self._records(chosen[at : at + _READ_BATCH], timeout)
                    self._catch_up(snapshot, timeout)  # each time, because the history is short
            except _OvertakenError:
                if now() >= until:
                    raise
            else:
                entries = [decode_record(*pair) for pair in snapshot.records(records).items()]
                if keys_only:
                    entries = [(entry[0], b"", *entry[2:]) for entry in entries]
                return entries, bool(limit) and len(names) > limit, len(names), snapshot.revision

    def _catch_up(self, snapshot: _Snapshot, timeout: float, latest: _Latest | None = None) -> None:
        """Add the changes up to the `latest` revision to a snapshot."""
        last = (latest or self._latest(timeout)).revision
        while snapshot.known != last:
            numbers = range(snapshot.known + 1, min(last, snapshot.known + _READ_BATCH) + 1)
            nodes = self._nodes([f"{self._changes}/{number}" for number in numbers], timeout)
            # There are no numbers if the servers have lost data.
            if not nodes or None in nodes:
                raise _OvertakenError(
                    f"{self._shown}: the history of changes was discarded during the read; try again"
                )
            for change, _ in filter(None, nodes):
                for key, _, before in unpacked(change[_ID_SIZE:]):
                    snapshot.replaced.setdefault(key, before)
            snapshot.known = numbers[-1]

    def delete(self, key: Key, prefix: bool, timeout: float) -> int:
        """Delete a key, or all keys with a prefix, and return the count. Many keys take several transactions."""
        if prefix:
            self.confirm_leader(timeout)
            names = self._names(*key_range(key, None, prefix=True), timeout)
            if len(names) > _READ_BATCH:
                return self._delete_each(names, timeout)
        return super().delete(key, prefix, timeout)

    def _commit(
        self,
        compares: Sequence[Compare],
        success: Sequence[PlainStep],
        failure: Sequence[PlainStep],
        timeout: float,
    ) -> TransactionReply:
        """Run a transaction, together with those of other threads, and after those of other clients."""
        check_steps(success)
        check_steps(failure)
        conditions = [condition(*compare) for compare in compares]
        transaction = Transaction(conditions, success, failure, now() + timeout)
        if self._commits.submit(transaction):
            # If conflicts caused the timeout, ignore the generic `UnavailableError`. A clearer error is raised below.
            if not (transaction.conflicted and isinstance(transaction.answer.exception(), UnavailableError)):
                return transaction.answer.result()
        elif transaction.is_sent:
            raise UnknownOutcomeError(f"no answer of {self._shown} came in time")
        if transaction.conflicted:
            why = f"{self._shown}: too many clients change the store at once; let fewer of them write, or raise the time-out"
            if trouble := self.trouble():
                why += f" (lately, {trouble})"
        else:
            why = self.trouble() or f"{self._shown}: the transaction took longer than its time-out; try again"
        raise UnavailableError(why)

    @abstractmethod
    def _turn(self, timeout: float) -> AbstractContextManager[RenewedHold | None]:
        """Return a context manager that waits up to `timeout` seconds for this client's turn to commit.

        During the turn, few other clients change the store. The turn ends with the context, or earlier with a commit
        that deletes the key of the returned waiter.
        """

    def _commit_waiting(self, waiting: Sequence[Transaction]) -> None:
        """Try to commit transactions, and answer those that were committed."""
        until = max(each.until for each in waiting)
        # Queue behind other writers for at most 75% of the remaining time, because the one ahead may have died.
        is_contended = now() < self._contended_until
        with self._turn((until - now()) * 0.75) if is_contended else contextlib.nullcontext() as turn:
            self._commit_batch(waiting, until, turn)

    def _commit_batch(self, waiting: Sequence[Transaction], until: float, turn: RenewedHold | None) -> None:
        accepted, present, records = self._read_for(waiting, until)
        batch = self._batch_of(accepted, present.revision, records)
        if batch.answers and not batch.history:
            # No commit will check these results. So read again, from a confirmed leader and at one revision.
            for each, _ in batch.answers:
                each.is_sent = False
            self.confirm_leader(until - now())
            accepted, present, records = self._read_for([each for each, _ in batch.answers], until)
            snapshot = _Snapshot(present.revision)
            self._catch_up(snapshot, until - now())
            batch = self._batch_of(accepted, present.revision, snapshot.records(records))
        is_committed = not batch.history or self._try_commit(present, batch, until, turn)
        for each, answer in batch.answers:
            if is_committed:
                each.answer.set_result(answer)
            else:
                # No part of the batch took effect, so `Commits` may retry it with freshly read records.
                each.is_sent = False
                each.conflicted = True
                self._contended_until = now() + _CONTENTION_TIME

    def _read_for(
        self, waiting: Sequence[Transaction], until: float
    ) -> tuple[list[Transaction], _Latest, dict[bytes, bytes]]:
        """Return the transactions that are not too large, the latest revision, and the records that they touch."""
        ranges = [
            key_range(key, None, prefix=True)
            for each in waiting
            for key, is_prefix in each.touched()
            if is_prefix
        ]
        # Read the revision before listing the keys under a prefix, to find those that are added afterward.
        snapshot = _Snapshot(self._latest(until - now()).revision) if ranges else None
        names = set[bytes]()
        accepted = list[Transaction]()
        for each in waiting:
            try:
                names.update(self._touched(each, until))
                accepted.append(each)
            except TooLargeError as error:
                each.answer.set_exception(error)
        present, records = self._latest_records(list(names), until - now())
        if snapshot is not None:
            self._catch_up(snapshot, until - now(), present)
            changed = [key for key in snapshot.replaced if any(is_within(key, *each) for each in ranges)]
            records |= self._records([key for key in changed if key not in names], until - now())
        return accepted, present, records

    def _batch_of(
        self, transactions: Sequence[Transaction], revision: int, records: dict[bytes, bytes]
    ) -> Batch:
        """Return a batch of as many transactions as fit, and answer those that are invalid."""
        batch = Batch(revision, records, {name for name in records if self.is_lock(name)})
        for each in transactions:
            try:
                if self._commits.claim(each) and not batch.add(each):
                    # The batch is full, so this transaction and the later ones wait for the next batch.
                    each.is_sent = False
                    break
            except RequestError as error:
                each.answer.set_exception(error)
        return batch

    def _try_commit(self, present: _Latest, batch: Batch, until: float, turn: RenewedHold | None) -> bool:
        """Commit a batch; return False if another client has changed the store first."""
        id = secrets.token_bytes(_ID_SIZE)

        def commit(limit: float, *, is_resent: bool = False) -> tuple[bool, Any]:
            return is_resent, self.send(lambda client: self._send(client, present, id, batch, turn), limit)

        resend = functools.partial(commit, is_resent=True)
        timeout = max(0.0, until - now())
        is_resent, done = self.ask(commit, timeout, changes=True, size=batch.size, resend=resend)
        if isinstance(done[0], Exception):
            # A resent request may conflict with its own first attempt, if that succeeded but the response was lost.
            if is_resent and self._has_committed(present, id):
                return True
            # The steps before the one that failed are reported as rolled back.
            step, error = next(
                each for each in enumerate(done) if not isinstance(each[1], self.errors.RolledBackError)
            )
            is_missing = isinstance(error, self.errors.NoNodeError)
            if is_missing and turn is not None and step == 1:
                # The writers' lock (`turn`) expired with its session. That is not a conflict, so retry without it.
                return self._try_commit(present, batch, until, None)
            # Only the revision and the locks, which come first, can have changed since they were read.
            conditions = 1 + (turn is not None) + len(list(batch.locks()))
            if isinstance(error, self.errors.BadVersionError) or (is_missing and step < conditions):
                return False
            raise self.refusal(error)
        if turn is not None:
            turn.was_freed()
        for number in range(present.revision + 1, batch.revision + 1):
            if number > HISTORY:
                # Delete the oldest changes without waiting for the answer. A leftover node does no harm.
                self.session().client.delete_async(f"{self._changes}/{number - HISTORY}")
        return True

    def _send(
        self, client: KazooClient, present: _Latest, id: bytes, batch: Batch, turn: RenewedHold | None
    ) -> Pending:
        """Send the request that creates the next revisions and ends this client's turn."""
        transaction = client.transaction()
        transaction.set_data(self._revision, b"%d" % batch.revision, present.version)
        if turn is not None:
            transaction.delete(turn.key.decode())
        for lock, is_freed in batch.locks():
            if is_freed:
                transaction.delete(self._path_of(lock))
            else:
                transaction.check(self._path_of(lock), -1)
        for number, changes in enumerate(batch.history, present.revision + 1):
            # The id lets `_has_committed` recognize this request.
            transaction.create(f"{self._changes}/{number}", id + changes)
        for key, after, before in batch.changes():
            path = self._path_of(key)
            if not after:
                transaction.delete(path)
            elif before:
                transaction.set_data(path, after)
            else:
                transaction.create(path, after)
        pending: Pending = transaction.commit_async()
        return pending

    def _has_committed(self, present: _Latest, id: bytes) -> bool:
        """Return whether the revision after `present` was created by this client's request with this `id`."""
        try:
            if self._latest(self.timeout) == present:
                return False
            if (found := self.change_id(present.revision + 1, self.timeout)) is not None:
                return found == id
            why: object = "its history no longer shows that"
        except CoterieError as error:
            why = error
        raise UnknownOutcomeError(
            f"an answer of {self._shown} was lost, and it is unknown whether the change was made: {why}"
        )

    def _latest(self, timeout: float) -> _Latest:
        until = now() + timeout
        while True:
            try:
                revision, stat = self.read(lambda client: client.get_async(self._revision), until - now())
                return _Latest(int(revision), stat.version)
            except self.errors.NoNodeError:
                for path in (self._keys, self._changes):
                    self.make(path, until - now())
                # Create the revision node last, so that a client that finds it also finds the other two nodes. An empty
                # store is at revision 1.
                self.make(self._revision, until - now(), b"1")

    def _names(self, low: bytes, high: bytes | None, timeout: float) -> list[bytes]:
        nodes = self.read(lambda client: client.get_children_async(self._keys), timeout)
        return [name for name in map(name_of, nodes) if is_within(name, low, high)]

    def _records(self, names: Sequence[bytes], timeout: float) -> dict[bytes, bytes]:
        """Return the present records of keys. The record of a missing key is empty."""
        until = now() + timeout
        records = dict[bytes, bytes]()
        for at in range(0, len(names), _READ_BATCH):
            chunk = names[at : at + _READ_BATCH]
            records |= self._decoded(chunk, self._nodes(list(map(self._path_of, chunk)), until - now()))
        return records

    def _latest_records(self, names: Sequence[bytes], timeout: float) -> tuple[_Latest, dict[bytes, bytes]]:
        """Return the latest revision, and the records of the keys as of that revision or later."""
        until = now() + timeout
        chunk = names[:_READ_BATCH]
        while True:
            # Servers answer a client's requests in order, so the records are at least as new as the revision.
            revision, *nodes = self._nodes([self._revision, *map(self._path_of, chunk)], until - now())
            if revision is not None:
                records = self._decoded(chunk, nodes) | self._records(names[_READ_BATCH:], until - now())
                return _Latest(int(revision[0]), revision[1].version), records
            self._latest(until - now())  # this creates the node

    def _nodes(self, paths: list[str], timeout: float) -> list[_Node | None]:
        nodes: list[_Node | None] = self.read(lambda client: self.get_all(client, paths), timeout)
        return nodes

    def _decoded(self, names: Sequence[bytes], nodes: Sequence[_Node | None]) -> dict[bytes, bytes]:
        records = dict[bytes, bytes]()
        for name, node in zip(names, nodes, strict=True):
            records[name], stat = node or (b"", None)
            if stat is not None and self.is_lock(name):
                # A lock's node has no record, so build one. The node's `czxid`, which is the fencing token,
                # serves as the create revision.
                records[name] = b"%d %d %d " % (stat.czxid, stat.mzxid, stat.version + 1) + records[name]
        return records

    def _touched(self, transaction: Transaction, until: float) -> set[bytes]:
        """Return all keys that a transaction may read or change."""
        names = set[bytes]()
        for key, is_prefix in transaction.touched():
            if is_prefix:
                names.update(self._names(*key_range(key, None, prefix=True), until - now()))
                # If the change is too large, fail now, before reading its records.
                check_size(sum(2 * len(name) + BYTES_PER_KEY for name in names))
            elif key:
                names.add(key)
        return names

    def change_id(self, revision: int, timeout: float) -> bytes | None:
        [node] = self._nodes([f"{self._changes}/{revision}"], timeout)
        return None if node is None else node[0][:_ID_SIZE]

    def changes_after(self, revision: int, seconds: float) -> list[Revision]:
        try:
            # Read the revision and set a watch in a single request, so that no change is missed.
            count = self.notifications.count
            notify = self.notifications.notify
            latest, _ = self.request(lambda client: client.get_async(self._revision, notify), self.timeout)
            last = int(latest)
            if last < revision:  # this server may just be lagging behind the others
                last = self._latest(self.timeout).revision
            if last <= revision:
                self.check_age(last, revision)
                self.notifications.wait(count, min(seconds, _POLL_INTERVAL))
                return []
            numbers = range(revision + 1, min(last, revision + _READ_BATCH) + 1)
            if last - revision > HISTORY:
                # Older changes were deleted already. The watch notices the gap, and raises `CompactedError`.
                numbers = range(last - HISTORY + 1, last + 1)
            paths = [f"{self._changes}/{number}" for number in numbers]
            nodes = self.request(lambda client: self.get_all(client, paths), self.timeout)
        except (UnavailableError, self.errors.NoNodeError):
            time.sleep(min(seconds, _PAUSE))
            return []
        return [
            Revision(number, node[0][:_ID_SIZE], node[0][_ID_SIZE:])
            for number, node in zip(numbers, nodes, strict=True)
            if node
        ]
