"""Paxos for teaching: your own objects agree on a single value."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from typing import Any

from coterie._coterie import TextbookPaxos
from coterie.exceptions import UnavailableError, UnknownNodeError
from coterie.sim import Player
from coterie.sim._player.attributes import shown
from coterie.textbook._group import Group, call_if_defined, index_of, is_stopped, listed
from coterie.textbook._narrators import PaxosNarrator
from coterie.textbook._playing import Playable, by_number, names_of, replay, replayable

__all__ = ["Acceptor", "Paxos", "PaxosAcceptor", "PaxosProposer", "Proposer", "paxos"]


class Paxos(Group, Playable):
    """Nodes that agree on a single value, which never changes (single-decree Paxos).

    A value is chosen when a majority has accepted it under the same ballot. Each proposal has a ballot of its
    own. Later proposals return the value that was chosen.

    Parameters
    ----------
    nodes : iterable
        The members: your own objects, or just names. Members may have two methods:
        ``receive_proposal(value, id)`` is called for each proposal, and ``receive_decision(value)`` with the
        chosen value. A member that is down learns the chosen value after it restarts.
    seed : int, default 0
        The seed of the random pauses.

    Attributes
    ----------
    nodes : list
        The members, in order.
    value : object
        The chosen value; None until a value is chosen.
    proposals : list of (int, object)
        The ``(ballot, value)`` pairs that were proposed, in order. These ballots count from 1, and are the `id` that
        ``receive_proposal`` gets. :meth:`play` labels each attempt of a proposal with its round and its node instead.
    accepted_values : list
        The values that were decided: none at first, and then only the chosen value.

    Examples
    --------
    >>> from coterie import textbook
    >>> paxos = textbook.Paxos(["a", "b", "c"])
    >>> paxos.propose("blue")
    'blue'
    >>> paxos.propose("green")
    'blue'
    >>> paxos.proposals, paxos.accepted_values
    ([(1, 'blue'), (2, 'green')], ['blue'])
    """

    _members: TextbookPaxos

    def __init__(self, nodes: Iterable[object], *, seed: int = 0) -> None:
        super().__init__(nodes)
        self.value: Any = None
        self._members = replayable(TextbookPaxos, len(self.nodes), seed)
        self._values: list[object] = []
        # The lists are filled through private names, because a subclass may use the public ones for its own data.
        self._proposals: list[tuple[int, Any]] = []
        self._decided: list[Any] = []
        self.proposals = self._proposals
        self.accepted_values = self._decided
        # The indexes of the nodes that have received the chosen value.
        self._informed: set[int] = set()

    def propose(self, value: object, *, node: object = None) -> Any:
        """Propose a value.

        Parameters
        ----------
        value : object
            Any object.
        node : object, optional
            The node that proposes the value; by default the first running node.

        Returns
        -------
        object
            The chosen value: `value`, or a value that was chosen before.

        Raises
        ------
        UnavailableError
            `node` is down, or fewer than a majority of the nodes are running. In the second case, the node keeps
            trying, so `value` may still be chosen later.
        UnknownNodeError
            `node` is not in :attr:`nodes`.
        """
        index = min(self._running(), default=0) if node is None else index_of(node, self.nodes)
        return self.propose_all([(index, value)])

    def decide(self, value: object) -> Any:
        """Announce the chosen value to all nodes, and return it.

        If no value was chosen yet, `value` is chosen; see :meth:`propose`.
        """
        return self.propose(value)

    def propose_all(self, proposals: Sequence[tuple[int, object]]) -> Any:
        """Let several nodes propose values at the same time.

        Parameters
        ----------
        proposals : sequence of (int, object)
            For each proposal the node's index in :attr:`nodes`, and the value. A node that is down proposes
            nothing.

        Returns
        -------
        object
            The chosen value.

        Raises
        ------
        UnavailableError
            All proposers are down, or fewer than a majority of the nodes are running.
        UnknownNodeError
            No node has one of the indexes.

        Examples
        --------
        >>> from coterie import textbook
        >>> textbook.Paxos(["a", "b", "c"]).propose_all([(0, "blue"), (1, "green")]) in {"blue", "green"}
        True
        """
        running = self._running()
        numbered = []
        for index, value in self._possible(list(proposals), running):
            # Propose each value's sequence number instead of the value itself, so that a value can be any object.
            self._values.append(value)
            number = len(self._values)
            self._proposals.append((number, value))
            numbered.append((index + 1, number))
            for receiver in running:
                call_if_defined(self.nodes[receiver], "receive_proposal", value, number)
        chosen = self._members.propose(numbered)
        if chosen is None:
            raise UnavailableError("no value was chosen: fewer than a majority of the nodes are running")
        self.value = self._values[chosen - 1]
        self._decided[:] = [self.value]
        self._inform(running)
        return self.value

    def _possible(self, proposals: list[tuple[int, object]], running: list[int]) -> list[tuple[int, object]]:
        """Return the proposals of the running nodes. There must be at least one."""
        for index, _ in listed(proposals, "proposal"):
            if index not in range(len(self.nodes)):
                last = len(self.nodes) - 1
                raise UnknownNodeError(f"there is no node at index {index!r}; use 0 to {last}", node=index)
        possible = [(index, value) for index, value in proposals if index in running]
        if not possible:
            node = self.nodes[proposals[0][0]]
            raise UnavailableError(
                f"nothing was proposed: {node!r} is down; restart it, or let another node propose"
            )
        return possible

    def _inform(self, indexes: list[int]) -> None:
        self._informed.update(indexes)
        for index in indexes:
            call_if_defined(self.nodes[index], "receive_decision", self.value)

    def _set_running(self, index: int, *, running: bool) -> None:
        super()._set_running(index, running=running)
        # A node can learn the chosen value only from a running node that knows it.
        up = [
            each for each, node in enumerate(self.nodes) if each not in self._crashed and not is_stopped(node)
        ]
        if running and self._informed.intersection(up):
            self._inform([each for each in up if each not in self._informed])

    def play(self) -> Player:
        """Animate the proposals so far, with their ballots and promises. A notebook displays the group this way."""
        show = by_number(lambda number: shown(self._values[number - 1]))
        return replay(self._members, PaxosNarrator(names_of(self.nodes), show))

    def __repr__(self) -> str:
        return f"Paxos(nodes={len(self.nodes)}, value={self.value!r})"


class Proposer:
    """A proposer for :func:`paxos`.

    Parameters
    ----------
    value : object
        The value to propose.

    Attributes
    ----------
    value : object
        The proposed value; after the round, the chosen value.

    Examples
    --------
    >>> from coterie import textbook
    >>> proposer = textbook.Proposer("blue")
    >>> textbook.paxos([proposer], [textbook.Acceptor(), textbook.Acceptor()])
    'blue'
    """

    def __init__(self, value: Any) -> None:
        self.value = value

    def request(self) -> Any:
        """Return the value to propose."""
        return self.value

    def respond(self, response: Any) -> None:
        """Receive the chosen value."""
        self.value = response

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.value!r})"


class Acceptor:
    """An acceptor for :func:`paxos`.

    Attributes
    ----------
    value : object
        The chosen value; None until a value is chosen.

    Examples
    --------
    >>> from coterie import textbook
    >>> acceptors = [textbook.Acceptor(), textbook.Acceptor(), textbook.Acceptor()]
    >>> chosen = textbook.paxos([textbook.Proposer("blue"), textbook.Proposer("green")], acceptors)
    >>> chosen == acceptors[2].value
    True
    """

    def __init__(self) -> None:
        self.value: Any = None

    def process(self, request: Any) -> None:
        """Accept the chosen value."""
        self.value = request

    def response(self) -> Any:
        """Return the accepted value."""
        return self.value

    def __repr__(self) -> str:
        return f"{type(self).__name__}(value={self.value!r})"


class PaxosProposer:
    """The proposers of a round of Paxos that you run by hand; :func:`paxos` runs a whole round.

    Parameters
    ----------
    nodes : iterable
        The proposers. A node proposes the result of its method ``request()``. Without that method it proposes its
        attribute ``data``, and without that attribute it proposes the node object itself.

    Attributes
    ----------
    nodes : list
        The proposers, in order.

    Raises
    ------
    ConfigError
        `nodes` is empty.

    Examples
    --------
    >>> from coterie.textbook import PaxosAcceptor, PaxosProposer
    >>> proposers, acceptors = PaxosProposer(["blue", "green"]), PaxosAcceptor(["a", "b", "c"])
    >>> proposers.request()
    ['blue', 'green']
    >>> acceptors.process(proposers.request())
    >>> acceptors.response() in (["blue"] * 3, ["green"] * 3)
    True
    >>> proposers.respond(acceptors.response())
    """

    def __init__(self, nodes: Iterable[Any]) -> None:
        self.nodes = listed(nodes, "proposer")

    def request(self) -> list[Any]:
        """Return the values that the running nodes propose."""
        running = [node for node in self.nodes if not is_stopped(node)]
        return [
            node.request() if hasattr(node, "request") else getattr(node, "data", node) for node in running
        ]

    def respond(self, response: Iterable[object]) -> None:
        """Pass the chosen value on, to the method ``respond(value)`` or ``receive_decision(value)`` of each node.

        Parameters
        ----------
        response : iterable
            The values that the acceptors have accepted. They are all the same.
        """
        for chosen in itertools.islice(response, 1):
            for node in self.nodes:
                call_if_defined(node, "respond" if hasattr(node, "respond") else "receive_decision", chosen)

    def __repr__(self) -> str:
        return f"PaxosProposer({self.nodes!r})"


class PaxosAcceptor:
    """The acceptors of a round of Paxos that you run by hand; :func:`paxos` runs a whole round.

    Parameters
    ----------
    nodes : iterable
        The acceptors. The chosen value is passed to their methods ``process(value)`` and ``response()``, or else
        to ``receive_decision(value)``, if they have them.
    seed : int, default 0
        The seed of the random pauses.

    Attributes
    ----------
    nodes : list
        The acceptors, in order.

    Raises
    ------
    ConfigError
        `nodes` is empty.

    Examples
    --------
    The first value that is chosen never changes:

    >>> from coterie.textbook import PaxosAcceptor
    >>> acceptors = PaxosAcceptor(["a", "b", "c"])
    >>> acceptors.process(["blue"])
    >>> acceptors.process(["green"])
    >>> acceptors.response()
    ['blue', 'blue', 'blue']
    """

    def __init__(self, nodes: Iterable[Any], *, seed: int = 0) -> None:
        self.nodes = listed(nodes, "acceptor")
        # Use indices as the members, because the nodes may be equal to each other.
        self._group = Paxos(range(len(self.nodes)), seed=seed)
        self._accepted: list[Any] = []

    def process(self, request: Iterable[object]) -> None:
        """Choose one of several values that are proposed at the same time.

        Parameters
        ----------
        request : iterable
            The proposed values.

        Raises
        ------
        UnavailableError
            There is no value, or fewer than a majority of the nodes accepted the chosen value without an exception.
        """
        values = list(request)
        if not values:
            raise UnavailableError("no value was chosen: no running node has proposed one")
        running = []
        for index, node in enumerate(self.nodes):
            if is_stopped(node):
                self._group.crash(index)
            else:
                self._group.restart(index)
                running.append(index)
        if not running:
            raise UnavailableError("no value was chosen: all acceptors are stopped")
        # Assign the values to the members in rotation, because there may be more values than members.
        chosen = self._group.propose_all(list(zip(itertools.cycle(running), values)))
        self._accepted = [chosen for index in running if _accepts(self.nodes[index], chosen)]
        if 2 * len(self._accepted) <= len(self.nodes):
            raise UnavailableError(
                f"only {len(self._accepted)} of {len(self.nodes)} acceptors accepted {chosen!r}; a majority must"
            )

    def response(self) -> list[Any]:
        """Return the chosen value once for each node that has accepted it."""
        return list(self._accepted)

    def __repr__(self) -> str:
        return f"PaxosAcceptor(nodes={len(self.nodes)}, value={self._group.value!r})"


def paxos(proposers: Sequence[object], acceptors: Sequence[object], *, seed: int = 0) -> Any:
    """Run one round of Paxos: all proposers propose at the same time, and one value is chosen.

    Parameters
    ----------
    proposers : sequence
        Objects with the methods ``request()``, which returns the value to propose, and ``respond(value)``,
        which receives the chosen value; or any nodes, see :class:`PaxosProposer`.
    acceptors : sequence
        Objects with the methods ``process(value)``, which accepts the chosen value, and ``response()``, which
        returns the accepted value; or any nodes, see :class:`PaxosAcceptor`. For a majority of the acceptors,
        both methods must return without an exception.
    seed : int, default 0
        The seed of the random pauses.

    Returns
    -------
    object
        The chosen value.

    Raises
    ------
    ConfigError
        There is no proposer, or no acceptor.
    UnavailableError
        Fewer than a majority of the acceptors accepted the value.

    Examples
    --------
    >>> from coterie import textbook
    >>> proposers = [textbook.Proposer("blue"), textbook.Proposer("green")]
    >>> chosen = textbook.paxos(proposers, [textbook.Acceptor() for _ in range(3)])
    >>> chosen == proposers[0].value == proposers[1].value
    True
    """
    proposer = PaxosProposer(proposers)
    acceptor = PaxosAcceptor(acceptors, seed=seed)
    acceptor.process(proposer.request())
    response = acceptor.response()
    proposer.respond(response)
    return response[0]


def _accepts(node: Any, value: object) -> bool:
    try:
        if hasattr(node, "process"):
            node.process(value)
            node.response()
        else:
            call_if_defined(node, "receive_decision", value)
    except Exception:  # noqa: BLE001 - after any exception, this acceptor has not accepted the value
        return False
    return True
