"""`Node` for small examples: gossip, elections, votes, requests and backups."""

from __future__ import annotations

import itertools
import secrets
import threading
from collections.abc import Iterable
from functools import cached_property
from typing import Any

from coterie._coterie import textbook_receive, textbook_write
from coterie.textbook._by_hand import Exchange, noted
from coterie.textbook._election import elect, is_settled
from coterie.textbook._group import Stoppable, is_running, require
from coterie.textbook._lists import RequestTally, Tally, is_among, without
from coterie.textbook._memory import Remembering
from coterie.textbook._values import same, snapshot

__all__ = ["Node"]

#: This lock is held while nodes exchange messages, because many threads may use the nodes. Take it after a node's own
#: lock, and never wait for another while you hold it.
exchange_lock = threading.RLock()
_numbers = itertools.count(1)


def _new_writer() -> int:
    """Return the number that breaks ties between concurrent writes: the node that was created later wins."""
    # Other processes count from 1, too, and their nodes may come here in a pickle.
    return next(_numbers) << 32 | secrets.randbits(32)


class Node(Stoppable, Remembering):
    """A node that exchanges values and weights with other nodes when its methods are called.

    Parameters
    ----------
    id : object
        The node's name.
    weight : float, default 0
        The node's weight in elections.

    Attributes
    ----------
    id : object
        The node's name.
    data : object
        The node's value; 0 at first.
    backup : object
        The backup copy of a primary's value; None at first.
    weight : float
        The node's weight in elections: the heaviest node becomes the leader.
    leader : Node or None
        The leader among the nodes with which this node has exchanged weights, or that of its :class:`Raft`.
    term : int
        The number of the election in which the leader was elected.
    votes : list
        The value for which the node has voted. After a decision, the list also contains the votes of all nodes.
    voted : bool
        Whether the node has voted.
    requests : list
        The requests that the node has processed.
    running : bool
        False between :meth:`stop` and :meth:`start`.

    Notes
    -----
    Values have versions, and only a newer value replaces an older one. So nodes that exchange their values
    have the same value in the end, even if several of them write at the same time.

    A stopped node keeps its state and does nothing: messages to and from it are lost, and it ignores writes, votes and
    requests.

    `votes` and `requests` also serve as counters: they compare and compute with numbers by their length, and take
    ``+= 1``. `requests` is its count also for NumPy, in f-strings, and when it is compared with another node's;
    ``list(node.requests)`` gives the requests. To keep a count for later, take ``int(node.requests)``.
    A subclass may override :meth:`process_request` without its argument.

    Examples
    --------
    >>> from coterie.textbook import Node
    >>> one, three = Node(1), Node(3)
    >>> three.receive_data(one, 10)
    Node 3 received new data from Node 1: 10
    >>> three.data, one.data
    (10, 10)
    """

    _exchanges: tuple[Exchange, ...] = ()
    # Whether the node was stopped or started since its last write. If so, a `data` of None was lost, not cleared.
    _has_restarted = False

    def __init__(self, id: Any, weight: float = 0) -> None:
        self.id = id
        self.weight = weight
        self.data: Any = 0
        self.backup: Any = None
        self.leader: Node | None = None
        self.term = 0
        self.votes: Any = Tally()
        self.voted = False
        self.requests: Any = RequestTally()
        self.running = True
        # The values that this node can pass on without a write, oldest first. The last one has the current version.
        self._held: list[object] = [self.data]
        self._held_versions = [(0, 0)]
        self._known: list[Any] = [self]
        self._gossip_writer = _new_writer()
        self._gossip_version = (0, 0)
        self._own_guard = threading.RLock()

    @cached_property
    def lock(self) -> threading.RLock:
        """The reentrant lock that the node's methods hold while they change it."""
        return self._guard

    @property
    def _guard(self) -> threading.RLock:
        # The methods never use `lock`, because a subclass may have its own, and hold it while it calls them.
        try:
            return self._own_guard
        except AttributeError:  # a copy, or a subclass that has not called `__init__`
            guard: threading.RLock = vars(self).setdefault("_own_guard", threading.RLock())
            return guard

    def start(self) -> None:
        """Start the node, or restart it with the state that it had."""
        self._has_restarted = True
        super().start()

    def stop(self) -> None:
        """Stop the node, as a crash would. It sends and receives nothing until :meth:`start`."""
        self._has_restarted = True
        super().stop()

    def update_data(self, new_data: Any) -> None:
        """Replace the node's value."""
        with self._guard, exchange_lock:
            if not self._ignores("the write"):
                self._write(new_data)

    def _write(self, value: object) -> None:
        # The Rust code compares only versions; the values stay in Python.
        self._gossip_version = textbook_write(self._gossip_writer, self._gossip_version)
        self._hold(value)
        self._exchanges = noted(self._exchanges, None, value, value)

    def _hold(self, value: object) -> None:
        self.data = value
        self._held.append(value)
        self._held_versions.append(self._gossip_version)
        self._has_restarted = False

    def _ignores(self, what: str) -> bool:
        """Return whether the node is stopped. If so, print that the call has no effect."""
        if not self.running:
            print(f"Node {self.id} is stopped and ignores {what}")
        return not self.running

    def receive_data(self, other_node: Any, new_data: Any) -> None:
        """Receive a value from another node. A node that has a newer value keeps it.

        Parameters
        ----------
        other_node : Node
            The sender of the message. An object of another class needs only an ``id``. It has no versions, so its value
            is always the newer one.
        new_data : object
            The value. If the sender has this value or had it before, it is passed on with the version of the
            original write. Any other value is a new write of the sender.

        Examples
        --------
        >>> from coterie.textbook import Node
        >>> informed, uninformed = Node("a"), Node("b")
        >>> informed.update_data("news")
        >>> informed.receive_data(uninformed, uninformed.data)
        >>> uninformed.receive_data(informed, informed.data)
        Node b received new data from Node a: news
        """
        sender = require(other_node, "id", "send data")
        with self._guard, exchange_lock:
            if not is_running(other_node):
                return
            version = None
            if isinstance(other_node, Node):
                new_data, version = other_node._prepare_to_send(new_data)  # noqa: SLF001 - another object of this class
            before = self.data
            if self.running:
                self._receive(other_node, new_data, version)
            if not same(before, self.data):
                print(f"Node {self.id} received new data from Node {sender}: {self.data}")

    def _receive(self, sender: object, value: object, version: tuple[int, int] | None) -> None:
        if version is not None:
            if textbook_receive(self._gossip_version, version) != self._gossip_version:
                self._gossip_version = version
                self._hold(value)
            self._exchanges = noted(self._exchanges, sender, value, self.data)
        elif not same(self.data, value):
            self._write(value)

    def _prepare_to_send(self, value: object) -> tuple[object, tuple[int, int]]:
        """Return a value as this node has held it, and its version. One that it has never held gets a new version."""
        if not same(self.data, self._held[-1]):  # `data` was assigned directly, or by `set_data`
            self._write(self.data)
        # Search the earlier values too, because a message may arrive after its sender has received a newer value.
        for held, version in zip(reversed(self._held), reversed(self._held_versions), strict=True):
            if same(value, held):
                # A change in place gets no new version, so an equal copy would never follow it.
                return held, version
        # A program that writes by sending may return to an earlier value, as in 1, 2, 1. So forget those values.
        self._held.clear()
        self._held_versions.clear()
        self._write(value)
        return value, self._gossip_version

    def update_weight(self, new_weight: float) -> None:
        """Change the node's weight. If it is running, the nodes that it knows elect a leader again."""
        with self._guard, exchange_lock:
            if self.weight != new_weight:
                self.weight = new_weight
                if self.running:
                    elect(self._known)

    def receive_weight(self, other_node: Any, new_weight: float) -> None:
        """Receive the weight of another node. All nodes that know each other then elect the heaviest of them.

        The nodes also elect again if their leader has stopped, or if a node has restarted and missed an election.

        Parameters
        ----------
        other_node : Node
            The sender of the message. An object of another class needs an ``id``, and gets the attributes ``weight``,
            ``leader`` and ``term``.
        new_weight : float
            The sender's weight.

        Examples
        --------
        >>> from coterie.textbook import Node
        >>> light, heavy = Node("light", weight=1), Node("heavy", weight=5)
        >>> light.receive_weight(heavy, 5)
        Node light received new weight from Node heavy: 5
        >>> light.leader is heavy.leader is heavy
        True
        """
        sender = require(other_node, "id", "send its weight")
        with self._guard, exchange_lock:
            if not (self.running and is_running(other_node)):
                return
            if not is_among(other_node, self._known) or other_node.weight != new_weight:
                other_node.weight = new_weight
                print(f"Node {self.id} received new weight from Node {sender}: {new_weight}")
                introduce([self, other_node])
                elect(self._known)
            elif not is_settled(self._known):
                elect(self._known)

    def vote(self, value: object) -> bool:
        """Vote for a value, and return whether the vote counts. Only a node's first vote counts."""
        with self._guard:
            if self._ignores("the vote") or self.voted:
                return False
            self.voted = True
            if isinstance(self.votes, int):  # the program has assigned a count, as in `votes = 0`
                self.votes = Tally().__iadd__(self.votes)
            # A node's own vote comes first, even if it has received the votes of others before.
            self.votes.insert(0, snapshot(value))
            print(f"Node {self.id} voted for value {value}")
            return True

    def process_request(self, request: Any = None) -> None:
        """Process a request, and print how many requests the node has processed.

        Parameters
        ----------
        request : object, optional
            The request, which is added to :attr:`requests`. By default, the request's sequence number is added.
        """
        with self._guard:
            if self._ignores("the request"):
                return
            if isinstance(self.requests, int):  # the program has assigned a count, as in `requests = 0`
                self.requests += 1
                number = self.requests
            else:
                number = len(self.requests) + 1
                self.requests.append(number if request is None else request)
            print(f"Node {self.id} processed request {number}")

    def set_data(self, data: Any) -> None:
        """Set the node's value, without sending it to other nodes."""
        with self._guard:
            if not self._ignores("the write"):
                self.data = data
                self._has_restarted = False
                print(f"Node {self.id} set data to {data}")

    def set_backup(self, backup: Any) -> None:
        """Store a backup copy of a primary's value."""
        with self._guard:
            if not self._ignores("the backup"):
                self.backup = backup
                self._has_restarted = False
                print(f"Node {self.id} set backup to {backup}")

    def join(self) -> None:
        """Return at once: a node's calls are finished when they return, so there is nothing to wait for."""

    def receive_proposal(self, value: Any, id: int) -> None:
        """Receive a proposal, as a node of :class:`Paxos`. Does nothing."""

    def receive_decision(self, value: Any) -> None:
        """Receive the chosen value, as a node of :class:`Paxos`."""
        self.data = value

    def receive_start(self) -> None:
        """Receive the start of an election, as a node of :class:`Raft`. Does nothing."""

    def receive_vote(self, candidate: Any) -> None:
        """Receive the elected leader, as a node of :class:`Raft`."""
        self.leader = candidate

    def __getstate__(self) -> Any:
        guard = self._guard
        state = super().__getstate__()
        attributes, *slots = state if isinstance(state, tuple) else (state,)
        attributes = {name: value for name, value in attributes.items() if value is not guard}
        return (attributes, *slots) if slots else attributes

    def __setstate__(self, state: Any) -> None:
        super().__setstate__(state)
        state = vars(self)
        # The copy and the original may both write, and no two writes may have the same version.
        self._gossip_writer = _new_writer()
        self._held = list(state.get("_held", ()))
        # Pickles of 0.10.0 have only the current version.
        versions = [(0, 0)] * (len(self._held) - 1) + [state.get("_gossip_version", (0, 0))]
        self._held_versions = list(state.get("_held_versions", versions))
        for name, kind in (("votes", Tally), ("requests", RequestTally)):
            if type(state.get(name)) in (list, kind):
                setattr(self, name, kind(state[name]))

    def __repr__(self) -> str:
        return f"Node({self.id!r})"


def introduce(nodes: list[Any]) -> None:
    """Join the groups of these nodes into one, so that each node takes part in the elections of all."""
    # A shallow copy of a node shares the group of the original, and is not in it.
    members = [other for node in nodes for other in _group_of(node)] + nodes
    group = list({id(member): member for member in members}.values())
    for node in group:
        if isinstance(node, Node):
            node._known = group  # noqa: SLF001 - this module's


def separate(node: object, others: Iterable[Any]) -> None:
    """Take a node out of the elections of other nodes."""
    for other in others:
        _group_of(other)[:] = without(_group_of(other), [node])
    if isinstance(node, Node):
        node._known = [node]  # noqa: SLF001 - this module's


def _group_of(node: object) -> list[Any]:
    return node._known if isinstance(node, Node) else [node]  # noqa: SLF001 - this module's
