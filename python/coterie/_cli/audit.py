"""`coterie audit`: checks the files of the audit trail."""

from __future__ import annotations

import argparse
import sys

from coterie._cluster.operations.audit import verify


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    command.description = (
        "Finds changed, missing, added and reordered lines and, by comparing the files of several members, a cut end. "
        "The exit status is 1 then."
    )
    command.add_argument("action", choices=["verify"])
    command.add_argument("files", nargs="+", metavar="FILE", help="audit files of one cluster")


def run(args: argparse.Namespace) -> int:
    """Run the command."""
    verdict = verify(args.files)
    for problem in verdict.problems:
        print(f"coterie audit: {problem}", file=sys.stderr)
    for note in verdict.notes:
        print(f"note: {note}")
    print("the trail is not intact" if verdict.problems else f"intact: {verdict.summary}")
    return 1 if verdict.problems else 0
