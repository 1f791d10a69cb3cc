"""`Node` and `DistributedSystem` for small examples: gossip, elections, votes, requests and backups."""

from __future__ import annotations

import functools
import itertools
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from coterie import balance
from coterie._coterie import TextbookElection, TextbookGossip, TextbookReplication
from coterie.exceptions import UnavailableError
from coterie.textbook._group import listed
from coterie.textbook._paxos import Paxos

__all__ = ["DistributedSystem", "Node"]

# This lock is held while nodes exchange messages, because many threads may use the nodes. A single lock for all nodes
# is fast enough, and cannot deadlock.
_lock = threading.RLock()
_numbers = itertools.count(1)


class Node:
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
        The leader among the nodes with which this node has exchanged weights.
    term : int
        The number of the election in which the leader was elected.
    votes : list
        The value for which the node has voted. After a decision, the list also contains the votes of all nodes.
    voted : bool
        Whether the node has voted.
    requests : list
        The requests that the node has processed.

    Notes
    -----
    Values have versions, and only a newer value replaces an older one. So nodes that exchange their values
    have the same value in the end, even if several of them write at the same time.

    Examples
    --------
    >>> from coterie.textbook import Node
    >>> one, three = Node(1), Node(3)
    >>> three.receive_data(one, 10)
    Node 3 received new data from Node 1: 10
    >>> three.data, one.data
    (10, 10)
    """

    def __init__(self, id: Any, weight: float = 0) -> None:
        self.id, self.weight = id, weight
        self.data: Any = 0
        self.backup: Any = None
        self.leader: Node | None = None
        self.term = 0
        self.votes: list[Any] = []
        self.voted = False
        self.requests: list[Any] = []
        self.running = True
        # The value that this node last wrote. Pickles of earlier releases use the name `_told`.
        self._told: object = _NOTHING
        self._known: list[Node] = [self]
        self._core = TextbookGossip(next(_numbers))

    def update_data(self, new_data: Any) -> None:
        """Replace the node's value."""
        with _lock:
            self._core.write(0)
            self.data = self._told = new_data

    def receive_data(self, other_node: Node, new_data: Any) -> None:
        """Receive a value from another node. A node that has a newer value keeps it.

        Parameters
        ----------
        other_node : Node
            The sender of the message.
        new_data : object
            The value. If it differs from the last value that the sender has written, it counts as a new write
            of the sender.
        """
        with _lock:
            if other_node._told is _NOTHING or other_node._told != new_data:
                other_node.update_data(new_data)
            before = self.data
            # The Rust code compares only versions; the values stay in Python.
            if other_node._core.tell(self._core) is not None:
                self.data = other_node.data
                if self.data != before:
                    print(f"Node {self.id} received new data from Node {other_node.id}: {self.data}")

    def update_weight(self, new_weight: float) -> None:
        """Change the node's weight. The nodes with which it has exchanged weights elect a leader again."""
        with _lock:
            if self.weight != new_weight:
                self.weight = new_weight
                _elect(self._known)

    def receive_weight(self, other_node: Node, new_weight: float) -> None:
        """Receive the weight of another node. All nodes that know each other then elect the heaviest of them.

        Parameters
        ----------
        other_node : Node
            The sender of the message.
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
        with _lock:
            is_new = other_node not in self._known
            if is_new:
                known = [*self._known, *other_node._known]
                # All these nodes share one list, so that each node takes part in the elections of the whole group.
                for node in known:
                    node._known = known  # noqa: SLF001 - another object of this class
            if is_new or other_node.weight != new_weight:
                other_node.weight = new_weight
                print(f"Node {self.id} received new weight from Node {other_node.id}: {new_weight}")
                _elect(self._known)

    def vote(self, value: object) -> bool:
        """Vote for a value, and return whether the vote counts. Only a node's first vote counts."""
        if self.voted:
            return False
        self.voted = True
        self.votes.append(value)
        print(f"Node {self.id} voted for value {value}")
        return True

    def process_request(self, request: Any = None) -> None:
        """Process a request, and print how many requests the node has processed.

        Parameters
        ----------
        request : object, optional
            The request, which is added to :attr:`requests`. By default, the request's sequence number is added.
        """
        number = len(self.requests) + 1
        self.requests.append(number if request is None else request)
        print(f"Node {self.id} processed request {number}")

    def set_data(self, data: Any) -> None:
        """Set the node's value, without sending it to other nodes."""
        self.data = data
        print(f"Node {self.id} set data to {data}")

    def set_backup(self, backup: Any) -> None:
        """Store a backup copy of a primary's value."""
        self.backup = backup
        print(f"Node {self.id} set backup to {backup}")

    def start(self) -> None:
        """Start the node, or restart it."""
        self.running = True

    def stop(self) -> None:
        """Stop the node, as a crash would."""
        self.running = False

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

    def __repr__(self) -> str:
        return f"Node({self.id!r})"


