"""`DistributedSystem`: a group of nodes that vote, elect, share requests and replicate data."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable
from typing import Any, Literal

from coterie import balance
from coterie.balance._policies import check_policy
from coterie.exceptions import ConfigError, UnavailableError
from coterie.sim import Player
from coterie.textbook import _votes
from coterie.textbook._by_hand import gossip_player
from coterie.textbook._copies import Copies
from coterie.textbook._election import check_threshold, elect, election_player
from coterie.textbook._group import call_if_defined, is_stopped, refuse_count
from coterie.textbook._lists import WatchedList, is_among, is_same_list, without
from coterie.textbook._nodes import Node, exchange_lock, introduce, separate
from coterie.textbook._playing import Playable, names_of
from coterie.textbook._requests import Dispatcher, Policy, dispatch, takes
from coterie.textbook._values import keep_identity, snapshot

__all__ = ["DistributedSystem"]


class DistributedSystem(Playable):
    """A group of nodes that decide by majority, share requests, and replicate data.

    Parameters
    ----------
    nodes : iterable of Node, or Node
        The members; with `backups`, the primary. Names become new nodes. An object of another class needs only the
        methods that the system calls.
    backups : iterable of Node, optional
        The nodes that keep backup copies of the primary's data.
    primary : Node, optional
        The primary. By default it is the first node.
    policy : callable, default :class:`coterie.balance.RoundRobin`
        Returns the balancer that distributes the requests, given the list of nodes. It is called again when the nodes
        have changed. A class that takes weights gets those of the nodes, which must be all positive or all 0. So
        does a `WeightedRoundRobin` or `WeightedRandom` that a function returns without weights.

    Notes
    -----
    A backup that has raised catches up at the next read or write, as does a node whose ``data`` is ``None`` after a
    restart. Restart objects that are no ``Node`` with ``system.start()``.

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

    # These defaults, and the cached properties, serve a subclass whose `__init__` only assigns the public attributes.
    _wanted_primary: Any = None
    # The primary, if the program has put it among the backups, where it stays when it is replaced.
    _demoted: Any = None
    # The members at the last call. This list is replaced, and never changed.
    _last_members: list[Any] = []  # noqa: RUF012 - see above
    _counted: Iterable[_votes.CastVote] = ()
    _electorate: Iterable[Any] = ()

    def __init__(
        self,
        nodes: Iterable[Any] | Any = None,
        backups: Iterable[Any] | None = None,
        *,
        primary: Any = None,
        policy: Policy = balance.RoundRobin,
    ) -> None:
        if nodes is None and primary is None:
            raise TypeError(f"{type(self).__name__} needs `nodes`, or `primary` and `backups`")
        check_policy(policy)
        members = [*_as_list(nodes, has_backups=backups is not None), *(backups or ())]
        if primary is not None and not any(_is_named(node, primary) for node in members):
            members.insert(0, primary)
        self.nodes = list(map(_as_node, members))
        self._wanted_primary = next(iter(self.nodes), None) if primary is None else self._find(primary)
        self._dispatcher = Dispatcher(policy)
        self._dispatcher.follow(self._current_nodes())

    @functools.cached_property
    def nodes(self) -> list[Any]:
        """All members, including backups. To add or remove a node, change this list, not the one that you passed."""
        return []

    @functools.cached_property
    def policy(self) -> Policy:
        """The class or the function that makes the balancer. Assign another to change how requests are shared."""
        return self._dispatcher.policy

    @functools.cached_property
    def _dispatcher(self) -> Dispatcher:
        return Dispatcher(balance.RoundRobin)

    @functools.cached_property
    def _copies(self) -> Copies:
        return Copies(self._current_nodes())

    def _current_nodes(self) -> list[Any]:
        """Return the members as they are now. Names that were added become nodes."""
        nodes: Iterable[Any] = self.nodes  # the program may have assigned a tuple or a generator
        if not isinstance(nodes, list):
            self.nodes = list(nodes)
        elif is_same_list(nodes, self._last_members):
            return self._last_members
        if any(isinstance(node, str | int) for node in self.nodes):
            self.nodes[:] = map(_as_node, self.nodes)
        self._last_members = list(self.nodes)
        keep_identity(self._last_members)
        return self._last_members

    def _find(self, node: object) -> Any:
        """Return the member that is this node or has this name, or else a new node."""
        return next((member for member in self._current_nodes() if _is_named(member, node)), _as_node(node))

    @property
    def primary(self) -> Any:
        """The first node, or the one that has replaced it. A stopped primary is replaced at the next read or write.

        If you assign a backup, the old primary becomes a backup. Any other node takes the place of the old primary,
        and gets the last write.
        """
        nodes = self._current_nodes()
        return self._wanted_primary if is_among(self._wanted_primary, nodes) else next(iter(nodes), None)

    @primary.setter
    def primary(self, node: Any) -> None:
        node = self._find(node)
        if not is_among(node, self.nodes):
            newcomers = without([node], [None])
            self._copy_to([*self.nodes, *newcomers], node)
            leaving = without([self._wanted_primary], [self._demoted])
            self.nodes[:] = [*newcomers, *without(self.nodes, leaving)]
        self._demoted = None
        self._wanted_primary = node

    def _copy_to(self, nodes: list[Any], primary: object) -> None:
        """Give the last write to new members now. If no running node has it, the next read or write says so."""
        if "_copies" in vars(self):
            with contextlib.suppress(UnavailableError):
                self._copies.enter(nodes, primary)

    @property
    def backups(self) -> list[Any]:
        """The nodes that keep backup copies of the primary's data. To add or remove one, change this list."""
        backups = _Backups(without(self._current_nodes(), [self.primary]), self._change_backups)
        backups.primary = self.primary
        return backups

    @backups.setter
    def backups(self, backups: Iterable[Any]) -> None:
        self._change_backups(self.backups, list(backups))

    def _change_backups(self, before: list[Any], after: list[Any]) -> None:
        # The members may have changed since the list was read, so only the list's own change is applied.
        primary = self.primary
        kept = without(self.nodes, without(before, [*after, primary]))
        members = [*kept, *without(after, [*before, *kept])]
        # The places that the list's nodes have among the members go to them in the list's order.
        listed = without(after, without(after, members))
        in_order = iter({id(node): node for node in listed}.values())
        self.nodes[:] = [next(in_order, node) if is_among(node, listed) else node for node in members]
        if is_among(primary, after):
            self._demoted = primary
            self._wanted_primary = primary  # it may no longer be the first node
        if len(members) > len(kept):
            self._copy_to(self._current_nodes(), self._wanted_primary)

    def start(self) -> None:
        """Start all nodes."""
        for node in self._current_nodes():
            node.start()
            if "_copies" in vars(self) and getattr(node, "data", True) is None:
                self._copies.note_restart(node)

    def stop(self) -> None:
        """Stop all nodes."""
        for node in self._current_nodes():
            node.stop()

    def join(self) -> None:
        """Wait until all nodes have finished their calls."""
        for node in self._current_nodes():
            node.join()

    def run(self) -> Any:
        """Decide on the value for which a majority of all nodes has voted, and send the votes to all nodes.

        If there is no vote yet, all running nodes vote for 1. A vote that was counted once still counts after its
        node has stopped, so a crash never changes a decision. Equal votes count together.

        Returns
        -------
        object
            The value that has won.

        Raises
        ------
        UnavailableError
            Fewer than a majority of the nodes are running, or have voted for one value.
        """
        nodes = self._current_nodes()
        self._counted = _votes.collect(nodes, list(self._counted))
        return _votes.decide(nodes, self._counted)

    def elect(self, *, threshold: Any = None) -> Any:
        """Let the running nodes elect the heaviest of them.

        Parameters
        ----------
        threshold : float, optional
            The weight that the leader must exceed. It applies only to this election.

        Returns
        -------
        Node
            The leader, which is also the ``leader`` attribute of each running node.

        Raises
        ------
        UnavailableError
            Fewer than a majority of the nodes are running. Or no running node exceeds `threshold`: then there was no
            election, and each node keeps its ``leader`` and ``term``.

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
        nodes = self._current_nodes()
        with exchange_lock:
            if threshold is not None:
                check_threshold(nodes, threshold)
            for node in without(self._electorate, nodes):
                separate(node, nodes)
            self._electorate = nodes
            leader = elect(nodes) if nodes else None
            introduce(nodes)
        if leader is None:
            raise UnavailableError("no leader was elected: fewer than a majority of the nodes are running")
        return leader

    def select_node(self) -> Any:
        """Return the running node that the balancer picks for the next request. Override this for a rule of your own.

        Raises
        ------
        NoBackendError
            All nodes are stopped.
        ConfigError
            The policy takes weights, and those of the nodes are neither all positive nor all 0.
        """
        policy: Any = self.policy
        # A subclass may use the name `policy` for data of its own.
        if policy is not self._dispatcher.policy and (callable(policy) or type(self) is DistributedSystem):
            check_policy(policy)
            self._dispatcher = Dispatcher(policy, self._dispatcher.last)
        return self._dispatcher.select(self._current_nodes())

    def process_request(self, request: object = None) -> Any:
        """Pass a request to the node that :meth:`select_node` returns, and return the node's answer.

        A `Hashed` policy takes the request as the key.
        """
        if not takes(self.select_node, 0):
            raise TypeError(
                f"{type(self).__name__}.select_node needs arguments, but gets none: "
                "override process_request, too, as in self.select_node(request).process_request(request)"
            )
        return dispatch(self.select_node, request)

    def _enter_view(self) -> Copies:
        self._wanted_primary = self._copies.enter(self._current_nodes(), self._wanted_primary)
        return self._copies

    @property
    def data(self) -> Any:
        """The value that was written last, even if another node is the primary now.

        This is the primary's own `data`. If you change it in place, or give a value to the primary itself, no backup has
        that until the next write.

        Raises
        ------
        UnavailableError
            No running node has the value.
        """
        return self._enter_view().read()

    @data.setter
    def data(self, _value: object) -> None:
        raise AttributeError(
            "a system's `data` cannot be assigned: call set_data(value), which replicates it"
        )

    def set_data(self, data: object) -> None:
        """Write a value: call ``set_data`` of the primary, and then ``set_backup`` of each running backup.

        A backup's ``data`` gets the value, too, unless its ``set_backup`` changes that attribute. A node that joins or
        restarts catches up at the next read or write, also if the restart has left its ``data`` None. So does a
        backup that raises an exception, which this call raises after the other backups have the value.

        Parameters
        ----------
        data : object
            Any object. Each node gets its own copy of a value that compares by content.

        Raises
        ------
        UnavailableError
            No running node has the value that was written before.
        """
        self._enter_view().write(data)

    def set_backup(self, backup: object) -> None:
        """Write a value to the backups and to the primary, because backups never differ from the primary.

        The primary's ``set_backup`` is called, too.
        """
        self._enter_view().write_if_new(backup)
        call_if_defined(self._wanted_primary, "set_backup", snapshot(backup))

    def play(self, protocol: Literal["primary-backup", "gossip", "election"] | None = None) -> Player:
        """Animate one of the protocols that the nodes run. A notebook displays the system this way.

        Parameters
        ----------
        protocol : {"primary-backup", "gossip", "election"}, optional
            The writes of :meth:`set_data`, the last values that the nodes have passed to each other, or an election
            among the nodes that are running now. By default the first of these that has something to show.
        """
        nodes = self._current_nodes()
        if not nodes:
            raise ConfigError("there is nothing to play, because the system has no nodes")
        exchanges = [getattr(node, "_exchanges", ()) for node in nodes]
        if protocol == "primary-backup" or (protocol is None and "_copies" in vars(self)):
            return self._copies.play()
        if protocol == "gossip" or (protocol is None and any(exchanges)):
            return gossip_player(names_of(nodes), nodes, exchanges)
        if protocol not in {None, "election"}:
            raise ConfigError(
                f'protocol is {protocol!r}; it must be "primary-backup", "gossip" or "election"'
            )
        if not all(hasattr(node, "weight") for node in nodes):
            raise ConfigError("there is no election to play, because not all nodes have a `weight`")
        return election_player(nodes)

    def __getstate__(self) -> dict[str, Any]:
        state: dict[str, Any] = vars(self) | {"_last_members": []}
        state["_dispatcher"] = (self._dispatcher.policy, self._dispatcher.last)
        if "_copies" in state:
            state["_copies"] = self._copies.export()
        return state

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._dispatcher = Dispatcher(*state["_dispatcher"])
        if "_copies" in state:
            self._copies = Copies.restore(*state["_copies"])

    def __repr__(self) -> str:
        stopped = [node for node in self.nodes if is_stopped(node)]
        return f"DistributedSystem(nodes={len(self.nodes)}, primary={self.primary!r}, stopped={stopped!r})"


class _Backups(WatchedList):
    """The backups of a system, which follows each change of this list."""

    __slots__ = ("primary",)
    primary: object

    def remove(self, node: Any) -> None:
        """Remove a backup. One that was made the primary has left the list already."""
        if node is not self.primary:
            super().remove(node)


def _as_list(nodes: Any, *, has_backups: bool) -> list[Any]:
    """Return the nodes that a system's first argument names."""
    if nodes is None:
        return []
    if isinstance(nodes, str | int) and has_backups:
        return [nodes]
    refuse_count(nodes)
    return list(nodes) if isinstance(nodes, Iterable) and not isinstance(nodes, Node) else [nodes]


def _as_node(node: object) -> Any:
    """Create a node for a name, as the other textbook classes do."""
    return Node(node) if isinstance(node, str | int) else node


def _is_named(member: object, node: object) -> bool:
    """Return whether `node` is this member, or its name."""
    return member is node or (isinstance(node, str | int) and node in (member, getattr(member, "id", None)))
