"""`coterie get`: prints the value of a key."""

from __future__ import annotations

import argparse
import os
import sys

from coterie._cli._keys import ENTRY_NOTES, add_client, client_of, escaped, print_entry
from coterie._cli._shared import add_help, complain

# The exit status for a missing key. It is neither 1 nor 2, so that a script can tell a missing key from a failure or a
# wrong option.
_MISSING = 3

_HELP = f"""
Prints the value of a key. The exit status is {_MISSING} if the key does not exist. A file or a pipe gets the
exact bytes without an added line break, so `coterie get KEY > file` and `coterie put KEY - < file` copy
binary values. A terminal gets escaped text, which keeps line breaks and tabs.
"""


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    add_help(command, _HELP + ENTRY_NOTES)
    command.add_argument("key", type=os.fsencode)
    add_client(command)


def run(args: argparse.Namespace) -> int:
    """Print the value, or the entry as JSON."""
    with client_of(args) as client:
        entry = client.kv.entry(args.key)
    if entry is None:
        complain(args, f"the key '{escaped(args.key)}' does not exist")
        return _MISSING
    if args.json:
        print_entry(args, entry)
    elif sys.stdout.isatty():
        print(escaped(entry.value.removesuffix(b"\n"), keep="\n\t"))
    else:
        sys.stdout.buffer.write(entry.value)
    return 0
