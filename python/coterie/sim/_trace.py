"""The trace of a simulation, which lists its events, and the diagram of a trace."""

from __future__ import annotations

import functools
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import inf
from os import PathLike
from pathlib import Path
from typing import Any, Literal, SupportsIndex, get_args

from coterie._base.types import check_int
from coterie.exceptions import ConfigError, UnknownNodeError
from coterie.sim._diagram import drawing, story, terminal
from coterie.sim._diagram.choice import choose
from coterie.sim._rows import COLUMNS, FIELDS, MarkedStep, Row, VerbName
from coterie.sim._timeline import Columns, Timeline, unsent_messages

# Events with a lasting effect, such as a crash or a new role. A slice of a trace gets its initial state from them.
_LASTING = frozenset({"start", "crash", "begin", "end", "become"})
# Only a recording has rows with these verbs.
_EFFECTS = frozenset({"send", "promise", "persist", "checkpoint", "set", "cancel", "answer", "notify"})


class Trace(Sequence[Row]):
    """The events of a simulation, in order: the last inputs, or all events if the simulation records them.

    Parameters
    ----------
    columns : mapping of str to list
        The fields of :class:`Row`, each as a list.
    before : mapping of str to list, optional
        Columns like `columns`, for the earlier rows that describe the state at the beginning of the trace.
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
        columns: Mapping[str, Sequence[Any]],
        *,
        before: Mapping[str, Sequence[Any]] | None = None,
        violation: MarkedStep | None = None,
    ) -> None:
        self._columns = _complete(columns)
        self._before = _complete(before or dict.fromkeys(COLUMNS, ()))
        self._violation = violation

    def __getstate__(self) -> dict[str, Any]:
        # Releases up to 0.6 build rows from all columns, so the newer columns are stored beside them.
        state = dict(vars(self))
        for table in ("_columns", "_before"):
            state[f"{table}_details"] = {name: state[table][name] for name in FIELDS if name not in COLUMNS}
            state[table] = {name: state[table][name] for name in COLUMNS}
        return state

    def __setstate__(self, state: dict[str, Any]) -> None:
        for table in ("_columns", "_before"):
            state[table] = _complete(state[table] | state.pop(f"{table}_details", {}))
        vars(self).update(state)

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
            Only events of this kind; :class:`Row` lists the verbs. "send" finds every message that was sent, so also
            each "promise" whose wait for the disk has ended.
        start, end : float, optional
            Only events from `start` on and before `end`, in seconds.
        text : str, optional
            Only events whose description contains this text.

        Returns
        -------
        Trace
            The matching rows, in the same order.

        Raises
        ------
        ConfigError
            There is no such verb, or it names an effect and the simulation was not recorded.
        """
        columns = self._columns
        has_verb = self._has_verb(verb)
        matches = [
            index
            for index in range(len(self))
            if (node is None or node in {columns["node"][index], columns["peer"][index]})
            and has_verb[index]
            and start <= columns["at"][index] < end
            and text in columns["text"][index]
        ]
        violation = self._violation if self._violation is not None and self._violation[1] < end else None
        table = {name: [values[index] for index in matches] for name, values in columns.items()}
        return self._part(table, violation)

    def _has_verb(self, verb: str | None) -> list[bool]:
        """Return whether each row matches a verb."""
        verbs = self._columns["verb"]
        if verb is not None and verb not in get_args(VerbName):
            raise ConfigError(f"verb is {verb!r}; it must be one of {', '.join(get_args(VerbName))}")
        if verb in _EFFECTS and _EFFECTS.isdisjoint(verbs):
            inputs = zip(verbs, self._columns["text"], strict=True)
            if any(it in {"receive", "request", "expire"} and not text for it, text in inputs):
                raise ConfigError(
                    f"only a recording has {verb!r} rows; create the simulation with record=True"
                )
        if verb == "send":
            rows = zip(verbs, self._columns["message_id"], strict=True)
            return [it in {"send", "promise"} and id not in self._unsent for it, id in rows]
        return [verb in {None, it} for it in verbs]

    @functools.cached_property
    def _unsent(self) -> set[int]:
        return unsent_messages(self._columns)

    def _part(self, table: Columns, violation: MarkedStep | None) -> Trace:
        part = Trace(table, before=self._before, violation=violation)
        # A part may lack the rows that show whether a promise has left.
        part._unsent = self._unsent
        return part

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
        """Return each field of :class:`Row` up to ``term`` as a list: ``pandas.DataFrame(trace.columns())``."""
        return {name: list(self._columns[name]) for name in COLUMNS}

    def to_json(self) -> str:
        """Return the rows with one JSON object per line."""
        rows = zip(*self.columns().values(), strict=True)
        return "".join(f"{json.dumps(dict(zip(COLUMNS, row, strict=True)))}\n" for row in rows)

    def __len__(self) -> int:
        return len(self._columns["at"])

    def __getitem__(self, index: SupportsIndex | slice) -> Any:
        if isinstance(index, slice):
            first, _, step = index.indices(len(self))
            table = {name: values[index] for name, values in self._columns.items()}
            # A violation belongs to the last row, so the slice keeps it only if the slice includes that row.
            is_end = len(self) - 1 in range(len(self))[index]
            part = self._part(table, self._violation if is_end else None)
            # Keep the crashes, roles and faults from before the slice. A diagram needs them for its initial state.
            verbs = self._columns["verb"][:first] if step > 0 else []
            lasting = [number for number, verb in enumerate(verbs) if verb in _LASTING]
            for name, values in self._columns.items():
                part._before[name].extend(values[number] for number in lasting)  # noqa: SLF001 - a Trace
            return part
        return Row(*[values[index] for values in self._columns.values()])

    def __iter__(self) -> Iterator[Row]:
        return (Row(*values) for values in zip(*self._columns.values(), strict=True))

    def __str__(self) -> str:
        return "\n".join(map(str, self))

    def __repr__(self) -> str:
        return f"<Trace of {len(self)} rows>"


