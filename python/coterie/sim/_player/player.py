"""The player as a Python object: its HTML for notebooks, and as a page."""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Iterable
from html import escape
from importlib import resources
from math import inf
from os import PathLike
from pathlib import Path

from coterie.exceptions import ConfigError
from coterie.sim._player.recording import PlayerEvent, encode
from coterie.sim._values import short

#: The greatest number of members that fit into the picture.
MEMBERS_MAX = 32


class Player:
    """An animation of a run: members with their states, messages in flight, and faults.

    :meth:`World.play` and the classes of :mod:`coterie.textbook` return players. A notebook displays them, and
    :meth:`save` writes them as a page. Neither needs a kernel, a network or another package.

    Parameters
    ----------
    members : iterable of str
        The names of 1 to 32 members.
    events : iterable
        The steps in the order of their times. Their classes are private, so only Coterie's own code creates players.
    start : float, default 0.0
        The time in seconds from which the events are shown.

    Notes
    -----
    A `Process` of your own is shown with its public attributes. Messages whose names contain "heartbeat" or
    "keepalive" count as heartbeats. Recording reads all public attributes after each input, which is slow for large
    ones. To skip an attribute, begin its name with an underscore.

    A message is named by the first of these that applies: its field ``type`` or ``kind``, the class of a dataclass
    or a named tuple, a string that is the first item of a tuple or a list or the first key of a dict, and the name
    of an enum's member.

    To mark disagreements, the player compares an object of your own by its ``__repr__``, or else by its attributes.

    Examples
    --------
    >>> from coterie import raft, sim
    >>> world = sim.World(raft.Node, members=3, seed=7, record=True)
    >>> world.run(seconds=1)
    >>> print(world.play())
    0.000000 s  The run begins.
    0.002598 s  n3 receives PreVote yes from n1, starts an election for term 1 and sends RequestVote to n1 and n2. n3 has 2 of 3 pre-votes, a majority.
    0.003171 s  n3 receives Vote yes from n1, becomes the leader of term 1, appends entry 2 and sends Append to n1 and n2. n3 has 2 of 3 votes, a majority.
    0.003515 s  Taken together, n3 receives Appended from n2, commits entries 1 to 2 and sends Append to n2. n3 has 2 of 3 acknowledgments of entry 2, a majority.
    1.000000 s  The recording ends.
    """

    def __init__(self, members: Iterable[str], events: Iterable[PlayerEvent], *, start: float = 0.0) -> None:
        self._members = list(members)
        if not 1 <= len(self._members) <= MEMBERS_MAX:
            raise ConfigError(f"a player shows 1 to {MEMBERS_MAX} members, not {len(self._members)}")
        if len(set(self._members)) < len(self._members):
            raise ConfigError(f"two members have the same name: {', '.join(self._members)}")
        self._events = list(events)
        last = self._events[-1].at if self._events else -inf
        if not start <= last:
            raise ConfigError(f"there is no event at or after {start!r} s; the last one is at {last:.6g} s")
        self._start = start
        self._data, self._count = encode(self._members, self._events, start)

    def __setstate__(self, state: dict[str, object]) -> None:
        vars(self).update(state)
        # Another release may have encoded the events for another script.
        self._data, self._count = encode(self._members, self._events, self._start)

    @property
    def html(self) -> str:
        """The player as a piece of HTML with its own script, for use in any page."""
        return self._html()

    def _html(self, *, opens_at_end: bool = False) -> str:
        # The element's name depends on the script, so that players of two releases work in the same notebook.
        name = f"coterie-player-{hashlib.sha256(script().encode()).hexdigest()[:8]}"
        # Only viewers that run no scripts, such as GitHub's, show the content of the element.
        summary = "".join(char if char.isprintable() or char == "\n" else " " for char in self._summary(12))
        return (
            f'<{name} data-recording="{self._data}"{" data-opens-at-end" if opens_at_end else ""}><pre>{escape(summary)}\n'
            f"(To play this run, run the cell or trust the notebook.)</pre></{name}>"
            f'<script>(() => {{\n{script()}\ndefine("{name}");\n}})();</script>'
        )

    @property
    def page(self) -> str:
        """The player as a self-contained HTML document."""
        return (
            '<!doctype html>\n<html lang="en"><meta charset="utf-8"><title>Coterie player</title>'
            '<meta name="viewport" content="width=device-width,initial-scale=1">'
            '<meta name="color-scheme" content="light dark"><link rel="icon" href="data:,">'
            f'<body style="max-width:900px;margin:8px auto;padding:0 8px">{self.html}</body></html>\n'
        )

    def save(self, path: str | PathLike[str]) -> Path:
        """Write :attr:`page` to a file, and return its path.

        Raises
        ------
        ConfigError
            The name of the file does not end with ``.html``.
        """
        path = Path(path)
        if path.suffix.lower() not in {".html", ".htm"}:
            raise ConfigError(f"{path}: the name of a saved player must end with .html")
        path.write_text(self.page, encoding="utf-8", newline="\n")
        return path

    def _summary(self, most: int) -> str:
        """Return the sentences of the last key events."""
        key = [event for event in self._events if event.importance == "key" and event.at >= self._start]
        lines = [
            f"{event.at:.6f} s  {short(event.sentence, 240)} {event.explanation}".rstrip()
            for event in key[-most:]
        ]
        return "\n".join(lines if len(key) <= most else [f"… {len(key) - most:,} earlier key events", *lines])

    def _repr_html_(self) -> str:
        return self.html

    def __str__(self) -> str:
        return self._summary(200)

    def __repr__(self) -> str:
        return f"<Player members={len(self._members)} events={self._count}>"


def data_of(player: Player) -> str:
    """Return the encoded events of a player."""
    return player._data  # noqa: SLF001 - the package's accessor for this private attribute


@functools.cache
def script() -> str:
    """Return the JavaScript of the player, with its style sheet. Comments and indentation are left out."""
    files = resources.files("coterie.sim._player")
    style = files.joinpath("player.css").read_text(encoding="utf-8")
    text = f"const STYLE = `{style}`;\n" + files.joinpath("player.js").read_text(encoding="utf-8")
    lines = (line.strip() for line in text.splitlines())
    return "\n".join(line for line in lines if line and not line.startswith(("//", "/*")))
