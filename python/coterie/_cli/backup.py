"""`coterie backup` and `coterie restore`: save all keys to a file, and create a member's data directory from them."""

from __future__ import annotations

import argparse
import tempfile
from functools import partial
from pathlib import Path

from coterie import _coterie
from coterie._base.address import without_password
from coterie._cli._shared import (
    TRUST_OPTIONS,
    Parser,
    complain,
    counted,
    dialer_of,
    peers_of,
    positive,
    whole_number,
)
from coterie._cluster.connect.environment import variable
from coterie._cluster.operations import backups
from coterie._cluster.operations.archive_files import KeyState
from coterie.exceptions import ConfigError

_BACKUP_HELP = """
Writes all keys at one revision to a file, while the cluster keeps serving requests. If a majority of the
members is lost for good, pass the data directory of a surviving member instead of a URL, and create a new
cluster with `coterie restore`. The backup has no locks, no leases, and no keys that are attached to a lease.

The backup keeps each key's value, create revision, modification revision, version and deadline. A checksum
lets `coterie restore` and `coterie archive verify FILE` detect damage.

An existing file is replaced only if it is empty, an earlier backup of this store, or a backup that names no
store. A restored store may replace the backup that it came from and older ones, but no newer one.

A differential backup reads all keys, and temporarily needs space for them next to the file.

The command refuses the address of a member without a majority if another cluster answers at the addresses of
that member's peers. It ignores COTERIE_TIMEOUT.
"""

# The maximum of `--above`. It keeps revisions far below 2**64, even after a restore has increased them.
_ABOVE_MAX = 1 << 62
# Warn if the backup exceeds this fraction of the quota. Keys take more bytes in the store than in a backup.
_QUOTA_WARNING = 2 / 3

_RESTORE_HELP = """
Creates the data directory of one member of a new cluster, from a backup or an archive. Run it once for each
member, with the same source and the same --peers, and then start all members. Do not restore a single member
that has lost its directory. Start it with an empty directory and its usual --peers or --join instead.

As for `coterie member`, missing options come from COTERIE_NAME, COTERIE_DATA_DIR, COTERIE_PEERS,
COTERIE_CLUSTER and COTERIE_QUOTA.

The members check that they were restored with the same backup, --at, --above, --quota and names in --peers.
If they differ, they log an error and wait, and `coterie doctor` reports separate clusters. A restored member
never joins an existing cluster, even one from the same backup.

All keys are restored, even if they exceed --quota. If the command warns that the store may be full, start the
members with a larger --quota. The history before the restored revision, the archiver's own keys and the
cluster's name for transactions over databases are not restored.

Fencing tokens do not repeat. A single member begins at the clock, in microseconds since 1970. Several members
must agree, so the command records each restore in .restores, next to the backup or in the archive, if it may
write there. It refuses a second restore of the same store that lacks a high enough --above.

Archives:
- Restoring a revision gives the same keys as restoring a backup of that revision.
- The archiver samples the cluster's revision four times a second. --at TIME therefore usually misses at most
  a quarter of a second of changes, and never more than two seconds. If the archiver was away at that time,
  the audit trail has the time of each revision.
- If a full copy is damaged, the command warns and uses an earlier copy, provided that the archive has all
  changes since then. --keep preserves those changes.
"""


