"""`coterie archive`: keeps a full copy of a cluster and every change since, or verifies them."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from coterie._cli._shared import (
    add_cluster_name,
    add_source,
    add_trust,
    counted,
    log_to_stderr,
    positive,
    trust,
)
from coterie._cluster.operations import archive, archive_reader, backups
from coterie.exceptions import ConfigError


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    command.description = (
        "Writes a full copy of all keys, and then every change within a second, into a folder or an object store (with fsspec), "
        "until SIGTERM or Ctrl-C. Started again, it goes on where it ended. `coterie restore PLACE --at TIME` brings back any state. "
        "`coterie archive verify PLACE` finds damaged and missing files, and also checks a full backup."
    )
    add_source(command, "source", metavar="URL|verify", text="coterie://host:port,…; or the word verify")
    command.add_argument("place", help="a folder, or an address such as s3://bucket/folder")
    command.add_argument(
        "--every",
        type=lambda text: positive(text, "hours"),
        metavar="HOURS",
        help="time between full copies (default 24)",
    )
    command.add_argument(
        "--keep",
        type=lambda text: positive(text, "days"),
        metavar="DAYS",
        help="delete what only restoring an earlier time needs (default: keep all)",
    )
    command.add_argument(
        "--accept-gaps",
        action="store_true",
        help="for verify: do not fail for changes that were never archived",
    )
    add_cluster_name(command)
    add_trust(command)


def run(args: argparse.Namespace) -> int:
    """Archive all changes until SIGTERM or Ctrl-C, or verify an archive."""
    if args.source != "verify":
        if args.accept_gaps:
            raise ConfigError("--accept-gaps is for `coterie archive verify`")
        log_to_stderr()
        every, keep = (args.every or 24) * 3600, args.keep and args.keep * 86_400
        archive.follow(args.source, args.place, every, keep, cluster=args.cluster, **trust(args))
        return 0
    if args.every or args.keep:
        raise ConfigError("--every and --keep are for archiving: verify changes nothing")
    if Path(args.place).is_file():
        if args.accept_gaps:
            raise ConfigError(f"--accept-gaps is for archives, and {args.place} is a file")
        revision, keys = backups.verify(args.place)
        print(f"{args.place}: a backup of revision {revision}, with {counted(keys, 'key')}")
        return 0
    problems, restorable = archive_reader.verify(args.place, accepts_gaps=args.accept_gaps)
    for problem in problems:
        print(f"coterie archive: {problem}", file=sys.stderr)
    print(restorable + (", except for what is missing or damaged" if problems else ""))
    return 1 if problems else 0
