"""The rows of a trace."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from itertools import zip_longest
from typing import Any, Literal, TypeAlias

from coterie._coterie import trace_value
from coterie.sim._syntax import in_python_syntax
from coterie.sim._values import kind_of

#: A step that a diagram highlights, such as a violation: (step number, time, process, text).
MarkedStep: TypeAlias = tuple[int, float, int, str]

VerbName: TypeAlias = Literal[
    "start",
    "receive",
    "expire",
    "request",
    "link",
    "synced",
    "send",
    "promise",
    "persist",
    "checkpoint",
    "set",
    "cancel",
    "answer",
    "notify",
    "lost",
    "crash",
    "begin",
    "end",
    "become",
]


@dataclass(frozen=True, slots=True)
class Row:
    """One event of a trace.

    Attributes
    ----------
    at : float
        The simulation's time, in seconds.
    step : int
        The number of inputs that were handled before.
    node : int or None
        The process of the event; None for an event of the whole simulation.
    verb : str
        The kind of event:

        - an input: "start", "receive", "expire", "request", "link" or "synced";
        - an effect, which only a recording has: "send", "promise" (a message that leaves once the earlier records are
          on the disk), "persist", "checkpoint", "set", "cancel", "answer" or "notify";
        - "lost" for a message, "crash", "become" for a new role, and "begin" or "end" for a fault.
    peer : int or None
        The other process: the sender or the receiver of a message.
    fingerprint : str
        A hash of the event's content.
    text : str
        A description of the event. Unless the simulation was created with ``record=True``, only faults have a
        description.
    sent : float or None
        The time at which the message was sent, if it has arrived ("receive") or was lost at the receiver ("lost").
        None if the message was lost at the sender.
    role : str or None
        The new role of a member ("become"), such as "Leader".
    term : int or None
        The term in which the process has that role.
    message_id : int or None
        The same number in all rows that send, receive or lose one message.
    deadline : float or None
        In a recording, the simulation's time at which a timer will expire: the timer that the row sets, or the election
        timer of a Raft node after a batch of inputs.
    encoded : bytes or None
        The stored form of :attr:`value`.

    Examples
    --------
    >>> from coterie import raft, sim
    >>> world = sim.World(raft.Node, members=3, seed=7)
    >>> world.run(seconds=1)
    >>> world.trace[0].verb
    'start'
    """

    at: float
    step: int
    node: int | None
    verb: str
    peer: int | None
    fingerprint: str
    text: str
    sent: float | None = None
    role: str | None = None
    term: int | None = None
    message_id: int | None = field(default=None, compare=False, repr=False)
    deadline: float | None = field(default=None, compare=False, repr=False)
    encoded: bytes | None = field(default=None, compare=False, repr=False)

    @property
    def value(self) -> Any:
        """The message, record, timer, request, answer, event or fault: a :class:`Value`, or plain data.

        Unless the simulation was created with ``record=True``, only faults have a value, and other rows return None.
        """
        return None if self.encoded is None else trace_value(self.encoded)

    @property
    def kind(self) -> str:
        """The kind of :attr:`value`: its field "type" or "kind", its class, or its first item. Empty if it has none."""
        return kind_of(self.value)

    def __str__(self) -> str:
        subject = "world" if self.node is None else f"n{self.node}"
        peer = "" if self.peer is None else f" n{self.peer}"
        words = description_of(self) or ("" if self.verb == "crash" else f"#{self.fingerprint}")
        if self.role is not None:
            words = f"{self.role} term={self.term}"
        return f"{self.step:>7} {self.at:>14.9f} {subject} {self.verb}{peer} {words}".rstrip()


def description_of(row: Row) -> str:
    """Return the text of a row as reports and diagrams show it."""
    # The name of a timer is the user's text, and has no quotes.
    return row.text if row.verb in {"set", "cancel", "expire"} else in_python_syntax(row.text)


def _set_state(row: Row, state: list[object]) -> None:
    # The pickles of releases up to 0.6 lack the last fields.
    for name, value in zip_longest(FIELDS, state):
        object.__setattr__(row, name, value)


# Early releases of Python 3.11 replace this method if the class itself defines it.
Row.__setstate__ = _set_state  # type: ignore[attr-defined]

FIELDS = tuple(it.name for it in fields(Row))
#: The fields that `Trace.columns` returns.
COLUMNS = tuple(it.name for it in fields(Row) if it.compare)