_NOTHING = object()


def _elect(nodes: Sequence[Node]) -> Node | None:
    """Let the running nodes elect the heaviest of them; return None if fewer than a majority are running."""
    # Pass ranks instead of weights to the Rust code, so that weights may be of any comparable type.
    order = sorted({node.weight for node in nodes})
    core = TextbookElection([order.index(node.weight) for node in nodes], 0)
    for member, node in enumerate(nodes, 1):
        if not node.running:
            core.crash(member)
    elected = core.elect()
    # Each election creates a new `TextbookElection`, which restarts the term count. So add the highest term so far.
    before = max(node.term for node in nodes)
    leader = None if elected is None else nodes[elected[0] - 1]
    for node in nodes:
        if node.running:
            node.leader, node.term = leader, before + (0 if elected is None else elected[1])
    return leader


class DistributedSystem:
    """A group of nodes that decide by majority, share requests, and replicate data.

    Parameters
    ----------
    nodes : iterable of Node, or Node
        The members; with `backups`, the primary. Names become new nodes.
    backups : iterable of Node, optional
        The nodes that keep backup copies of the primary's data.
    policy : callable, default :class:`coterie.balance.RoundRobin`
        Returns the balancer that distributes the requests, given the list of nodes.

    Attributes
    ----------
    nodes : list of Node
        All members, including backups.
    primary : Node
        The first node, or the backup that has replaced it.

    Examples
    --------
    Nodes vote, and a majority decides:

    >>> from coterie.textbook import DistributedSystem, Node
    >>> nodes = [Node(id) for id in range(5)]
    >>> for node, value in zip(nodes, ["blue", "green", "blue", "blue", "green"]):
    ...     _ = node.vote(value)
    Node 0 voted for value blue
    Node 1 voted for value green
    Node 2 voted for value blue
    Node 3 voted for value blue
    Node 4 voted for value green
    >>> DistributedSystem(nodes).run()
    'blue'

    Requests are shared:

    >>> system = DistributedSystem(nodes)
    >>> for _ in range(6):
    ...     system.process_request("request")
    Node 0 processed request 1
    Node 1 processed request 1
    Node 2 processed request 1
    Node 3 processed request 1
    Node 4 processed request 1
    Node 0 processed request 2

    Backups have the primary's data, and one of them replaces a stopped primary:

    >>> system = DistributedSystem(Node("a"), [Node("b"), Node("c")])
    >>> system.set_data("x = 1")
    Node a set data to x = 1
    Node b set backup to x = 1
    Node c set backup to x = 1
    >>> system.primary.stop()
    >>> system.data, system.primary
    ('x = 1', Node('b'))
    """

    def __init__(
        self,
        nodes: Iterable[Node] | Node,
        backups: Iterable[Node] | None = None,
        *,
        policy: Callable[[list[Node]], balance.Balancer[Node]] = balance.RoundRobin,
    ) -> None:
        given = [nodes] if isinstance(nodes, Node) else listed(nodes)
        # Create a node for each name, as the other textbook classes do.
        self.nodes: list[Node] = [
            Node(node) if isinstance(node, str | int) else node for node in [*given, *(backups or ())]
        ]
        self.primary = self.nodes[0]
        self._balancer = policy(self.nodes)

    @property
    def backups(self) -> list[Node]:
        """The nodes that keep backup copies of the primary's data."""
        return [node for node in self.nodes if node is not self.primary]

    def start(self) -> None:
        """Start all nodes."""
        for node in self.nodes:
            node.start()

    def stop(self) -> None:
        """Stop all nodes."""
        for node in self.nodes:
            node.stop()

    def join(self) -> None:
        """Wait until all nodes have finished their calls."""
        for node in self.nodes:
            node.join()

    def run(self) -> Any:
        """Decide on the value with the most votes, and send the votes to all nodes.

        If no running node has voted yet, all of them vote for 1.

        Returns
        -------
        object
            The value with the most votes. In a tie, the value that the earliest node voted for wins.

        Raises
        ------
        UnavailableError
            Fewer than a majority of the nodes are running.
        """
        running = [node for node in self.nodes if node.running]
        if 2 * len(running) <= len(self.nodes):
            raise UnavailableError(
                f"nothing was decided: {len(running)} of {len(self.nodes)} nodes are running, and a majority is needed"
            )
        if not any(node.voted for node in running):
            for node in running:
                node.vote(1)
        votes = [node.votes[0] for node in running if node.voted]
        # Votes are counted by their `repr`, because they need not be hashable.
        most = Counter(map(repr, votes)).most_common(1)[0][0]
        winner = next(vote for vote in votes if repr(vote) == most)
        group = Paxos(range(len(self.nodes)))
        for index, node in enumerate(self.nodes):
            if not node.running:
                group.crash(index)
        # The vote count has already decided the winner. Run Paxos to get a majority of the nodes to accept it.
        decided = group.propose(winner)
        for node in running:
            node.votes = [node.votes[0], *votes] if node.voted else votes
        return decided

    def elect(self) -> Node:
        """Let the running nodes elect the heaviest of them.

        Returns
        -------
        Node
            The leader, which is also the ``leader`` attribute of each running node.

        Raises
        ------
        UnavailableError
            Fewer than a majority of the nodes are running.

        Examples
        --------
        >>> from coterie.textbook import DistributedSystem, Node
        >>> system = DistributedSystem([Node("a", 1), Node("b", 7), Node("c", 5)])
        >>> system.elect()
        Node('b')
        >>> system.nodes[1].stop()
        >>> system.elect(), system.nodes[0].term > 1
        (Node('c'), True)
        """
        with _lock:
            leader = _elect(self.nodes)
        if leader is None:
            raise UnavailableError("no leader was elected: fewer than a majority of the nodes are running")
        return leader

    def select_node(self) -> Node:
        """Return the node that the balancer picks for the next request."""
        return self._balancer.pick()

    def process_request(self, request: object) -> None:
        """Let the node that the balancer picks process a request."""
        with self._balancer.lease() as node:
            node.process_request(request)

    @property
    def data(self) -> Any:
        """The value that was written last, even if another node is the primary now.

        Raises
        ------
        UnavailableError
            No running node has the value.
        """
        return self._copies.read()

    def set_data(self, data: object) -> None:
        """Write a value, and wait until the primary and all running backups have it.

        Parameters
        ----------
        data : object
            Any object.

        Raises
        ------
        UnavailableError
            No running node has the value that was written before.
        """
        self._copies.write(data)

    def set_backup(self, backup: object) -> None:
        """Write a value to the backups and to the primary, because backups never differ from the primary."""
        if self._copies.read() != backup:
            self._copies.write(backup)

    @functools.cached_property
    def _copies(self) -> _Copies:
        return _Copies(self)