def declare_backup(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.describe(_BACKUP_HELP)
    # Name the argument `data_dir`, because error messages use that name. `with_options` can then tell that
    # the name belongs to a positional argument, and removes it from the message.
    command.add_source(
        "data_dir", metavar="source", help="coterie://host:port,… or the data directory of a stopped member"
    )
    command.add_argument(
        "file",
        help="the file to write; an earlier backup of this store is replaced once the new one is complete",
    )
    command.add_argument(
        "--accept-loss",
        action="store_true",
        help="back up a data directory although it may lack the latest writes of the other members",
    )
    command.add_argument(
        "--since",
        metavar="FILE",
        help="write only the changes since this full backup; restoring needs both files",
    )
    command.add_argument(
        "--quota",
        type=whole_number,
        help="the member's --quota, if a release before 0.4.0 wrote the directory",
    )
    command.add_argument("--cluster", help="the cluster's name (default coterie)")
    command.add_argument("--timeout", type=positive, help="seconds for each step (default 30)")
    command.add_trust()


def run_backup(args: argparse.Namespace) -> None:
    """Write all keys as of one revision into a file."""
    write_full = partial(_back_up, args)
    if args.since is None:
        revision, keys, size = write_full(args.file)
    else:
        revision, keys, size = backups.back_up_difference(Path(args.file), args.since, write_full)
    since = "" if args.since is None else f" that differ from {args.since}"
    print(f"{args.file}: {counted(keys, 'key')} of revision {revision}, {size:,} bytes{since}")


def _back_up(args: argparse.Namespace, file: str) -> tuple[int, int, int]:
    """Write a full backup. Return its revision, and the number of keys and bytes."""
    if Path(args.data_dir).is_dir():
        return _back_up_directory(args, file)
    if ":" not in args.data_dir or Path(args.data_dir).drive:
        raise ConfigError(
            f"{without_password(args.data_dir)!r} is neither a directory nor an address, which begins with coterie:// or local:"
        )
    if args.accept_loss:
        raise ConfigError("--accept-loss is for a backup from a directory: a running cluster loses nothing")
    if args.quota is not None:
        raise ConfigError("--quota is for a backup from a directory: a running cluster knows its quota")
    cluster = args.cluster or variable("CLUSTER") or "coterie"
    dialer = dialer_of(args, args.timeout or 30.0, cluster, args.data_dir)
    return backups.back_up(args.data_dir, file, dialer, replaces=args.file)


def _back_up_directory(args: argparse.Namespace, file: str) -> tuple[int, int, int]:
    """Back up the directory of a stopped member, and warn first about writes that may be lost."""
    # Reject options that have no effect on a directory, because they suggest that the user meant a running cluster.
    for name in ("cluster", "timeout", *TRUST_OPTIONS):
        if getattr(args, name) is not None:
            option = "--" + name.replace("_", "-")
            raise ConfigError(f"{option} is for a running cluster, and {args.data_dir} is a directory")
    member = _coterie.StoppedMember(args.data_dir, args.quota)
    name, is_complete, term, index, revision = member.describe()
    print(f"{args.data_dir}: member {name!r}, revision {revision}, log up to entry {index} of term {term}")
    if not member.knows_quota() and args.quota is None:
        print(
            "A release before 0.4.0 wrote this directory without its quota, which decides the writes that it accepted. Pass "
            "the member's --quota, which was 2147483648 by default. With --accept-loss, 2 GiB is assumed."
        )
        if not args.accept_loss:
            raise ConfigError("no backup was written: add --quota")
    if not is_complete:
        print(
            f"Writes that the other members acknowledged and {name!r} never received are not in this directory. If a majority of "
            "the members can still be started, start them instead: then nothing is lost. If several directories are left, use the "
            "one with the highest term. Among equal terms, use the one with the highest entry."
        )
        if not args.accept_loss:
            raise ConfigError("no backup was written: to accept the loss, add --accept-loss")
    identity, origin = member.lineage()
    backups.check_replaceable(Path(args.file), [(identity, revision), origin])
    return member.backup(file)


def declare_restore(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.describe(_RESTORE_HELP)
    command.add_argument(
        "file", help="a file written by `coterie backup`, or the location of a `coterie archive`"
    )
    command.add_argument(
        "--at",
        metavar="TIME|REVISION",
        help="the state of an archive to restore: a local time such as 2030-12-31T23:59, or a revision (default: the latest)",
    )
    command.add_argument(
        "--base", metavar="FILE", help="the full backup on which a differential backup is based"
    )
    command.add_argument(
        "--above",
        metavar="TOKEN",
        type=whole_number,
        help="a fencing token or revision of an earlier restored cluster; the new cluster's tokens start far above it",
    )
    data_dir = variable("DATA_DIR")
    name = variable("NAME")
    command.add_argument(
        "--data-dir",
        default=data_dir,
        required=not data_dir,
        help="the member's data directory, which must be new or empty, except for lost+found",
    )
    command.add_argument("--name", default=name, required=not name, help="the member's name")
    command.add_argument(
        "--peers",
        default=variable("PEERS") or "",
        help="all members that are restored: a=host:port,b=host:port,…",
    )
    command.add_cluster_name()
    command.add_argument(
        "--quota",
        type=whole_number,
        default=variable("QUOTA") or 2 << 30,
        help="the new cluster's quota in bytes (default %(default)s)",
    )


def run_restore(args: argparse.Namespace) -> None:
    """Create a member's directory from a backup or an archive."""
    if (args.above or 0) > _ABOVE_MAX:
        raise ConfigError(f"--above is {args.above}; it must be at most {_ABOVE_MAX}")
    is_archive = "://" in args.file or Path(args.file).is_dir()
    peers = peers_of(args.peers)
    if args.at is not None and not is_archive:
        raise ConfigError("--at is for archives, and a backup has only one state")
    record = backups.RestoreRecord(args.file, is_archive=is_archive)
    with tempfile.TemporaryDirectory(prefix="coterie-") as directory:
        full = Path(directory, "full")
        saved = _write_full_backup(args, full, is_archive=is_archive)
        start = record.first_revision(saved, args.above or 0, args.name, peers)
        revision, expired, expiring, size = backups.restore(
            full, args.data_dir, args.cluster, args.name, peers, args.quota, start
        )
    record.add(args.name, revision)
    is_local = args.name == "local" and not peers
    step = f"connect to local:{args.data_dir}" if is_local else f"start the member {args.name!r} with it"
    print(f"{args.data_dir} is ready: {step}. The store begins at revision {revision}")
    print(_describe_omissions(expired, expiring))
    if len(peers) > 1:
        print(
            "The new cluster serves once all its members are restored and run. This directory cannot join an existing cluster."
        )
        if args.above is None:
            print(
                "If a cluster that has served was restored from another copy of this store's backups, restore all members "
                "with --above and one of its fencing tokens."
            )
    if size > _QUOTA_WARNING * args.quota:
        complain(
            args,
            f"warning: the keys take about {size:,} bytes, and the quota is {args.quota:,}. All are restored, but "
            "the store is full or nearly full from the start: start all members with a greater --quota",
        )


def _write_full_backup(args: argparse.Namespace, file: Path, *, is_archive: bool) -> int:
    """Write the state from which the member begins, and return its revision."""
    if is_archive:
        revision, state = _extract_archive(args)
    else:
        state = backups.read_for_restore(args.file, args.base)
        revision = state.base_revision
    state.save(file, revision)
    return revision


def _describe_omissions(expired: int, expiring: int) -> str:
    """Return what a restore has left out, given the numbers of keys whose deadlines have and have not passed."""
    text = "Left out: locks, leases and the keys that were attached to a lease"
    if not expired and not expiring:
        return f"{text}. A backup or an archive of a release before 0.7.0 also lacks the keys with a ttl."
    return f"{text}, and {counted(expired, 'key')} whose ttl has run out. Restored with a deadline: {counted(expiring, 'key')}."


def _extract_archive(args: argparse.Namespace) -> tuple[int, KeyState]:
    """Return the selected revision of an archive, and its keys."""
    from coterie._cluster.operations import archive_reader  # `coterie backup` does not need it

    if args.base is not None:
        raise ConfigError("--base is for differential backups, and an archive has its own full copies")
    revision, state = archive_reader.extract(args.file, args.at)
    # Print the revision, because the archive may grow between restores and all members must start from the same state.
    print(
        f"{without_password(args.file)}: revision {revision}. For the other members of the new cluster, use --at {revision}"
    )
    if not archive_reader.has_deadlines(args.file, revision):
        print("A release before 0.7.0 has archived part of this state, so keys with a ttl may be missing.")
    return revision, state
