"""Nodes for Raft, and their roles."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coterie.exceptions import ConfigError
from coterie.textbook._group import call_if_defined, is_stopped
from coterie.textbook._memory import Remembering, recall, remember
from coterie.textbook._nodes import Node
from coterie.textbook._values import is_alike

__all__ = ["Follower", "Leader", "Observer"]

# The initial roles "leader" and "follower" both just mean "voter", because an election decides the leader.
_VOTERS = frozenset({"leader", "follower", "voter"})
_OBSERVERS = frozenset({"observer", "learner"})


class Follower(Remembering):
    """A node that votes, for :class:`Raft` and :func:`raft`.

    Parameters
    ----------
    name : object, optional
        The node's name.

    Attributes
    ----------
    role : str
        "follower" or "leader": the result of the election.
    leader : object
        The elected leader; None before the election.
    log : list
        A copy of the values that were replicated to this node. Empty it to make the node forget them.

    Examples
    --------
    >>> from coterie import textbook
    >>> nodes = [textbook.Follower("a"), textbook.Follower("b"), textbook.Observer("c")]
    >>> textbook.raft(nodes, "x = 1").role
    'leader'
    >>> [node.log for node in nodes]
    [['x = 1'], ['x = 1'], ['x = 1']]
    """

    role = "follower"

    def __init__(self, name: Any = None) -> None:
        self.name = name
        self.leader: Any = None
        self.log: list[Any] = []

    def receive_vote(self, candidate: Any) -> None:
        """Receive the elected leader."""
        self.leader = candidate
        if self.role not in _OBSERVERS:
            self.role = "leader" if candidate is self else "follower"

    def receive_log(self, log: list[Any]) -> None:
        """Receive the replicated log."""
        self.log = log
        remember(self, "log", {"has_values": bool(log)})

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"


class Leader(Follower):
    """A node with the role "leader". It only votes, like a :class:`Follower`: the actual leader is elected.

    Examples
    --------
    >>> from coterie import textbook
    >>> nodes = [textbook.Leader(1), textbook.Follower(2), textbook.Follower(3)]
    >>> textbook.raft(nodes) in nodes
    True
    """

    role = "leader"


class Observer(Follower):
    """A node that receives the log but never votes.

    Examples
    --------
    >>> from coterie import textbook
    >>> nodes = [textbook.Follower(1), textbook.Observer(2)]
    >>> textbook.raft(nodes)
    Follower(1)
    """

    role = "observer"


def announce_leader(node: object, leader: object, term: int) -> None:
    """Tell a node who leads. A `Node` also gets the term, as in an election by weight."""
    if isinstance(node, Node) and not is_stopped(node):
        node.term = term
    call_if_defined(node, "receive_vote", leader)


def is_observer(node: object) -> bool:
    """Return whether a node receives the log without voting."""
    return _role(node) in _OBSERVERS


def voters_among(nodes: Sequence[object]) -> list[int]:
    """Return the positions of the nodes that vote. There must be one, and no role may be unknown."""
    for node in nodes:
        if _role(node) not in _VOTERS | _OBSERVERS:
            raise ConfigError(
                f'{node!r} has the role {_role(node)!r}; there are "leader", "follower" and "observer"'
            )
    voters = [position for position, node in enumerate(nodes) if not is_observer(node)]
    if not voters:
        raise ConfigError("all nodes are observers; at least one must be a voter")
    return voters


def check_logs(nodes: Sequence[object], committed: list[object]) -> None:
    """Refuse a `Follower` whose log has values that the group's log would overwrite."""
    for node in nodes:
        if not isinstance(node, Follower) or is_stopped(node):
            continue
        log = getattr(node, "log", None)
        is_replaced = type(node).receive_log is Follower.receive_log or recall(node, "log") is not None
        if is_replaced and isinstance(log, list) and not is_alike(log, committed[: len(log)]):
            raise ConfigError(
                f"the log of {node!r} has values that this group has not committed, and would lose them: "
                "use new nodes, or set its `log` to []"
            )


def has_lost_log(node: object) -> bool:
    """Return whether the program has emptied the log that a `Follower` had received."""
    received = recall(node, "log")
    return isinstance(node, Follower) and received is not None and received["has_values"] and not node.log


def _role(node: object) -> str:
    return str(getattr(node, "role", "follower"))
