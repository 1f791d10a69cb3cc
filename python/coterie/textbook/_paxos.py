"""Paxos for teaching: your own objects agree on a single value."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from coterie._coterie import TextbookPaxos
from coterie.exceptions import ConfigError, UnavailableError, UnknownNodeError, UnknownOutcomeError
from coterie.sim import Player
from coterie.sim._player.attributes import shown
from coterie.textbook._delivery import deliver
from coterie.textbook._group import Group, call_if_defined, index_of, is_stopped, listed, side_of
from coterie.textbook._lists import ReadOnlyList
from coterie.textbook._narrators import PaxosNarrator
from coterie.textbook._paxos_roles import Acceptor, PaxosAcceptor, PaxosProposer, Proposer  # noqa: F401 - pickles of 0.3.0 name them here
from coterie.textbook._playing import Playable, by_number, names_of, replay, replayable
from coterie.textbook._values import keep_identity, same, snapshot

__all__ = ["Paxos", "paxos"]

_FINAL = "a chosen value is final: create another Paxos for another decision"


class Paxos(Group, Playable):
    """Nodes that agree on a single value, which never changes (single-decree Paxos).

    A value is chosen when a majority has accepted it under the same ballot. Each proposal has a ballot of its
    own. Later proposals return the value that was chosen. Each `Paxos` is a new group, whatever its nodes have accepted
    elsewhere.

    Parameters
    ----------
    nodes : iterable
        The members: your own objects, or just names. Members may have two methods:
        ``receive_proposal(value, id)`` is called for each proposal, and ``receive_decision(value)`` once with the
        chosen value. A member that is down learns the chosen value after it restarts.
    seed : int, default 0
        The seed of the random pauses.

    Attributes
    ----------
    proposals : list of (int, object)
        Copies of the ``(ballot, value)`` pairs that were proposed, in order. These ballots count from 1, and are the `id` that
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
    _opens_at_end = True
    # The indexes of the nodes that each call of `partition` has cut off.
    _sides: tuple[frozenset[int], ...] = ()

    def __init__(self, nodes: Iterable[object], *, seed: int = 0) -> None:
        super().__init__(nodes)
        keep_identity(self._lineup)
        self._seed = seed
        # The number of the chosen value.
        self._chosen: int | None = None
        # What the program has assigned to `value` since the last proposal.
        self._assigned: tuple[object, ...] = ()
        self._members = self._new_members()
        self._values: list[object] = []
        # The lists are filled through private names, because a subclass may use the public ones for its own data.
        self._proposals: list[tuple[int, Any]] = []
        self._decided = ReadOnlyList([], _FINAL)
        self.proposals = self._proposals
        self.accepted_values = self._decided
        # The indexes of the nodes that have received the chosen value.
        self._informed: set[int] = set()

    def _new_members(self) -> TextbookPaxos:
        members = replayable(TextbookPaxos, [((0, 0), None, self._chosen)] * len(self._lineup), self._seed)
        for index in sorted(self._crashed):
            members.crash(index + 1)
        return members

    @property
    def value(self) -> Any:
        """The chosen value; None until a value is chosen. One that compares by content is a copy."""
        return self._assigned[0] if self._assigned else self._chosen_value()

    @value.setter
    def value(self, value: object) -> None:
        if getattr(self, "_chosen", None) is not None and not same(value, self._chosen_value()):
            raise ConfigError(_FINAL)
        self._assigned = (value,)

    def __setattr__(self, name: str, value: object) -> None:
        # A subclass may have put its own data under this name.
        current = vars(self).get(name) if name == "accepted_values" else None
        if isinstance(current, ReadOnlyList) and current and current != value:
            raise ConfigError(_FINAL)
        super().__setattr__(name, value)

    def _chosen_value(self) -> Any:
        return None if self._chosen is None else snapshot(self._values[self._chosen - 1])

    def propose(self, value: object, *, node: object = None) -> Any:
        """Propose a value.

        Parameters
        ----------
        value : object
            Any object. One that compares by content is copied, so a later change does not reach the group.
        node : object, optional
            The node that proposes the value; by default the first running node.

        Returns
        -------
        object
            The chosen value: `value`, or a value that was chosen before.

        Raises
        ------
        UnavailableError
            `node` is down.
        UnknownOutcomeError
            `node` knows no chosen value, and reaches fewer than a majority of the nodes. `value` may still be
            chosen.
        UndeliveredDecisionError
            The error's ``value`` is chosen, but the ``receive_decision`` of a node has raised.
        UnknownNodeError
            `node` is not in :attr:`nodes`.
        """
        index = min(self._running(), default=0) if node is None else index_of(node, self._lineup)
        return self.propose_all([(index, value)])

    def decide(self, value: object) -> Any:
        """Announce the chosen value to the nodes that lack it, and return it.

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
        UnavailableError, UnknownOutcomeError, UndeliveredDecisionError
            See :meth:`propose`.
        UnknownNodeError
            No node has one of the indexes.

        Examples
        --------
        >>> from coterie import textbook
        >>> textbook.Paxos(["a", "b", "c"]).propose_all([(0, "blue"), (1, "green")]) in {"blue", "green"}
        True
        """
        running = self._running()
        numbered: dict[frozenset[int], list[tuple[int, int]]] = {}
        for index, value in self._possible(list(proposals), running):
            # Propose each value's sequence number instead of the value itself, so that a value can be any object.
            self._values.append(snapshot(value))
            number = len(self._values)
            self._proposals.append((number, snapshot(value)))
            reached = self._reached_by(index).intersection(running)
            numbered.setdefault(reached, []).append((index + 1, number))
            for receiver in sorted(reached):
                call_if_defined(self._lineup[receiver], "receive_proposal", snapshot(value), number)
        answers = {side: self._run(side, requests) for side, requests in numbered.items()}
        chosen = next(filter(None, answers.values()), None)
        if chosen is None:
            raise UnknownOutcomeError(
                "no chosen value is known on this side of the partition, which has no majority; "
                "call heal(), or let another node propose"
                if self._sides
                else "no value is chosen yet: fewer than a majority of the nodes are running; "
                "the proposal may still be chosen after a restart"
            )
        self._chosen = chosen
        self._assigned = ()
        list.__setitem__(self._decided, slice(None), [self._chosen_value()])  # it is read-only for others
        self._inform(sorted(index for side, answer in answers.items() if answer for index in side))
        return self._chosen_value()

    def _run(self, side: frozenset[int], proposals: list[tuple[int, int]]) -> int | None:
        """Run the proposals of one side. Return the number of the chosen value, if that side learns it."""
        # A node cannot tell a peer that is cut off from one that is down, so the other sides are down meanwhile.
        others = sorted(set(range(len(self._lineup))) - side - self._crashed) if self._sides else []
        for index in others:
            self._members.crash(index + 1)
        chosen = self._members.propose(proposals)
        for index in others:
            self._members.restart(index + 1)
        if self._informed & side:
            return self._chosen
        # A minority must not learn the value from a message that another side has sent meanwhile.
        return None if self._sides and 2 * len(side) <= len(self._lineup) else chosen

    def _reached_by(self, index: int) -> frozenset[int]:
        """Return the indexes of the nodes that no partition separates from a node."""
        reached = frozenset(range(len(self._lineup)))
        for side in self._sides:
            reached = reached & side if index in side else reached - side
        return reached

    def partition(self, nodes: Iterable[object]) -> None:
        """Cut some nodes off from all others until :meth:`heal`. Only a side with a majority can choose a value.

        :meth:`play` shows the nodes that a proposer cannot reach as down.

        Parameters
        ----------
        nodes : iterable
            Some of :attr:`nodes`. They still reach each other, unless an earlier partition separates them.

        Examples
        --------
        >>> from coterie import textbook
        >>> group = textbook.Paxos(["a", "b", "c"])
        >>> group.partition(["a"])
        >>> group.propose("blue", node="b")
        'blue'
        >>> group.heal()
        >>> group.propose("green", node="a")
        'blue'
        """
        self._sides += (side_of(nodes, self._lineup),)

    def heal(self) -> None:
        """End all partitions. The nodes that were cut off learn the chosen value."""
        self._sides = ()
        self._follow_nodes()
        self._spread()

    def _possible(self, proposals: list[tuple[int, object]], running: list[int]) -> list[tuple[int, object]]:
        """Return the proposals of the running nodes. There must be at least one."""
        for index, _ in listed(proposals, "proposal"):
            if index not in range(len(self._lineup)):
                last = len(self._lineup) - 1
                raise UnknownNodeError(f"there is no node at index {index!r}; use 0 to {last}", node=index)
        possible = [(index, value) for index, value in proposals if index in running]
        if not possible:
            node = self._lineup[proposals[0][0]]
            raise UnavailableError(
                f"nothing was proposed: {node!r} is down; restart it, or let another node propose"
            )
        return possible

    def _inform(self, indexes: list[int]) -> None:
        nodes = [self._lineup[index] for index in indexes if index not in self._informed]
        self._informed.update(indexes)
        deliveries = [
            (node, partial(call_if_defined, node, "receive_decision", self._chosen_value())) for node in nodes
        ]
        deliver(deliveries, "a value is chosen", self._chosen_value())

    def _set_running(self, index: int, *, running: bool) -> None:
        super()._set_running(index, running=running)
        if running:
            self._spread()

    def _spread(self) -> None:
        """Tell the chosen value to each running node that reaches a running node that knows it."""
        up = [
            each
            for each, node in enumerate(self._lineup)
            if each not in self._crashed and not is_stopped(node)
        ]
        if sources := self._informed.intersection(up):
            self._inform(
                [each for each in up if each not in self._informed and sources & self._reached_by(each)]
            )

    def play(self) -> Player:
        """Animate the proposals so far, with their ballots and promises. A notebook displays the group this way."""
        show = by_number(lambda number: shown(self._values[number - 1]))
        return replay(self._members, PaxosNarrator(names_of(self._lineup), show))

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_members": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._members = self._new_members()
        self._decided = ReadOnlyList(self._decided, _FINAL)
        keep_identity(self._lineup)
        if state["accepted_values"] is state["_decided"]:
            self.accepted_values = self._decided

    def __repr__(self) -> str:
        return f"Paxos(nodes={len(self._lineup)}, value={self.value!r})"


