"""The messages of Paxos, and what an acceptor or a proposer does with one. The Rust core decides each step."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from coterie._coterie import textbook_accept, textbook_propose
from coterie.exceptions import ConfigError
from coterie.textbook._values import snapshot

__all__ = ["PaxosMessage"]

#: A round, and the number of a proposer.
Ballot = tuple[int, int]
_Kind = Literal["prepare", "promise", "accept", "accepted", "refused", "chosen"]
_MessageRow = tuple[str, Ballot, Ballot | None, int | None]
StateRow = tuple[Ballot, tuple[Ballot, int] | None, int | None]


@dataclass(frozen=True)
class PaxosMessage:
    """A message of Paxos that you pass by hand; see :meth:`PaxosProposer.prepare`.

    Attributes
    ----------
    kind : {"prepare", "promise", "accept", "accepted", "refused", "chosen"}
        A proposer sends "prepare", then "accept", and at last "chosen". An acceptor answers with "promise", "accepted"
        or "refused". If it knows the chosen value, it answers with "chosen".
    ballot : (int, int)
        The attempt to which the message belongs: a round, and the number of the proposer. It prints as ``2.1``.
    value : object
        The value that is to be accepted, or that is chosen. In a promise, the value that was accepted before.
    accepted : (int, int) or None
        In a promise, the ballot under which the acceptor has accepted `value`; None if it has accepted nothing.
    promised : (int, int) or None
        In a refusal, the higher ballot that the acceptor has promised.

    Examples
    --------
    >>> from coterie.textbook import PaxosMessage
    >>> print(PaxosMessage("promise", (2, 1), "tea", accepted=(1, 2)))
    Promise ballot=2.1 accepted=1.2 value='tea'
    """

    kind: _Kind
    ballot: tuple[int, int]
    value: Any = None
    accepted: tuple[int, int] | None = None
    promised: tuple[int, int] | None = None

    def __str__(self) -> str:
        ballots = {"ballot": self.ballot, "accepted": self.accepted, "promised": self.promised}
        words = [f"{name}={ballot[0]}.{ballot[1]}" for name, ballot in ballots.items() if ballot]
        if _has_value(self):
            words.append(f"value={self.value!r}")
        return " ".join([self.kind.capitalize(), *words])


#: (sender, receiver, message). The sender and the receiver are positions among the proposers or the acceptors.
Sent = tuple[int, int, PaxosMessage]


class AcceptorState(NamedTuple):
    """What an acceptor keeps. A value is in a tuple, because it may be None."""

    promised: Ballot = (0, 0)
    accepted: tuple[Ballot, object] | None = None
    chosen: tuple[object] | None = None
    #: A token for each proposer so far. Its position gives it a number, so that no two proposers share a ballot.
    proposers: tuple[int, ...] = ()
    #: The attribute `value` of an `Acceptor` when this state was stored.
    seen_value: object = None


class Values:
    """The values for which the Rust core sees only numbers."""

    def __init__(self) -> None:
        self._values: list[object] = []

    def number(self, value: object) -> int:
        """Return a new number that stands for a value."""
        self._values.append(value)
        return len(self._values)

    def __getitem__(self, number: int) -> Any:
        return snapshot(self._values[number - 1])

    def of_state(self, state: AcceptorState) -> StateRow:
        """Return an acceptor's state as the core takes it."""
        accepted = None if state.accepted is None else (state.accepted[0], self.number(state.accepted[1]))
        return state.promised, accepted, None if state.chosen is None else self.number(state.chosen[0])

    def of_message(self, message: PaxosMessage) -> _MessageRow:
        """Return a message as the core takes it."""
        number = self.number(message.value) if _has_value(message) else None
        return message.kind, message.ballot, message.accepted or message.promised, number

    def message(self, row: Any) -> PaxosMessage:
        """Return a message of the core."""
        kind, ballot, other, number = row
        value = None if number is None else self[number]
        if kind == "refused":
            return PaxosMessage(kind, ballot, promised=other)
        return PaxosMessage(kind, ballot, value, accepted=other)


def acceptor_step(state: AcceptorState, message: PaxosMessage) -> tuple[AcceptorState, PaxosMessage | None]:
    """Return an acceptor's state after a message, and its answer."""
    values = Values()
    (promised, accepted, chosen), answer = textbook_accept(values.of_state(state), values.of_message(message))
    state = state._replace(
        promised=promised,
        accepted=None if accepted is None else (accepted[0], values[accepted[1]]),
        chosen=None if chosen is None else (values[chosen],),
    )
    # A node that learns the chosen value would pass it on, but the proposer has it already.
    return state, None if answer is None or message.kind == "chosen" else values.message(answer)


def proposer_step(
    ballot: Ballot, value: object, acceptors: int, answers: Sequence[tuple[int, PaxosMessage]]
) -> list[tuple[int, PaxosMessage]]:
    """Return what a proposer sends after the last of the answers to an attempt, or at first if there is none."""
    values = Values()
    rows = [(acceptor, values.of_message(answer)) for acceptor, answer in answers]
    sent = textbook_propose(ballot, values.number(value), acceptors, rows)
    return [(acceptor, values.message(row)) for acceptor, row in sent]


def is_message(item: object) -> bool:
    """Return whether an item is a message with its sender and its receiver."""
    return isinstance(item, (tuple, list)) and len(item) == 3 and isinstance(item[2], PaxosMessage)


def checked_messages(messages: Iterable[Sent], kinds: Sequence[_Kind], other_role: str) -> list[Sent]:
    """Return messages as a list, if all are for the role that takes these kinds."""
    items = list(messages)
    for item in items:
        if not is_message(item):
            raise ConfigError(f"{item!r} is not (sender, receiver, message); pass a list of such tuples")
        if item[2].kind not in kinds:
            raise ConfigError(
                f"the message `{item[2]}` is not for this role; pass it to {other_role}.receive"
            )
    return items


def _has_value(message: PaxosMessage) -> bool:
    return message.kind in {"accept", "chosen"} or message.accepted is not None
