"""Writes backups of a cluster, and creates the data directories of members from them."""

from __future__ import annotations

import contextlib
import json
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from coterie import _coterie
from coterie._base.durable import write_durably
from coterie._cluster.client.values import members_of
from coterie._cluster.connect.urls import member_addresses
from coterie._cluster.member.dialer import Dialer
from coterie._cluster.operations.archive_files import UNRESTORED_KEYS, KeyState, Location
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


def back_up(url: str, file: str, dialer: Dialer) -> tuple[int, int, int]:
    """Write a full backup of a running cluster. Return its revision, and the number of keys and bytes."""
    with contextlib.closing(dialer.open(url)) as core:
        if url.startswith("coterie:"):
            # This request needs a majority, so it makes the client switch to a member that can reach one.
            core.store_status(dialer.timeout)
            _check_cluster(url, {it.id for it in members_of(core.members(dialer.timeout))}, dialer)
        return core.backup(file, dialer.timeout)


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


def prepare_restore(file: str, base: str | None, above: int | None, scratch: Path) -> Path:
    """Return the full backup to restore from `file`: that file itself, or `scratch` after writing it."""
    content = Path(file).read_bytes() if base is None else _coterie.compare_backups(base, file, combines=True)
    if above is not None or any(key in content for key in UNRESTORED_KEYS):
        try:
            state = KeyState(content)
        except ConfigError as error:
            raise ConfigError(f"{file}: {error}") from None
        state.save(scratch, max(state.base_revision, above or 0))
    elif base is None and Path(file).is_file():  # a pipe cannot be read again
        return Path(file)
    else:
        scratch.write_bytes(content)
    return scratch


def restore(
    file: Path, data_dir: str, cluster: str, name: str, peers: dict[str, str], quota: int
) -> Restored:
    """Create a member's data directory from a full backup."""
    return Restored(*_coterie.restore(file, data_dir, cluster, name, peers, quota), file.stat().st_size)


def record_restore(source: str, member: str, revision: int, *, is_archive: bool) -> int | None:
    """Record a restore next to its backup or archive.

    Return the first revision of an earlier restore, if its fencing tokens may overlap with those from `revision` on.

    The caller can only warn. It cannot choose a higher revision itself, because the members are restored one by one
    and must all begin at the same revision.
    """
    file = Path(source).resolve()
    location = Location(source if is_archive else str(file.parent))
    name = ".restores" if is_archive else f".{file.name}.restores"
    earlier: list[int] = []
    # Ignore errors, because backups may be read-only. Without a record of restores, the caller gives a generic warning.
    with contextlib.suppress(StorageError, ConfigError, ValueError, TypeError):
        recorded = [(str(other), int(start)) for other, start in json.loads(location.read(name) or "[]")]
        # A record of another member with the same start revision belongs to this restore, not to an earlier one.
        earlier = [start for other, start in recorded if other == member or start != revision]
        if is_archive or file.is_file():
            location.write(name, json.dumps(sorted({*recorded, (member, revision)})).encode())
    return max(earlier) if earlier and max(earlier) > revision - _RESTORED_BY // 2 else None
