"""`coterie audit`: checks the files of the audit trail."""

from __future__ import annotations

import argparse

from coterie._cli._shared import Parser, complain
from coterie._cluster.operations.audit import verify

_HELP = """
Finds changed, missing, added and reordered lines. Given the files of several members, it also finds a
truncated file. The exit status is 1 if it finds a problem.

You can pass all parts of a rotated file together, even if they are compressed with gzip. Files that were
copied at different moments end differently, which is reported as a truncation.

A member writes each line within a tenth of a second. After a crash, it rewrites the lost end of its file from
its write-ahead log.

Every member tracks the latest hash, even without --audit. A member that catches up from a snapshot, or starts
its file late, has not seen some lines. It writes one line with missing_lines and missing_revisions in their
place, and continues from the same hash as the others. verify reports the lines that none of the files
contains.

In the keys of a line, bytes that are not UTF-8 are encoded with Python's surrogateescape. Each rule in the
field roles consists of the permissions, the prefix in hexadecimal, and the user name.
"""


def declare_audit(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.describe(_HELP)
    command.add_argument("action", choices=["verify"])
    command.add_argument("files", nargs="+", metavar="FILE", help="audit files of one cluster")


def run_audit(args: argparse.Namespace) -> int:
    """Run the command."""
    verdict = verify(args.files)
    for problem in verdict.problems:
        complain(args, problem)
    for note in verdict.notes:
        print(f"note: {note}")
    print("the trail is not intact" if verdict.problems else f"intact: {verdict.summary}")
    return 1 if verdict.problems else 0
