"""The keys of a group of shards, and who owns which shard according to them. Nothing here waits.

| Key after ``coterie/shards/NAME/`` | Value |
|---|---|
| ``list`` | The number of shards, or their names, in JSON. |
| ``processes/ID`` | The address and the weight of a process, in JSON. The key has the process's lease. |
| ``owners/SHARD`` | The owner's number: the revision that created its key. This key's own revision is the token. |
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import NamedTuple
from urllib.parse import unquote

from coterie import _coterie
from coterie._cluster.client.keys import prefix_of
from coterie._cluster.client.values import Entries, Entry, Event
from coterie._cluster.recipes.local_copies import View
from coterie._cluster.recipes.shards.lists import ShardList, ShardName
from coterie.exceptions import ConfigError, StoppedError

#: The prefix of the keys of all groups.
GROUPS = b"coterie/shards/"
LIST = b"list"
PROCESSES = b"processes/"
OWNERS = b"owners/"


class Participant(NamedTuple):
    """A process that runs a group's shards."""

    #: The revision that created its key. A process that joins again gets another number.
    number: int
    address: str
    #: 0 while the process is leaving.
    weight: float


class Claim(NamedTuple):
    """The key of a shard."""

    #: The number of the process that has claimed the shard. That process may have died since.
    number: int
    token: int


def participant_value(address: str, weight: float) -> bytes:
    """Return the value of a process's key."""
    return json.dumps({"address": address, "weight": weight}).encode()


class Group(View):
    """The processes of a group, and their claims. It raises an error if the store gets another list of shards."""

    def __init__(self, name: str, shards: ShardList) -> None:
        self.name = name
        self.shards = shards
        self.prefix = prefix_of("shards", name).encode()
        #: The living processes by key, the oldest first.
        self.participants: dict[bytes, Participant] = {}
        #: The claims, by the shard's name as it is written in keys.
        self.claims: dict[bytes, Claim] = {}
        self._by_number: dict[int, Participant] = {}
        self.has_list = False

    def owner(self, shard: bytes) -> Participant | None:
        """Return the living owner of a shard."""
        claim = self.claims.get(shard)
        return None if claim is None else self._by_number.get(claim.number)

    def holdings(self) -> dict[Participant | None, list[ShardName]]:
        """Return the shards of each process, and under None those without an owner."""
        holdings: dict[Participant | None, list[ShardName]] = {
            each: [] for each in (*self.participants.values(), None)
        }
        for shard, name in zip(self.shards.positions, self.shards.names, strict=True):
            holdings[self.owner(shard)].append(name)
        return holdings

    def assigned_to(self, participant: Participant) -> list[bytes]:
        """Return the shards that a process should own."""
        participants = [*self.participants.values()]
        positions = {each.number: position for position, each in enumerate(participants)}
        claims = map(self.claims.get, self.shards.positions)
        owners = [None if claim is None else positions.get(claim.number) for claim in claims]
        assigned = _coterie.shards_assign(owners, [each.weight for each in participants])
        own = positions[participant.number]
        return [shard for shard, at in zip(self.shards.positions, assigned, strict=True) if at == own]

    def check_list(self, stored: bytes | None) -> None:
        """Raise an error if the stored list is not this process's, or was deleted."""
        if stored is None and self.has_list:
            raise StoppedError(f"the shards {self.name!r} were deleted; open them again")
        if stored not in (None, self.shards.encoded):
            raise ConfigError(
                f"the group {self.name!r} has other shards: {self.shards.difference(stored)}. To change the list, stop "
                f"the group's processes, call client.delete('shards', {self.name!r}), and start them with the new list"
            )

    def install(self, entries: Iterable[Entry]) -> None:
        fresh = Group(self.name, self.shards)
        for entry in sorted(entries, key=lambda entry: entry.create_revision):
            fresh._note(entry.key, entry)
        self.check_list(self.shards.encoded if fresh.has_list else None)
        # The tables are replaced as a whole, because `owner` takes no lock.
        vars(self).update(vars(fresh))

    def apply(self, events: list[Event]) -> None:
        for event in events:
            self._note(event.key, None if event.value is None else event.entry)

    def _note(self, key: bytes, entry: Entry | None) -> None:
        path = key.removeprefix(self.prefix)
        if path.startswith(OWNERS):
            if entry is None:
                self.claims.pop(path.removeprefix(OWNERS), None)
            else:
                self.claims[path.removeprefix(OWNERS)] = Claim(int(entry.value), entry.create_revision)
        elif path.startswith(PROCESSES):
            if entry is None:
                self.participants.pop(key, None)
            else:
                fields = json.loads(entry.value)
                self.participants[key] = Participant(
                    entry.create_revision, fields["address"], fields["weight"]
                )
            self._by_number = {each.number: each for each in self.participants.values()}
        elif path == LIST:
            self.check_list(entry and entry.value)
            self.has_list = True


class GroupSummary(NamedTuple):
    """What operators see of a group."""

    name: str
    shards: int
    processes: int
    unowned: list[ShardName]


def summaries(entries: Entries | list[Entry]) -> list[GroupSummary]:
    """Return a summary of each group that has its keys among `entries`."""
    groups: dict[bytes, dict[bytes, Entry]] = {}
    for entry in entries:
        name, _, path = entry.key.removeprefix(GROUPS).partition(b"/")
        groups.setdefault(name, {})[path] = entry
    results = []
    for name, keys in groups.items():
        if LIST in keys:
            group = Group(unquote(name), ShardList(json.loads(keys[LIST].value)))
            group.install(keys.values())
            counts = len(group.shards.names), len(group.participants)
            results.append(GroupSummary(group.name, *counts, group.holdings()[None]))
    return results