def _complete(columns: Mapping[str, Sequence[Any]]) -> Columns:
    """Return all columns in the order of the fields of `Row`. Those that old traces lack are filled with None."""
    missing = [None] * len(columns["at"])
    return {name: list(columns[name] if name in COLUMNS else columns.get(name, missing)) for name in FIELDS}


def timeline_of(trace: Trace) -> Timeline:
    """Return the timeline of a trace."""
    return Timeline(trace._columns, trace._before)  # noqa: SLF001 - this module's


def trace_of(rows: Iterable[Row]) -> Trace:
    """Return a trace of some rows."""
    rows = list(rows)
    return Trace({name: [getattr(row, name) for row in rows] for name in FIELDS})


class Diagram:
    """A space-time diagram: processes as lines, time from left to right, messages as arrows.

    The color of a line is the term of the process, and a leader has a thick line. A candidate has a dashed line.
    A line ends in a cross where its process crashes, and is hatched while the process is paused. A fault is a shaded
    band over the processes that it affects. A lost message is a dashed arrow that ends in a cross. A bar before an
    arrow shows how long a promise waited for the disk. The name of a message appears beside its arrow if there is room,
    and its tooltip has the details.

    :meth:`World.plot` and :meth:`Trace.plot` return diagrams. A notebook displays them, in light and dark
    themes and with colors that color-blind readers can tell apart. ``print`` shows them in a terminal.

    Parameters
    ----------
    trace : Trace
        The trace to draw.
    start, end, nodes, events, width, scale, step
        As in :meth:`Trace.plot`.

    Raises
    ------
    ConfigError
        A setting is invalid.
    UnknownNodeError
        One of the nodes is not in the trace.

    Notes
    -----
    Equal runs give identical pictures. If not all events fit, the diagram prefers rare events, and events near a crash,
    an election, a fault or a violation. A strip under the lines shows when the other events happened, and its caption
    counts them. Disk writes, hints about connections, and the setting and canceling of timers are never drawn.

    By default, time is not drawn to scale, because a message takes microseconds and an election timeout takes a large
    fraction of a second.

    Examples
    --------
    >>> from coterie import raft, sim
    >>> world = sim.World(raft.Node, members=3, seed=7, record=True)
    >>> world.run(seconds=0.3)
    >>> diagram = world.plot(events=8)
    >>> diagram.svg[:4]
    '<svg'
    >>> print(diagram.text(width=64, ascii=True))
         seconds        n1            n2            n3
        0.002319         |             |             | PreCandida...
        0.002449         |<-----RequestPreVote-------|
        0.002482         |             |<RequestPreV-|
        0.002598         |--------PreVote yes------->|
        0.002598         |             |             | Candidate 1
        0.002614         |             |-PreVote yes>|
        0.002974         |<-------RequestVote--------|
        0.002974         | Follower 1  |             |
        0.003022         |             |<RequestVote-|
        0.003022         |             | Follower 1  |
        0.003171         |---------Vote yes--------->#
        0.003171         |             |             # Leader 1
        0.003450         |             |             # @ Stored
             ...  55 more, not shown
    """

    def __init__(
        self,
        trace: Trace,
        *,
        start: float | None = None,
        end: float | None = None,
        nodes: Iterable[int] | None = None,
        events: int = 200,
        width: int | None = None,
        scale: Literal["events", "time"] = "events",
        step: int | None = None,
    ) -> None:
        check_int("events", events, 0, 100_000)
        if width is not None:
            check_int("width", width, 200, 100_000)
        if scale not in ("events", "time"):
            raise ConfigError(f'scale is {scale!r}; it must be "events" or "time"')
        contents = story.Story(timeline_of(trace))
        shown_nodes = (
            contents.nodes if nodes is None else list(dict.fromkeys(node.__index__() for node in nodes))
        )
        for node in shown_nodes:
            if node not in contents.nodes:
                raise UnknownNodeError(f"there is no process {node} in this trace", node=node)
        start = contents.start if start is None else float(start)
        mark = trace._violation  # noqa: SLF001 - private to this package
        if end is None:
            # Some invariants are checked only at intervals, so a violation can be later than the last row.
            end = contents.end if mark is None else max(contents.end, mark[1])
        end = float(end)
        # The negated comparison also refuses NaN.
        if not start <= end:
            raise ConfigError(f"start is {start!r} and end is {end!r}; start must not be after end")
        if step is not None:
            row = next((row for row in trace if row.step >= step), None)
            mark = None if row is None else (step, row.at, row.node or 0, f"step {step}")
        self._choice = choose(contents, shown_nodes, start, end, events, mark)
        self._width = width
        self._linear = scale == "time"

    @property
    def drawn(self) -> int:
        """The number of messages, requests, answers, events and timers that are drawn."""
        return len(self._choice.drawn)

    @property
    def left_out(self) -> int:
        """The number of other events between the start and the end, which are only counted."""
        return len(self._choice.left_out)

    @property
    def svg(self) -> str:
        """The picture as a self-contained SVG document, without scripts, fonts or links."""
        return drawing.Drawing(self._choice, self._width, linear=self._linear).svg()

    def text(self, *, width: int = 100, ascii: bool = False) -> str:  # noqa: A002 - the usual name of this character set
        """Return the diagram as text: a column for each process, a line for each event.

        Parameters
        ----------
        width : int, default 100
            The greatest length of a line, in characters; at least 40.
        ascii : bool, default False
            Whether to use only ASCII characters.

        Returns
        -------
        str
            The lines, without a line break at the end.
        """
        check_int("width", width, 40, 10_000)
        return terminal.write(self._choice, width, in_ascii=ascii)

    def save(self, path: str | PathLike[str]) -> Path:
        """Write the picture to a file.

        Parameters
        ----------
        path : path
            The path of the file. Its ending, ``.svg``, ``.html`` or ``.txt``, determines the format.

        Returns
        -------
        pathlib.Path
            The path of the file.

        Raises
        ------
        ConfigError
            The path has another ending.
        """
        path = Path(path)
        kind = path.suffix.lower()
        if kind == ".svg":
            text = self._repr_svg_()
        elif kind in {".html", ".htm"}:
            text = drawing.page(self._repr_html_())
        elif kind == ".txt":
            text = f"{self}\n"
        else:
            raise ConfigError(f"{path}: the name of a picture must end with .svg, .html or .txt")
        path.write_text(text, encoding="utf-8", newline="\n")
        return path

    def _repr_html_(self) -> str:
        return f'<div style="overflow-x:auto">{self.svg}</div>'

    def _repr_svg_(self) -> str:
        return drawing.Drawing(self._choice, self._width, linear=self._linear).svg(alone=True)

    def __str__(self) -> str:
        return self.text()

    def __repr__(self) -> str:
        choice = self._choice
        count = len(choice.nodes)
        processes = f"{count} process{'' if count == 1 else 'es'}"
        span = f"{choice.start:.6g} s to {choice.end:.6g} s"
        return f"<Diagram of {processes}, {span}: {self.drawn} of {self.drawn + self.left_out} events>"
