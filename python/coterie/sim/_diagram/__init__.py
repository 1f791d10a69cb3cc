"""Space-time diagrams of a simulation's trace, as SVG and as text for a terminal.

::

    rows ──► story.py: the processes' lives and roles, messages, faults
               └──► choice.py: the most informative events, and a count of the others
                      ├──► drawing.py: SVG
                      └──► terminal.py: text
"""

from __future__ import annotations

from collections.abc import Iterable
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from coterie._base.types import check_int
from coterie.exceptions import ConfigError, UnknownNodeError
from coterie.sim._diagram import drawing, story, terminal
from coterie.sim._diagram.choice import Choice, choose

if TYPE_CHECKING:
    from coterie.sim import Trace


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
        contents = story.read(trace)
        shown = contents.nodes if nodes is None else list(dict.fromkeys(node.__index__() for node in nodes))
        for node in shown:
            if node not in contents.nodes:
                raise UnknownNodeError(f"there is no process {node} in this trace", node=node)
        start = contents.start if start is None else float(start)
        mark = trace._violation
        if end is None:
            # Some invariants are checked only at intervals, so a violation can be later than the last row.
            end = contents.end if mark is None else max(contents.end, mark[1])
        end = float(end)
        # Written this way round, it also refuses NaN.
        if not start <= end:
            raise ConfigError(f"start is {start!r} and end is {end!r}; start must not be after end")
        if step is not None:
            row = next((row for row in trace if row.step >= step), None)
            mark = None if row is None else (step, row.at, row.node or 0, f"step {step}")
        self._choice = choose(contents, shown, start, end, events, mark)
        self._width, self._linear = width, scale == "time"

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
        return drawing.draw(self._choice, self._width, linear=self._linear)

    def text(self, *, width: int = 100, ascii: bool = False) -> str:  # noqa: A002 - what it is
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
        return drawing.draw(self._choice, self._width, linear=self._linear, alone=True)

    def __str__(self) -> str:
        return self.text()

    def __repr__(self) -> str:
        choice: Choice = self._choice
        count = len(choice.nodes)
        processes = f"{count} process{'' if count == 1 else 'es'}"
        span = f"{choice.start:.6g} s to {choice.end:.6g} s"
        return f"<Diagram of {processes}, {span}: {self.drawn} of {self.drawn + self.left_out} events>"
