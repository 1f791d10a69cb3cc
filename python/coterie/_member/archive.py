"""`coterie archive`: a full copy of a cluster's keys and every change since, in a folder or an object store.

::

    identity                              which cluster this is, how far the archive goes, its full copies, and its gaps
    full-0-REVISION-TIME-SUM              a backup, as `coterie backup` writes it
    changes-AFTER-REVISION-TIME-SUM       the changes after one revision, up to another one: compressed lines of JSON, each
                                          with the revision, the key, and the value or null

TIME is when the file was written, in milliseconds, by the clock of the machine that archives. SUM is the SHA-256 of the
content. So a damaged or exchanged file is found by its name, and a missing one by the gap between the revisions of its
neighbours; at the end, by `identity`.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import logging
import math
import os
import re
import signal
import sys
import tempfile
import time
import uuid
import zlib
from datetime import datetime
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

from coterie import _coterie
from coterie._client.rules import ROLES_KEY
from coterie._client.synchronous import Client, Lock, connect
from coterie._client.values import Entry, Event
from coterie._member.member import Member
from coterie._member.reports import ARCHIVE
from coterie.exceptions import (
    CompactedError,
    ConfigError,
    CoterieError,
    LockLostError,
    UnavailableError,
    UnknownOutcomeError,
)

_log = logging.getLogger("coterie.archive")

# The key by which an archive knows its cluster. A restored cluster does not have it, and needs another archive.
_IDENTITY = "coterie/archive"
_OWN_KEYS = (_IDENTITY.encode(), f"{ARCHIVE}place".encode())
# Seconds for each step after SIGTERM or Ctrl-C.
_FINISHING = 2.0
# Seconds for which changes are collected before they are written.
_COLLECTING = 0.5
# Seconds between two notes of how far an idle archive goes.
_NOTING = 30.0
# Seconds after which changes that cannot be written end the process, so that the doctor and the metrics notice.
_WRITING = 120
# Seconds until the next attempt after an outage.
_PAUSE = 1.0
# Seconds for each step of a full copy.
_TIMEOUT = 30.0
# The quota while a backup is made. The new members have their own.
_QUOTA = 1 << 40
# A transaction may have 128 steps and 1.5 MiB.
_STEPS, _BYTES = 100, 1 << 20


class _Piece(NamedTuple):
    """A file of an archive: what changed after one revision up to another one. A full copy begins with revision 0."""

    kind: str
    after: int
    revision: int
    time: int
    checksum: str

    @property
    def name(self) -> str:
        # With leading zeros, a listing of the folder is in the order of the revisions.
        return f"{self.kind}-{self.after:016}-{self.revision:016}-{self.time:014}-{self.checksum}"

    @classmethod
    def named(cls, name: str) -> _Piece | None:
        """Return the piece with this name; None for other files."""
        kind, *rest = name.split("-")
        if kind not in ("full", "changes") or len(rest) != 4:
            return None
        return cls(kind, int(rest[0]), int(rest[1]), int(rest[2]), rest[3])


def write_durably(path: Path, content: bytes) -> None:
    """Write a file that only this user can read. It is there as a whole, or not at all."""
    # In the same folder, because a rename is atomic only within one file system.
    beside = path.with_name(f".{path.name}")
    with os.fdopen(os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(content)
        file.flush()
        # Before the rename, or a power loss could leave the name without its content.
        os.fsync(file.fileno())
    beside.replace(path)
    descriptor = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(descriptor)  # the new name, too
    finally:
        os.close(descriptor)


class _Place:
    """The folder or the object store of an archive. A file is there as a whole, or not at all."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._files: Any = None
        if "://" in address:
            try:
                url_to_fs = import_module("fsspec.core").url_to_fs  # an optional dependency
            except ModuleNotFoundError:
                raise ConfigError(f"{address} needs fsspec: `pip install fsspec`") from None
            self._files, self._path = url_to_fs(address)
        else:
            self._path = address

    def names(self) -> list[str]:
        if self._files is None:
            return [file.name for file in Path(self._path).iterdir()] if Path(self._path).is_dir() else []
        # Fsspec caches listings, and another process may have written files since.
        self._files.invalidate_cache()
        if not self._files.exists(self._path):
            return []
        return [file.rpartition("/")[2] for file in self._files.ls(self._path, detail=False)]

    def has(self, name: str) -> bool:
        if self._files is None:
            return Path(self._path, name).exists()
        self._files.invalidate_cache()
        return bool(self._files.exists(f"{self._path}/{name}"))

    def read(self, name: str) -> bytes:
        if self._files is None:
            return Path(self._path, name).read_bytes()
        found: bytes = self._files.cat_file(f"{self._path}/{name}")
        return found

    def write(self, name: str, content: bytes) -> None:
        if self._files is not None:
            try:
                self._files.pipe_file(f"{self._path}/{name}", content)
            except FileNotFoundError:
                self._files.makedirs(self._path, exist_ok=True)
                self._files.pipe_file(f"{self._path}/{name}", content)
            return
        folder = Path(self._path)
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_durably(folder / name, content)

    def delete(self, name: str) -> None:
        if self._files is None:
            Path(self._path, name).unlink()
        else:
            self._files.rm_file(f"{self._path}/{name}")

    def pieces(self, kind: str) -> list[_Piece]:
        """Return the full copies or the changes, the oldest first."""
        found = filter(None, map(_Piece.named, self.names()))
        return sorted(piece for piece in found if piece.kind == kind)

    def add(self, kind: str, after: int, revision: int, content: bytes) -> None:
        """Write a full copy or changes."""
        checksum = hashlib.sha256(content).hexdigest()
        self.write(_Piece(kind, after, revision, int(time.time() * 1000), checksum).name, content)

    def content(self, piece: _Piece) -> bytes:
        """Return the content of a file, if it is as it was written."""
        content = self.read(piece.name)
        if hashlib.sha256(content).hexdigest() != piece.checksum:
            raise ConfigError(
                f"{self.address}/{piece.name} is damaged: copy it from another copy of the archive"
            )
        return content

    def identity(self) -> dict[str, Any]:
        """Return which cluster the archive belongs to, and how far it goes."""
        if not self.has("identity"):
            if self.pieces("full"):
                raise ConfigError(
                    f"{self.address}/identity is missing: copy it from another copy of the archive"
                )
            raise ConfigError(
                f"{self.address} is no archive: `coterie archive URL {self.address}` begins one"
            )
        told: dict[str, Any] = json.loads(self.read("identity"))
        return told


