"""Transactions that a client commits to ZooKeeper together, each with a revision of its own.

Each commit takes a few round trips, and only one can succeed at a time. So all waiting transactions go into the
next request. Nothing here talks to a server: a batch is computed from the records that the client has read.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Future

from coterie._base.system.clocks import now
from coterie._cluster.backends.core import is_within, key_range, value_bytes
from coterie._cluster.backends.keys import TooLargeError
from coterie._cluster.backends.records import Change, Condition, decode_record, packed
from coterie._cluster.backends.renewals import Background
from coterie._cluster.client.cores import PlainStep, TransactionReply
from coterie._cluster.client.keys import encoded
from coterie._cluster.client.values import Entry, Key, RawEntry, Value
from coterie.exceptions import RequestError, UnknownOutcomeError

#: The bytes that each key adds to a request, in addition to its name and value.
BYTES_PER_KEY = 100
# The maximum size of a request, in bytes. This is roughly the largest message that ZooKeeper accepts.
_BYTES_MAX = 1_000_000
# Extra seconds that a caller waits after its deadline, to learn why a commit has failed.
_ERROR_GRACE = 0.2
_COMPARISONS = {"==": operator.eq, "!=": operator.ne, ">": operator.gt, "<": operator.lt}


def check_size(size: int) -> None:
    """Raise an exception if a request is too large. The servers would end the connection, as in an outage."""
    if size > _BYTES_MAX:
        raise TooLargeError(
            "the change is too large: ZooKeeper accepts requests up to 1 MB, and a change needs three times the size of its values"
        )


class Transaction:
    """A transaction that waits for its commit."""

    def __init__(
        self,
        conditions: list[Condition],
        success: Sequence[PlainStep],
        failure: Sequence[PlainStep],
        until: float,
    ) -> None:
        self.conditions = conditions
        self.success = success
        self.failure = failure
        self.until = until
        self.answer: Future[TransactionReply] = Future()
        #: Whether the transaction may have reached a server, and whether its caller has given up.
        self.is_sent = False
        self.is_given_up = False
        #: Whether an attempt to commit has failed because another client changed the store first.
        self.conflicted = False

    def touched(self) -> Iterator[tuple[bytes, bool]]:
        """Return the keys that the transaction may read or change, each with a flag for whether it is a prefix."""
        yield from ((key, False) for _, _, key, _ in self.conditions)
        for kind, key, more in (*self.success, *self.failure):
            yield encoded(key), kind == "delete" and bool(more)


class Commits(Background):
    """Commits the transactions of all threads of a client."""

    def __init__(self, commit: Callable[[list[Transaction]], None]) -> None:
        super().__init__()
        # A callback that tries to commit transactions. It sets the result of each one that it commits.
        self._commit = commit

    def _begin(self) -> None:
        super()._begin()
        self._waiting: list[Transaction] = []

    def submit(self, transaction: Transaction) -> bool:
        """Commit a transaction, and return whether it was answered in time."""
        self._check_process()
        with self._lock:
            self._waiting.append(transaction)
            self._ensure_thread()
        try:
            transaction.answer.exception(max(0.0, transaction.until - now()) + _ERROR_GRACE)
        except TimeoutError:
            return False
        finally:  # also when the caller is interrupted
            with self._lock:
                transaction.is_given_up = True
        return True

    def claim(self, transaction: Transaction) -> bool:
        """Mark a transaction as sent, and return True; return False if nobody waits for it any more."""
        # `submit` sets `is_given_up` under this same lock. So if a transaction is unsent when its caller
        # gives up, it will never be sent.
        with self._lock:
            transaction.is_sent = not transaction.is_given_up
        return transaction.is_sent

    def work(self) -> float | None:
        with self._lock:
            waiting = [each for each in self._waiting if not (each.is_given_up or each.answer.done())]
            self._waiting = list(waiting)
            if not waiting:
                self._thread = None
                return None
        self._attempt(waiting)
        return 0.0

    def _attempt(self, waiting: list[Transaction]) -> None:
        try:
            self._commit(waiting)
        except BaseException as error:  # noqa: BLE001 - the callers raise it
            unanswered = [each for each in waiting if not each.answer.done()]
            if isinstance(error, RequestError) and len(waiting) > 1:
                # A refusal has changed nothing, and may concern only one transaction. So try each one alone.
                for each in unanswered:
                    each.is_sent = False
                for each in unanswered:
                    self._attempt([each])
                return
            for each in unanswered:
                # If the outcome is unknown, only the sent transactions fail. The unsent ones are retried.
                if each.is_sent or not isinstance(error, UnknownOutcomeError):
                    each.answer.set_exception(error)


class Batch:
    """Transactions that take effect one after the other, in one request."""

    def __init__(self, revision: int, records: dict[bytes, bytes], locks: Collection[bytes]) -> None:
        #: The current revision. It starts at the revision of `records`, and grows as transactions are added.
        self.revision = revision
        self._old = records
        self._new = records
        self._locks = locks
        #: The transactions with their answers.
        self.answers: list[tuple[Transaction, TransactionReply]] = []
        #: The changes of each new revision, as bytes.
        self.history: list[bytes] = []
        #: The size of the request, in bytes.
        self.size = 0

    def add(self, transaction: Transaction) -> bool:
        """Run a transaction after the others; return False if the request would become too large."""
        draft = _Draft(self.revision, self._new, self._locks)
        succeeded = all(draft.holds(*each) for each in transaction.conditions)
        results = [draft.do(*step) for step in (transaction.success if succeeded else transaction.failure)]
        keys = [key for key in draft.after if key not in self._locks]  # watches do not report locks
        changes = [(key, draft.after[key], self._new.get(key, b"")) for key in keys]
        history = packed(changes)
        # Keys are escaped in ZooKeeper paths, so one byte may take three characters.
        size = len(history) + sum(3 * len(key) + len(after) + BYTES_PER_KEY for key, after, _ in changes)
        # A transaction that is too large on its own fails. A transaction that merely does not fit into this batch waits
        # for the next batch.
        check_size(size)
        if self.size + size > _BYTES_MAX:
            return False
        self.size += size
        if draft.after:
            self.revision += 1
            self.history.append(history)
            # Do not update `_new` in place: at first it is the same dict as `_old`, which must not change.
            self._new = self._new | draft.after
        self.answers.append((transaction, (succeeded, results, self.revision)))
        return True

    def changes(self) -> Iterator[Change]:
        """Return the keys that change, with their records after and before all transactions."""
        for key, after in self._new.items():
            if key not in self._locks and after != self._old[key]:
                yield key, after, self._old[key]

    def locks(self) -> Iterator[tuple[bytes, bool]]:
        """Return the locks that must be held until the commit, and whether the commit frees each of them."""
        # Locks need their own check, because acquiring or releasing one does not update the revision node.
        return ((key, not self._new[key]) for key in self._locks if self._old[key])


class _Draft:
    """The changes of one transaction."""

    def __init__(self, revision: int, records: dict[bytes, bytes], locks: Collection[bytes]) -> None:
        self._next = revision + 1
        self._before = records
        self._locks = locks
        self.after = dict[bytes, bytes]()

    def _record(self, key: bytes) -> bytes:
        return self.after.get(key, self._before.get(key, b""))

    def holds(self, what: str, comparison: str, key: bytes, expected: bytes | int) -> bool:
        """Return whether a condition holds."""
        # As on Coterie's members, a missing key has no value to compare, and its version and revisions are 0.
        record = self._before.get(key, b"")
        if what == "value" and not record:
            return False
        entry = Entry(*decode_record(key, record or b"0 0 0 "))
        return bool(_COMPARISONS[comparison](getattr(entry, what), expected))

    def do(self, kind: str, key: Key, more: Value | bool) -> list[RawEntry] | int | None:
        """Apply a step, and return its result."""
        name = encoded(key)
        record = self._record(name)
        if kind == "get":
            return [decode_record(name, record)] if record else []
        if kind == "put":
            if name in self._locks:
                raise RequestError(f"{key!r} is the key of a lock or an election, and cannot be set")
            _, _, created, _, version, _ = decode_record(name, record or b"%d 0 0 " % self._next)
            self.after[name] = b"%d %d %d " % (created, self._next, version + 1) + value_bytes(more)
            return None
        names = [name]
        if more:  # deleting by prefix skips the keys of locks
            low, high = key_range(name, None, prefix=True)
            names = [key for key in self._before if is_within(key, low, high) and key not in self._locks]
        gone = [key for key in names if self._record(key)]
        self.after |= dict.fromkeys(gone, b"")
        return len(gone)