class _Copies:
    """The replicated data of a primary and its backups.

    A view lists the running members, with the primary first. A new view starts whenever nodes stop or restart.
    The Rust core replicates only each value's sequence number. The values themselves stay in Python.
    """

    def __init__(self, system: DistributedSystem) -> None:
        self._system = system
        self._core = TextbookReplication(len(system.nodes), 0)
        self._values: dict[int, object] = {}
        self._written = 0
        self._epoch = 0
        self._view: list[int] = []

    def read(self) -> object:
        self._enter()
        number = self._core.value(self._view[0])
        return self._system.primary.data if number is None else self._values[number]

    def write(self, value: object) -> None:
        self._enter()
        self._written += 1
        self._values[self._written] = value
        if not self._core.write(self._view[0], self._written):
            raise UnavailableError("the value could not be copied to all backups")
        # Every running node now has this write, so the older values will never be read and can be dropped.
        self._values = {self._written: value}
        self._copy()

    def _enter(self) -> None:
        """Start a view of the running nodes. The primary is chosen from the previous view, so it has the data."""
        nodes = self._system.nodes
        view = [member for member, node in enumerate(nodes, 1) if node.running]
        # Only members of the previous view can become the primary, because other nodes may have missed writes.
        # Before the first view nothing was written, so any running node qualifies.
        able = [member for member in self._view or view if member in view]
        if not able:
            raise UnavailableError("no node that is running has the data")
        view = [able[0], *(member for member in view if member != able[0])]
        if view == self._view:
            return
        for member in range(1, len(nodes) + 1):
            if member not in view:
                self._core.crash(member)
            elif member not in self._view:
                self._core.restart(member)
        self._epoch += 1
        if not self._core.begin(self._epoch, view[0], view[1:]):
            raise UnavailableError("the primary's data could not be copied to all backups")
        self._view = view
        self._system.primary = nodes[view[0] - 1]
        self._copy()

    def _copy(self) -> None:
        """Copy the replicated value to the nodes that do not have it yet."""
        for member in self._view:
            number = self._core.value(member)
            if number is None:
                continue
            node, value = self._system.nodes[member - 1], self._values[number]
            if member == self._view[0]:
                if node.data is not value:
                    node.set_data(value)
            elif node.backup is not value:
                node.data = value
                node.set_backup(value)