# Writing


def follow(url: str, address: str, every: float, keep: float | None, **trust: Any) -> None:
    """Archive all changes of a cluster until SIGTERM or Ctrl-C.

    Parameters
    ----------
    url, address : str
        The cluster, and the folder or the address of the archive.
    every : float
        Seconds between two full copies.
    keep : float or None
        Seconds for which any state can be restored; None: all.
    **trust
        As for `connect`.
    """
    place = _Place(address)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that both end it in order
    # A write that hangs cannot be interrupted from within, so `_add` sets an alarm.
    signal.signal(
        signal.SIGALRM, lambda *_: sys.exit(f"coterie archive: {address} has taken no file for {_WRITING} s")
    )
    with contextlib.suppress(KeyboardInterrupt), connect(url, timeout=_TIMEOUT, **trust) as client:
        identity = _identify(client, place)
        while True:
            try:
                # One process archives at a time. The doctor also tells by this lock whether one runs.
                lock = client.lock(f"{ARCHIVE}{identity}")
                if not lock.acquire(timeout=_PAUSE):
                    _log.info(
                        "waits for the archive's lock, which another process has, or an earlier connection for some seconds"
                    )
                    lock.acquire()
                with contextlib.ExitStack() as held:
                    # The lock is held already. Its `__exit__` releases it without hiding an exception of the
                    # block.
                    held.push(lock)
                    _Archiver(client, place, identity, every, keep).run(lock)
            except (LockLostError, UnavailableError, UnknownOutcomeError) as outage:
                _log.warning("nothing is archived until the cluster answers again: %s", outage)
                time.sleep(_PAUSE)


def _identify(client: Client, place: _Place) -> str:
    """Return the identity of the cluster, which must be that of the archive."""
    client.kv.get(ROLES_KEY)  # which only administrators may, so that others learn at once what they lack
    while (found := client.kv.get(_IDENTITY)) is None:
        # Of several first processes one wins, and all read its value.
        client.kv.compare_and_swap(_IDENTITY, None, uuid.uuid4().hex)
    if place.has("identity") and place.identity()["cluster"] != found.decode():
        raise ConfigError(
            f"{place.address} has the archive of another cluster, or of this one before it was restored: use a new place"
        )
    return found.decode()


