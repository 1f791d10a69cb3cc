# Generated from src/core/raft/messages.rs by tests/rust/declarations.rs. Do not edit.
"""The answer of a Raft member to a request that succeeded. For failures, see :mod:`coterie.raft.errors`.

Examples
--------
>>> from coterie.raft import Position, answers
>>> print(answers.Committed(Position(2, 9)))
Committed 2/9
"""

from __future__ import annotations

from dataclasses import dataclass

from coterie import _coterie
from coterie.raft.log import Position

__all__ = [
    "Answer",
    "Changed",
    "Committed",
    "Done",
    "Read",
    "Transferred",
]


class Answer:
    """The answer of a Raft member to a request that succeeded: the base of every answer.

    Examples
    --------
    >>> from coterie.raft import Position, answers
    >>> print(answers.Committed(Position(2, 9)))
    Committed 2/9
    """

    __slots__ = ()

    def __str__(self) -> str:
        return _coterie.raft_line("answer", self)


@dataclass(frozen=True, slots=True)
class Done(Answer):
    """The request was carried out."""


@dataclass(frozen=True, slots=True)
class Committed(Answer):
    """The commands are committed, in consecutive entries that end at ``last``.

    Attributes
    ----------
    last : Position
        The position of the last command's entry.
    """

    last: Position


@dataclass(frozen=True, slots=True)
class Read(Answer):
    """The read may be served once the entry at this index is applied.

    Attributes
    ----------
    index : int
        The index of the entry.
    """

    index: int


@dataclass(frozen=True, slots=True)
class Changed(Answer):
    """The change is committed. The entry at this index holds the new membership.

    Attributes
    ----------
    index : int
        The index of the entry.
    """

    index: int


@dataclass(frozen=True, slots=True)
class Transferred(Answer):
    """Leadership has passed to another member.

    Attributes
    ----------
    leader : int
        The new leader.
    term : int
        The new leader's term.
    """

    leader: int
    term: int


def __dir__() -> list[str]:
    return sorted(__all__)
