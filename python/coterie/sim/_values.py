"""The values that traces hold, and the names of messages."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True, slots=True, repr=False)
class Value:
    """A message, a record, a fault or a part of one, as :attr:`Row.value` returns it.

    It stands for a value of a built-in protocol, a dataclass, a named tuple, or a member of an enum. It does not refer
    to your classes, so a trace opens without them.

    Attributes
    ----------
    kind : str
        The name of the class, or of the enum's member.
    fields : mapping of str to object
        The fields. ``value["term"]`` reads one, and ``value[0]`` reads the first one that has no name.

    Examples
    --------
    >>> from coterie import raft, sim
    >>> world = sim.World(raft.Node, members=3, seed=7, record=True)
    >>> world.run(seconds=1)
    >>> vote = next(row.value for row in world.trace if row.kind == "Vote")
    >>> vote
    Vote(term=1, granted=True)
    >>> vote["term"]
    1
    """

    kind: str
    fields: Mapping[str, Any] = field(default_factory=dict, hash=False)

    def __getitem__(self, name: str | int) -> Any:
        return self.fields[str(name)]

    def __repr__(self) -> str:
        parts = [
            repr(value) if name.isdigit() else f"{name}={value!r}" for name, value in self.fields.items()
        ]
        return f"{self.kind}({', '.join(parts)})" if parts else self.kind


def unwrapped(value: Any) -> Any:
    """Return the value of Raft that a replica has wrapped, and any other value unchanged."""
    match value:
        case Value("Raft", {"0": inner}):
            return inner
        case _:
            return value


def kind_of(value: object) -> str:
    """Return the kind of a message: its tag, its field "type" or "kind", or its class. Empty if it has none."""
    match unwrapped(value):
        case Value("Vote", {"0": Value("LedgerBallot") as ballot}):
            return kind_of(ballot)
        case Value(kind, fields):
            return _tag_of(fields) or kind.rpartition(".")[2]
        case dict() as fields:
            return _tag_of(fields) or kind_of(next(iter(fields), None))
        case (str() | bytes()) as text:
            return text if isinstance(text, str) else text.decode(errors="backslashreplace")
        case [tag, *_]:
            return kind_of(tag)
        case _:
            return ""


def _tag_of(fields: Mapping[Any, object]) -> str:
    return kind_of(fields.get("type")) or kind_of(fields.get("kind"))


def name_of(message: object) -> str:
    """Return a word or two for a message, such as "Vote yes"."""
    name = short(kind_of(message), 24) or short(_untagged(message), 14)
    match unwrapped(message):
        case Value(_, {"granted": bool(granted)}) | {"granted": bool(granted)}:
            return f"{name} {'yes' if granted else 'no'}"
        case _:
            return name


def _untagged(message: object) -> str:
    # The order in which a set is printed differs between equal runs.
    return type(message).__name__ if isinstance(message, set | frozenset) else repr(message)


def short(words: str, most: int) -> str:
    """Cut a text to at most this many characters."""
    return words if len(words) <= most else words[: most - 1] + "…"
