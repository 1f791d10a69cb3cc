"""Diagrams as text, for a terminal or a log: a column for each process, a line for each event."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import inf

from coterie.sim._diagram.choice import Choice
from coterie.sim._diagram.story import Band, Mark, Message, Moment, Part, name_of

SIGNS = {
    "up": "│", "leads": "┃", "down": " ", "paused": "░", "line": "─", "lost": "╌", "right": "▶", "left": "◀",
    "cross": "✗", "crash": "✗", "start": "◆", "rule": "─", "violated": "═", "more": "…", "own": "↺",
}  # fmt: skip
ASCII_SIGNS = {
    "up": "|", "leads": "#", "down": " ", "paused": ":", "line": "-", "lost": ".", "right": ">", "left": "<",
    "cross": "x", "crash": "X", "start": "*", "rule": "-", "violated": "=", "more": "...", "own": "@",
}  # fmt: skip
VERBS = {"crash": "crashes", "start": "starts again", "stays down": "stays down"}
MARKS = {"expire": "alarm"}

#: The width of the column with the times, including the gap after it, in characters.
TIME = 14
#: The width of a process's column. If there is no room for the minimum, each event is a line of text instead.
COLUMN_MIN, COLUMN_MAX = 8, 24


def write(choice: Choice, width: int, *, in_ascii: bool) -> str:
    """Return the diagram as text."""
    column = (width - TIME - 6) // max(len(choice.nodes), 1)
    form: Words = Words(choice, width, in_ascii=in_ascii)
    if choice.nodes and column >= COLUMN_MIN:
        form = Lanes(choice, min(column, COLUMN_MAX), width, in_ascii=in_ascii)
    return "\n".join(line.rstrip() for line in form.all())


@dataclass(frozen=True, slots=True)
class Ended:
    """The end of a fault."""

    band: Band


@dataclass(frozen=True, slots=True)
class Marked:
    """A marked step, such as a violation."""

    words: str


Event = Message | Mark | Moment | Part | Band | Ended | Marked


def events(choice: Choice) -> list[tuple[float, Event]]:
    """Return all events with their times, in order."""
    timed: list[tuple[float, float, Event]] = [(item.at, item.place, item) for item in choice.drawn]
    timed += [(moment.at, moment.place, moment) for moment in choice.moments]
    timed += [(part.start, part.place, part) for part in choice.parts if part.start > choice.start]
    timed += [(band.start, band.place, band) for band in choice.bands]
    ended = [band for band in choice.bands if band.end < choice.end and band.kind != "Heal"]
    timed += [(band.end, band.last, Ended(band)) for band in ended]
    if choice.mark is not None:
        _, at, _, words = choice.mark
        timed.append((at, inf, Marked(words)))
    timed.sort(key=lambda one: one[:2])
    return [(at, event) for at, _, event in timed]


class Words:
    """The format without columns: each event is a line of text."""

    def __init__(self, choice: Choice, width: int, *, in_ascii: bool) -> None:
        self.choice, self.width, self.in_ascii = choice, width, in_ascii
        self.signs = ASCII_SIGNS if in_ascii else SIGNS

    def all(self) -> Iterator[str]:
        """Yield the lines."""
        for at, event in events(self.choice):
            yield self.cut(f"{at:12.6f}  {self.plain(self.describe(event))}")
        yield from self.foot()

    def foot(self) -> Iterator[str]:
        """Yield a line with the number of events that are not shown, if there are any."""
        left = len(self.choice.left_out)
        if left:
            yield self.cut(f"{self.signs['more']:>12}  {left} more, not shown")

    def plain(self, words: str) -> str:
        """Return text without characters that the terminal cannot show."""
        words = "".join(letter if letter.isprintable() else "?" for letter in words)
        if self.in_ascii:
            words = words.replace("↛", "-/>").replace("→", "->")
            words = words.encode("ascii", "backslashreplace").decode("ascii")
        return words

    def cut(self, line: str, room: int | None = None) -> str:
        """Truncate a line to `room` characters, by default to the width of the diagram."""
        room = self.width if room is None else max(room, 0)
        more = self.signs["more"]
        return line if len(line) <= room else line[: max(room - len(more), 0)] + more[:room]

    def describe(self, event: Event) -> str:
        """Return the description of an event."""
        text: str
        match event:
            case Message(sender=sender, receiver=receiver, fate=fate, words=words):
                text = f"n{sender} {self.signs['line']}{self.signs['right']} n{receiver} {words}".rstrip()
                text += "" if fate == "received" else f" ({fate})"
            case Mark(kind=kind, node=node, words=words):
                text = f"n{node} {MARKS.get(kind, kind)} {words}"
            case Moment(kind=kind, node=node, words=words):
                text = f"n{node} {VERBS[kind]} {words}"
            case Part(node=node, role=role, term=term):
                text = f"n{node} {role} {term}"
            case Band(label=label):
                text = label
            case Ended(band):
                text = f"{band.label}: over"
            case Marked(words=words):
                text = f"{self.signs['violated'] * 2} {words}"
        return text


class Lanes(Words):
    """The format with a column for each process, and arrows between the columns."""

    def __init__(self, choice: Choice, column: int, width: int, *, in_ascii: bool) -> None:
        super().__init__(choice, width, in_ascii=in_ascii)
        self.column = column
        self.offsets = {
            node: TIME + number * column + column // 2 for number, node in enumerate(choice.nodes)
        }
        self.length = TIME + column * len(choice.nodes)

    def all(self) -> Iterator[str]:
        """Yield the lines."""
        names = "".join(f"n{node}".center(self.column) for node in self.choice.nodes)
        yield self.cut(f"{'seconds':>12}  {names}")
        for at, event in events(self.choice):
            yield self.cut(f"{at:12.6f}  {''.join(self.line(at, event))[TIME:]}")
        yield from self.foot()

    def line(self, at: float, event: Event) -> list[str]:
        """Return the characters of the line for an event."""
        row = self.lanes(at)
        match event:
            case Message(sender=sender, receiver=receiver) if sender != receiver:
                self.arrow(row, event)
            case Message(receiver=node, words=words):
                self.beside(row, node, f"{self.signs['own']} {name_of(words)}")
            case Mark(kind=kind, node=node, words=words):
                # The text of a notification needs no verb before it.
                self.beside(
                    row, node, words if kind == "notify" and words else f"{MARKS.get(kind, kind)} {words}"
                )
            case Moment(kind=kind, node=node):
                row[self.offsets[node]] = self.signs["start" if kind == "start" else "crash"]
                self.beside(row, node, VERBS[kind])
            case Part(node=node, role=role, term=term):
                self.beside(row, node, f"{role} {term}")
            case Band(label=label):
                self.rule(row, "rule", label)
            case Ended(band):
                self.rule(row, "rule", f"{band.label}: over")
            case Marked(words=words):
                self.rule(row, "violated", words)
        return row

    def lanes(self, at: float) -> list[str]:
        """Return a line with only the processes' vertical lines at a time."""
        row = [" "] * self.length
        for node, offset in self.offsets.items():
            row[offset] = self.signs[self.state(node, at)]
        return row

    def state(self, node: int, at: float) -> str:
        """Return the name of the sign for a process's line at a time."""
        choice = self.choice
        if not any(since <= at <= till for since, till in choice.lives.get(node, ())):
            return "down"
        pauses = (band for band in choice.bands if band.kind == "Pause" and node in band.nodes)
        if any(band.start <= at < band.end for band in pauses):
            return "paused"
        parts = [part for part in choice.parts if part.node == node and part.start <= at <= part.end]
        return "leads" if parts and parts[-1].leads else "up"

    def arrow(self, row: list[str], message: Message) -> None:
        """Draw a message as an arrow between two columns."""
        tail, head = self.offsets[message.sender], self.offsets[message.receiver]
        right, lost = head > tail, message.fate == "lost"
        first, last = (tail + 1, head - 1) if right else (head + 1, tail - 1)
        length = last + 1 - first
        row[first : last + 1] = self.signs["lost" if lost else "line"] * length
        name = self.plain(name_of(message.words))[: max(length - 2, 0)]
        middle = first + (length - len(name)) // 2
        row[middle : middle + len(name)] = name
        row[last if right else first] = self.signs["cross" if lost else "right" if right else "left"]

    def beside(self, row: list[str], node: int, words: str) -> None:
        """Write text to the right of a process's line, up to the next line or the end of the row."""
        first = self.offsets[node] + 2
        others = [offset for offset in self.offsets.values() if offset > first]
        room = min(others) - first - 1 if others else self.width - first
        words = self.cut(self.plain(words), room)
        row[first : first + len(words)] = words

    def rule(self, row: list[str], sign: str, words: str) -> None:
        """Write text in a rule across all columns."""
        label = f"{self.signs[sign] * 2} {self.plain(words)} "
        row[TIME:] = label + self.signs[sign] * max(self.length - TIME - len(label), 0)
