"""Raft one message at a time: the leader's part and the followers' part, for teaching."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from typing import Any

from coterie._base.warning import warn_caller
from coterie.exceptions import ConfigError
from coterie.raft import requests
from coterie.textbook._group import FixedNodes, Uncopyable, call_if_defined, is_stopped
from coterie.textbook._lists import ReadOnlyList
from coterie.textbook._raft_machines import Machines, Sent, encode
from coterie.textbook._raft_nodes import announce_leader, voters_among
from coterie.textbook._values import keep_identity, snapshot

__all__ = ["RaftFollower", "RaftLeader"]


class _Role(FixedNodes, Uncopyable):
    """The part that some of the nodes have in a round. The first voter is the candidate."""

    def __init__(self, nodes: Iterable[object], is_selected: Callable[[int, int], bool]) -> None:
        super().__init__(nodes)
        if len(self._lineup) < 2:
            raise ConfigError("Raft by hand needs at least two nodes: a leader and a follower")
        keep_identity(self._lineup)
        self._candidate = voters_among(self._lineup)[0]
        positions = [each for each in range(len(self._lineup)) if is_selected(each, self._candidate)]
        self._group = Machines(self._lineup, positions)
        self._group.on_commit = self._deliver_log

    def _deliver_log(self, member: int) -> None:
        call_if_defined(self._lineup[member], "receive_log", self._group.log_of(member))

    def _receive(self, sent: Iterable[Sent]) -> None:
        self._group.nodes = self._lineup
        self._group.receive(sent)


class RaftLeader(_Role):
    """The first voter of a list of nodes, which asks the other nodes for their votes and then replicates a value.

    Each call of `request` returns the next messages of the protocol. Pass them to :class:`RaftFollower`, and the
    answers to `respond`. You may drop or duplicate messages, as a network does.

    Parameters
    ----------
    nodes : iterable
        All members: your own objects, or just names. The methods ``receive_vote(candidate)`` and
        ``receive_log(log)`` are called on nodes that have them. Roles and the logs of earlier rounds count as in
        :func:`raft`.
    value : object, optional
        The value to replicate after the election, which must be picklable. With None, no value is replicated.

    Notes
    -----
    The messages are those of Coterie's real Raft. They print in this notation:

    ``1/3``
        The log entry at index 3, written in term 1.
    ``previous=1/2``
        The entry before the new ones. A follower that lacks this entry rejects the new ones.
    ``commit=2``
        All entries up to index 2 are committed.
    ``[1/2 no-op, 1/3 "x = 1"]``
        The new entries. Each leader starts its term with a no-op.
    ``matched=3``
        The follower has stored the leader's log up to index 3.
    ``hint=1/2``
        The last entry of a rejecting follower that may match the leader's log.

    Examples
    --------
    >>> from coterie.textbook import RaftFollower, RaftLeader
    >>> leader, followers = RaftLeader(["a", "b", "c"], "x = 1"), RaftFollower(["a", "b", "c"])
    >>> while not leader.log:
    ...     request = leader.request()
    ...     print(*sorted({type(message).__name__ for _, _, message in request}))
    ...     followers.process(request)
    ...     leader.respond(followers.response())
    RequestVote
    Append
    Append
    >>> leader.is_elected, leader.log
    (True, ['x = 1'])
    """

    def __init__(self, nodes: Iterable[object], value: object = None) -> None:
        super().__init__(nodes, operator.eq)
        self._machine = self._group.machines[self._candidate]
        self._value = snapshot(value)
        # The nodes that have answered this node, and those that have been told that it leads, by position.
        self._reached = {self._candidate}
        self._informed: set[int] = set()
        disks = self._group.disks
        # How many committed values this round must have before `log` shows them.
        self._awaited = 0
        if len(disks[self._candidate].entries) < max(disk.commit for disk in disks):
            warn_caller(
                f"{self._lineup[self._candidate]!r} lacks committed entries, so it cannot be elected: "
                "put another node first, or let it catch up with raft(nodes)"
            )

    @property
    def is_elected(self) -> bool:
        """Whether a majority has elected this node, and it still leads."""
        return self._machine.status.role == "Leader"

    @property
    def log(self) -> list[Any]:
        """A snapshot of the committed values. Those of earlier rounds appear together with this round's value."""
        values = self._group.log_of(self._candidate)
        message = "the log is read-only: create another RaftLeader to replicate a value, or change a copy, list(log)"
        return ReadOnlyList(values if len(values) >= self._awaited else [], message)

    def request(self) -> list[Sent]:
        """Return the next messages to the followers, each with the positions of its sender and receiver."""
        if is_stopped(self._lineup[self._candidate]):
            return []
        # With no message to send, let the next timer expire. That starts an election or sends a heartbeat.
        while not self._group.sent:
            self._group.expire_next()
        self._group.save()
        # Nodes of an earlier round that are left out have no position.
        return [sent for sent in self._group.take_sent() if sent[1] < len(self._lineup)]

    def respond(self, response: Iterable[Sent]) -> None:
        """Receive the followers' answers."""
        response = list(response)
        self._receive(response)
        self._reached.update(sender for sender, _, _ in response)
        if self.is_elected:
            self._lead()
        else:
            self._informed.clear()
        self._group.save()

    def _lead(self) -> None:
        # A node whose messages are all lost cannot know of the election.
        for member in sorted(self._reached - self._informed):
            self._informed.add(member)
            announce_leader(self._lineup[member], self._lineup[self._candidate], self._machine.status.term)
        if self._value is not None:
            propose = requests.Propose((encode(self._value),))
            # Clear the value, so that it is proposed only once.
            self._value = None
            self._awaited = 1 + sum(
                command is not None for _, command, _ in self._group.disks[self._candidate].entries
            )
            self._group.request(self._candidate, propose)

    def __repr__(self) -> str:
        status = self._machine.status
        node = self._lineup[self._candidate]
        return f"RaftLeader({node!r}, role={status.role!r}, term={status.term}, log={self.log!r})"


class RaftFollower(_Role):
    """All nodes but the first voter, which vote for a :class:`RaftLeader` and write its log.

    Parameters
    ----------
    nodes : iterable
        All members, the same ones as for the leader.

    Examples
    --------
    >>> from coterie.textbook import RaftFollower, RaftLeader
    >>> leader, followers = RaftLeader(["a", "b", "c"]), RaftFollower(["a", "b", "c"])
    >>> followers.process(leader.request())
    >>> [message.granted for _, _, message in followers.response()]
    [True, True]
    """

    def __init__(self, nodes: Iterable[object]) -> None:
        super().__init__(nodes, operator.ne)

    def process(self, request: Iterable[Sent]) -> None:
        """Receive the leader's messages."""
        # A follower refuses to vote while it has a leader. So advance the clock by a second, which is long enough for
        # the followers to give up on a silent leader.
        self._group.now += 1.0
        self._receive(request)
        self._group.save()

    def response(self) -> list[Sent]:
        """Return the answers since the last call."""
        return self._group.take_sent()

    def __repr__(self) -> str:
        logs = self._group.logs
        return f"RaftFollower({[self._lineup[member] for member in logs]!r}, logs={list(logs.values())!r})"
