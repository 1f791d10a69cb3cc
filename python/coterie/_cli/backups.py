"""`coterie backup`, `coterie restore` and `coterie accept-loss`."""

from __future__ import annotations

import argparse
import contextlib
import json
import logging
import shlex
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from coterie import _coterie
from coterie._base.durable import write_durably
from coterie._cli.command import add_trust, peers_of, positive, trust, whole_number
from coterie._cluster.client.values import members_of
from coterie._cluster.connect.urls import member_addresses, open_core
from coterie._cluster.operations import archive, restoring
from coterie._cluster.operations.archive_files import IDENTITY_KEY, Place, decode_state, encode_state
from coterie.exceptions import AuthError, ConfigError, StorageError, UnavailableError

# What a restore adds to the revision: `RESTORED_BY` in `src/cluster/store/backup.rs`.
_RESTORED_BY = 10**12
# With that, revisions stay far from the end of 64 bits.
_ABOVE_MAX = 1 << 62
# The part of the quota from which on a backup may fill the store, where each key takes some bytes more than in the file.
_FILLING = 2 / 3


def add(commands: Any) -> None:
    """Add the commands to the argument parser of `coterie`."""
    backup = commands.add_parser(
        "backup",
        help="save all keys of a cluster to a file",
        description="Writes all keys, as of one revision, to a file. The cluster may be running: it keeps serving. If a majority of its "
        "members is lost for good, name the data folder of a member that is left, and create a new cluster with `coterie restore`. "
        "The backup has no locks, no leases, and no keys that are bound to a lease.",
    )
    # Errors call a folder `data_dir`, which is left out of the message for an argument of this name.
    backup.add_argument(
        "data_dir", metavar="source", help="coterie://host:port,… or the data folder of a stopped member"
    )
    backup.add_argument(
        "file", help="the file to write; an existing file is replaced once the backup is complete"
    )
    backup.add_argument(
        "--accept-loss",
        action="store_true",
        help="back up a folder although it may lack the latest writes of the other members",
    )
    backup.add_argument(
        "--since",
        metavar="FILE",
        help="write only what differs from this full backup; restoring needs both files",
    )
    backup.add_argument(
        "--quota",
        type=whole_number,
        help="for a folder of an earlier release: the --quota with which its member ran",
    )
    backup.add_argument("--cluster", help="the cluster's name (default coterie)")
    backup.add_argument("--timeout", type=positive, help="seconds for each step (default 30)")
    add_trust(backup)
    backup.set_defaults(run=run_backup)

    restore = commands.add_parser(
        "restore",
        help="create a member's data folder from a backup",
        description="Creates the data folder of a member that starts with the keys of a backup. For a cluster of several members, "
        "run this once for each member, with the same file and the same --peers; then start all of them. A single member "
        "that has lost its folder is not restored: remove it from its cluster, and add it again with an empty folder.",
    )
    restore.add_argument(
        "file", help="a file written by `coterie backup`, or the place of a `coterie archive`"
    )
    restore.add_argument(
        "--at",
        metavar="TIME|REVISION",
        help="which state of an archive: 2030-12-31T23:59, in local time, or a revision (default the latest)",
    )
    restore.add_argument(
        "--base", metavar="FILE", help="for a differential backup: the full one of its --since"
    )
    restore.add_argument(
        "--above",
        metavar="TOKEN",
        type=whole_number,
        help="a fencing token or revision of a cluster that was restored before: the new cluster's tokens begin far above it",
    )
    restore.add_argument(
        "--data-dir", required=True, help="the member's data folder, which must not exist yet or be empty"
    )
    restore.add_argument("--name", required=True, help="the member's name")
    restore.add_argument(
        "--peers", default="", help="all members that are restored: a=host:port,b=host:port,…"
    )
    restore.add_argument("--cluster", default="coterie", help="the cluster's name (default %(default)s)")
    restore.add_argument("--quota", type=whole_number, default=2 << 30, help="bytes (default %(default)s)")
    restore.set_defaults(run=run_restore)

    follow = commands.add_parser(
        "archive",
        help="keep a full copy of a cluster and every change since",
        description="Writes a full copy of all keys, and then every change within a second, into a folder or an object store (with fsspec), "
        "until SIGTERM or Ctrl-C. Started again, it goes on where it ended. `coterie restore PLACE --at TIME` brings back any state. "
        "`coterie archive verify PLACE` finds damaged and missing files, and also checks a full backup.",
    )
    follow.add_argument("source", metavar="URL|verify", help="coterie://host:port,…; or the word verify")
    follow.add_argument("place", help="a folder, or an address such as s3://bucket/folder")
    follow.add_argument(
        "--every",
        type=lambda text: positive(text, "hours"),
        metavar="HOURS",
        help="time between full copies (default 24)",
    )
    follow.add_argument(
        "--keep",
        type=lambda text: positive(text, "days"),
        metavar="DAYS",
        help="delete what only restoring an earlier time needs (default: keep all)",
    )
    follow.add_argument(
        "--accept-gaps",
        action="store_true",
        help="for verify: do not fail for changes that were never archived",
    )
    follow.add_argument("--cluster", default="coterie", help="the cluster's name (default %(default)s)")
    add_trust(follow)
    follow.set_defaults(run=run_archive)

    loss = commands.add_parser(
        "accept-loss",
        help="discard the damaged end of a member's journal",
        description="Cuts a member's journal off at the damage; all later writes of the member are lost. Use this only if no "
        "majority of the members is intact. Otherwise remove the member and add it again with an empty folder: then nothing is lost.",
    )
    loss.add_argument("data_dir", help="the data folder of a stopped member")
    loss.set_defaults(run=run_accept_loss)


