"""`coterie backup`: saves all keys of a running cluster or a stopped member to a file."""

from __future__ import annotations

import argparse
from functools import partial
from pathlib import Path

from coterie import _coterie
from coterie._cli._shared import (
    TRUST_OPTIONS,
    add_help,
    add_source,
    add_trust,
    counted,
    dialer_of,
    positive,
    whole_number,
)
from coterie._cluster.connect.environment import variable
from coterie._cluster.operations import backups
from coterie.exceptions import ConfigError

_HELP = """
Writes all keys at one revision to a file, while the cluster keeps serving requests. If a majority of the
members is lost for good, pass the data directory of a surviving member instead of a URL, and create a new
cluster with `coterie restore`. The backup has no locks, no leases, and no keys that are attached to a lease.

The backup keeps each key's value, create revision, modification revision and version. A checksum lets
`coterie restore` and `coterie archive verify FILE` detect damage.

A differential backup reads all keys, and temporarily needs space for them next to the file.

The command refuses the address of a member without a majority if another cluster answers at the addresses of
that member's peers. It ignores COTERIE_TIMEOUT.
"""


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    add_help(command, _HELP)
    # The argument is called `data_dir` to match the name in error messages. `with_options` then recognizes
    # the name as a positional argument, and strips it from the message.
    add_source(
        command,
        "data_dir",
        metavar="source",
        text="coterie://host:port,… or the data directory of a stopped member",
    )
    command.add_argument(
        "file", help="the file to write; an existing file is replaced once the backup is complete"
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
    add_trust(command)


def run(args: argparse.Namespace) -> int:
    """Write all keys as of one revision into a file."""
    write_full = partial(_back_up, args)
    if args.since is None:
        revision, keys, size = write_full(args.file)
    else:
        revision, keys, size = backups.back_up_difference(Path(args.file), args.since, write_full)
    since = "" if args.since is None else f" that differ from {args.since}"
    print(f"{args.file}: {counted(keys, 'key')} of revision {revision}, {size:,} bytes{since}")
    return 0


def _back_up(args: argparse.Namespace, file: str) -> tuple[int, int, int]:
    """Write a full backup. Return its revision, and the number of keys and bytes."""
    if Path(args.data_dir).is_dir():
        return _back_up_directory(args, file)
    if ":" not in args.data_dir:
        raise ConfigError(
            f"{args.data_dir!r} is neither a directory nor an address, which begins with coterie://"
        )
    if args.accept_loss:
        raise ConfigError("--accept-loss is for a backup from a directory: a running cluster loses nothing")
    if args.quota is not None:
        raise ConfigError("--quota is for a backup from a directory: a running cluster knows its quota")
    cluster = args.cluster or variable("CLUSTER") or "coterie"
    return backups.back_up(args.data_dir, file, dialer_of(args, args.timeout or 30.0, cluster))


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
            "An earlier release wrote this directory without its quota, so 2 GiB is assumed. If the member ran with another "
            "--quota, pass the same value here. Otherwise the backup may contain refused writes or lack acknowledged ones."
        )
    if not is_complete:
        print(
            f"Writes that the other members acknowledged and {name!r} never received are not in this directory. If a majority of "
            "the members can still be started, start them instead: then nothing is lost. If several directories are left, use the "
            "one with the highest term. Among equal terms, use the one with the highest entry."
        )
        if not args.accept_loss:
            raise ConfigError("no backup was written: to accept the loss, add --accept-loss")
    return member.backup(file)
