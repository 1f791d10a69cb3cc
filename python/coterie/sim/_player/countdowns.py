"""Follows the timers of the members. The ring around a member shows the timer that expires next."""

from __future__ import annotations

from collections import defaultdict
from math import inf, isclose

from coterie.sim._player.narrator import Narrator
from coterie.sim._player.recording import Countdown
from coterie.sim._rows import Row


class Countdowns:
    """The running timers of all members."""

    def __init__(self, narrator: Narrator) -> None:
        self._narrator = narrator
        # When each timer expires. The election timer of a Raft node has no name.
        self._timers: defaultdict[int, dict[str | None, float]] = defaultdict(dict)
        self._shown: dict[int, float] = {}

    def read(self, node: int, row: Row, value: object) -> list[Countdown]:
        """Return the member's new countdown, if a row changes it."""
        timers = self._timers[node]
        if row.verb == "crash":
            timers.clear()
        elif row.verb in {"expire", "cancel"}:
            timers.pop(self._narrator.timer_name(value), None)
        elif row.deadline is None:
            return []
        if row.deadline is not None:
            name = self._narrator.timer_name(value) if row.verb == "set" else None
            if name is None or self._narrator.shows_timer(node, name):
                timers[name] = row.deadline
        due = min(timers.values(), default=inf)
        # The conversion from the member's clock may round an unchanged deadline differently.
        if isclose(due, self._shown.get(node, inf), rel_tol=0, abs_tol=1e-6):
            return []
        self._shown[node] = due
        return [(self._narrator.names[node], row.at, due if due < inf else None)]
