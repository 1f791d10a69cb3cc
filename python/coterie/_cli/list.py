"""`coterie list`: prints keys with their values."""

from __future__ import annotations

import argparse
import os

from coterie._cli._keys import ENTRY_NOTES, add_client, client_of, print_entry
from coterie._cli._shared import add_help, whole_number

_HELP = """
Prints one line for each key, with a tab between the key and its value. The keys are sorted, and all come from
the same revision.
"""


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    add_help(command, _HELP + ENTRY_NOTES)
    command.add_argument("prefix", nargs="?", default="", type=os.fsencode, help="only keys with this prefix")
    command.add_argument("--keys-only", action="store_true", help="leave the values out")
    command.add_argument("--limit", type=whole_number, help="print at most this many keys")
    add_client(command)


def run(args: argparse.Namespace) -> int:
    """Print the entries."""
    with client_of(args) as client:
        entries = client.kv.range(args.prefix, limit=args.limit, keys_only=args.keys_only)
    for entry in entries:
        print_entry(args, entry, has_value=not args.keys_only)
    return 0
