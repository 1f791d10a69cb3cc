"""The proposers and the acceptors of Paxos, for whole rounds and for one message at a time."""

from __future__ import annotations

import itertools
import secrets
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from coterie._base.inspection.objects import stored_attributes
from coterie._coterie import TextbookPaxos, textbook_conclude
from coterie.exceptions import ConfigError, UnavailableError, UnknownNodeError, UnknownOutcomeError
from coterie.textbook._delivery import deliver
from coterie.textbook._group import FixedNodes, call_if_defined, is_stopped, listed
from coterie.textbook._memory import Remembering, recall, remember
from coterie.textbook._paxos_steps import (
    AcceptorState,
    PaxosMessage,
    Sent,
    Values,
    acceptor_step,
    checked_messages,
    is_message,
    proposer_step,
)
from coterie.textbook._values import is_alike, keep_identity, same, snapshot

__all__ = ["Acceptor", "PaxosAcceptor", "PaxosProposer", "Proposer"]

_NO_MAJORITY = "no value was chosen: fewer than a majority of the nodes are running"
_BLANK = AcceptorState()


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


class Acceptor(Remembering):
    """An acceptor for :func:`paxos`.

    Attributes
    ----------
    value : object
        The value that the acceptor has accepted last; None at first. Assign None to make it forget all, or a value
        to make it begin with that.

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
        """Accept a value. Raise an exception to refuse it."""
        self.value = request

    def response(self) -> Any:
        """Return the accepted value. Return False to refuse it."""
        return self.value

    def __repr__(self) -> str:
        return f"{type(self).__name__}(value={self.value!r})"


class PaxosProposer:
    """The proposers of a round of Paxos that you run by hand; :func:`paxos` runs a whole round.

    :meth:`request` and :meth:`respond` exchange the values of a whole round with a :class:`PaxosAcceptor`.
    :meth:`prepare` and :meth:`receive` exchange single messages.

    Parameters
    ----------
    nodes : iterable
        The proposers. A node proposes the result of its method ``request()``. Without that method it proposes its
        attribute ``data``, and without that attribute it proposes itself, as does an array or a data frame.

    Attributes
    ----------
    nodes : list
        The proposers, in order.
    chosen : object
        A copy of the value that :meth:`receive` has found to be chosen; None until then.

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

    chosen: Any = None
    # The last attempt of each node, by its position. Pickles of earlier releases have none.
    _attempts: Mapping[int, dict[str, Any]] = {}

    def __init__(self, nodes: Iterable[Any]) -> None:
        self.nodes = listed(nodes, "proposer")
        # Any other proposer is itself the value.
        keep_identity(node for node in self.nodes if _has_request(node) or hasattr(node, "receive_decision"))

    def request(self) -> list[Any]:
        """Return the values that the running nodes propose."""
        return [_proposal_of(node) for node in self.nodes if not is_stopped(node)]

    def respond(self, response: Iterable[object]) -> None:
        """Pass the chosen value on, to the method ``respond(value)`` or ``receive_decision(value)`` of each node.

        Parameters
        ----------
        response : iterable
            The values that the acceptors have accepted. They are all the same.
        """
        for chosen in itertools.islice(_checked_values(response, "PaxosProposer"), 1):
            deliveries = [(node, partial(_tell_proposer, node, chosen)) for node in self.nodes]
            deliver(deliveries, "a value is chosen", snapshot(chosen))

    def prepare(self, acceptors: PaxosAcceptor) -> list[Sent]:
        """Let each running node begin an attempt, in a round above all that it has heard of.

        Pass the messages to :meth:`PaxosAcceptor.receive`, and the answers to :meth:`receive`. You may drop, repeat and
        reorder them, as a network does. No timer runs, so call this method again to retry.

        Parameters
        ----------
        acceptors : PaxosAcceptor
            The acceptors to ask. They number the proposers from 1, in the order in which they begin.

        Returns
        -------
        list of (int, int, PaxosMessage)
            Each message with the positions of its sender and its receiver.

        Examples
        --------
        >>> from coterie.textbook import PaxosAcceptor, PaxosProposer
        >>> proposer, acceptors = PaxosProposer(["tea"]), PaxosAcceptor(["a", "b", "c"])
        >>> messages = proposer.prepare(acceptors)
        >>> while messages:
        ...     print(messages[0][2])
        ...     messages = proposer.receive(acceptors.receive(messages))
        Prepare ballot=1.1
        Accept ballot=1.1 value='tea'
        Chosen ballot=1.1 value='tea'
        >>> proposer.chosen
        'tea'
        """
        if not isinstance(acceptors, PaxosAcceptor):
            raise ConfigError(f"acceptors is {acceptors!r}; pass PaxosAcceptor(nodes)")
        sent: list[Sent] = []
        for position, node in enumerate(self.nodes):
            if is_stopped(node):
                continue
            last = self._attempts.get(position) or {"token": secrets.randbits(64), "round": 0}
            ballot = (last["round"] + 1, acceptors._number_of(last["token"]))  # noqa: SLF001 - this module's
            question = (ballot, snapshot(_proposal_of(node)), len(acceptors.nodes))
            attempt = {"token": last["token"], "round": ballot[0], "question": question, "answers": []}
            self._attempts = {**self._attempts, position: attempt}
            sent += [(position, *each) for each in proposer_step(*question, [])]
        return sent

    def receive(self, messages: Iterable[Sent]) -> list[Sent]:
        """Receive the acceptors' answers, and return the next messages; see :meth:`prepare`.

        A node ignores the answers to any ballot but its latest.
        """
        sent: list[Sent] = []
        answers = checked_messages(messages, ("promise", "accepted", "refused", "chosen"), "PaxosAcceptor")
        for acceptor, position, answer in answers:
            attempt = self._attempts.get(position)
            if attempt is None or attempt["question"][0] != answer.ballot or is_stopped(self.nodes[position]):
                continue
            if answer.promised is not None:
                attempt["round"] = max(attempt["round"], answer.promised[0])
            attempt["answers"].append((acceptor, answer))
            ballot, value, count = attempt["question"]
            following = proposer_step(ballot, value, count, attempt["answers"])
            sent += [(position, *each) for each in following]
            for _, message in following[:1]:
                if message.kind == "chosen":
                    self.chosen = snapshot(message.value)
                    _tell_proposer(self.nodes[position], message.value)
        return sent

    def __repr__(self) -> str:
        return f"PaxosProposer({self.nodes!r})"


