"""Raft's state machines for nodes that keep their own state, outside any simulation."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from coterie import protocol
from coterie.raft import Membership, Node, Run, events, messages, requests
from coterie.textbook import _raft_disks
from coterie.textbook._group import is_stopped
from coterie.textbook._raft_disks import FIRST, entries_of
from coterie.textbook._raft_nodes import is_observer
from coterie.textbook._values import snapshot

#: (sender, receiver, message). The sender and the receiver are given as positions in the list of nodes.
Sent = tuple[int, int, messages.Message]


def encode(value: object) -> bytes:
    """Return a command that carries a value. A string stays readable in printed messages."""
    return value.encode() if isinstance(value, str) else pickle.dumps(value)


def _decode(command: bytes) -> object:
    # A pickle begins with the byte 0x80, which cannot begin a UTF-8 string.
    is_pickled = command.startswith(pickle.PROTO)
    return pickle.loads(command) if is_pickled else command.decode()  # noqa: S301 - RaftLeader has pickled it


class Machines:
    """The state machines of some of a group's nodes. Their records count as written to disk at once.

    A member's id is its node's position. Voters of earlier rounds that are left out have the ids after those.
    """

    def __init__(self, nodes: Sequence[Any], positions: Iterable[int]) -> None:
        self.nodes = nodes
        self.disks, left_out = _raft_disks.load(nodes)
        _raft_disks.store(nodes, self.disks)
        observers = [position for position, node in enumerate(nodes) if is_observer(node)]
        voters = [member for member in range(len(nodes) + left_out) if member not in observers]
        self.now = 0.0
        self.sent: list[Sent] = []
        #: The committed values of each member, as far as it has learned them in this round.
        self.logs: dict[int, list[object]] = {member: [] for member in positions}
        #: Called with a member whose log has grown beyond what its node has received.
        self.on_commit: Callable[[int], object] = lambda _: None
        self._delivered = [disk.delivered for disk in self.disks]
        self._alarms: dict[tuple[int, Any], float] = {}
        # Values of earlier rounds are found here, and keep their identity.
        self._values = _raft_disks.values_of(self.disks)
        # Without pre-votes, the first message is RequestVote, as in the Raft paper.
        self.machines = {member: Node(member, pre_vote=False) for member in self.logs}
        membership = Membership.of(voters, observers)
        for member, machine in self.machines.items():
            disk = self.disks[member]
            stored = disk.to_records(member, membership) if disk.term else ()
            self._act(machine, machine.start(self.now, member, stored))
            if disk.term == 0:
                self.request(member, requests.Bootstrap(membership))

    def request(self, member: int, request: requests.Request) -> None:
        """Give a request to a member."""
        machine = self.machines[member]
        self._act(machine, machine.request(self.now, 0, request))

    def receive(self, sent: Iterable[Sent]) -> None:
        """Deliver the messages that are for the running nodes among these members."""
        for sender, to, message in sent:
            if to in self.machines and not is_stopped(self.nodes[to]):
                machine = self.machines[to]
                self._act(machine, machine.receive(self.now, sender, message))

    def take_sent(self) -> list[Sent]:
        """Return the messages since the last call."""
        sent = self.sent
        self.sent = []
        return sent

    def expire_next(self) -> None:
        """Let the time pass until the next timer expires."""
        member, timer = min(self._alarms, key=self._alarms.__getitem__)
        self.now = self._alarms.pop((member, timer))
        machine = self.machines[member]
        self._act(machine, machine.expire(self.now, timer))

    def log_of(self, member: int) -> list[Any]:
        """Return a copy of a member's committed values."""
        return snapshot(self.logs[member])

    def save(self) -> None:
        """Leave the members' states with their nodes."""
        for member, machine in self.machines.items():
            status = machine.status
            _raft_disks.update(
                self.nodes[member],
                term=status.term,
                is_leader=status.role == "Leader",
                entries=entries_of(machine.log, self._value_of),
                commit=max(self.disks[member].commit, status.commit + 1 - FIRST),
                delivered=self._delivered[member],
            )

    def _value_of(self, term: int, index: int, command: bytes) -> object:
        if (term, index) not in self._values:
            self._values[term, index] = _decode(command)
        return self._values[term, index]

    def _act(self, machine: Node, effects: list[protocol.Effect]) -> None:
        """Carry out a machine's effects: keep its messages, its timers and the committed values."""
        for effect in [*effects, *machine.flush(self.now)]:
            match effect:
                # Deliver a self-addressed `Promise` at once. It tells the node that its records are durable.
                case protocol.Promise(to, message) if to == machine.id:
                    self._act(machine, machine.receive(self.now, to, message))
                case protocol.Send(to, message) | protocol.Promise(to, message):
                    self.sent.append((machine.id, to, message))
                case protocol.Set(timer, at):
                    self._alarms[machine.id, timer] = at
                case protocol.Cancel(timer):
                    self._alarms.pop((machine.id, timer), None)
                case protocol.Notify(events.Committed(runs)):
                    self._commit(machine.id, runs)
                case _:
                    pass

    def _commit(self, member: int, runs: Iterable[Run]) -> None:
        entries = entries_of(runs, self._value_of)
        self.logs[member] += [value for _, command, value in entries if command is not None]
        if len(self.logs[member]) > self._delivered[member]:
            self._delivered[member] = len(self.logs[member])
            self.on_commit(member)