def paxos(proposers: Sequence[object], acceptors: Sequence[object], *, seed: int = 0) -> Any:
    """Run one round of Paxos: all proposers propose at the same time, and one value is chosen.

    The acceptors keep what they have accepted, so a second round with the same objects returns the same value.
    An acceptor forgets the value when you clear the attributes in which it has stored it.

    Parameters
    ----------
    proposers : sequence
        Objects with the methods ``request()``, which returns the value to propose, and ``respond(value)``,
        which receives the chosen value; or any nodes, see :class:`PaxosProposer`.
    acceptors : sequence
        Objects with the methods ``process(value)``, which accepts the chosen value, and ``response()``, which
        returns the accepted value; or any nodes, see :class:`PaxosAcceptor`. A majority of them must
        accept the value.
    seed : int, default 0
        The seed of the random pauses.

    Returns
    -------
    object
        The chosen value.

    Raises
    ------
    ConfigError
        There is no proposer or no acceptor, or an unknown response has prevented a majority.
    UnavailableError
        No acceptor has accepted a value.
    UnknownOutcomeError
        Only a minority has accepted the value, so a later round may still choose it.
    UndeliveredDecisionError
        The error's ``value`` is chosen, but a proposer has raised when it was told.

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
    acceptor._run(proposer.request())  # noqa: SLF001 - no proposal outlives this call
    response = acceptor.response()
    proposer.respond(response)
    return snapshot(response[0])
