# Generated from src/core/raft/messages.rs by tests/rust/declarations.rs. Do not edit.
"""A record in the write-ahead log of a Raft member.

Examples
--------
>>> from coterie.raft import records
>>> print(records.HardState(term=2, vote=1))
HardState term=2 vote=1
"""

from __future__ import annotations

from dataclasses import dataclass

from coterie import _coterie
from coterie.raft.log import Position, Run, Snapshot
from coterie.raft.membership import Membership

__all__ = [
    "Append",
    "Checkpoint",
    "HardState",
    "Identity",
    "Record",
]


class Record:
    """A record in the write-ahead log of a Raft member: the base of every record.

    Examples
    --------
    >>> from coterie.raft import records
    >>> print(records.HardState(term=2, vote=1))
    HardState term=2 vote=1
    """

    __slots__ = ()

    def __str__(self) -> str:
        return _coterie.raft_line("record", self)


@dataclass(frozen=True, slots=True)
class Identity(Record):
    """The first record of a write-ahead log, which identifies its cluster and its member.

    Attributes
    ----------
    cluster : int
        The cluster's id.
    id : int
        The member's id.
    """

    cluster: int
    id: int


@dataclass(frozen=True, slots=True)
class HardState(Record):
    """A member's term and vote, in one record so that both are persisted atomically.

    Attributes
    ----------
    term : int
        The latest term that the member has seen.
    vote : int or None
        The candidate that the member voted for in ``term``, if any.

    Examples
    --------
    >>> print(HardState(term=2))
    HardState term=2
    """

    term: int
    vote: int | None = None


@dataclass(frozen=True, slots=True)
class Append(Record):
    """Appends entries. Any existing entries at or after the first new index are replaced.

    Attributes
    ----------
    entries : tuple of Run
        The entries.
    """

    entries: tuple[Run, ...]


@dataclass(frozen=True, slots=True)
class Checkpoint(Record):
    """A record that replaces all earlier records of the write-ahead log.

    Attributes
    ----------
    cluster : int
        The cluster's id.
    id : int
        The member's id.
    hard : HardState
        The member's term and vote.
    snapshot : Snapshot or None
        The latest snapshot of the state; None while the log still holds everything.
    base : Position
        The entry that precedes the retained log.
    membership : tuple
        A pair: the index of the last membership entry up to ``base`` (0 if there is none), and that membership.
    entries : tuple of Run
        The retained entries of the log.

    Examples
    --------
    >>> print(Checkpoint(0, 1, HardState(2), None, Position(0, 0), (0, Membership.of([1, 2]))))
    Checkpoint cluster=0 id=1 term=2 base=0/0 membership=0:{1 2}
    """

    cluster: int
    id: int
    hard: HardState
    snapshot: Snapshot | None
    base: Position
    membership: tuple[int, Membership]
    entries: tuple[Run, ...] = ()


def __dir__() -> list[str]:
    return sorted(__all__)