class PaxosAcceptor(FixedNodes):
    """The acceptors of a round of Paxos that you run by hand; :func:`paxos` runs a whole round.

    Parameters
    ----------
    nodes : iterable
        The acceptors. A node with the method ``process(value)`` is asked to accept a value. It refuses by raising an
        exception, or if its ``response()`` returns anything but the value, True or None. Other nodes get the chosen
        value once in ``receive_decision(value)``, if they have that method. Each object keeps what it has promised and
        accepted, until you clear the attributes in which it has stored the value. For names, this group keeps it.
    seed : int, default 0
        The seed of the random pauses.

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
        super().__init__(nodes, "acceptor")
        keep_identity(self._lineup)
        self._seed = seed
        # The states of names, by position. Other nodes keep their own.
        self._states: dict[int, dict[str, Any]] = {}
        # The proposals that have found no majority, each with the position of the node that keeps trying.
        self._waiting: list[tuple[int, object]] = []
        self._accepted: list[Any] = []

    def process(self, request: Iterable[object]) -> None:
        """Run a whole round, in which several values are proposed at the same time, and one is chosen.

        Parameters
        ----------
        request : iterable
            The proposed values.

        Raises
        ------
        UnavailableError
            There is no value, or all nodes are stopped or refuse it.
        UnknownOutcomeError
            Only a minority is running or has accepted the value, so a later round may still choose it.
        """
        try:
            self._run(request)
        except UnavailableError as error:
            if self._waiting:
                raise UnknownOutcomeError(f"{error}; the next round tries the proposals again") from None
            raise

    def _run(self, request: Iterable[object]) -> None:
        values = list(map(snapshot, _checked_values(request, "PaxosAcceptor")))
        if not values:
            raise UnavailableError("no value was chosen: no running node has proposed one")
        running = [position for position, node in enumerate(self._lineup) if not is_stopped(node)]
        if not running:
            raise UnavailableError("no value was chosen: all acceptors are stopped")
        # Assign the values to the members in rotation, because there may be more values than members.
        self._waiting += zip(itertools.cycle(running), values, strict=False)
        states = self._load()
        self._deliver(self._choose(states, running), states, running)

    def _choose(self, states: list[AcceptorState], running: list[int]) -> object:
        """Simulate the waiting proposals among members that have the nodes' states, and return the winning value."""
        values = Values()
        members = TextbookPaxos([values.of_state(state) for state in states], self._seed)
        for position in set(range(len(states))).difference(running):
            members.crash(position + 1)
        proposals = [(position + 1, values.number(value)) for position, value in self._waiting]
        # New nodes could form a majority without the node that knows the chosen value, so that node is asked.
        informed = [(position + 1, proposals[0][1]) for position in running if states[position].chosen]
        number = members.propose(informed or proposals)
        if number is None:
            raise UnavailableError(_NO_MAJORITY)
        return values[number]

    def _deliver(self, value: object, states: list[AcceptorState], running: list[int]) -> None:
        """Let the nodes promise and accept the winning value. The core makes the ballot and counts the answers."""
        refusals: dict[int, Exception | None] = {}

        def accepts(position: int) -> bool:
            self._waiting = []
            node = self._lineup[position]
            refusals[position] = None if _has_learned(node, value) else _offer(node, value)
            return refusals[position] is None

        ballot, is_chosen = textbook_conclude([state.promised for state in states], running, accepts)
        if not refusals:
            raise UnavailableError(_NO_MAJORITY)
        self._accepted = []
        for position, refusal in refusals.items():
            _, accepted, chosen, proposers, _ = states[position]
            if refusal is None:
                self._accepted.append(value)
                accepted = (ballot, value)
                chosen = (value,) if is_chosen else chosen
            self._store(position, AcceptorState(ballot, accepted, chosen, proposers))
        if not is_chosen:
            for refusal in refusals.values():
                if isinstance(refusal, ConfigError):
                    raise refusal
            raise (UnknownOutcomeError if self._accepted else UnavailableError)(
                f"only {len(self._accepted)} of {len(states)} acceptors accepted {value!r}; a majority must"
            ) from next(filter(None, refusals.values()))

    def response(self) -> list[Any]:
        """Return the chosen value once for each node that has accepted it."""
        return [snapshot(value) for value in self._accepted]

    def receive(self, messages: Iterable[Sent]) -> list[Sent]:
        """Receive the proposers' messages, and return the answers; see :meth:`PaxosProposer.prepare`.

        A node's ``process(value)`` is called when it is to accept a value. If it refuses, it sends no answer.
        """
        answers: list[Sent] = []
        messages = checked_messages(messages, ("prepare", "accept", "chosen"), "PaxosProposer")
        states = self._load()
        for proposer, position, message in messages:
            if position not in range(len(states)):
                raise UnknownNodeError(f"there is no acceptor at position {position!r}", node=position)
            node = self._lineup[position]
            if is_stopped(node):
                continue
            state, answer = acceptor_step(states[position], message)
            if _takes_step(node, states[position], state):
                states[position] = state
                self._store(position, state)
                answers += [] if answer is None else [(position, proposer, answer)]
        self._accepted = [state.chosen[0] for state in states if state.chosen]
        return answers

    def _number_of(self, token: int) -> int:
        """Return the number of a proposer. A new one gets the next."""
        states = self._load()
        known = max((state.proposers for state in states), key=len)
        proposers = known if token in known else (*known, token)
        for position, state in enumerate(states):
            self._store(position, state._replace(proposers=proposers))
        return 1 + proposers.index(token)

    def _load(self) -> list[AcceptorState]:
        """Return each node's state, which follows the attributes that hold its value."""
        states = []
        for position, node in enumerate(self._lineup):
            stored = recall(node, "paxos") or self._states.get(position)
            state = AcceptorState(**stored) if stored else _BLANK
            if _is_cleared(node):
                state = AcceptorState(proposers=state.proposers)
                remember(node, "held", {})
                remember(node, "paxos", state._asdict())
            states.append(state)
        values = list(map(_value_of, self._lineup))
        for position, value in enumerate(values):
            if not same(value, states[position].seen_value):
                # It counts as accepted before the first round. The more nodes have a value, the higher its ballot.
                ballot = (0, sum(same(value, other) for other in values))
                accepted = None if value is None else (ballot, snapshot(value))
                states[position] = AcceptorState(accepted=accepted, proposers=states[position].proposers)
                self._store(position, states[position])
        chosen = [state.chosen[0] for state in states if state.chosen]
        if others := [value for value in chosen if not is_alike(value, chosen[0])]:
            raise ConfigError(
                f"these acceptors come from different groups, which have chosen {chosen[0]!r} and {others[0]!r}: "
                "use the acceptors of one group, or new ones"
            )
        return states

    def _store(self, position: int, state: AcceptorState) -> None:
        node = self._lineup[position]
        stored = state._asdict()
        stored["seen_value"] = _value_of(node)
        if not remember(node, "paxos", stored):
            self._states[position] = stored

    def __repr__(self) -> str:
        return f"PaxosAcceptor(nodes={len(self._lineup)}, value={next(iter(self._accepted), None)!r})"


