# Generated from src/core/raft/messages.rs by tests/rust/declarations.rs. Do not edit.
"""The reason why a request to a Raft member failed.

Every error except :class:`Unknown` means that the request had no effect and never will.

A member never raises an exception for a failed request. It returns the error as the answer.

Examples
--------
>>> from coterie.raft import errors
>>> print(errors.NotLeader(term=2, leader=3))
this member does not lead term 2
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

__all__ = [
    "Behind",
    "Bootstrapped",
    "ChangeInProgress",
    "Error",
    "Halted",
    "InvalidChange",
    "NoTarget",
    "NotLeader",
    "Overloaded",
    "Overwritten",
    "Stale",
    "TimedOut",
    "TooLarge",
    "Transferring",
    "Unknown",
]


class Error:
    """The reason why a request to a Raft member failed: the base of every error.

    Examples
    --------
    >>> from coterie.raft import errors
    >>> print(errors.NotLeader(term=2, leader=3))
    this member does not lead term 2
    """

    __slots__ = ()
    _words: ClassVar[str] = ""

    def __str__(self) -> str:
        return self._words.format(self)


@dataclass(frozen=True, slots=True)
class NotLeader(Error):
    """Only the leader accepts this request. Ask ``leader``, if known.

    Attributes
    ----------
    term : int
        The term of the member that refused.
    leader : int or None
        The leader of ``term``, if known.
    """

    _words = "this member does not lead term {0.term}"

    term: int
    leader: int | None = None


@dataclass(frozen=True, slots=True)
class Overloaded(Error):
    """A limit has been reached. Try again later.

    Attributes
    ----------
    limit : str
        The setting whose limit was reached.
    """

    _words = "overloaded: {0.limit}"

    limit: str


@dataclass(frozen=True, slots=True)
class TooLarge(Error):
    """A command exceeds the maximum size of an entry, or the batch is empty.

    Attributes
    ----------
    bytes : int
        The command's size, in bytes.
    limit : int
        The limit, in bytes.
    """

    _words = "a command of {0.bytes} bytes; an entry may have {0.limit}"

    bytes: int
    limit: int


@dataclass(frozen=True, slots=True)
class Transferring(Error):
    """The leader is transferring its leadership. Try again soon.

    Attributes
    ----------
    to : int
        The target of the transfer.
    """

    _words = "the leadership is being transferred to {0.to}"

    to: int


@dataclass(frozen=True, slots=True)
class NoTarget(Error):
    """The member cannot become the leader: it leads already, is not a voter, or has weight 0.

    Attributes
    ----------
    to : int
        The member that cannot become the leader.
    """

    _words = "the leadership cannot be transferred to {0.to}"

    to: int


@dataclass(frozen=True, slots=True)
class ChangeInProgress(Error):
    """Another membership change is still uncommitted, or the leader has not yet committed an entry of its own term."""

    _words = "another change of the membership is under way"


@dataclass(frozen=True, slots=True)
class InvalidChange(Error):
    """The change is not valid for the current membership.

    Attributes
    ----------
    reason : str
        The reason.
    """

    _words = "{0.reason}"

    reason: str


@dataclass(frozen=True, slots=True)
class Behind(Error):
    """The learner is too far behind to become a voter.

    Attributes
    ----------
    id : int
        The learner.
    entries : int
        How many entries the learner lacks.
    """

    _words = "{0.id} lacks {0.entries} entries; wait until it has caught up"

    id: int
    entries: int


@dataclass(frozen=True, slots=True)
class Bootstrapped(Error):
    """The bootstrap request was refused: the write-ahead log is not empty, or the initial membership is invalid."""

    _words = "this member has a cluster already"


@dataclass(frozen=True, slots=True)
class Overwritten(Error):
    """A later leader's entry has replaced the proposed entry."""

    _words = "overwritten by a later leader"


@dataclass(frozen=True, slots=True)
class TimedOut(Error):
    """The deadline has passed; nothing was done."""

    _words = "the request timed out"


@dataclass(frozen=True, slots=True)
class Stale(Error):
    """The request refers to a snapshot or an entry that is unknown or out of date."""

    _words = "the request is outdated"


@dataclass(frozen=True, slots=True)
class Halted(Error):
    """The member has stopped permanently.

    Attributes
    ----------
    reason : str
        The reason.
    """

    _words = "halted: {0.reason}"

    reason: str


@dataclass(frozen=True, slots=True)
class Unknown(Error):
    """The request may have taken effect, or may still do so."""

    _words = "the outcome is unknown"


def __dir__() -> list[str]:
    return sorted(__all__)
