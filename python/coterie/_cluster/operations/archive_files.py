"""The files of an archive, in a directory or an object store. `archive` writes them, and `archive_reader` reads them.

::

    identity                              which cluster this is, how far the archive goes, its full copies, and its gaps
    full-0-REVISION-TIME-SUM              a backup, as `coterie backup` writes it
    changes-AFTER-REVISION-TIME-SUM       the changes after one revision, up to another one: compressed lines of JSON
    .diverged                             the archive's revision when a cluster was refused, because it had lost writes

TIME is when the file was written, in milliseconds, by the clock of the machine that archives. SUM is the SHA-256 of the
content. So a file's name reveals damaged or swapped content. A missing file leaves a gap between the revisions of its
neighbors, or before the revision in `identity`. Files with other names are ignored.

In a file of changes, the first line has the `Reading`s since the previous file, and each other line has a `Change`.
Files of earlier releases have no readings, no create revisions and no versions, or no keys that expire.
"""

from __future__ import annotations

import _thread
import base64
import contextlib
import hashlib
import json
import os
import re
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar

from coterie import _coterie
from coterie._base.address import without_password
from coterie._base.durable import make_directories, write_durably
from coterie._base.system import console, files as local_files
from coterie._cluster.member.reports import ARCHIVE
from coterie._cluster.recipes.transactions.databases import CLUSTER_NAME_KEY
from coterie.exceptions import ConfigError, CoterieError, StorageError

#: The key that identifies the cluster of an archive.
IDENTITY_KEY = b"coterie/archive"
#: The keys from which `coterie doctor` learns the archive's location, and whether the archive has a gap.
LOCATION_KEY = f"{ARCHIVE}place".encode()
GAP_KEY = f"{ARCHIVE}gap".encode()
#: The keys that the archiver writes.
OWN_KEYS = (IDENTITY_KEY, LOCATION_KEY, GAP_KEY)
#: Keys that a restore leaves out. The new cluster needs its own archive. It also needs its own name for transactions,
#: because it lacks the decisions since the backup, and `recover` would take a missing decision for a rollback.
UNRESTORED_KEYS = (*OWN_KEYS, CLUSTER_NAME_KEY.encode())

_NAME = re.compile(r"(full|changes)-([0-9]{16,20})-([0-9]{16,20})-([0-9]{14})-([0-9a-f]{64})")
_REMEDY = "copy it from another copy of the archive"
# The slowest expected transfer, in bytes per second. A write's timeout grows by its size divided by this speed.
_SPEED_MIN = 100_000
# The compressed bytes that are unpacked at once. They may grow a thousandfold.
_UNPACKED_AT_ONCE = 1024

_T = TypeVar("_T")


class Piece(NamedTuple):
    """A file of an archive: the changes after revision `after`, up to `revision`. For a full copy, `after` is 0."""

    kind: str
    after: int
    revision: int
    time: int
    checksum: str

    @property
    def name(self) -> str:
        """The name of the file. With leading zeros, a listing is in the order of the revisions."""
        return f"{self.kind}-{self.after:016}-{self.revision:016}-{self.time:014}-{self.checksum}"

    @classmethod
    def named(cls, name: str) -> Piece | None:
        """Return the piece with this name; None for other files."""
        parts = _NAME.fullmatch(name)
        return cls(parts[1], int(parts[2]), int(parts[3]), int(parts[4]), parts[5]) if parts else None


class Change(NamedTuple):
    """The state of a key after a revision. A value of None means that it was deleted or attached to a lease."""

    revision: int
    key: bytes
    value: bytes | None
    # `create_revision` and `version` are 0 if there is no value, and in the files of earlier releases.
    create_revision: int = 0
    version: int = 0
    # When the key expires, in milliseconds since 1970; 0 if it does not.
    deadline: int = 0


class KeyState:
    """The last change of each key, beginning with a full backup.

    The keys are stored in Rust, because Python objects would take several times the memory of a member.
    """

    def __init__(self, backup: bytes) -> None:
        self._keys = _coterie.BackupKeys(backup)
        #: The revision of the backup.
        self.base_revision = self._keys.revision()

    def __len__(self) -> int:
        return self._keys.count()

    def __iter__(self) -> Iterator[Change]:
        key = b""
        while entry := self._keys.after(key):
            change = Change(*entry)
            key = change.key
            yield change

    def get(self, key: bytes) -> Change | None:
        """Return the last change of a key; None if the key does not exist."""
        entry = self._keys.get(key)
        return Change(*entry) if entry else None

    def apply(self, change: Change) -> None:
        """Set or delete a key."""
        revision, key, value, created, version, deadline = change
        if value is None:
            self._keys.remove(key)
            return
        if not version:
            # Earlier releases archived every change, but without `create_revision` and `version`. Derive both
            # numbers as the store does.
            old = self.get(key)
            created = old.create_revision if old else revision
            version = old.version + 1 if old else 1
        self._keys.put(key, value, (revision, created, version, deadline))

    def save(self, file: Path, revision: int) -> None:
        """Remove the old cluster's own keys, and write the full backup from which a new cluster begins."""
        for key in UNRESTORED_KEYS:
            self._keys.remove(key)
        self._keys.save(file, revision)


