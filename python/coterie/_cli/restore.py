"""`coterie restore`: creates a member's data directory from a backup or an archive."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from coterie._cli._shared import peers_of, whole_number
from coterie._cluster.operations import archive_reader, backups
from coterie._cluster.operations.archive_files import encode_state
from coterie.exceptions import ConfigError

# With what a restore adds, revisions stay far from the end of 64 bits.
_ABOVE_MAX = 1 << 62
# Warn above this fraction of the quota, because each key takes more bytes in the store than in the backup.
_QUOTA_WARNING = 2 / 3


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    command.description = (
        "Creates the data folder of a member that starts with the keys of a backup. For a cluster of several members, "
        "run this once for each member, with the same file and the same --peers; then start all of them. A single member "
        "that has lost its folder is not restored: remove it from its cluster, and add it again with an empty folder."
    )
    command.add_argument(
        "file", help="a file written by `coterie backup`, or the place of a `coterie archive`"
    )
    command.add_argument(
        "--at",
        metavar="TIME|REVISION",
        help="which state of an archive: 2030-12-31T23:59, in local time, or a revision (default the latest)",
    )
    command.add_argument(
        "--base", metavar="FILE", help="for a differential backup: the full one of its --since"
    )
    command.add_argument(
        "--above",
        metavar="TOKEN",
        type=whole_number,
        help="a fencing token or revision of a cluster that was restored before: the new cluster's tokens begin far above it",
    )
    command.add_argument(
        "--data-dir", required=True, help="the member's data folder, which must not exist yet or be empty"
    )
    command.add_argument("--name", required=True, help="the member's name")
    command.add_argument(
        "--peers", default="", help="all members that are restored: a=host:port,b=host:port,…"
    )
    command.add_argument("--cluster", default="coterie", help="the cluster's name (default %(default)s)")
    command.add_argument("--quota", type=whole_number, default=2 << 30, help="bytes (default %(default)s)")


def run(args: argparse.Namespace) -> int:
    """Create a member's directory from a backup or an archive."""
    if (args.above or 0) > _ABOVE_MAX:
        raise ConfigError(f"--above is {args.above}; it must be at most {_ABOVE_MAX}")
    is_archive, peers = "://" in args.file or Path(args.file).is_dir(), peers_of(args.peers)
    if is_archive:
        state: bytes | str = _state_of_archive(args)
    elif args.at is None:
        state = backups.state_to_restore(args.file, args.base, args.above)
    else:
        raise ConfigError("--at is for archives, and a backup has only one state")
    revision, size = backups.restore(state, args.data_dir, args.cluster, args.name, peers, args.quota)
    print(
        f"{args.data_dir} is ready: start the member {args.name!r} with it. The store begins at revision {revision}"
    )
    if len(peers) > 1:
        print(
            "The new cluster serves once all its members are restored and run. This folder cannot join an existing cluster."
        )
    if size > _QUOTA_WARNING * args.quota:
        print(
            f"coterie restore: warning: the keys take about {size:,} bytes, and the quota is {args.quota:,}. All are restored, but "
            "the store is full or nearly full from the start: start all members with a greater --quota",
            file=sys.stderr,
        )
    _warn_of_tokens(args, backups.note_restore(args.file, args.name, revision, is_archive=is_archive))
    return 0


def _state_of_archive(args: argparse.Namespace) -> bytes:
    """Return the full backup that is restored."""
    if args.base is not None:
        raise ConfigError("--base is for differential backups, and an archive has its own full copies")
    revision, state = archive_reader.extract(args.file, args.at)
    # The archive may grow before the next member is restored, and all must begin with the same state.
    print(f"{args.file}: revision {revision}. For the other members of the new cluster, use --at {revision}")
    return encode_state(max(revision, args.above or 0), state)


def _warn_of_tokens(args: argparse.Namespace, earlier: int | None) -> None:
    """Warn that fencing tokens may repeat those of an earlier restore, which began at this revision if it is known."""
    if earlier is not None:
        print(
            f"coterie restore: warning: {args.file} was restored before, to begin at revision {earlier}. If that cluster has "
            f"served, this one may issue the same fencing tokens again: then restore all members anew, with --above {earlier}",
            file=sys.stderr,
        )
    elif args.above is None:
        print(
            "If another cluster was restored from a backup of the same cluster and has served, this one issues the same fencing "
            "tokens again: then restore all members with --above and a token of that cluster."
        )
