# Generated from src/core/raft/messages.rs by tests/rust/declarations.rs. Do not edit.
"""An event that a Raft member reports to its application.

Examples
--------
>>> from coterie.raft import events
>>> print(events.Role("Leader", term=2, leader=1))
Role Leader term=2 leader=1
"""

from __future__ import annotations

from dataclasses import dataclass

from coterie import _coterie
from coterie.raft.log import RoleName, Run, Snapshot, SnapshotId
from coterie.raft.membership import Membership as _Membership

__all__ = [
    "Committed",
    "Discard",
    "Event",
    "Halted",
    "Install",
    "MakeSnapshot",
    "Membership",
    "Read",
    "Restore",
    "Role",
    "Write",
]


class Event:
    """An event that a Raft member reports to its application: the base of every event.

    Examples
    --------
    >>> from coterie.raft import events
    >>> print(events.Role("Leader", term=2, leader=1))
    Role Leader term=2 leader=1
    """

    __slots__ = ()

    def __str__(self) -> str:
        return _coterie.raft_line("event", self)


@dataclass(frozen=True, slots=True)
class Restore(Event):
    """The member has restarted: restore the state from this snapshot. Later events deliver the entries after it.

    Attributes
    ----------
    snapshot : Snapshot
        The snapshot.
    """

    snapshot: Snapshot


@dataclass(frozen=True, slots=True)
class Committed(Event):
    """These entries are committed: apply them in order. Each event continues where the previous one ended.

    Attributes
    ----------
    entries : tuple of Run
        The entries.
    """

    entries: tuple[Run, ...]


@dataclass(frozen=True, slots=True)
class Role(Event):
    """The role, the term or the known leader has changed.

    Attributes
    ----------
    role : {"Follower", "PreCandidate", "Candidate", "Leader"}
        The role.
    term : int
        The term.
    leader : int or None
        The leader of ``term``, if known.
    """

    role: RoleName
    term: int
    leader: int | None = None


@dataclass(frozen=True, slots=True)
class Membership(Event):
    """A new membership is in effect, although its entry may not be committed yet.

    Attributes
    ----------
    index : int
        The index of the entry that set the membership.
    membership : Membership
        The effective membership.
    """

    index: int
    membership: _Membership


@dataclass(frozen=True, slots=True)
class MakeSnapshot(Event):
    """The log has grown long: make a snapshot of the applied state, then send ``requests.Snapshotted``."""


@dataclass(frozen=True, slots=True)
class Read(Event):
    """A follower needs a chunk of a snapshot: read the bytes, then send ``requests.Chunk``.

    Attributes
    ----------
    snapshot : SnapshotId
        The snapshot's id.
    offset : int
        The offset of the first byte.
    length : int
        The number of bytes.
    to : int
        The follower that needs the bytes.
    """

    snapshot: SnapshotId
    offset: int
    length: int
    to: int


@dataclass(frozen=True, slots=True)
class Write(Event):
    """Store this chunk of an incoming snapshot. Once it is durable, send ``requests.Written``.

    Attributes
    ----------
    snapshot : Snapshot
        The snapshot's id, size and membership.
    offset : int
        The position of ``data`` in the snapshot, in bytes.
    data : bytes
        The bytes.
    """

    snapshot: Snapshot
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class Install(Event):
    """The incoming snapshot is complete: restore the state from it, replacing everything applied so far.

    Attributes
    ----------
    snapshot : Snapshot
        The snapshot.
    """

    snapshot: Snapshot


@dataclass(frozen=True, slots=True)
class Discard(Event):
    """The snapshot is no longer needed and can be deleted.

    Attributes
    ----------
    snapshot : SnapshotId
        The snapshot's id.
    """

    snapshot: SnapshotId


@dataclass(frozen=True, slots=True)
class Halted(Event):
    """The member has stopped permanently: its write-ahead log belongs to another member or is inconsistent.

    Attributes
    ----------
    reason : str
        The reason.
    """

    reason: str


def __dir__() -> list[str]:
    return sorted(__all__)
