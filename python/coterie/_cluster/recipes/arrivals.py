"""One process's view of the participants that wait at a barrier. This module does no I/O."""

from __future__ import annotations

import json

from coterie._cluster.client.values import Entries, Entry, Event
from coterie._cluster.recipes.copies import View


class Arrivals(View):
    """A copy of a barrier's keys."""

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        #: All waiting participants, each with the revision of its arrival and its number of parties.
        self.waiting: dict[str, tuple[int, int]] = {}
        #: The participants in this process, each with its position in the group once the group is complete.
        self.positions: dict[str, int | None] = {}

    def key(self, participant: str) -> str:
        """Return the key that exists while a participant waits."""
        return f"{self._prefix.decode()}arrived/{participant}"

    def parties(self) -> int:
        """Return the number of parties that the earliest arrival specified, which applies to all participants."""
        return min(self.waiting.values())[1]

    def group(self, participant: str, parties: int) -> list[str]:
        """Return the group that a participant completes, or an empty list if it completes no group."""
        group = sorted(self.waiting, key=self.waiting.__getitem__)[:parties]
        # Only the last participant of a group opens the barrier, so that the others need not send transactions that
        # would fail.
        return group if len(group) == parties and group[-1] == participant else []

    def install(self, entries: Entries) -> None:
        self.waiting = {}
        for entry in entries:
            self._take_entry(entry)

    def apply(self, events: list[Event]) -> None:
        for event in events:
            if event.kind == "put":
                self._take_entry(event.entry)
            else:
                self.waiting.pop(event.key.rpartition(b"/")[2].decode(), None)

    def _take_entry(self, entry: Entry) -> None:
        name = entry.key[len(self._prefix) :].decode()
        if name != "opened":
            self.waiting[name.rpartition("/")[2]] = entry.create_revision, int(entry.value)
            return
        for position, participant in enumerate(json.loads(entry.value)):
            if participant in self.positions:
                self.positions[participant] = position