def _has_request(node: object) -> bool:
    return callable(getattr(node, "request", None))


def _proposal_of(node: Any) -> Any:
    if _has_request(node):
        return node.request()
    # The `data` of an array is its buffer, and that of a data frame is a column.
    return node if hasattr(type(node), "__array__") else getattr(node, "data", node)


def _tell_proposer(node: object, chosen: object) -> None:
    if hasattr(node, "respond"):
        call_if_defined(node, "respond", snapshot(chosen))
    elif not _has_learned(node, chosen):
        call_if_defined(node, "receive_decision", snapshot(chosen))


def _has_learned(node: object, value: object) -> bool:
    """Return whether a node has got a value in ``receive_decision`` already, as an acceptor."""
    chosen = (recall(node, "paxos") or {}).get("chosen")
    return chosen is not None and not hasattr(node, "process") and is_alike(chosen[0], value)


def _value_of(node: object) -> object:
    return getattr(node, "value", None) if isinstance(node, Acceptor) else None


def _checked_values(values: Iterable[object], role: str) -> list[object]:
    items = list(values)
    for item in items:
        if is_message(item) or isinstance(item, PaxosMessage):
            raise ConfigError(
                f"this method takes the values of a whole round; pass messages to {role}.receive"
            )
    return items


def _takes_step(node: object, before: AcceptorState, after: AcceptorState) -> bool:
    """Tell a node of the value that a message has brought. Return whether it goes along."""
    if after.chosen and not before.chosen:
        has_value = before.accepted is not None and same(before.accepted[1], after.chosen[0])
        return (has_value and hasattr(node, "process")) or _offer(node, after.chosen[0]) is None
    is_new = after.accepted is not None and (
        before.accepted is None or before.accepted[0] != after.accepted[0]
    )
    if after.accepted is not None and is_new and hasattr(node, "process"):
        refusal = _offer(node, after.accepted[1])
        if isinstance(refusal, ConfigError):
            raise refusal
        return refusal is None
    return True


