"""The trace of a simulation: the events that happened in it."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from math import inf
from typing import Any, Literal, TypeAlias

from coterie.sim._diagram import Diagram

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
        A description of the event. Only faults have one unless the simulation was created with ``record=True``.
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
        who = "world" if self.node is None else f"n{self.node}"
        peer = "" if self.peer is None else f" n{self.peer}"
        words = self.text or "#" + self.fingerprint if self.role is None else f"{self.role} term={self.term}"
        return f"{self.step:>7} {self.at:>14.9f} {who} {self.verb}{peer} {words}"


COLUMNS = tuple(field.name for field in fields(Row))

# Events that change a lasting state, which later rows do not repeat.
_LASTING = frozenset({"start", "crash", "begin", "end", "become"})


class Trace(Sequence[Row]):
    """The events of a simulation, in order: the last inputs, or all events if the simulation records them.

    Parameters
    ----------
    columns : mapping of str to list
        The fields of :class:`Row`, each as a list.
    before : mapping of str to list, optional
        The same for earlier rows that describe the state at the beginning of the trace.
    violation : (int, float, int, str), optional
        The violation at the end of the trace: the step, the time, the process, and the text.

    Examples
    --------
    >>> from coterie import raft, sim
    >>> world = sim.World(raft.Node, members=3, seed=7, record=True)
    >>> world.run(seconds=1)
    >>> print(world.trace.filter(node=1, verb="persist")[0].text)
    Identity { cluster: 0, id: n1 }
    >>> sorted(world.trace.columns())
    ['at', 'fingerprint', 'node', 'peer', 'role', 'sent', 'step', 'term', 'text', 'verb']
    """

    def __init__(
        self,
        columns: Mapping[str, list[Any]],
        *,
        before: Mapping[str, list[Any]] | None = None,
        violation: tuple[int, float, int, str] | None = None,
    ) -> None:
        # In the order of the fields of `Row`, because rows are built by position.
        self._columns = {name: list(columns[name]) for name in COLUMNS}
        self._before = {name: list(before[name]) if before else [] for name in COLUMNS}
        self._violation = violation

    def filter(
        self,
        *,
        node: int | None = None,
        verb: VerbName | None = None,
        start: float = 0.0,
        end: float = inf,
        text: str = "",
    ) -> Trace:
        """Return the rows that match all given conditions.

        Parameters
        ----------
        node : int, optional
            Only events of this process, and messages to it or from it.
        verb : str, optional
            Only events of this kind.
        start, end : float, optional
            Only events from `start` on and before `end`, in seconds.
        text : str, optional
            Only events whose description contains this text.

        Returns
        -------
        Trace
            The matching rows, in the same order.
        """
        columns = self._columns
        kept = [
            index
            for index in range(len(self))
            if (node is None or node in {columns["node"][index], columns["peer"][index]})
            and (verb is None or columns["verb"][index] == verb)
            and start <= columns["at"][index] < end
            and text in columns["text"][index]
        ]
        violation = self._violation if self._violation is not None and self._violation[1] < end else None
        table = {name: [values[index] for index in kept] for name, values in columns.items()}
        return Trace(table, before=self._before, violation=violation)

    def plot(
        self,
        start: float | None = None,
        end: float | None = None,
        *,
        nodes: Iterable[int] | None = None,
        events: int = 200,
        width: int | None = None,
        scale: Literal["events", "time"] = "events",
        step: int | None = None,
    ) -> Diagram:
        """Draw the trace as a space-time diagram.

        Parameters
        ----------
        start, end : float, optional
            The time span to draw, in seconds of the simulation's time. By default the whole trace.
        nodes : iterable of int, optional
            The processes to draw, in this order. By default all. Messages to and from other processes are
            left out.
        events : int, default 200
            The greatest number of messages, requests, answers, events and timers to draw. The most
            informative ones are chosen, and the diagram shows how many were left out.
        width : int, optional
            The width of the picture, in pixels. By default as wide as needed.
        scale : {"events", "time"}, default "events"
            The time axis. ``"events"`` stretches busy periods, so that long waits and quick exchanges are
            both visible; ``"time"`` is linear.
        step : int, optional
            A step to mark. A violation at the end is always marked.

        Returns
        -------
        Diagram
            The diagram. A notebook displays it, ``print`` shows it in a terminal, and ``save`` writes it to a
            file.

        Examples
        --------
        >>> from coterie import raft, sim
        >>> world = sim.World(raft.Node, members=3, seed=7, record=True)
        >>> world.run(seconds=1)
        >>> world.trace.filter(end=0.2).plot(events=20)
        <Diagram of 3 processes, 7.651e-06 s to 0.153314 s: 20 of 53 events>
        """
        return Diagram(
            self, start=start, end=end, nodes=nodes, events=events, width=width, scale=scale, step=step
        )

    @property
    def before(self) -> Trace:
        """Earlier rows that describe the state at the beginning of the trace.

        These are the last start or crash of each process, its role, and the faults that are active.
        """
        return Trace(self._before)

    def _repr_html_(self) -> str:
        return self.plot(events=120)._repr_html_()

    def columns(self) -> dict[str, list[Any]]:
        """Return each field of :class:`Row` as a list: ``pandas.DataFrame(trace.columns())``."""
        return {name: list(values) for name, values in self._columns.items()}

    def to_json(self) -> str:
        """Return the rows with one JSON object per line."""
        lines = (dict(zip(COLUMNS, values, strict=True)) for values in self._rows())
        return "".join(f"{json.dumps(line)}\n" for line in lines)

    def _rows(self) -> Iterator[tuple[Any, ...]]:
        return zip(*self._columns.values(), strict=True)

    def __len__(self) -> int:
        return len(self._columns["at"])

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            first, _, step = index.indices(len(self))
            table = {name: values[index] for name, values in self._columns.items()}
            # A violation belongs to the last row.
            is_end = len(self) - 1 in range(len(self))[index]
            part = Trace(table, before=self._before, violation=self._violation if is_end else None)
            # Earlier rows that describe a lasting state still apply at the beginning of the part.
            verbs = self._columns["verb"][:first] if step > 0 else []
            lasting = [number for number, verb in enumerate(verbs) if verb in _LASTING]
            for name, values in self._columns.items():
                part._before[name].extend(values[number] for number in lasting)
            return part
        return Row(*[values[index] for values in self._columns.values()])

    def __iter__(self) -> Iterator[Row]:
        return (Row(*values) for values in self._rows())

    def __str__(self) -> str:
        return "\n".join(map(str, self))

    def __repr__(self) -> str:
        return f"<Trace of {len(self)} rows>"
