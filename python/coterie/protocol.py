"""The interface that all protocols share: six kinds of input, and effects as output.

::

    start receive expire request link flush ──►  state machine   ──► Send Persist Checkpoint Promise
                   (with the time)                                       Set Cancel Answer Notify

A protocol is a state machine. Each call passes it an input and the time, and returns effects, in the order in
which the caller must carry them out. The machine itself does no I/O, so the same machine runs in a
simulation, in a thread and over TCP. Its random numbers come from a seed.

**The durability rule.** A :class:`Send` goes out at once, and must not promise anything that a crash could
undo. A :class:`Promise` goes out only when every record that this machine persisted before it is durable.

Examples
--------
>>> from coterie import protocol, raft
>>> node = raft.Node(1)
>>> [type(effect).__name__ for effect in node.start(0.0, seed=1)]
['Persist', 'Set']
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

__all__ = [
    "Answer",
    "Cancel",
    "Checkpoint",
    "Effect",
    "Notify",
    "Persist",
    "Promise",
    "Send",
    "Set",
]

LinkName: TypeAlias = Literal["Up", "Down", "Refused"]


class _Effect:
    """An action that a state machine asks its caller to perform.

    Examples
    --------
    >>> for effect in [Persist("vote for 2"), Promise(2, "you have my vote"), Set("Election", 0.3)]:
    ...     print(effect)
    Persist vote for 2
    Promise 2 you have my vote
    Set Election 0.3
    >>> print(Answer(7, error="too late"))
    Answer 7 error: too late
    """

    __slots__: tuple[str, ...] = ()

    def __str__(self) -> str:
        return " ".join([type(self).__name__, *(str(getattr(self, name)) for name in self.__slots__)])


@dataclass(frozen=True, slots=True)
class Send(_Effect):
    """A message to send at once. It must not promise anything that a crash could undo.

    Attributes
    ----------
    to : int
        The id of the receiver.
    message : object
        The message.
    """

    to: int
    message: Any


@dataclass(frozen=True, slots=True)
class Persist(_Effect):
    """A record to append to the write-ahead log. Only a `Promise` waits until the record is durable.

    Attributes
    ----------
    record : object
        The record to write.
    """

    record: Any


@dataclass(frozen=True, slots=True)
class Checkpoint(_Effect):
    """A record that replaces all earlier records in the write-ahead log, to keep the log short.

    Attributes
    ----------
    record : object
        The record to write.
    """

    record: Any


@dataclass(frozen=True, slots=True)
class Promise(_Effect):
    """A message to send once every record persisted before it is durable.

    A promise that a machine sends to itself comes back through its ``receive``.

    Attributes
    ----------
    to : int
        The id of the receiver.
    message : object
        The message.
    """

    to: int
    message: Any


@dataclass(frozen=True, slots=True)
class Set(_Effect):
    """A timer to set. It replaces a timer of the same name.

    Attributes
    ----------
    timer : str
        The name of the timer.
    at : float
        When the timer expires, in seconds on the machine's clock.
    """

    timer: str
    at: float


@dataclass(frozen=True, slots=True)
class Cancel(_Effect):
    """A timer to cancel.

    Attributes
    ----------
    timer : str
        The name of the timer.
    """

    timer: str


@dataclass(frozen=True, slots=True)
class Answer(_Effect):
    """The answer to a request.

    Attributes
    ----------
    id : int
        The id of the request.
    value : object
        The answer; None if there is an error.
    error : object
        Why the request failed; None if it succeeded.
    """

    id: int
    value: Any = None
    error: Any = None

    def __str__(self) -> str:
        return f"Answer {self.id} {self.value if self.error is None else f'error: {self.error}'}"


@dataclass(frozen=True, slots=True)
class Notify(_Effect):
    """An event for the application.

    Attributes
    ----------
    event : object
        The event.
    """

    event: Any


Effect: TypeAlias = Send | Persist | Checkpoint | Promise | Set | Cancel | Answer | Notify


def __dir__() -> list[str]:
    return sorted(__all__)
