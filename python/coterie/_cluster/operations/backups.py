"""Writes backups of a cluster, and creates the data directories of members from them."""

from __future__ import annotations

import contextlib
import json
import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from coterie import _coterie
from coterie._base.durable import write_durably
from coterie._cluster.client.rules import NO_RECORDS
from coterie._cluster.client.values import members_of
from coterie._cluster.connect.urls import member_addresses
from coterie._cluster.member.dialer import Dialer
from coterie._cluster.operations.archive_files import KeyState, Location
from coterie.exceptions import AuthError, ConfigError, OverloadedError, StorageError, UnavailableError

# The amount that a restore adds to the revision: `RESTORED_BY` in `src/core/store/backup.rs`.
_RESTORED_BY = 10**12
# The first bytes of a differential backup: `DIFFERENTIAL` in the same file.
_DIFFERENTIAL = b"coterdif"


class Restored(NamedTuple):
    """A summary of a restored directory."""

    #: The revision at which the member begins.
    revision: int
    #: The number of keys whose deadlines have passed, and the number that expire later.
    expired: int
    expiring: int
    #: The size of the backup in bytes.
    size: int


def back_up(url: str, file: str, dialer: Dialer, replaces: str | None = None) -> tuple[int, int, int]:
    """Write a full backup of a running cluster. Return its revision, and the number of keys and bytes.

    `replaces` is the file that the backup is meant for, if `file` is only a step on the way.
    """
    with contextlib.closing(dialer.open(url)) as core:
        if url.startswith(("coterie:", "local:")):
            # This request needs a majority, so it makes the client switch to a member that can reach one.
            core.store_status(dialer.timeout)
        if url.startswith("coterie:"):
            _check_cluster(url, {it.id for it in members_of(core.members(dialer.timeout))}, dialer)
        check_replaceable(Path(replaces or file), _past(core, dialer))
        return core.backup(file, dialer.timeout)


def check_replaceable(file: Path, past: Iterable[tuple[int, int]]) -> None:
    """Refuse a file that is no backup, or that is a backup from outside a store's past.

    `past` has the store itself and the one from which it was restored, each with the last revision that it contains.
    """
    source = _source_of(file)
    # An interrupted backup leaves a `.part` file, which begins with zeros until it is complete.
    part = Path(f"{file}.part")
    is_unfinished = part.is_file() and _head(part).startswith(bytes(8))
    if source is None or not (is_unfinished or _source_of(part)):
        raise ConfigError(
            f"no backup was written: {part if source else file} exists, and is no backup. Choose another name, or move it away"
        )
    store, revision = source
    if store and not any(store == it and revision <= last for it, last in past):
        raise ConfigError(
            f"no backup was written: {file} is the backup of another store, or has writes that this store lacks. "
            "Choose another name, or move it away"
        )


def _source_of(file: Path) -> tuple[int, int] | None:
    """Return the store and the revision that a backup names; zeros for a missing or empty file, and None for others."""
    if not file.is_file():
        return None if file.exists() else (0, 0)
    return _coterie.BackupKeys.source_of(head) if (head := _head(file)) else (0, 0)


def _head(file: Path) -> bytes:
    with file.open("rb") as stream:
        return stream.read(256)


def _past(core: _coterie.ClientCore, dialer: Dialer) -> Iterator[tuple[int, int]]:
    """Yield the store and its revision, then those from which each member was restored. Later members have zeros."""
    yield core.member_status(dialer.timeout)[0], core.store_status(dialer.timeout)[0]
    yield _origin(core, dialer.timeout)
    for member in members_of(core.members(dialer.timeout)):
        with (
            contextlib.suppress(AuthError, OverloadedError, UnavailableError),
            contextlib.closing(dialer.open_member(member.address)) as other,
        ):
            yield _origin(other, dialer.timeout)


def _origin(core: _coterie.ClientCore, timeout: float) -> tuple[int, int]:
    store, revision = json.loads(core.report(NO_RECORDS, timeout)).get("origin", (0, 0))
    return store, revision


def _check_cluster(url: str, serving: set[int], dialer: Dialer) -> None:
    """Raise `ConfigError` if the members with the ids `serving` are not the cluster that `url` names.

    This check is needed because a client moves to a member's peers if that member has no leader, and a restored cluster
    may have taken over the peers' addresses.
    """
    addresses = member_addresses(url)
    has_other_cluster = False
    # A one-member cluster may be a member that lost its directory and started over. Look for the real cluster.
    for address in addresses if len(serving) == 1 < len(addresses) else ():
        try:
            members = _member_ids(f"coterie://{address}", dialer)
        except (AuthError, OverloadedError, UnavailableError):
            continue
        if len(members) > 1 and members.isdisjoint(serving):
            raise ConfigError(
                f"no backup was written: {url} names two clusters. Leave out the stray member, which `coterie doctor` names"
            )
    # Try all addresses together first, so that an unresponsive member does not cost a timeout.
    for each in (url, *(f"coterie://{address}" for address in addresses)):
        with contextlib.suppress(UnavailableError):
            members = _member_ids(each, dialer)
            if members & serving:
                return
            has_other_cluster |= bool(members)
    if has_other_cluster:
        raise ConfigError(
            f"no backup was written: {url} has no majority, and another cluster answers at the addresses of its peers. To save "
            "this member's keys, stop it, and name its directory in place of the address"
        )


