"""`coterie restore`: creates a member's data directory from a backup or an archive."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from coterie._cli._shared import add_cluster_name, add_help, peers_of, whole_number
from coterie._cluster.connect.environment import variable
from coterie._cluster.operations import archive_reader, backups
from coterie._cluster.operations.archive_files import encode_state
from coterie.exceptions import ConfigError

# The maximum of `--above`. It keeps revisions far below 2**64, even after a restore has increased them.
_ABOVE_MAX = 1 << 62
# Warn if the backup exceeds this fraction of the quota. Keys take more bytes in the store than in a backup.
_QUOTA_WARNING = 2 / 3

_HELP = """
Creates the data directory of one member of a new cluster, from a backup or an archive. Run it once for each
member, with the same source and the same --peers, and then start all members. Do not restore a single member
that has lost its directory. Start it with an empty directory and its usual --peers or --join instead.

As for `coterie member`, missing options come from COTERIE_NAME, COTERIE_DATA_DIR, COTERIE_PEERS,
COTERIE_CLUSTER and COTERIE_QUOTA.

The members check that they were restored with the same backup, --at, --above, --quota and names in --peers.
If they differ, they log an error and wait, and `coterie doctor` reports separate clusters. A restored member
never joins an existing cluster, even one from the same backup.

All keys are restored, even if they exceed --quota. If the command warns that the store may be full, start the
members with a larger --quota. The history before the restored revision and the archiver's own keys are not
restored.

The command records each restore next to the backup (.NAME.restores) or in the archive (.restores), if it may
write there. It uses that record to suggest --above for a later restore.

Archives:
- Restoring a revision gives the same keys as restoring a backup of that revision.
- The archiver samples the cluster's revision four times a second. --at TIME therefore usually misses at most
  a quarter of a second of changes, and never more than two seconds. If the archiver was away at that time,
  the audit trail has the time of each revision.
- If a full copy is damaged, the command warns and uses an earlier copy, provided that the archive has all
  changes since then. --keep preserves those changes.

You can restore and continue archives of releases before 0.4.0. Their files are less precise in two ways:
- A key's create revision and version are derived from its changes. A key that was attached to a lease and
  then set without one counts as created by that write. No recipe does this.
- --at TIME relies on the times at which the files were written. It refuses a time at which the archiver was
  restarting or reconnecting, but it cannot detect a slow object store.
"""


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    add_help(command, _HELP)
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
    command.add_argument(
        "--data-dir",
        default=variable("DATA_DIR"),
        required=not variable("DATA_DIR"),
        help="the member's data directory, which must be new or empty, except for lost+found",
    )
    command.add_argument(
        "--name", default=variable("NAME"), required=not variable("NAME"), help="the member's name"
    )
    command.add_argument(
        "--peers",
        default=variable("PEERS") or "",
        help="all members that are restored: a=host:port,b=host:port,…",
    )
    add_cluster_name(command)
    command.add_argument(
        "--quota",
        type=whole_number,
        default=variable("QUOTA") or 2 << 30,
        help="the new cluster's quota in bytes (default %(default)s)",
    )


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
            "The new cluster serves once all its members are restored and run. This directory cannot join an existing cluster."
        )
    if size > _QUOTA_WARNING * args.quota:
        print(
            f"coterie restore: warning: the keys take about {size:,} bytes, and the quota is {args.quota:,}. All are restored, but "
            "the store is full or nearly full from the start: start all members with a greater --quota",
            file=sys.stderr,
        )
    _warn_of_tokens(args, backups.record_restore(args.file, args.name, revision, is_archive=is_archive))
    return 0


def _state_of_archive(args: argparse.Namespace) -> bytes:
    """Return the selected state of an archive, encoded as a full backup."""
    if args.base is not None:
        raise ConfigError("--base is for differential backups, and an archive has its own full copies")
    revision, state = archive_reader.extract(args.file, args.at)
    # The archive may grow before the next member is restored, and all must begin with the same state.
    print(f"{args.file}: revision {revision}. For the other members of the new cluster, use --at {revision}")
    return encode_state(max(revision, args.above or 0), state)


def _warn_of_tokens(args: argparse.Namespace, earlier: int | None) -> None:
    """Warn that fencing tokens may repeat those issued after an earlier restore.

    `earlier` is the first revision of that restore, if known.
    """
    if earlier is not None:
        print(
            f"coterie restore: warning: {args.file} was restored before, to begin at revision {earlier}. If that cluster has "
            f"served, this one may issue the same fencing tokens again: then restore all members again, with --above {earlier}",
            file=sys.stderr,
        )
    elif args.above is None:
        print(
            "If another cluster was restored from a backup of the same cluster and has served, this one issues the same fencing "
            "tokens again: then restore all members with --above and a token of that cluster."
        )