class Reading(NamedTuple):
    """The cluster's revision at some moment between `asked` and `answered`. Changes have no timestamps of their own."""

    asked: int
    answered: int
    revision: int


class Identity(NamedTuple):
    """The content of the file `identity`."""

    cluster: str
    # The changes up to this revision are in the archive.
    revision: int
    time: int
    # The revisions of the full copies, and the pairs of revisions between which nothing was archived.
    copies: tuple[int, ...] = ()
    gaps: tuple[tuple[int, int], ...] = ()
    # The `Reading`s taken since the last changes file; None if an earlier release wrote `identity`.
    readings: tuple[Reading, ...] | None = None
    # The members' ids. They identify the cluster while it is too full to store `IDENTITY_KEY`.
    members: tuple[int, ...] = ()
    # The revision of the first full copy that has the keys that expire; 0 if there is none. Earlier releases leave
    # those keys out, and drop this field.
    deadlines_from: int = 0


def milliseconds() -> int:
    """Return the time as an archive stores it."""
    return int(time.time() * 1000)


class _Access(Generic[_T]):
    """A call in another thread, whose caller may be interrupted at any point.

    `Future` and `Thread.start` wait on a `Condition`, which can turn a `KeyboardInterrupt` into a `RuntimeError`.
    """

    _value: _T

    def __init__(self, action: Callable[[], _T]) -> None:
        self._action = action
        self._error: BaseException | None = None
        self._is_done = False
        self._running = threading.Lock()
        self._running.acquire()

    def run(self) -> None:
        """Make the call, and wake the caller."""
        try:
            self._value = self._action()
        except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
            self._error = error
        self._is_done = True
        self._running.release()

    def wait(self, timeout: float | None) -> None:
        """Wait until the call has ended."""
        if not self._is_done and not self._running.acquire(timeout=-1 if timeout is None else timeout):
            raise TimeoutError(f"it has not answered for {timeout:.0f} s")

    def result(self, timeout: float | None) -> _T:
        """Wait for the call's value, or raise its exception."""
        self.wait(timeout)
        if self._error is not None:
            raise self._error
        return self._value


