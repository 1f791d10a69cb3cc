"""The base class of narrators, which know what the rows of a trace mean in one protocol."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar

from coterie.sim._player.recording import State
from coterie.sim._player.texts import text_of
from coterie.sim._rows import Row
from coterie.sim._values import Value, kind_of, name_of, short

_HEARTBEAT = re.compile(r"heartbeat|keep_?alive", re.IGNORECASE)


class Narrator:
    """Follows the states of the members, and puts messages, timers and changes into words.

    A member's state comes from the records that it writes, so a restart shows exactly what has survived the crash.
    """

    #: What a member does when a fact changes, by the fact's label.
    PHRASES: ClassVar[Mapping[str, str]] = {}
    #: The labels of the facts whose changes are key events.
    KEY_FACTS: ClassVar[frozenset[str]] = frozenset()
    #: What a member does when a timer expires, by the timer's name.
    TIMERS: ClassVar[Mapping[str, str]] = {}

    def __init__(self, names: Sequence[str]) -> None:
        self.names = dict(enumerate(names, 1))
        self.states = {node: self.initial(node) for node in self.names}
        # Each member's records since its last checkpoint, and those that the checkpoint has replaced.
        self._records: defaultdict[int, list[Value]] = defaultdict(list)
        self._replaced: defaultdict[int, list[Value]] = defaultdict(list)

    def initial(self, node: int) -> State:  # noqa: ARG002 - for subclasses
        """Return the state of a member without records."""
        return State()

    def read(self, node: int, row: Row, value: Any) -> None:
        """Update the state of a member."""
        if row.verb == "checkpoint":
            self._replaced[node] = self._records.pop(node, [])
        if row.verb in {"persist", "checkpoint"}:
            self._records[node].append(value)
            self.apply(node, value)
        elif row.verb == "start" and value:
            self._recover(node, value["records"])

    def _recover(self, node: int, count: int) -> None:
        # If more records are recovered than the last checkpoint has left, the crash has lost that checkpoint.
        records = self._records[node] if count <= len(self._records[node]) else self._replaced[node]
        self._records[node] = records[:count]
        self.states[node] = self.initial(node)
        for record in self._records[node]:
            self.apply(node, record)

    def apply(self, node: int, record: Value) -> None:
        """Update the state of a member that writes or recovers a record."""

    def update(self, node: int, facts: Mapping[str, str] | None = None, **fields: Any) -> None:
        """Change some facts and other fields of a member's state."""
        state = self.states[node]
        self.states[node] = replace(state, facts={**state.facts, **(facts or {})}, **fields)

    def explain(self, node: int, row: Row, message: Any) -> str | None:  # noqa: ARG002 - for subclasses
        """Return a sentence about a message that a member receives or sends: a count, or the reason for a refusal."""
        return None

    def words(self, value: Any) -> str:
        """Return the text of a message, a request or an answer."""
        return text_of(value)

    def label(self, message: Any) -> str:
        """Return a word or two for a message."""
        return name_of(message)

    def is_heartbeat(self, message: Any) -> bool:
        """Return whether a message only repeats what is known."""
        return _HEARTBEAT.search(self.label(message)) is not None

    def timer_name(self, timer: Any) -> str:
        """Return the name of a timer."""
        return kind_of(timer)

    def shows_timer(self, node: int, name: str) -> bool:  # noqa: ARG002 - for subclasses
        """Return whether the ring around a member shows a timer that the member sets."""
        return _HEARTBEAT.search(name) is None

    def remark(self, message: Any) -> str | None:  # noqa: ARG002 - for subclasses
        """Return what a message reveals about its sender, if its label leaves that out."""
        return None

    def heard_application(self, request: Any) -> str:  # noqa: ARG002 - for subclasses
        """Return what happens to a member that gets a request from its own application."""
        return "hears from its application"

    def heard_itself(self, node: int, message: Any) -> str:  # noqa: ARG002 - for subclasses
        """Return what a message to itself means for a member. The built-in protocols wait for their disks this way."""
        return "has written to its disk"

    def asked(self, request: Any) -> str:
        """Return what happens to a member that gets a request."""
        return f"gets the request {short(self.words(request), 50)}"

    def answered(self, answer: Value) -> str | None:
        """Return what a member does when it answers with "Ok" or "Err"; None if that is not worth telling."""
        if answer.kind == "Ok":
            return f"answers {short(self.words(answer['value']), 50)}"
        return f"answers with the error {short(answer['reason'], 80)}"

    def changes(self, before: State, after: State) -> tuple[list[str], bool]:
        """Return what a member has done to get from one state to another, and whether that is a key event."""
        changed = {label: after.facts[label] for label in after.changed_since(before)}
        clauses = [
            self.PHRASES[label].format(value) for label, value in changed.items() if label in self.PHRASES
        ]
        has_new_role = bool(after.role) and after.role != before.role
        if has_new_role and not clauses:
            clauses.append(f"becomes {after.role}")
        return clauses, has_new_role or not self.KEY_FACTS.isdisjoint(changed)


def counted(count: int, total: int, things: str) -> str:
    """Return "3 of 5 votes, a majority" or "2 of 5 votes, and needs 3"."""
    needed = total // 2 + 1
    return f"{count} of {total} {things}, {'a majority' if count >= needed else f'and needs {needed}'}"


def joined(parts: Iterable[str]) -> str:
    """Return "a, b and c"."""
    *others, last = parts
    return f"{', '.join(others)} and {last}" if others else last