def run_backup(chosen: argparse.Namespace) -> int:
    """Run `coterie backup`: write all keys as of one revision into a file."""
    from coterie._cli.status import counted  # noqa: PLC0415 - other commands do without

    file, since = Path(chosen.file), ""
    if chosen.since is None:
        revision, keys, size = _back_up(chosen, chosen.file)
    elif Path(chosen.since).resolve(strict=True) == file.resolve():
        raise ConfigError(f"{file} would replace the full backup that it needs: choose another name")
    else:
        # Beside the file, because the folder for temporary files may be small.
        with tempfile.TemporaryDirectory(prefix=".coterie-", dir=file.parent) as folder:
            revision, keys, _ = _back_up(chosen, str(Path(folder, "full")))
            content = _coterie.compare_backups(chosen.since, Path(folder, "full"), combines=False)
        write_durably(file, content)
        size, since = len(content), f" that differ from {chosen.since}"
    print(f"{chosen.file}: {counted(keys, 'key')} of revision {revision}, {size:,} bytes{since}")
    return 0


def _back_up(chosen: argparse.Namespace, file: str) -> tuple[int, int, int]:
    """Write a full backup. Return its revision, and the number of keys and bytes."""
    if Path(chosen.data_dir).is_dir():
        return _back_up_folder(chosen, file)
    if ":" not in chosen.data_dir:
        raise ConfigError(
            f"{chosen.data_dir!r} is neither a folder nor an address, which begins with coterie://"
        )
    if chosen.accept_loss:
        raise ConfigError("--accept-loss is for a backup from a folder: a running cluster loses nothing")
    if chosen.quota is not None:
        raise ConfigError("--quota is for a backup from a folder: a running cluster knows its quota")
    timeout, cluster = chosen.timeout or 30.0, chosen.cluster or "coterie"

    def connect(url: str, *, stays: bool = True) -> contextlib.closing[_coterie.ClientCore]:
        return contextlib.closing(
            open_core(url, timeout, None, cluster, **trust(chosen), waits=False, stays=stays)
        )

    def members_at(url: str) -> set[int]:
        with connect(url) as core:
            return {member.id for member in members_of(core.members(timeout))}

    with connect(chosen.data_dir, stays=False) as core:
        if chosen.data_dir.startswith("coterie:"):
            core.store_status(timeout)  # after which the client is with a cluster that has a majority
            _check_cluster(chosen.data_dir, {it.id for it in members_of(core.members(timeout))}, members_at)
        return core.backup(file, timeout)


def _check_cluster(url: str, serving: set[int], members_at: Callable[[str], set[int]]) -> None:
    """Refuse a cluster to which none of the addresses belongs.

    A client leaves a member without a leader for that member's peers, at whose addresses a restored cluster may run by now.
    """
    addresses, has_stranger = member_addresses(url), False
    # A member that has lost its folder and was started without peers is a new, empty cluster.
    for address in addresses if len(serving) == 1 < len(addresses) else ():
        try:
            members = members_at(f"coterie://{address}")
        except (AuthError, UnavailableError):
            continue
        if len(members) > 1 and members.isdisjoint(serving):
            raise ConfigError(
                f"no backup was written: {url} names two clusters. Leave out the stray member, which `coterie doctor` names"
            )
    # All addresses at once come first, so that a silent member costs no time-out.
    for each in (url, *(f"coterie://{address}" for address in addresses)):
        with contextlib.suppress(UnavailableError):
            members = members_at(each)
            if members & serving:
                return
            has_stranger |= bool(members)
    if has_stranger:
        raise ConfigError(
            f"no backup was written: {url} has no majority, and another cluster answers at the addresses of its peers. To save "
            "this member's keys, stop it, and name its folder in place of the address"
        )


