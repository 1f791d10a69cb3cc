"""The order in which processes change an object after their changes have collided. It uses no I/O.

A process whose change was overtaken stores a *ticket*, and all processes then write in the order of the tickets. A
change deletes its ticket. Its process may add more changes for a moment, because passing the turn on costs more than a
change does. A ticket says how long its turn may take, and after that the others delete it.

Turns only prevent starvation. A change is stored under compare-and-swap, so nothing is lost if one comes out of turn.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf

from coterie._cluster.client.values import Entry

# The seconds that a turn lasts after its first change are this number, divided by the number of waiting processes.
_ROUND = 0.06
# The seconds that a ticket asks for, beyond the time that its calls have taken. A killed process delays others so long.
_MARGIN = 0.5


class WriteOrder:
    """The tickets of one object, as this process knows them."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        # The seconds that each ticket asks for, by its key. The oldest comes first.
        self._tickets: dict[bytes, float] = {}
        #: The key of this process's ticket, while it has one.
        self.own: bytes | None = None
        # When the oldest ticket became the oldest.
        self._first_since = 0.0
        # Until when the process that has had the last turn may continue, and whether it is this process.
        self._turn_end = -inf
        self._is_own_turn = False
        self._changed_at = -inf

    @staticmethod
    def ticket_for(seconds: float) -> str:
        """Return the value of a ticket for calls that have just taken this long."""
        return f"{_MARGIN + 3 * seconds:.3f}"

    def install(self, tickets: Iterable[Entry]) -> None:
        """Replace all tickets."""
        known = {each.key: float(each.value) for each in sorted(tickets, key=lambda each: each.mod_revision)}
        if next(iter(known), None) != self.first():
            self._first_since = self._clock()
        self._tickets = known

    def add(self, ticket: Entry) -> None:
        """Note a new ticket."""
        if not self._tickets:
            self._first_since = self._clock()
        self._tickets[ticket.key] = float(ticket.value)

    def remove(self, key: bytes) -> None:
        """Note that a ticket is deleted."""
        is_first = key == self.first()
        self._tickets.pop(key, None)
        if is_first:
            self._first_since = self._clock()
            self._turn_end = self._first_since + _ROUND / max(len(self._tickets), 3)
            self._is_own_turn = key == self.own

    def note_change(self) -> None:
        """Note that some process has changed the object."""
        self._changed_at = self._clock()

    def first(self) -> bytes | None:
        """Return the key of the oldest ticket."""
        return next(iter(self._tickets), None)

    def has_ticket(self) -> bool:
        """Return whether this process has a ticket that nobody has deleted."""
        return self.own in self._tickets

    def is_far_back(self) -> bool:
        """Return whether this process waits, and at least one other turn comes first."""
        return self.has_ticket() and self.own != self.first()

    def may_write(self) -> bool:
        """Return whether this process may store a change without waiting for others."""
        return self.first() in (None, self.own) or (self._is_own_turn and self._clock() < self._turn_end)

    def delay(self, seconds_per_change: float) -> float:
        """Return the seconds until this process may write, or else may delete the oldest ticket."""
        if (first := self.first()) is None or not self.has_ticket():
            return 0
        if first != self.own:
            return self._first_since + self._tickets[first] + _ROUND - self._clock()
        # The previous turn ends early if its process has no more calls.
        return min(self._turn_end, self._changed_at + 2 * seconds_per_change) - self._clock()
