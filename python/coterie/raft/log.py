"""Positions in a Raft log, its entries, and the snapshots that replace them.

Examples
--------
>>> from coterie.raft import Position
>>> max(Position(term=1, index=9), Position(term=2, index=3))  # more up-to-date: the later term first
Position(term=2, index=3)
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypeAlias

from coterie import _coterie
from coterie.raft.membership import Membership

__all__ = ["Position", "Run", "Snapshot", "SnapshotId"]

RoleName: TypeAlias = Literal["Follower", "PreCandidate", "Candidate", "Leader"]
TimerName: TypeAlias = Literal["Election", "Heartbeat", "Quorum", "Transfer", "Deadline"]


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """The index and the term of a log entry, ordered as "more up-to-date" (thesis §3.6.1).

    Attributes
    ----------
    term : int
        The term in which the entry was appended.
    index : int
        The entry's index, counted from 1. Index 0 comes before the first entry.

    Examples
    --------
    >>> print(Position(term=2, index=9))
    2/9
    """

    term: int
    index: int

    def __str__(self) -> str:
        return f"{self.term}/{self.index}"


@dataclass(frozen=True, slots=True)
class Run:
    """Consecutive log entries that one leader appended in one term.

    Attributes
    ----------
    term : int
        The term.
    first : int
        The index of its first entry.
    payload : tuple of bytes, Membership, or None
        Commands, with one entry each; a membership, in one entry; or None for the no-op of a new leader.

    Examples
    --------
    >>> print(Run(term=2, first=5, payload=(b"x", b"y")))
    2/5..6 "x" "y"
    >>> print(Run(3, 7, None))
    3/7 no-op
    >>> len(Run(2, 5, (b"x", b"y")))
    2
    """

    term: int
    first: int
    payload: tuple[bytes, ...] | Membership | None

    def __str__(self) -> str:
        return _coterie.raft_line("run", self)

    def __len__(self) -> int:
        return len(self.payload) if isinstance(self.payload, tuple) else 1

    @property
    def last(self) -> int:
        """The index of its last entry."""
        return self.first + len(self) - 1


@dataclass(frozen=True, slots=True, order=True)
class SnapshotId:
    """The id of a snapshot.

    Attributes
    ----------
    last : Position
        The last entry that it covers.
    by : int
        The member that took it. Two members' snapshots of the same entries may differ in their bytes.

    Examples
    --------
    >>> print(SnapshotId(Position(1, 9), by=2))
    1/9@2
    """

    last: Position
    by: int

    def __str__(self) -> str:
        return f"{self.last}@{self.by}"


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The metadata of a snapshot. The application keeps its bytes.

    Attributes
    ----------
    id : SnapshotId
        The snapshot's id.
    membership : tuple
        The index of the entry that set the membership, and the membership as of the snapshot's last entry.
    length : int
        The size in bytes.

    Examples
    --------
    >>> print(Snapshot(SnapshotId(Position(1, 9), by=2), (1, Membership.of([1, 2])), length=4))
    1/9@2(4)
    """

    id: SnapshotId
    membership: tuple[int, Membership]
    length: int

    def __str__(self) -> str:
        return _coterie.raft_line("snapshot", self)


def __dir__() -> list[str]:
    return sorted(__all__)
