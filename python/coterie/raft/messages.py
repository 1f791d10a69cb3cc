# Generated from src/core/raft/messages.rs by tests/rust/declarations.rs. Do not edit.
"""A message from one member of a Raft group to another, or to itself.

Each message prints as one line. In Python, that line omits bookkeeping such as ``joined``.

Examples
--------
>>> from coterie.raft import Position, messages
>>> print(messages.RequestVote(term=2, last=Position(1, 3)))
RequestVote term=2 last=1/3
"""

from __future__ import annotations

from dataclasses import dataclass

from coterie import _coterie
from coterie.raft.log import Position, Run, Snapshot, SnapshotId

__all__ = [
    "Append",
    "Appended",
    "Heartbeat",
    "HeartbeatResponse",
    "Install",
    "Installed",
    "Message",
    "PreVote",
    "Read",
    "Rejected",
    "RequestPreVote",
    "RequestRead",
    "RequestVote",
    "Stored",
    "Superseded",
    "TimeoutNow",
    "Vote",
]


class Message:
    """A message from one member of a Raft group to another, or to itself: the base of every message.

    Examples
    --------
    >>> from coterie.raft import Position, messages
    >>> print(messages.RequestVote(term=2, last=Position(1, 3)))
    RequestVote term=2 last=1/3
    """

    __slots__ = ()

    def __str__(self) -> str:
        return _coterie.raft_line("message", self)


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A leader's heartbeat, carried by an append. It checks that the receiver still follows the leader (§6.4).

    Attributes
    ----------
    round : int
        The round that this heartbeat belongs to.
    sent : float
        The time on the leader's clock when the heartbeat was sent. The response echoes this time, and a lease is
        measured from it.

    Examples
    --------
    >>> print(Heartbeat(round=7, sent=0.05))
    7@50ms
    """

    round: int
    sent: float

    def __str__(self) -> str:
        return _coterie.raft_line("heartbeat", self)


@dataclass(frozen=True, slots=True)
class RequestPreVote(Message):
    """Asks whether the receiver would vote for the candidate in ``term`` (thesis §9.6).

    The receiver's term and vote stay unchanged.

    Attributes
    ----------
    term : int
        The term that the candidate would start.
    last : Position
        The last entry of the candidate's log.
    """

    term: int
    last: Position


@dataclass(frozen=True, slots=True)
class PreVote(Message):
    """The answer to :class:`RequestPreVote`.

    Attributes
    ----------
    term : int
        The requested term if the pre-vote is granted; otherwise the term of the answering member.
    granted : bool
        Whether the vote would be granted.
    """

    term: int
    granted: bool


@dataclass(frozen=True, slots=True)
class RequestVote(Message):
    """Asks for the receiver's vote in ``term`` (§3.4). Sent once the candidate's vote for itself is durable.

    Attributes
    ----------
    term : int
        The term that the candidate has started.
    last : Position
        The last entry of the candidate's log.
    transfer : tuple of int, or None
        Set only if the leader has told the candidate to take over (§3.10). Holds the ``term`` and ``round`` of the
        leader's :class:`TimeoutNow`. The receiver may then vote even if it still hears from the leader, and may ignore
        the leases that it granted up to that heartbeat round.
    """

    term: int
    last: Position
    transfer: tuple[int, int] | None = None


@dataclass(frozen=True, slots=True)
class Vote(Message):
    """The answer to :class:`RequestVote`. A granted vote is sent once its record is durable.

    Attributes
    ----------
    term : int
        The term of the answering member.
    granted : bool
        Whether the vote is granted.
    """

    term: int
    granted: bool


@dataclass(frozen=True, slots=True)
class Append(Message):
    """Replicates the entries that follow ``previous``. An append with no entries shows that the leader is alive (§3.5).

    Attributes
    ----------
    term : int
        The leader's term.
    previous : Position
        The entry that precedes ``entries`` in the log.
    commit : int
        The leader's commit index. It is 0 in a bare heartbeat: an empty append with ``previous`` at index 0. The leader
        sends a bare heartbeat if, for example, the follower needs a snapshot first.
    matched : int
        The highest index that the follower has stored, as far as the leader knows. In a bare heartbeat, this is instead
        the highest index that the follower has ever acknowledged to this leader. If the follower's log ends before
        ``matched``, the follower knows that its disk has lost entries.
    joined : int
        The index of the membership entry at which the leader began to track the follower. The follower echoes it. If
        the follower is removed and added again, the index changes, so the leader can ignore older answers.
    beat : Heartbeat or None
        A heartbeat, which the follower answers at once.
    entries : tuple of Run
        The entries.
    """

    term: int
    previous: Position
    commit: int
    matched: int = 0
    joined: int = 0
    beat: Heartbeat | None = None
    entries: tuple[Run, ...] = ()


@dataclass(frozen=True, slots=True)
class Appended(Message):
    """Acknowledges that the follower's disk holds the leader's log up to ``matched``.

    Attributes
    ----------
    term : int
        The leader's term.
    matched : int
        The last index up to which the follower's stored log equals the leader's.
    joined : int
        A copy of the ``joined`` field of the leader's message. See :class:`Append`.
    """

    term: int
    matched: int
    joined: int = 0


@dataclass(frozen=True, slots=True)
class Rejected(Message):
    """Rejects an append: the entry ``previous`` is missing or differs (§5.3 of the Raft paper).

    Attributes
    ----------
    term : int
        The leader's term.
    previous : int
        The index of the append's ``previous`` entry.
    hint : Position
        The last entry in the follower's log that may match the leader's log. The entries after it, up to ``previous``,
        cannot match, so the leader skips them when it retries.
    joined : int
        A copy of the ``joined`` field of the leader's message. See :class:`Append`.
    beat : Heartbeat or None
        The heartbeat that the rejected append carried, if any.
    """

    term: int
    previous: int
    hint: Position
    joined: int = 0
    beat: Heartbeat | None = None


@dataclass(frozen=True, slots=True)
class HeartbeatResponse(Message):
    """The answer to a heartbeat. Either the sender still follows the leader, or it has seen a later term.

    Attributes
    ----------
    term : int
        The leader's term, or a later term if the sender has seen one.
    beat : Heartbeat
        The heartbeat that this message answers.
    lease : bool
        Whether the sender grants the leader a lease, which is a promise not to vote until the lease expires.
    """

    term: int
    beat: Heartbeat
    lease: bool = False


@dataclass(frozen=True, slots=True)
class Install(Message):
    """Sends a snapshot chunk to a follower, because the leader has compacted entries that it needs (§5).

    Attributes
    ----------
    term : int
        The leader's term.
    snapshot : Snapshot
        The snapshot's id, size and membership.
    offset : int
        The position of ``data`` in the snapshot, in bytes.
    data : bytes
        The bytes of this chunk.
    joined : int
        The same as the ``joined`` field of :class:`Append`.
    """

    term: int
    snapshot: Snapshot
    offset: int
    data: bytes
    joined: int = 0


@dataclass(frozen=True, slots=True)
class Installed(Message):
    """Acknowledges that the follower has stored the snapshot up to ``offset``.

    Attributes
    ----------
    term : int
        The leader's term.
    snapshot : SnapshotId
        The snapshot's id.
    offset : int
        How many bytes of the snapshot the follower has stored, counted from the start.
    joined : int
        A copy of the ``joined`` field of the leader's message. See :class:`Append`.
    """

    term: int
    snapshot: SnapshotId
    offset: int
    joined: int = 0


@dataclass(frozen=True, slots=True)
class TimeoutNow(Message):
    """Tells the target of a leadership transfer to campaign at once (§3.10).

    Attributes
    ----------
    term : int
        The leader's term.
    round : int
        The leader's latest heartbeat round. The leader no longer relies on leases granted up to this round.
    """

    term: int
    round: int = 0


@dataclass(frozen=True, slots=True)
class RequestRead(Message):
    """Asks the leader for a read index (§6.4). The follower serves its reads once it has applied that index.

    Attributes
    ----------
    term : int
        The follower's current term.
    token : int
        The follower's token for these reads.
    """

    term: int
    token: int


@dataclass(frozen=True, slots=True)
class Read(Message):
    """The answer to :class:`RequestRead`.

    Before it answers, the leader confirms with a quorum that it was still leading when the request arrived.

    Attributes
    ----------
    term : int
        The leader's term.
    token : int
        The follower's token for these reads.
    index : int
        The index that the follower must have applied before it serves the reads.
    """

    term: int
    token: int
    index: int


@dataclass(frozen=True, slots=True)
class Stored(Message):
    """A member's message to itself: its own disk holds the log up to ``last``.

    Attributes
    ----------
    term : int
        The leader's term when the entries were appended.
    last : int
        The index of the last stored entry.
    """

    term: int
    last: int


@dataclass(frozen=True, slots=True)
class Superseded(Message):
    """A member's message to itself: a newer snapshot is durably recorded, so this snapshot can be deleted.

    Attributes
    ----------
    term : int
        The member's term when the snapshot was replaced.
    snapshot : SnapshotId
        The snapshot's id.
    """

    term: int
    snapshot: SnapshotId


# Stored pickles name these.
Heard = HeartbeatResponse
Beat = Heartbeat


def __dir__() -> list[str]:
    return sorted(__all__)
