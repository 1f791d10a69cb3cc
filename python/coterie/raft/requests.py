# Generated from src/core/raft/messages.rs by tests/rust/declarations.rs. Do not edit.
"""A request to a Raft member.

A deadline is a time on the member's own clock. By default, a request has no deadline.

Examples
--------
>>> from coterie.raft import requests
>>> requests.Propose((b"x", b"y"), deadline=2.5).commands
(b'x', b'y')
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

from coterie.raft.log import SnapshotId
from coterie.raft.membership import Change as _Change, Membership

__all__ = [
    "Bootstrap",
    "Campaign",
    "Change",
    "Chunk",
    "Propose",
    "Read",
    "Request",
    "Snapshotted",
    "Transfer",
    "Written",
]


class Request:
    """A request to a Raft member: the base of every request.

    Examples
    --------
    >>> from coterie.raft import requests
    >>> requests.Propose((b"x", b"y"), deadline=2.5).commands
    (b'x', b'y')
    """

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Bootstrap(Request):
    """Start a new cluster with these members. The member's write-ahead log must be empty.

    Every member that gets this request must get the same membership.

    Attributes
    ----------
    membership : Membership
        The initial membership.
    """

    membership: Membership


@dataclass(frozen=True, slots=True)
class Propose(Request):
    """Replicate these commands. Only the leader accepts this request. It answers once all of them are committed.

    Attributes
    ----------
    commands : tuple of bytes
        The commands. Each one becomes a log entry.
    deadline : float
        The time at which the caller gives up. The answer is then ``errors.Unknown``, or ``errors.TimedOut`` if the
        commands are not in the log yet.
    """

    commands: tuple[bytes, ...]
    deadline: float = inf


@dataclass(frozen=True, slots=True)
class Read(Request):
    """Ask for the read index. Once the entry at that index is applied, a read sees every acknowledged write.

    Attributes
    ----------
    lease : bool
        If true, a leader with a valid lease may answer at once. This requires leases to be enabled on every member. In
        all other cases, the leader first sends a round of heartbeats to confirm that it is still the leader.
    deadline : float
        The time at which the caller gives up.
    """

    lease: bool = False
    deadline: float = inf


@dataclass(frozen=True, slots=True)
class Change(Request):
    """Change the membership. Only the leader accepts this request, and only one change at a time.

    The answer comes once the new membership is committed.

    Attributes
    ----------
    changes : tuple of Change
        The changes, which are applied atomically.
    deadline : float
        The time at which the caller gives up. The answer is then ``errors.Unknown``, or ``errors.Behind`` if a new
        voter still lacks entries.
    """

    changes: tuple[_Change, ...]
    deadline: float = inf


@dataclass(frozen=True, slots=True)
class Transfer(Request):
    """Transfer leadership to a voter. Only the leader accepts this.

    Attributes
    ----------
    to : int
        The voter that should become the leader.
    """

    to: int


@dataclass(frozen=True, slots=True)
class Campaign(Request):
    """Campaign now, as if the election timeout had expired.

    The usual rules apply. The member asks for pre-votes first, and a voter refuses if it still hears from a leader.
    """


@dataclass(frozen=True, slots=True)
class Snapshotted(Request):
    """Report that the application has a durable snapshot of all entries through ``last``.

    Attributes
    ----------
    last : int
        The index of the last entry that the snapshot covers.
    length : int
        The snapshot's size, in bytes.
    """

    last: int
    length: int


@dataclass(frozen=True, slots=True)
class Chunk(Request):
    """Provide the chunk of a snapshot that ``events.Read`` asked for.

    Attributes
    ----------
    snapshot : SnapshotId
        The snapshot's id.
    offset : int
        The offset of the first byte.
    to : int
        The follower that needs the bytes.
    data : bytes or None
        The bytes; None if the snapshot cannot be read.
    """

    snapshot: SnapshotId
    offset: int
    to: int
    data: bytes | None = None


@dataclass(frozen=True, slots=True)
class Written(Request):
    """Report that the application has durably stored an incoming snapshot up to ``offset``.

    Attributes
    ----------
    snapshot : SnapshotId
        The snapshot's id.
    offset : int
        How many bytes are stored, counted from the start.
    """

    snapshot: SnapshotId
    offset: int


def __dir__() -> list[str]:
    return sorted(__all__)
