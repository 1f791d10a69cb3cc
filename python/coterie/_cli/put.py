"""`coterie put`: sets a key."""

from __future__ import annotations

import argparse
import json
import os
import sys

from coterie._cli._keys import add_client, client_of


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    command.description = (
        "Sets a key. It prints nothing by default. With --json, it prints the revision of the change."
    )
    command.add_argument("key", type=os.fsencode)
    command.add_argument("value", type=os.fsencode, help="the value, or - to read it from standard input")
    add_client(command)


def run(args: argparse.Namespace) -> int:
    """Set the key."""
    with client_of(args) as client:
        revision = client.kv.put(args.key, sys.stdin.buffer.read() if args.value == b"-" else args.value)
    if args.json:
        print(json.dumps({"revision": revision}))
    return 0
