"""The interface of a client's core, which the compiled client and all backends implement.

These methods block. `asyncio_cores` derives their asyncio versions. The last positional argument of each request is
its timeout in seconds.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from coterie._cluster.client.values import (
    Key,
    MemberList,
    MemberStatus,
    RawEntry,
    RawEvent,
    StoreStatus,
    Value,
)
from coterie.exceptions import OverloadedError, RequestError, UnavailableError, UnknownOutcomeError

if TYPE_CHECKING:
    from coterie._cluster.recipes.queues.messages import QueueCommand, QueueQuery, QueueReply

#: A condition of a transaction: the property, the operator, the key, whether the key is a prefix, and the expected value.
Compare = tuple[str, str, Key, bool, Value | int]
#: A transaction step: ``("put", key, value)``, ``("get", key, is_prefix)`` or ``("delete", key, is_prefix)``.
PlainStep = tuple[str, Key, Value | bool]
#: Such a step, or ``("put", key, value, ttl)``.
Step = PlainStep | tuple[str, Key, Value, float]
#: Whether the conditions held, the result of each step, and the revision. The type of a result depends on its step: None
#: for ``put``, a list of entries for ``get``, and the number of keys for ``delete``.
TransactionReply = tuple[bool, list[Any], int]
#: The entries, whether there are more, the total number of keys in the range, and the revision.
RangeReply = tuple[list[RawEntry], bool, int, int]

#: The arguments of the smallest range request. Its reply contains the current revision.
PRESENT = ("", None, True, 1, False, True, False, None)
#: The maximum number of conditions in a transaction, and of steps in each of its branches.
STEPS_MAX = 128
#: The errors of requests that may succeed if they are retried later.
OUTAGES = (OverloadedError, UnavailableError, UnknownOutcomeError)


def swap_condition(key: Key, expected: Value | None, revision: int | None) -> Compare:
    """Return the condition of `Core.compare_and_swap`."""
    if expected is not None:
        return "value", "==", key, False, expected
    # A missing key has revision 0, so this condition can also require that the key does not exist.
    return "mod_revision", "==", key, False, revision or 0


class Capabilities(NamedTuple):
    """The optional features of a kind of core. They are known before the core is opened."""

    #: The URL scheme, as shown in messages.
    scheme: str
    #: Whether keys can have leases. Queues, barriers and services need them.
    has_leases: bool = False
    #: Whether the client connects to Coterie's own members rather than to another backend. Only members
    #: support roles, and only members store each lock request in a key with a label (see `Labels`).
    has_members: bool = False
    #: Whether the store is in this process's memory. If so, it has the latest format and no other process can reach it.
    is_in_memory: bool = False

    def check_roles(self) -> None:
        """Raise an exception unless the core supports roles."""
        if not self.has_members:
            raise RequestError(
                f"roles exist only in Coterie's members: with {self.scheme}://, use the access control of that service"
            )


class HoldState(Protocol):
    """The part of a `Hold` that does not block."""

    @property
    def key(self) -> bytes:
        """The key that represents the acquisition."""

    @property
    def token(self) -> int:
        """The fencing token."""

    @property
    def lease(self) -> int:
        """The lease of the key; 0 if the backend has no leases."""

    def is_lost(self) -> bool:
        """Return whether the lock is lost."""


class Hold(HoldState, Protocol):
    """One acquisition of a lock."""

    def wait_lost(self, timeout: float | None, /) -> bool:
        """Wait until the lock is lost, for at most `timeout` seconds, and return whether it is lost."""

    def release(self, timeout: float, /) -> bool | None:
        """Release the lock, and return whether it was held until then; None if it was released already."""


class WatchState(Protocol):
    """The part of a `WatchCore` that does not block."""

    @property
    def next_revision(self) -> int | None:
        """The revision from which a new watch would miss no event; None while it is unknown."""

    def close(self) -> None:
        """End the watch."""


class WatchCore(WatchState, Protocol):
    """The source of a watch's events."""

    def begun(self) -> None:
        """Wait until the first revision of the watch is known."""

    def next(self, timeout: float | None, /) -> list[RawEvent] | None:
        """Return the next batch of events; an empty list after `timeout`; None if the watch or its client is closed."""