class _Archiver:
    """Follows the changes of a cluster, and adds a full copy from time to time."""

    def __init__(
        self, client: Client, place: _Place, identity: str, every: float, keep: float | None
    ) -> None:
        self._client, self._place, self._identity = client, place, identity
        self._every, self._keep = every, keep
        # When the last full copy was made, so that not each outage adds one.
        made = max((copy.time / 1000 for copy in place.pieces("full")), default=-math.inf)
        self._copied = time.monotonic() - (time.time() - made)
        noted = place.identity() if place.has("identity") else {}
        # The changes up to this revision are in the archive.
        self._revision: int = noted.get("revision", 0)
        # The revisions of the full copies, and those between which nothing was archived.
        self._copies: list[int] = noted.get("copies", [])
        self._gaps: list[list[int]] = noted.get("gaps", [])

    def run(self, lock: Lock) -> None:
        """Archive changes until the lock is lost. If interrupted, first archive what has happened until then."""
        try:
            self._archive(lock)
        except KeyboardInterrupt:
            if self._revision:  # without a full copy, changes restore nothing
                self._finish()
            raise

    def _archive(self, lock: Lock) -> None:
        if not self._revision:
            # A new archive begins with a full copy, to which the changes apply.
            self._note(self._copy())
        self._announce()
        while not lock.lost.is_set():
            try:
                self._follow(lock)
            except CompactedError:
                _log.error(
                    "the changes after revision %d are lost, because the cluster has discarded them while nothing was "
                    "archived. The archive goes on with a new full copy",
                    self._revision,
                )
                revision = self._copy()
                # Before the note, so that a process that is killed in between finds the gap again.
                self._client.kv.put(
                    f"{ARCHIVE}gap", f"after revision {self._revision}, up to revision {revision}"
                )
                self._gaps.append([self._revision, revision])
                self._note(revision)

    def _announce(self) -> None:
        """Set the keys by which the doctor knows of the archive, and the archive its cluster."""
        address = re.sub(r"//[^/@]*@", "//", self._place.address)  # without the user's name and password
        self._client.kv.put_many(
            {f"{ARCHIVE}place": address.encode(errors="replace"), _IDENTITY: self._identity.encode()}
        )

    def _finish(self) -> None:
        """Archive what has happened until now, if the cluster answers."""
        events: list[Event] = []
        with (
            contextlib.suppress(CoterieError),
            self._client.watch(start_revision=self._revision + 1) as watch,
        ):
            # When the event of this write has come, all earlier ones have.
            last = self._client.kv.put(_IDENTITY, self._identity, timeout=_FINISHING)
            while (not events or events[-1].revision < last) and (more := watch.next_batch(_FINISHING)):
                events += more
            if events:
                self._add(events)
        _log.info("%s ends with revision %d", self._place.address, self._revision)

    def _check_place(self) -> None:
        """Refuse to go on if the archive has vanished: changes alone restore nothing."""
        if self._revision and not self._place.has("identity"):
            raise ConfigError(
                f"the archive at {self._place.address} is gone: bring it back, or start this command again to begin a new one"
            )

    def _copy(self) -> int:
        """Add a full copy, and return its revision."""
        self._check_place()
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder, "copy")
            revision: int = self._client._core.backup(str(file), _TIMEOUT)[0]
            content = file.read_bytes()
        self._place.add("full", 0, revision, content)
        self._copied = time.monotonic()
        self._copies.append(revision)
        _log.info(
            "%s has a full copy of revision %d, of %d bytes", self._place.address, revision, len(content)
        )
        return revision

    def _note(self, revision: int) -> None:
        """Write down how far the archive goes."""
        self._check_place()
        self._revision, now = revision, int(time.time() * 1000)
        told = {
            "cluster": self._identity,
            "revision": revision,
            "time": now,
            "copies": self._copies,
            "gaps": self._gaps,
        }
        self._place.write("identity", json.dumps(told).encode())

    def _follow(self, lock: Lock) -> None:
        """Archive changes until the lock is lost, or the cluster no longer has those that come next."""
        noted = time.monotonic()
        with self._client.watch(start_revision=self._revision + 1) as watch:
            while not lock.lost.is_set():
                events = watch.next_batch(_COLLECTING)
                # Collect for a moment, so that a busy cluster does not get a file for each batch.
                end = time.monotonic() + _COLLECTING
                while events and (left := end - time.monotonic()) > 0:
                    events += watch.next_batch(left)
                is_due = time.monotonic() - noted > _NOTING
                if events:
                    self._add(events)
                    # Somebody may have deleted all keys.
                    if any(each.value is None and each.key in _OWN_KEYS for each in events):
                        self._announce()
                elif is_due and self._client.status().revision == self._revision:
                    self._note(self._revision)  # there was nothing to archive until now
                elif is_due or self._changed_roles(None):
                    # Locks and roles have revisions without events. Behind this write, everything before it has arrived.
                    self._client.kv.put(_IDENTITY, self._identity)
                if events or is_due:
                    noted = time.monotonic()
                if time.monotonic() - self._copied > self._every:
                    self._copy()
                    self._discard()

    def _add(self, events: list[Event]) -> None:
        """Write a file with these changes, and with those of the roles up to the last of them."""
        revision = events[-1].revision
        changes = [
            _line(entry.mod_revision, entry.key, entry.value) for entry in self._changed_roles(revision)
        ]
        # Keys with a lease vanish with their owners, so they are no part of an archive.
        changes += [
            _line(each.revision, each.key, None if each.entry.lease else each.value) for each in events
        ]
        signal.alarm(_WRITING)
        try:
            # The file comes before the note, so that the note never promises more than is there.
            self._place.add("changes", self._revision, revision, zlib.compress("\n".join(changes).encode()))
            self._note(revision)
        finally:
            signal.alarm(0)

    def _changed_roles(self, revision: int | None) -> list[Entry]:
        """Return the versions of the roles up to a revision that the archive lacks. No watch of all keys shows them."""
        found: list[Entry] = []
        while revision is None or revision > self._revision:
            # Backwards through the history: each entry tells in which revision it was set.
            entry = self._client.kv.entry(ROLES_KEY, revision=revision)
            if entry is None or entry.mod_revision <= self._revision:
                break
            found.insert(0, entry)
            revision = entry.mod_revision - 1
        return found

    def _discard(self) -> None:
        """Delete what is older than `keep`, except for what restoring a later time needs."""
        if self._keep is None:
            return
        limit = (time.time() - self._keep) * 1000
        copies = [piece for piece in self._place.pieces("full") if piece.time <= limit]
        # The newest copy before the limit stays, because the states just after the limit follow from it.
        oldest_kept = copies[-1].revision if copies else 0
        self._copies = [revision for revision in self._copies if revision >= oldest_kept]
        # Before the deletions, or after a crash in between, `verify` would report the copies as missing.
        self._note(self._revision)
        for piece in [*copies[:-1], *self._place.pieces("changes")] if copies else ():
            if piece.revision <= oldest_kept:
                self._place.delete(piece.name)