def _back_up_folder(chosen: argparse.Namespace, file: str) -> tuple[int, int, int]:
    """Back up the folder of a stopped member, and say first what may be lost."""
    unused = ("cluster", "timeout", "secret_file", "tls_certificate", "tls_key", "tls_authority")
    # An option that has no effect shows that the user may have meant a running cluster.
    for name in unused:
        if getattr(chosen, name) is not None:
            option = "--" + name.replace("_", "-")
            raise ConfigError(f"{option} is for a running cluster, and {chosen.data_dir} is a folder")
    member = _coterie.StoppedMember(chosen.data_dir, chosen.quota)
    name, is_complete, term, index, revision = member.describe()
    print(f"{chosen.data_dir}: member {name!r}, revision {revision}, log up to entry {index} of term {term}")
    if not member.knows_quota() and chosen.quota is None:
        print(
            "An earlier release wrote this folder without its quota, so 2 GiB is assumed. If the member ran with another "
            "--quota, give that here, or the backup may have refused writes or lack acknowledged ones."
        )
    if not is_complete:
        print(
            f"Writes that the other members acknowledged and {name!r} never received are not in this folder. If a majority of the "
            "members can still be started, start them instead: then nothing is lost. If several folders are left, use the one "
            "whose log ends with the greatest term and, in that term, the greatest entry."
        )
        if not chosen.accept_loss:
            raise ConfigError("no backup was written: to accept the loss, add --accept-loss")
    return member.backup(file)


def run_archive(chosen: argparse.Namespace) -> int:
    """Run `coterie archive`: archive all changes until SIGTERM or Ctrl-C, or verify an archive."""
    if chosen.source != "verify":
        if chosen.accept_gaps:
            raise ConfigError("--accept-gaps is for `coterie archive verify`")
        logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
        every, keep = (chosen.every or 24) * 3600, chosen.keep and chosen.keep * 86_400
        archive.follow(chosen.source, chosen.place, every, keep, cluster=chosen.cluster, **trust(chosen))
        return 0
    if chosen.every or chosen.keep:
        raise ConfigError("--every and --keep are for archiving: verify changes nothing")
    if Path(chosen.place).is_file():
        return _verify_backup(chosen)
    problems, restorable = restoring.verify(chosen.place, accepts_gaps=chosen.accept_gaps)
    for problem in problems:
        print(f"coterie archive: {problem}", file=sys.stderr)
    print(restorable + (", except for what is missing or damaged" if problems else ""))
    return 1 if problems else 0


def _verify_backup(chosen: argparse.Namespace) -> int:
    """Read a full backup as a restore does."""
    from coterie._cli.status import counted  # noqa: PLC0415 - other commands do without

    if chosen.accept_gaps:
        raise ConfigError(f"--accept-gaps is for archives, and {chosen.place} is a file")
    try:
        revision, entries = _coterie.decode_backup(Path(chosen.place).read_bytes())
    except ConfigError as error:
        remedy = " to `coterie restore`, which checks both" if "--base" in str(error) else ""
        raise ConfigError(f"{chosen.place}: {error}{remedy}") from None
    print(f"{chosen.place}: a backup of revision {revision}, with {counted(len(entries), 'key')}")
    return 0


def run_restore(chosen: argparse.Namespace) -> int:
    """Run `coterie restore`: create a member's folder from a backup or an archive."""
    if (chosen.above or 0) > _ABOVE_MAX:
        raise ConfigError(f"--above is {chosen.above}; it must be at most {_ABOVE_MAX}")
    is_archive, peers = "://" in chosen.file or Path(chosen.file).is_dir(), peers_of(chosen.peers)
    with tempfile.TemporaryDirectory(prefix="coterie-") as folder:
        content, file = _state_of_archive(chosen) if is_archive else _state_of_backup(chosen), chosen.file
        if content is not None:
            file = Path(folder, "full")
            file.write_bytes(content)
        revision = _coterie.restore(file, chosen.data_dir, chosen.cluster, chosen.name, peers, chosen.quota)
        size = Path(file).stat().st_size
    print(
        f"{chosen.data_dir} is ready: start the member {chosen.name!r} with it. The store begins at revision {revision}"
    )
    if len(peers) > 1:
        print(
            "The new cluster serves once all its members are restored and run. This folder cannot join an existing cluster."
        )
    if size > _FILLING * chosen.quota:
        print(
            f"coterie restore: warning: the keys take about {size:,} bytes, and the quota is {chosen.quota:,}. All are restored, but "
            "the store is full or nearly full from the start: start all members with a greater --quota",
            file=sys.stderr,
        )
    _warn_of_tokens(chosen, revision, is_archive=is_archive)
    return 0


