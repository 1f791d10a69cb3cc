"""One process's view of the participants that wait at a barrier. This module does no I/O.

Each participant sets a key that vanishes with its process. The participant that completes a group runs one transaction,
which deletes the keys of the whole group and records the group's participants. The transaction fails if a participant
has left.
"""

from __future__ import annotations

import json

from coterie._cluster.client.arguments import refused, whole_number
from coterie._cluster.client.cores import STEPS_MAX
from coterie._cluster.client.keys import prefix_of
from coterie._cluster.client.values import Entries, Entry, Event
from coterie._cluster.recipes.local_copies import View
from coterie.exceptions import ConfigError

# Opening the barrier takes a single transaction, which deletes every participant's key and sets one more key.
_PARTIES_MAX = STEPS_MAX - 1


class Arrivals(View):
    """A copy of a barrier's keys."""

    def __init__(self, name: str, parties: int) -> None:
        self.name = name
        self.prefix = prefix_of("barrier", name).encode()
        self.parties = whole_number("parties", parties, 1)
        if parties > _PARTIES_MAX:
            raise refused("parties", parties, f"{_PARTIES_MAX} at most")
        #: Maps each waiting participant to the revision at which it arrived and the number of parties it expects.
        self.waiting: dict[str, tuple[int, int]] = {}
        #: The participants in this process, each with its position in the group once the group is complete.
        self.positions: dict[str, int | None] = {}

    def key(self, participant: str) -> str:
        """Return the key that exists while a participant waits."""
        return f"{self.prefix.decode()}arrived/{participant}"

    def is_over(self, participant: str) -> bool:
        """Return whether a participant's group is complete, or its key has vanished."""
        return self.positions[participant] is not None or participant not in self.waiting

    def has_to_act(self, participant: str, tried: list[str]) -> bool:
        """Return whether a participant has to return, to raise an error, or to release a group other than `tried`."""
        has_new_group = self.group(participant) not in ([], tried)
        return self.is_over(participant) or has_new_group or self._wanted() != self.parties

    def _wanted(self) -> int:
        """Return the number of parties that the earliest arrival specified, which applies to all participants."""
        return min(self.waiting.values())[1]

    def check_parties(self) -> None:
        """Raise `ConfigError` if the earliest arrival waits for a different number of parties."""
        if (wanted := self._wanted()) != self.parties:
            raise ConfigError(
                f"the first process at the barrier {self.name!r} waits for {wanted} parties, not {self.parties}; use the same number everywhere"
            )

    def group(self, participant: str) -> list[str]:
        """Return the group that a participant completes, or an empty list if it completes no group."""
        group = sorted(self.waiting, key=self.waiting.__getitem__)[: self.parties]
        # Only the last participant to arrive opens the barrier. If the others tried, their transactions would fail.
        return group if len(group) == self.parties and group[-1] == participant else []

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
        name = entry.key[len(self.prefix) :].decode()
        if name != "opened":
            self.waiting[name.rpartition("/")[2]] = entry.create_revision, int(entry.value)
            return
        for position, participant in enumerate(json.loads(entry.value)):
            if participant in self.positions:
                self.positions[participant] = position