def _holders(node: object, value: object) -> set[str]:
    """Return the names of a node's attributes that are a value, or have it in their lists, tuples and dicts."""

    def holds(item: object, depth: int) -> bool:
        parts = (
            item.values() if isinstance(item, dict) else item if isinstance(item, list | tuple | set) else ()
        )
        return same(item, value) or (depth > 0 and any(holds(part, depth - 1) for part in parts))

    # Two levels reach a list of (ballot, value) pairs.
    return {name for name, item in stored_attributes(node).items() if holds(item, 2)}


def _is_cleared(node: object) -> bool:
    """Return whether the attributes in which a node has stored its value have lost it."""
    held = recall(node, "held")
    if not held or not held["names"] or held["names"] & _holders(node, held["value"]):
        return False
    # A node that only learns may go on to other data, such as its next proposal.
    return hasattr(node, "process") or all(getattr(node, name, None) is None for name in held["names"])


def _offer(node: Any, value: object) -> Exception | None:
    """Ask a node to accept a value. Return None if it does, or else why not."""
    given = snapshot(value)
    # An attribute that equals the value by chance, such as an id, does not count as storing it.
    unrelated = _holders(node, value) - (recall(node, "held") or {}).get("names", set())
    response = None
    try:
        if hasattr(node, "process"):
            node.process(given)
            response = node.response() if hasattr(node, "response") else None
        else:
            call_if_defined(node, "receive_decision", given)
    except Exception as error:  # noqa: BLE001 - after any exception, this acceptor has not accepted the value
        return error
    is_silent = response is None and not isinstance(node, Acceptor)
    if is_silent or response is True or response is given or is_alike(response, value):
        holders = _holders(node, given)
        remember(node, "held", {"names": holders - unrelated or holders, "value": given})
        return None
    if response is False:
        return UnavailableError(f"the response of {node!r} is False")
    return ConfigError(
        f"{node!r} has not accepted {value!r}, because its response is {response!r}: "
        "return the value or True to accept it, and return False or raise an exception to refuse it"
    )
