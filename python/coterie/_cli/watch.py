"""`coterie watch`: prints the changes of keys."""

from __future__ import annotations

import argparse
import itertools
import os
import sys

from coterie._cli._keys import ENTRY_NOTES, add_client, client_of, print_entry
from coterie._cli._shared import add_help, whole_number

_HELP = """
Prints one line for each change until Ctrl-C. A line has the revision, the word put or delete, the key and the
value. With --json, that word is in the field kind.
"""


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    add_help(command, _HELP + ENTRY_NOTES)
    keys = command.add_mutually_exclusive_group()
    keys.add_argument("prefix", nargs="?", type=os.fsencode, help="only keys with this prefix")
    keys.add_argument("--key", type=os.fsencode, help="only this key")
    command.add_argument(
        "--start-revision", type=whole_number, help="start at this revision instead of the next one"
    )
    command.add_argument("--limit", type=whole_number, help="exit after this many changes")
    add_client(command)


def run(args: argparse.Namespace) -> int:
    """Print the events."""
    with (
        client_of(args) as client,
        client.watch(args.prefix or "", args.start_revision, key=args.key) as watch,
    ):
        for event in itertools.islice(watch, args.limit and min(args.limit, sys.maxsize)):
            print_entry(args, event.entry, has_value=event.kind == "put", kind=event.kind)
            sys.stdout.flush()  # output to a pipe would otherwise be buffered
    return 0