def _line(revision: int, key: bytes, value: bytes | None) -> str:
    """Return a change; without a value, a deletion."""
    encoded = None if value is None else base64.b64encode(value).decode()
    return json.dumps([revision, base64.b64encode(key).decode(), encoded])


# Reading


def _last_revision(place: _Place, at: str | None) -> int:
    """Return the revision for the value of `--at`: a revision, a time, or None for the end."""
    end = place.identity()
    if at is None:
        return int(end["revision"])
    if at.isdigit():
        return int(at)
    try:
        limit = datetime.fromisoformat(at).timestamp() * 1000
    except ValueError:
        raise ConfigError(
            f"--at is {at!r}; it must be a revision or a time, such as 2030-12-31T23:59"
        ) from None
    if limit > end["time"]:
        raise ConfigError(
            f"--at is {at}, but the archive ends at {_date(end['time'])}. Without --at, that state comes back"
        )
    pieces = [*place.pieces("full"), *place.pieces("changes")]
    revision = max((piece.revision for piece in pieces if piece.time <= limit), default=0)
    # If no file goes on from that revision, the time lies in a gap, where the state is unknown.
    if revision < end["revision"] and not any(
        piece.after <= revision < piece.revision for piece in place.pieces("changes")
    ):
        raise ConfigError(f"nothing was archived at {at}: choose another time, or a revision")
    return revision