def _state_of_archive(chosen: argparse.Namespace) -> bytes:
    """Return the full backup that is restored."""
    if chosen.base is not None:
        raise ConfigError("--base is for differential backups, and an archive has its own full copies")
    revision, state = restoring.extract(chosen.file, chosen.at)
    # The archive may grow before the next member is restored, and all must begin with the same state.
    print(
        f"{chosen.file}: revision {revision}. For the other members of the new cluster, use --at {revision}"
    )
    return encode_state(max(revision, chosen.above or 0), state)


def _state_of_backup(chosen: argparse.Namespace) -> bytes | None:
    """Return the full backup that is restored; None if that is the file as it is."""
    if chosen.at is not None:
        raise ConfigError("--at is for archives, and a backup has only one state")
    if chosen.base is not None:
        content = _coterie.compare_backups(chosen.base, chosen.file, combines=True)
    else:
        content = Path(chosen.file).read_bytes()
    # Decoding takes several times the file's size in memory, so it is done only if something changes.
    if chosen.above is None and IDENTITY_KEY not in content:
        # A pipe can be read only once.
        return None if chosen.base is None and Path(chosen.file).is_file() else content
    try:
        revision, state = decode_state(content)
    except ConfigError as error:
        raise ConfigError(f"{chosen.file}: {error}") from None
    return encode_state(max(revision, chosen.above or 0), state)


def _warn_of_tokens(chosen: argparse.Namespace, revision: int, *, is_archive: bool) -> None:
    """Say if an earlier restore has begun at about the same revision, and note this one beside the backup.

    The command cannot go above it by itself: the members are restored one by one, and must all begin at the same revision.
    """
    file = Path(chosen.file).resolve()
    place, name = (
        (Place(chosen.file), ".restores")
        if is_archive
        else (Place(str(file.parent)), f".{file.name}.restores")
    )
    earlier: list[int] = []
    # Backups may be read-only. Without the note, the general warning remains.
    with contextlib.suppress(StorageError, ConfigError, ValueError, TypeError):
        noted = [(str(member), int(start)) for member, start in json.loads(place.read(name) or "[]")]
        # Another member with the same start belongs to the same new cluster.
        earlier = [start for member, start in noted if member == chosen.name or start != revision]
        if is_archive or file.is_file():
            place.write(name, json.dumps(sorted({*noted, (chosen.name, revision)})).encode())
    if earlier and max(earlier) > revision - _RESTORED_BY // 2:
        print(
            f"coterie restore: warning: {chosen.file} was restored before, to begin at revision {max(earlier)}. If that cluster has "
            f"served, this one may issue the same fencing tokens again: then restore all members anew, with --above {max(earlier)}",
            file=sys.stderr,
        )
    elif chosen.above is None:
        print(
            "If another cluster was restored from a backup of the same cluster and has served, this one issues the same fencing "
            "tokens again: then restore all members with --above and a token of that cluster."
        )


def run_accept_loss(chosen: argparse.Namespace) -> int:
    """Run `coterie accept-loss`: truncate a damaged journal, and print where it ends now."""
    lost = _coterie.accept_loss(chosen.data_dir)
    if lost is None:
        print("the journal is not damaged; nothing was changed")
        return 0
    path, offset = lost
    where = f"before {path}" if offset == 0 else f"at byte {offset} of {path}"
    print(f"the journal was cut off {where}; all later writes of this member are lost")
    print(
        "If another member's folder is intact, it may be the only one with these writes, and a leader without them overwrites "
        "it. Before you start any member, save it: `coterie backup FOLDER FILE --accept-loss`. Restoring that file loses least."
    )
    print("Restart all clients: their watches and local copies may have the lost writes.")
    print(
        "Unless another member has them, the cluster issues their revisions and fencing tokens again. To go on with greater tokens, "
        f"do not start the members, but make a new cluster: `coterie backup {shlex.quote(chosen.data_dir)} FILE`, then `coterie "
        "restore FILE …`. Otherwise reset the greatest token that each protected resource has stored.\n"
        "An archive may still have the lost writes, which `coterie restore PLACE` brings back. Either way, archive to a new place."
    )
    return 0
