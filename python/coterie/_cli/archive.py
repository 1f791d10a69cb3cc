"""`coterie archive`: keeps a full copy of a cluster and every change since, or verifies them."""

from __future__ import annotations

import argparse
import signal
from functools import partial
from pathlib import Path

from coterie._base.system import signals
from coterie._cli._shared import Parser, complain, counted, dialer_of, log_to_stderr, positive
from coterie._cluster.operations import archive, archive_reader, backups
from coterie.exceptions import ConfigError

_HELP = """
Writes a full copy of all keys, and then each change within a second, until SIGTERM or Ctrl-C. After a
restart, it continues where it stopped. `coterie restore LOCATION --at TIME` restores any archived state.
`coterie archive verify LOCATION` finds damaged, missing and swapped files, and also checks a full backup.

Only the current user can read the files in a local archive. Unrelated files in the location are ignored. An
object store needs fsspec and the package for that store, such as s3fs.

How the archiver handles failures:
- If the cluster or the location is unavailable or refuses writes, the archiver logs the error, waits, and
  catches up. A location counts as unavailable after 20 seconds without a response, plus 10 seconds for each
  megabyte being written.
- At startup, it exits if the directory is not writable or the credentials are refused.
- It exits if the archive has vanished or belongs to another cluster, or if its user loses the permission to
  administer. If you restart it with that permission, it catches up.
- On SIGTERM or Ctrl-C, it archives the last changes and exits. If the location does not respond within 10
  seconds, the next start archives those changes.
- It keeps running while the cluster's store is full. If it could not store its lock, the doctor does not see
  it until there is room. A second archiver then waits only if it uses the same directory on the same machine.
  Otherwise both write the changes, which does not affect a restore.
- It exits if the cluster has lost writes that the archive contains. To detect that, it compares its latest
  changes with the cluster's history, at startup and before each file. If that history is gone, it compares
  the unchanged keys, and checks the file .diverged for an earlier refusal. A loss that passes both checks
  looks like a gap. A restore of the latest state therefore warns about a gap, and names the revision before
  it. That revision has the lost writes until --keep deletes it.

The doctor and the metrics learn about an archive from the keys under coterie/archive/. To accept a gap,
delete the key coterie/archive/gap and run verify with --accept-gaps. When you stop archiving a cluster,
delete the key coterie/archive/place.
"""


def declare_archive(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.describe(_HELP)
    command.add_source(
        "source", metavar="URL|verify", help="coterie://host:port,…; local:DIRECTORY; or the word verify"
    )
    command.add_argument(
        "place", metavar="LOCATION", help="a directory, or a URL such as s3://bucket/directory"
    )
    command.add_argument(
        "--every",
        type=partial(positive, unit="hours"),
        metavar="HOURS",
        help="time between full copies (default 24)",
    )
    command.add_argument(
        "--keep",
        type=partial(positive, unit="days"),
        metavar="DAYS",
        help="keep only the files that are needed to restore this many days (default: keep all)",
    )
    command.add_argument(
        "--accept-gaps",
        action="store_true",
        help="for verify: do not fail for changes that were never archived",
    )
    command.add_cluster_name()
    command.add_trust()


def run_archive(args: argparse.Namespace) -> int:
    """Archive all changes until SIGTERM or Ctrl-C, or verify an archive."""
    if args.source != "verify":
        if args.accept_gaps:
            raise ConfigError("--accept-gaps is for `coterie archive verify`")
        log_to_stderr()
        every = (args.every or 24) * 3600
        keep = args.keep and args.keep * 86_400
        signal.signal(signals.TERMINATE, signal.default_int_handler)  # it stops as cleanly as Ctrl-C
        archive.follow(
            args.source, args.place, every, keep, dialer_of(args, archive.TIMEOUT, url=args.source)
        )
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
        complain(args, problem)
    print(restorable + (", except for what is missing or damaged" if problems else ""))
    return 1 if problems else 0
