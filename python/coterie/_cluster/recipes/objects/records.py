"""The stored formats of a shared object: its keys, batches of commands, headers of snapshots, and tags."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from coterie._cluster.client.keys import prefix_of
from coterie._cluster.client.values import Entry

#: The maximum size of one part of a stored state, in bytes. Requests are limited to 1.5 MiB, or to 1 MB on some
#: servers.
PART: Final = 250_000
#: The key of a migration's header, under the same prefix as the migration's parts. The header sorts after the parts.
HEADER: Final = "header"
#: Stands in a tag in the place of the code's fingerprint, if the object's state is stored and not its calls.
STATE: Final = "state"


class LogKeys:
    """The keys of a shared object. `kind` is "object" or "counter"."""

    def __init__(self, kind: str, name: str) -> None:
        #: The prefix of all of the object's keys.
        self.object_prefix = prefix_of(kind, name)
        #: The prefix of the calls, and of the next four. Each process follows it.
        self.prefix = f"{self.object_prefix}log/".encode()
        #: The header of the latest snapshot.
        self.header = self.prefix + b"snapshot"
        #: What kind of object this is. The key exists as long as the object does.
        self.kind = self.prefix + b"kind"
        #: The prefixes of the patches to a stored state, and of the tickets of the processes that wait to change it.
        self.patches = self.prefix + b"patch/"
        self.tickets = self.prefix + b"ticket/"
        #: The tag of the code that may add calls.
        self.writer = f"{self.object_prefix}writer"
        #: Each change to a counter or a stored state sets this key, so that one read tells whether a copy is current.
        self.changed = f"{self.object_prefix}changed"
        self.is_counter = kind == "counter"


def packed(commands: Iterable[bytes]) -> bytes:
    """Return several commands as one value."""
    return b"".join([len(command).to_bytes(4) + command for command in commands])


def unpacked(batch: bytes) -> Iterator[bytes]:
    """Return the commands in a value."""
    offset = 0
    while offset < len(batch):
        end = offset + 4 + int.from_bytes(batch[offset : offset + 4])
        yield batch[offset + 4 : end]
        offset = end


class Snapshot(NamedTuple):
    """The state of an object after all commands up to a revision. The cluster keeps the state in parts."""

    revision: int
    #: The number of commands that were applied to the object since it was created.
    commands: int
    #: The number of commands until the next snapshot.
    interval: int
    #: Empty, except for an initial state and for the result of a migration.
    digest: str
    #: The key prefix of the parts. This field cannot be renamed, because its name is stored in headers.
    folder: str = ""
    parts: int = 0

    @classmethod
    def of(cls, header: bytes) -> Snapshot:
        """Return the snapshot that a stored header describes."""
        return cls(**json.loads(header))

    @property
    def is_state(self) -> bool:
        """Whether patches follow this snapshot, and not calls."""
        return self.folder.endswith(f".{STATE}/")

    @property
    def declared(self) -> set[str] | None:
        """The attributes that factories have given the object, including deleted ones; None if not recorded."""
        match = re.search(r"-n([0-9a-f]+)-e", self.folder)
        return set(json.loads(bytes.fromhex(match[1]))) if match else None

    def covers(self, other: Snapshot) -> bool:
        """Return whether this state includes more commands than `other`, or is identical to it."""
        is_same = self.commands == other.commands and self.digest == other.digest != ""
        return is_same or self.commands > other.commands


class Saved(NamedTuple):
    """A state as bytes, and its description."""

    snapshot: Snapshot
    data: bytes

    def parts(self) -> Iterator[tuple[str, bytes]]:
        """Return the keys of the parts, below the object's prefix, with their values."""
        for number, at in enumerate(range(0, len(self.data), PART)):
            yield f"{self.snapshot.folder}{number:010}", self.data[at : at + PART]

    def header(self) -> str:
        """Return the header as it is stored."""
        return json.dumps(self.snapshot._replace(parts=-(-len(self.data) // PART))._asdict())

    def as_migration(self) -> Saved:
        """Return this state under migration keys, which earlier versions and releases never read or delete."""
        name = self.snapshot.folder.removeprefix("state/")
        prefix = migrations_to(version_of(tag_of(name))) + name
        return self._replace(snapshot=self.snapshot._replace(folder=prefix))


def folder_of(revision: int, unique: str, declared: set[str] | None, tag: str) -> str:
    """Return the key prefix of a snapshot's parts. It holds the details for which earlier releases have no field."""
    names = "" if declared is None else f"-n{json.dumps(sorted(declared)).encode().hex()}"
    # Pad the revision with zeros, because the deletion of old snapshots needs the prefixes to sort by revision.
    return f"state/{revision:020}-{unique}{names}-e0.{tag}/"


def migrations_to(version: int) -> str:
    """Return the prefix of the stored migrations to a version. The prefixes sort by version."""
    return f"migration/{version:020}/"


def latest_migration(entries: Sequence[Entry]) -> Saved | None:
    """Return the latest stored migration that is complete."""
    for entry in reversed(entries):
        if entry.key.endswith(HEADER.encode()):
            snapshot = Snapshot.of(entry.value)
            prefix = entry.key.removesuffix(HEADER.encode())
            parts = [each.value for each in entries if each.key.startswith(prefix) and each is not entry]
            if len(parts) == snapshot.parts:
                return Saved(snapshot, b"".join(parts))
    return None


def tag_of(name: str) -> str:
    """Return the tag at the end of a call's key or a snapshot's prefix; "" if its writer predates tags."""
    return name.rstrip("/").rpartition("/")[2].partition(".")[2]


def version_of(tag: str) -> int:
    """Return the version of the object that a tag names; 0 for an empty tag."""
    return int(tag.partition(".")[0] or 0)
