"""The members of a Raft cluster, and changes of the membership (thesis chapter 4).

Every change goes through joint consensus (§4.3): the old and the new voters must both agree until the change is
committed.

Examples
--------
>>> from coterie import raft
>>> before = raft.Membership.of([1, 2, 3])
>>> joint = before.begin(raft.AddVoter(4), raft.Remove(1))
>>> print(joint, "->", joint.leave())
{2 3 4}-{1 2 3} -> {2 3 4}
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TypeAlias

from coterie import _coterie

__all__ = ["AddLearner", "AddVoter", "Change", "Demote", "Membership", "Remove"]


@dataclass(frozen=True, slots=True)
class Membership:
    """The voters and learners of a cluster, and the outgoing voters during a change.

    Attributes
    ----------
    voters : tuple of (int, int)
        The id and the weight of each voter. A voter with a greater weight starts an election sooner, and a voter of
        weight 0 never starts one.
    learners : tuple of int
        The members that receive the log but never vote: the observers.
    outgoing : tuple of int
        The previous voters, which still vote until a change is committed.

    Examples
    --------
    >>> print(Membership(((1, 1), (2, 5)), learners=(3,)))
    {1 2:5}+{3}
    """

    voters: tuple[tuple[int, int], ...]
    learners: tuple[int, ...] = ()
    outgoing: tuple[int, ...] = ()

    @classmethod
    def of(cls, voters: Iterable[int], learners: Iterable[int] = ()) -> Membership:
        """Return a membership with these voters, all of weight 1, and these learners.

        Parameters
        ----------
        voters, learners : iterable of int
            Ids of members.

        Returns
        -------
        Membership
            The membership with sorted ids, so that equal memberships compare equal.

        Examples
        --------
        >>> print(Membership.of([3, 1, 2]))
        {1 2 3}
        """
        return cls(tuple((voter, 1) for voter in sorted(set(voters))), tuple(sorted(set(learners))))

    def is_voter(self, member: int) -> bool:
        """Return whether a member votes, in the new set or in the outgoing one."""
        return any(member == voter for voter, _ in self.voters) or member in self.outgoing

    @property
    def is_joint(self) -> bool:
        """Whether a membership change is in progress."""
        return bool(self.outgoing)

    def begin(self, *changes: Change) -> Membership:
        """Return the joint membership that begins these changes.

        Parameters
        ----------
        *changes : AddLearner, AddVoter, Demote or Remove
            The changes, which take effect together.

        Returns
        -------
        Membership
            The membership with both sets of voters.

        Raises
        ------
        ConfigError
            The changes would have no effect, leave no voter, name a member twice, or name an unknown member.

        Examples
        --------
        >>> print(Membership.of([1, 2]).begin(Demote(2)))
        {1}-{1 2}+{2}
        """
        joint: Membership = _coterie.raft_begin(self, changes)
        return joint

    def leave(self) -> Membership:
        """Return the membership that ends the change in progress."""
        return Membership(self.voters, self.learners)

    def __str__(self) -> str:
        return _coterie.raft_line("membership", self)


@dataclass(frozen=True, slots=True)
class AddLearner:
    """A new member that gets the log and does not vote.

    Attributes
    ----------
    id : int
        The member's id.

    Examples
    --------
    >>> print(Membership.of([1, 2, 3]).begin(AddLearner(4)).leave())
    {1 2 3}+{4}
    """

    id: int


@dataclass(frozen=True, slots=True)
class AddVoter:
    """A new voter, or a learner that becomes one, or a voter that gets another weight.

    Attributes
    ----------
    id : int
        The member's id.
    weight : int, default 1
        The voter's priority in elections, from 0 to 255.

    Examples
    --------
    >>> print(Membership.of([1, 2]).begin(AddVoter(2, weight=5)).leave())
    {1 2:5}
    """

    id: int
    weight: int = 1


@dataclass(frozen=True, slots=True)
class Demote:
    """A voter that becomes a learner.

    Attributes
    ----------
    id : int
        The member's id.

    Examples
    --------
    >>> print(Membership.of([1, 2, 3]).begin(Demote(3)).leave())
    {1 2}+{3}
    """

    id: int


@dataclass(frozen=True, slots=True)
class Remove:
    """A member that leaves.

    Attributes
    ----------
    id : int
        The member's id.

    Examples
    --------
    >>> print(Membership.of([1, 2, 3]).begin(Remove(3)).leave())
    {1 2}
    """

    id: int


Change: TypeAlias = AddLearner | AddVoter | Demote | Remove


def __dir__() -> list[str]:
    return sorted(__all__)