def _needed(place: _Place, revision: int) -> tuple[_Piece, list[_Piece]]:
    """Return the full copy and the changes from which the state at a revision follows."""
    copies = [piece for piece in place.pieces("full") if piece.revision <= revision]
    if not copies:
        raise ConfigError(f"{place.address} has no full copy of revision {revision} or before")
    reached, needed = copies[-1].revision, []
    for piece in place.pieces("changes"):
        # Files may overlap: a process that is killed before its note writes the same changes again.
        if piece.after <= reached < piece.revision and reached < revision:
            needed.append(piece)
            reached = piece.revision
    if reached < revision:
        raise ConfigError(
            f"{place.address} does not have the changes after revision {reached}: restore that one, or a later full copy"
        )
    return copies[-1], needed


def extract(address: str, at: str | None, folder: Path) -> tuple[Path, int]:
    """Write a backup of the state at a time or a revision into a folder, and return its path and the revision.

    The same archive and revision give the same bytes, from which all members of a new cluster can be restored.
    """
    place = _Place(address)
    revision = _last_revision(place, at)
    copy, pieces = _needed(place, revision)
    # Only the last change of each key matters for the state.
    changes: dict[bytes, bytes | None] = {}
    for piece in pieces:
        for line in zlib.decompress(place.content(piece)).splitlines():
            changed, key, value = json.loads(line)
            if copy.revision < changed <= revision:
                changes[base64.b64decode(key)] = None if value is None else base64.b64decode(value)
    # The new cluster is another one, and gets an archive of its own.
    changes |= dict.fromkeys((*_OWN_KEYS, f"{ARCHIVE}gap".encode()))
    (folder / "copy").write_bytes(place.content(copy))
    # The changes are applied by a real member, whose folder is then backed up.
    _coterie.restore(str(folder / "copy"), str(folder / "member"), "coterie", "restoring", {}, _QUOTA)
    with Member(
        "restoring",
        listen="127.0.0.1:0",
        data_dir=folder / "member",
        secret=os.urandom(32),
        quota=_QUOTA,
        timeout=_TIMEOUT,
    ) as member:
        transaction, steps, size = member.kv.transaction(), 0, 0
        for key, value in sorted(changes.items()):
            if steps == _STEPS or size + len(key) + len(value or b"") > _BYTES:
                transaction.commit()
                transaction, steps, size = member.kv.transaction(), 0, 0
            if value is None:
                transaction.delete(key)
            else:
                transaction.put(key, value)
            steps, size = steps + 1, size + len(key) + len(value or b"")
        transaction.commit()
    _coterie.StoppedMember(str(folder / "member")).backup(str(folder / "backup"))
    return folder / "backup", revision


def verify(address: str, *, accepts_gaps: bool = False) -> tuple[list[str], str]:
    """Check all files of an archive. Return what is missing or damaged, and what can be restored."""
    place = _Place(address)
    end, problems = place.identity(), []
    copies, changes = place.pieces("full"), place.pieces("changes")
    for piece in [*copies, *changes]:
        try:
            place.content(piece)
        except ConfigError as damage:
            problems.append(str(damage))
    lost = sorted({*end.get("copies", ())} - {copy.revision for copy in copies})
    problems += [f"the full copy of revision {revision} is missing" for revision in lost]
    reached, accepted = copies[0].revision if copies else 0, ""
    # The last pair stands for the end that `identity` promises, so that missing files at the end show, too.
    for after, revision in [*((piece.after, piece.revision) for piece in changes), (end["revision"], 0)]:
        if after > reached:
            gap = f"after revision {reached}, up to revision {after}"
            is_known = [reached, after] in end.get("gaps", ())
            if is_known and accepts_gaps:
                accepted += f", but not {gap}"
            else:
                why = ": they were never archived, which --accept-gaps accepts" if is_known else ""
                problems.append(f"the changes {gap}, are missing{why}")
        reached = max(reached, after, revision)
    if not copies:
        return problems, "nothing can be restored"
    first = f"revision {copies[0].revision} ({_date(copies[0].time)})"
    return problems, f"{address}: {first} to {reached} ({_date(end['time'])}){accepted}"


def _date(milliseconds: int) -> str:
    return datetime.fromtimestamp(milliseconds / 1000).astimezone().isoformat(" ", "seconds")