class Core(Protocol):
    """Sends a client's requests. A request that the backend does not support raises `RequestError`."""

    def trouble(self) -> str | None:
        """Return why no server answers; None if one does."""

    def is_closed(self) -> bool:
        """Return whether the client is closed."""

    def close(self) -> None:
        """Release all locks, and close the client."""

    # Keys

    def get(self, key: Key, timeout: float, /) -> bytes | None:
        """Return the value of a key; None if the key does not exist."""

    def entry(self, key: Key, revision: int | None, timeout: float, /) -> RawEntry | None:
        """Return the entry of a key; None if the key does not exist."""

    def range(
        self,
        start: Key,
        end: Key | None,
        prefix: bool,
        limit: int,
        descending: bool,
        keys_only: bool,
        count_only: bool,
        revision: int | None,
        timeout: float,
        /,
    ) -> RangeReply:
        """Read the keys from `start` to `end` (exclusive), or with the prefix `start`. A limit of 0 means no limit."""

    def put(self, key: Key, value: Value, lease: int, timeout: float, /) -> int:
        """Set a key, and return the revision. Unless `lease` is 0, the key is deleted when that lease ends."""

    def put_expiring(self, key: Key, value: Value, ttl: float, timeout: float, /) -> int:
        """Set a key that is deleted after `ttl` seconds, and return the revision."""

    def time_to_live(self, key: Key, timeout: float, /) -> float | None:
        """Return the seconds until a key expires: infinity if it never does, and None if it does not exist."""

    def expire(self, key: Key, ttl: float | None, timeout: float, /) -> bool:
        """Let a key expire after `ttl` seconds, or never, and return whether it exists."""

    def limit_rate(
        self,
        key: Key,
        limit: tuple[int, int, bool],
        cost: int,
        expects_room: bool,
        max_silence: float | None,
        timeout: float,
        /,
    ) -> tuple[bool, int, int, int]:
        """Ask a `Rate` for `cost` units, and return the arguments of `decision_of`. Only members have this request."""

    def put_many(self, items: Sequence[tuple[Key, Value]], timeout: float, /) -> int:
        """Set many keys, not atomically, and return the latest revision; 0 if there are no items."""

    def delete(self, key: Key, prefix: bool, timeout: float, /) -> int:
        """Delete a key, or all keys with a prefix, and return the number of deleted keys."""

    def compare_and_swap(
        self, key: Key, expected: Value | None, revision: int | None, value: Value | None, timeout: float, /
    ) -> bool:
        """Set or delete a key if its value or revision is as expected, and return whether it was."""

    def transaction(
        self, compares: Sequence[Compare], success: Sequence[Step], failure: Sequence[Step], timeout: float, /
    ) -> TransactionReply:
        """Run the steps in `success` if all conditions hold, and otherwise those in `failure`."""

    def watch(self, key: Key, prefix: bool, start: int | None, previous: bool, /) -> WatchCore:
        """Return a watch of keys, from a revision or from now on."""

    def compact(self, revision: int, timeout: float, /) -> object:
        """Discard the history before a revision."""

    # Leases, locks and elections

    def revoke(self, lease: int, timeout: float, /) -> object:
        """End a lease, which deletes its keys."""

    def acquire(
        self,
        name: Key,
        value: Value,
        ttl: float,
        wait: float | None,
        timeout: float,
        /,
        *,
        lock_kind: str = "lock",
    ) -> Hold | None:
        """Acquire a lock; return None if it was held elsewhere for `wait` seconds.

        The compiled client raises `_LockUnansweredError` if that time is over, and no member has said so.
        """

    def holder(self, name: Key, timeout: float, /) -> RawEntry | None:
        """Return the entry of the key that an election's leader holds; None if there is no leader."""

    def watch_queue(self, name: Key, start: int | None, /) -> WatchCore:
        """Return a watch that has an event whenever an election's leader changes, and possibly at other times."""

    # Work queues

    def change_queue(self, queue: Key, command: QueueCommand, timeout: float, /) -> tuple[QueueReply, int]:
        """Run a command of the queue with a prefix. Return its reply and the revision. Only members have this request."""

    def read_queue(self, queue: Key, query: QueueQuery, timeout: float, /) -> tuple[Any, int]:
        """Return the answer to a query of the queue with a prefix, and the revision. Only members have this request."""

    # Administration

    def ping(self, timeout: float, /) -> object:
        """Wait until any server answers, even one without a leader."""

    def member_status(self, timeout: float, /) -> MemberStatus:
        """Return the status of the member to which the client is connected."""

    def store_status(self, timeout: float, /) -> StoreStatus:
        """Return the status of the store."""

    def clock_lead(self, timeout: float, /) -> tuple[int, bool]:
        """Return the milliseconds by which the time of the log is ahead of the date, and whether that is exact."""

    def report(self, first: int, timeout: float, /) -> str:
        """Return the connected member's health report as JSON, with its log starting at record number `first`."""

    def backup(self, path: str | os.PathLike[str], timeout: float, /) -> tuple[int, int, int]:
        """Write all keys to a file. Return the backup's revision, its key count and its byte count."""

    def disarm(self, timeout: float, /) -> object:
        """Clear the out-of-space alarm."""

    def members(self, timeout: float, /) -> MemberList:
        """Return all members."""

    def add(self, name: str, address: str, timeout: float, /) -> object:
        """Add a member as an observer."""

    def promote(self, id: int, timeout: float, /) -> object:
        """Turn an observer into a voter."""

    def demote(self, id: int, timeout: float, /) -> object:
        """Turn a voter into an observer."""

    def remove(self, id: int, timeout: float, /) -> object:
        """Remove a member."""

    def transfer(self, id: int, timeout: float, /) -> object:
        """Transfer the leadership to a voter."""


class StoppableCore(Core, Protocol):
    """A core that is written in Python. An event loop runs its calls in threads, and must be able to stop them."""

    def acquire(
        self,
        name: Key,
        value: Value,
        ttl: float,
        wait: float | None,
        timeout: float,
        /,
        *,
        lock_kind: str = "lock",
        stop: threading.Event | None = None,
    ) -> Hold | None:
        """Acquire a lock; return None if it was held elsewhere for `wait` seconds, or if `stop` was set."""