class Location:
    """The directory or the object store of an archive. Files are written atomically.

    An error of the disk or the object store raises `StorageError`. Missing or damaged content raises `ConfigError`.
    """

    def __init__(self, address: str) -> None:
        #: The address without the user's name and password, for use in messages and keys.
        self.address = without_password(address).replace("//***@", "//") if "://" in address else address
        #: Seconds after which an unresponsive location counts as unavailable; None uses the storage library's timeout.
        self.timeout: float | None = None
        # The latest storage operation. It keeps running even if its caller has stopped waiting.
        self._accessing: _Access[Any] | None = None
        # The fsspec file system, or None for a local directory. It is `Any` because fsspec has no type hints.
        self._files: Any = None
        self._path = address
        if "://" not in address:
            return
        try:
            import fsspec.core

            files, self._path = fsspec.core.url_to_fs(address)  # an optional dependency
        except (ImportError, ValueError) as error:
            raise ConfigError(
                f"{self.address} needs fsspec, and its package for that kind of store: `pip install fsspec` ({error})"
            ) from None
        import fsspec.implementations.local

        # Fsspec is not used for local files, because it writes them in place, does not sync them, and makes them
        # readable by all users.
        if not isinstance(files, fsspec.implementations.local.LocalFileSystem):
            self._files = files

    @property
    def is_local(self) -> bool:
        """Whether this is a directory."""
        return self._files is None

    def _access(self, action: Callable[[], _T], size: int | None = 0) -> _T:
        """Call a function that transfers about `size` bytes. If `size` is None, the call has no time limit."""
        try:
            if self._files is not None:
                # Fsspec caches listings, and another process may have written files since.
                self._files.invalidate_cache()
            if self.timeout is None:
                return action()
            return self._in_time(action, None if size is None else self.timeout + size / _SPEED_MIN)
        except CoterieError:
            raise
        except Exception as error:  # each storage library has its own exception classes
            raise StorageError(f"{self.address}: {str(error) or repr(error)}", path=self.address) from error

    def _in_time(self, action: Callable[[], _T], timeout: float | None) -> _T:
        """Call a function with a timeout. It runs in another thread, because a hanging call cannot be interrupted."""
        # Run one access at a time, so that an abandoned write cannot overwrite a later write.
        if self._accessing is not None:
            self._accessing.wait(self.timeout)
        access = _Access(action)
        self._accessing = access
        try:
            _thread.start_new_thread(access.run, ())
        except RuntimeError:  # the system has no thread left
            self._accessing = None
            raise
        return access.result(timeout)

    def claim(self, held: contextlib.ExitStack) -> bool:
        """Lock a directory until `held` is closed. Return False if another process holds the lock.

        Where locks are not supported, return True.
        """
        if not self.is_local:
            return True
        self._access(lambda: make_directories(Path(self._path), private=True))
        descriptor = self._access(lambda: local_files.open_directory_lock(Path(self._path)))
        try:
            is_ours = local_files.try_lock(descriptor)
        except OSError:
            os.close(descriptor)
            return True
        if is_ours:
            held.callback(local_files.unlock_and_close, descriptor)
        else:
            os.close(descriptor)
        return is_ours

    def names(self) -> list[str]:
        """Return the names of all files."""
        return self._access(self._names, None)

    def _names(self) -> list[str]:
        with contextlib.suppress(FileNotFoundError):
            if self._files is None:
                return [file.name for file in Path(self._path).iterdir()]
            return [file.rpartition("/")[2] for file in self._files.ls(self._path, detail=False)]
        return []

    def read(self, name: str) -> bytes | None:
        """Return the content of a file; None if there is none."""
        return self._access(lambda: self._read(name), None if Piece.named(name) else 0)

    def _read(self, name: str) -> bytes | None:
        # Do not call `exists` first, because it returns False for some object stores when they are unreachable.
        with contextlib.suppress(FileNotFoundError):
            if self._files is None:
                return local_files.read_bytes(Path(self._path, name))
            return bytes(self._files.cat_file(f"{self._path}/{name}"))
        return None

    def write(self, name: str, content: bytes) -> None:
        """Create or replace a file."""
        self._access(lambda: self._write(name, content), len(content))

    def _write(self, name: str, content: bytes) -> None:
        if self._files is None:
            make_directories(Path(self._path), private=True)
            write_durably(Path(self._path, name), content)
            return
        try:
            self._files.pipe_file(f"{self._path}/{name}", content)
        except FileNotFoundError:
            self._make_directory()
            self._files.pipe_file(f"{self._path}/{name}", content)

    def _make_directory(self) -> None:
        # Check that the bucket exists. After a typo, `makedirs` would create a new one without the right access rules.
        bucket = self._path.partition("/")[0]
        if bucket and not self._files.exists(bucket):
            raise ConfigError(
                f"{self.address}: there is no bucket {bucket!r}. Correct the address, or create the bucket"
            )
        self._files.makedirs(self._path, exist_ok=True)

    def delete(self, name: str) -> None:
        """Delete a file."""
        self._access(lambda: self._delete(name))

    def _delete(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            if self._files is None:
                Path(self._path, name).unlink()
            else:
                self._files.rm_file(f"{self._path}/{name}")

    def pieces(self) -> tuple[list[Piece], list[Piece]]:
        """Return the full copies and the files of changes, the oldest first."""
        pieces = sorted(filter(None, map(Piece.named, self.names())))
        return [it for it in pieces if it.kind == "full"], [it for it in pieces if it.kind == "changes"]

    def add_copy(self, revision: int, content: bytes) -> None:
        """Write a full copy."""
        self._add("full", 0, revision, content)

    def add_changes(
        self, after: int, revision: int, changes: Iterable[Change], readings: Iterable[Reading]
    ) -> None:
        """Write the changes after one revision, up to another one."""
        lines = [json.dumps({"readings": list(readings)}), *map(_line, changes)]
        self._add("changes", after, revision, zlib.compress("\n".join(lines).encode()))

    def _add(self, kind: str, after: int, revision: int, content: bytes) -> None:
        checksum = hashlib.sha256(content).hexdigest()
        self.write(Piece(kind, after, revision, milliseconds(), checksum).name, content)

    def read_copy(self, piece: Piece) -> KeyState:
        """Return the last change of each key in a full copy."""
        content = self._content(piece)
        try:
            state = KeyState(content)
        except ConfigError as error:
            raise ConfigError(f"{self.address}/{piece.name}: {error}") from None
        if state.base_revision != piece.revision:
            raise self._damaged(piece.name)
        return state

    def read_changes(self, piece: Piece) -> Iterator[Change]:
        """Yield a file's changes, those of each key in order. Some damage is found only after the last one."""
        return (record for record in self._records(piece) if isinstance(record, Change))

    def read_readings(self, piece: Piece) -> list[Reading] | None:
        """Return the readings in a file of changes; None if an earlier release wrote it."""
        first = next(self._records(piece))
        return None if isinstance(first, Change) else first

    def _records(self, piece: Piece) -> Iterator[Change | list[Reading]]:
        """Decode a file of changes line by line, because one revision may change all keys."""
        content = self._content(piece)
        last = 0
        try:
            for fields in map(json.loads, _unpack_lines(content)):
                if isinstance(fields, dict):
                    yield [Reading(*each) for each in fields["readings"]]
                else:
                    change = _change(*fields)
                    last = max(last, change.revision)
                    yield change
        except (zlib.error, ValueError, TypeError, LookupError):
            raise self._damaged(piece.name) from None
        # Check the revision in the file's name, because the checksum covers only the content.
        if last != piece.revision:
            raise self._damaged(piece.name)

    def check(self, piece: Piece) -> None:
        """Read a whole file as a restore does."""
        if piece.kind == "full":
            self.read_copy(piece)
        else:
            for _ in self.read_changes(piece):
                pass

    def is_intact(self, piece: Piece) -> bool:
        """Return whether a file's content matches the checksum in its name."""
        return hashlib.sha256(self.read(piece.name) or b"").hexdigest() == piece.checksum

    def _content(self, piece: Piece) -> bytes:
        content = self.read(piece.name)
        if content is None:
            raise ConfigError(f"{self.address}/{piece.name} was deleted while it was read: try again")
        if hashlib.sha256(content).hexdigest() != piece.checksum:
            raise self._damaged(piece.name)
        return content

    def _damaged(self, name: str) -> ConfigError:
        return ConfigError(f"{self.address}/{name} is damaged: {_REMEDY}")

    def find_identity(self) -> Identity | None:
        """Return which cluster the archive belongs to, and how far it goes; None if no archive has begun."""
        content = self.read("identity")
        if content is None:
            return None
        try:
            fields = json.loads(content)
            return Identity(
                str(fields["cluster"]),
                int(fields["revision"]),
                int(fields["time"]),
                tuple(map(int, fields.get("copies", ()))),
                tuple((int(after), int(revision)) for after, revision in fields.get("gaps", ())),
                tuple(Reading(*map(int, it)) for it in fields["readings"]) if "readings" in fields else None,
                tuple(fields.get("members", ())),
                int(fields.get("deadlines_from", 0)),
            )
        except (ValueError, TypeError, LookupError):
            raise self._damaged("identity") from None

    def identity(self) -> Identity:
        """Return the identity of the archive, and raise `ConfigError` if there is none."""
        if identity := self.find_identity():
            return identity
        if any(self.pieces()):
            raise ConfigError(f"{self.address}/identity is missing: {_REMEDY}")
        raise ConfigError(
            f"{self.address} is not an archive: `coterie archive URL {console.quote(self.address)}` creates one"
        )

    def write_identity(self, identity: Identity) -> None:
        """Replace the file `identity`."""
        self.write("identity", json.dumps(identity._asdict()).encode())


def _unpack_lines(content: bytes) -> Iterator[str]:
    """Yield the lines of a compressed ASCII text."""
    unpacker = zlib.decompressobj()
    parts: list[str] = []
    for start in range(0, len(content), _UNPACKED_AT_ONCE):
        text = unpacker.decompress(content[start : start + _UNPACKED_AT_ONCE]).decode()
        *ends, rest = text.split("\n")
        for end in ends:
            yield "".join([*parts, end])
            parts.clear()
        parts.append(rest)
    if not unpacker.eof:
        raise zlib.error("the text is cut off")
    yield "".join(parts)


def _line(change: Change) -> str:
    key, value = (None if it is None else base64.b64encode(it).decode() for it in (change.key, change.value))
    # Only a key that expires has the last field, which earlier releases cannot read.
    deadline = [change.deadline] if change.deadline else []
    return json.dumps([change.revision, key, value, change.create_revision, change.version, *deadline])


def _change(revision: int, key: str, value: str | None, *numbers: int) -> Change:
    decoded = None if value is None else base64.b64decode(value)
    return Change(revision, base64.b64decode(key), decoded, *numbers)
