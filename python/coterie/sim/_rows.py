"""The rows of a trace."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Literal, TypeAlias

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
        The kind of event: an input ("receive"), an effect ("send"), or the start or end of a fault.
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

    def __str__(self) -> str:
        subject = "world" if self.node is None else f"n{self.node}"
        peer = "" if self.peer is None else f" n{self.peer}"
        words = self.text or "#" + self.fingerprint if self.role is None else f"{self.role} term={self.term}"
        return f"{self.step:>7} {self.at:>14.9f} {subject} {self.verb}{peer} {words}"


COLUMNS = tuple(field.name for field in fields(Row))
