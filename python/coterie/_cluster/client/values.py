"""The values that clients return: entries, events, members and others."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, NamedTuple, TypeAlias

from coterie._base.exports import public

#: A key, or the name of a lock or an election. Text is encoded as UTF-8.
Key: TypeAlias = str | bytes
#: A value. Text is encoded as UTF-8.
Value: TypeAlias = bytes | bytearray | memoryview | str
#: The kind of lock that a client has requested.
LockKind: TypeAlias = Literal["lock", "reader", "writer", "semaphore", "election"]

# A client's core returns plain tuples, which are faster to create than named ones.
#: The fields of an `Entry`.
RawEntry: TypeAlias = tuple[bytes, bytes, int, int, int, int]
#: (is_put, entry, previous entry). `is_put` is false if the key was deleted.
RawEvent: TypeAlias = tuple[bool, RawEntry, RawEntry | None]
#: (term, leader id, members). Each member is (id, name, address, vote), as in `MemberInfo`.
MemberList: TypeAlias = tuple[int, int | None, list[tuple[int, str, str, int | None]]]
#: The statuses of a member and of its store. `status_of` names their fields.
MemberStatus: TypeAlias = tuple[int, int, str, str, int, int | None, tuple[int, int, int, int]]
StoreStatus: TypeAlias = tuple[int, int, int, int, int, bool, int]


@public("coterie.client")
class Entry(NamedTuple):
    """A key with its value, its revisions and its lease.

    Attributes
    ----------
    key, value : bytes
        The key and its value: always bytes, even if they were set as text.
    create_revision : int
        The revision of the store in which the key was created.
    mod_revision : int
        The revision of the store in which the key was last set.
    version : int
        How many times the key was set since it was created, including the creation; 1 at first.
    lease : int
        The lease with which the key expires, or another positive number for a key with a `ttl`; 0: none.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     first = client.kv.put("color", "red")
    ...     second = client.kv.put("color", "blue")
    ...     entry = client.kv.entry("color")
    >>> entry.value, entry.version
    (b'blue', 2)
    >>> entry.create_revision == first, entry.mod_revision == second
    (True, True)
    """

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


@public("coterie.client")
class Entries(list[Entry]):
    """A list of entries, all as of one revision.

    Attributes
    ----------
    revision : int
        The revision of the store at which the entries were read. A watch from the next revision misses nothing.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     client.kv["config/color"] = "red"
    ...     entries = client.kv.range("config/")
    ...     with client.watch("config/", entries.revision + 1) as watch:
    ...         client.kv["config/color"] = "blue"
    ...         print(entries[0].value, next(watch).value)
    b'red' b'blue'
    """

    def __init__(self, entries: Iterable[Entry] = (), revision: int = 0) -> None:
        super().__init__(entries)
        self.revision = revision


@public("coterie.client")
class Event(NamedTuple):
    """A change of a key.

    Attributes
    ----------
    kind : {"put", "delete"}
        Whether the key was set or deleted.
    entry : Entry
        The key's entry after the change. After a deletion, the entry has only the key, and the revision of the deletion
        as `mod_revision`.
    previous : Entry or None
        The key's entry before the change, if the watch was created with `previous` and the history still has that
        entry.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     with client.watch("color", start_revision=1) as watch:
    ...         _ = client.kv.put("color", "red")
    ...         event = next(watch)
    >>> event.kind, event.key, event.value
    ('put', b'color', b'red')
    """

    kind: Literal["put", "delete"]
    entry: Entry
    previous: Entry | None

    @property
    def key(self) -> bytes:
        """The key that changed."""
        return self.entry.key

    @property
    def value(self) -> bytes | None:
        """The new value; None if the key was deleted."""
        return self.entry.value if self.kind == "put" else None

    @property
    def revision(self) -> int:
        """The revision of the store in which the key changed."""
        return self.entry.mod_revision


@public("coterie.client")
class LockInfo(NamedTuple):
    """A client that holds a lock or waits for it, as `Client.locks` lists it.

    Attributes
    ----------
    name : bytes
        The lock's name.
    kind : {"lock", "reader", "writer", "semaphore", "election"}
        The kind of lock that the client has requested.
    holds : bool
        Whether the client holds the lock. Otherwise it waits.
    token : int
        The fencing token that the client has, or will have.
    host, pid : str and int, or None
        The client's host name and process id, as it reports them. None for a client that does not report them. With
        roles, those of semaphores and elections need the permission to lock ``coterie/lease/``.
    since : float or None
        When the client asked for the lock, in seconds since 1970 by its own clock. None for semaphores and elections,
        and if `host` is None.
    key : bytes
        The same as the client's `Lock.key`. Deleting this key takes the lock from the client.

    Examples
    --------
    >>> import os
    >>> import coterie
    >>> with coterie.connect("memory:") as client, client.lock("printer"):
    ...     [holder] = client.locks()
    >>> holder.name, holder.holds, holder.pid == os.getpid()
    (b'printer', True, True)
    """

    name: bytes
    kind: LockKind
    holds: bool
    token: int
    host: str | None
    pid: int | None
    since: float | None
    key: bytes


@public("coterie.client")
class Leader(NamedTuple):
    """The leader of an election.

    Attributes
    ----------
    value : bytes
        The leader's description of itself: the `value` given to `Election.campaign`.
    term : int
        The leader's fencing token: greater than the term of any earlier leader.
    key : bytes
        The key in the store that represents the leadership. It exists exactly as long as the leader leads.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     election = client.election("primary")
    ...     term = election.campaign("host-1")
    ...     leader = election.leader()
    >>> leader.value, leader.term == term
    (b'host-1', True)
    """

    value: bytes
    term: int
    key: bytes


@public("coterie.client")
class MemberInfo(NamedTuple):
    """A member of the cluster.

    Attributes
    ----------
    id : int
        The member's id, drawn at random when it was created.
    name : str
        The member's name.
    address : str
        ``host:port`` where the member listens; empty if it serves only its own process.
    vote : int or None
        A voter's priority in elections. A voter with a higher priority waits less before it campaigns, and a voter with
        priority 0 never campaigns. None for an observer, which has no vote.
    leads : bool
        Whether the member is the leader, as known to the member to which the client is connected.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     [member] = client.members
    >>> member.name, member.leads
    ('memory', True)
    """

    id: int
    name: str
    address: str
    vote: int | None
    leads: bool


@public("coterie.client")
class Status(NamedTuple):
    """The status of the cluster, as seen from the member to which the client is connected.

    Attributes
    ----------
    cluster, member : int
        The ids of the cluster and of the member, drawn at random.
    name : str
        The member's name.
    role : {"leader", "follower", "candidate", "pre-candidate"}
        The member's role.
    term : int
        The member's present Raft term.
    leader : int or None
        The id of the leader; None if the member knows of none.
    applied, committed, last : int
        Indexes in the member's log: the last entry applied to its store, the last entry known to be committed, and the
        last entry in the log.
    pending : int
        The number of requests that wait at the member.
    revision : int
        The store's present revision.
    compacted : int
        The history before this revision was discarded.
    keys, leases, bytes : int
        The number of keys in the store (including the keys of locks and elections), the number of leases, and the
        store's size in bytes.
    alarm : bool
        Whether the store has reached its quota, so that it refuses new data until there is room again.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     _ = client.kv.put("color", "red")
    ...     status = client.status()
    >>> status.role, status.keys, status.revision
    ('leader', 1, 2)
    """

    cluster: int
    member: int
    name: str
    role: str
    term: int
    leader: int | None
    applied: int
    committed: int
    last: int
    pending: int
    revision: int
    compacted: int
    keys: int
    leases: int
    bytes: int
    alarm: bool


@public("coterie.client")
class TransactionResult(NamedTuple):
    """The result of a transaction. It is true if the conditions held.

    Attributes
    ----------
    succeeded : bool
        Whether the conditions held, so that the transaction's own steps were done, and not those of
        `otherwise`.
    results : list
        One result for each step that was done: None for a put, the number of deleted keys for a delete, an
        `Entry` or None for a get.
    revision : int
        The revision of the store after the transaction.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     result = client.kv.transaction().require("color", exists=True).put("color", "red").commit()
    >>> bool(result), result.results
    (False, [])
    """

    succeeded: bool
    results: list[Entry | int | None]
    revision: int

    def __bool__(self) -> bool:
        return self.succeeded


def events_of(batch: list[RawEvent]) -> list[Event]:
    """Return a batch of events from a core as `Event` objects."""
    return [
        Event("put" if put else "delete", Entry(*entry), None if previous is None else Entry(*previous))
        for put, entry, previous in batch
    ]


def leader_of(holder: RawEntry | None) -> Leader | None:
    """Return the holder of an election's oldest key as a `Leader`; None if there is none."""
    entry = holder and Entry(*holder)
    return entry and Leader(entry.value, entry.create_revision, entry.key)


def status_of(member: MemberStatus, store: StoreStatus) -> Status:
    """Return the `Status` for the reports of a member and of its store."""
    cluster, id, name, role, term, leader, (last, commit, applied, pending) = member
    revision, compacted, keys, leases, weight, alarm, _digest = store
    return Status(
        cluster, id, name, role, term, leader, applied, commit, last, pending,
        revision, compacted, keys, leases, weight, alarm,
    )  # fmt: skip


def members_of(reply: MemberList) -> list[MemberInfo]:
    """Return the members from one member's report as `MemberInfo` objects."""
    _term, leader, members = reply
    return [MemberInfo(id, name, address, vote, id == leader) for id, name, address, vote in members]