def _member_ids(url: str, dialer: Dialer) -> set[int]:
    with contextlib.closing(dialer.open(url, stays=True)) as core:
        return {member.id for member in members_of(core.members(dialer.timeout))}


def back_up_difference(
    file: Path, since: str, write_full: Callable[[str], tuple[int, int, int]]
) -> tuple[int, int, int]:
    """Write the changes since the full backup `since`. `write_full` writes the current keys to a path, like `back_up`."""
    if Path(since).resolve(strict=True) == file.resolve():
        raise ConfigError(f"{file} would replace the full backup that it needs: choose another name")
    # The temporary directory is next to the file, because the system's temporary directory may be small.
    with tempfile.TemporaryDirectory(prefix=".coterie-", dir=file.parent) as directory:
        revision, keys, _ = write_full(str(Path(directory, "full")))
        content = _coterie.compare_backups(since, Path(directory, "full"), combines=False)
    write_durably(file, content)
    return revision, keys, len(content)


def verify(file: str) -> tuple[int, int]:
    """Read a full backup as a restore does. Return its revision and the number of its keys."""
    content = Path(file).read_bytes()
    try:
        state = KeyState(content)
    except ConfigError as error:
        remedy = " to `coterie restore`, which checks both" if content.startswith(_DIFFERENTIAL) else ""
        raise ConfigError(f"{file}: {error}{remedy}") from None
    return state.base_revision, len(state)


def read_for_restore(file: str, base: str | None) -> KeyState:
    """Return the keys of a full backup, or of a differential backup and its base."""
    content = Path(file).read_bytes() if base is None else _coterie.compare_backups(base, file, combines=True)
    try:
        return KeyState(content)
    except ConfigError as error:
        raise ConfigError(f"{file}: {error}") from None


def restore(
    file: Path, data_dir: str, cluster: str, name: str, peers: dict[str, str], quota: int, start: int
) -> Restored:
    """Create a member's data directory from a full backup. Its first revision is `start`."""
    return Restored(
        *_coterie.restore(file, data_dir, cluster, name, peers, quota, start), file.stat().st_size
    )


class RestoreRecord:
    """The restores from the backups in a directory, or from an archive. Later restores must begin above them.

    The record is optional, because backups may be read-only.
    """

    def __init__(self, source: str, *, is_archive: bool) -> None:
        file = Path(source).resolve()
        self._location = Location(source if is_archive else str(file.parent))
        self._is_writable = is_archive or file.is_file()  # and not a pipe
        # The record knows a backup by its store, or else by its file. An archive has only one store.
        store, _ = _source_of(file) or (0, 0)
        self._key = [] if is_archive else [f"/{store:x}" if store else file.name]
        self._entries = self._read(".restores")
        # Release 0.9.0 keeps a record for each backup.
        former = [] if is_archive else self._read(f".{file.name}.restores")
        self._own = [it for it in self._entries if [*it[2:]] == self._key] + former

    def _read(self, name: str) -> list[tuple[str, int, *tuple[str, ...]]]:
        """Return the member, its first revision and the key of the source, for each restore in a file."""
        with contextlib.suppress(StorageError, ConfigError, ValueError, TypeError):
            entries = json.loads(self._location.read(name) or "[]")
            return [(str(member), int(start), *map(str, key)) for member, start, *key in entries]
        return []

    def first_revision(self, revision: int, above: int, member: str, peers: Collection[str]) -> int:
        """Return where a member begins whose backup has `revision`. Refuse if it would repeat fencing tokens."""
        if len(peers) > 1:
            return self._agreed(max(revision, above) + _RESTORED_BY, member, peers)
        # No store issues a million tokens a second, so the clock in microseconds stays ahead of every store that began
        # at or below it. Adding `_RESTORED_BY` to it would give that up. JavaScript and Lua hold such numbers exactly.
        clock = time.time_ns() // 1000
        ahead = [it for it in (revision, self._highest()) if it >= clock]
        return max([clock, *(it + _RESTORED_BY for it in (*ahead, above))])

    def _highest(self) -> int:
        return max((start for _, start, *_ in self._entries + self._own), default=0)

    def _agreed(self, start: int, member: str, peers: Collection[str]) -> int:
        # The clock cannot help here, because the members are restored one by one and must begin at the same revision.
        # A record of another member with the same first revision belongs to this restore.
        earlier = [it for other, it, *_ in self._own if it != start or other == member or other not in peers]
        if max(earlier, default=0) > start - _RESTORED_BY // 2:
            raise ConfigError(
                f"nothing was restored: this store was restored before, and the new cluster would repeat the fencing "
                f"tokens of that one. Restore every member with --above {self._highest()}"
            )
        return start

    def add(self, member: str, start: int) -> None:
        """Record that a member begins at a revision."""
        if self._is_writable:
            # Read again, because other members may have been restored meanwhile.
            entries = [*self._read(".restores"), (member, start, *self._key)]
            with contextlib.suppress(StorageError, ConfigError):
                self._location.write(".restores", json.dumps(entries).encode())
