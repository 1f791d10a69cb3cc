"""`coterie delete`: deletes a key, or all keys with a prefix."""

from __future__ import annotations

import argparse
import json
import os

from coterie._cli._keys import add_client, client_of
from coterie._cli._shared import counted
from coterie.exceptions import ConfigError


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    command.description = "Deletes keys, and prints how many it deleted. A missing key is not an error."
    keys = command.add_mutually_exclusive_group(required=True)
    keys.add_argument("key", nargs="?", type=os.fsencode)
    keys.add_argument(
        "--prefix", type=os.fsencode, help="delete all keys with this prefix, which must not be empty"
    )
    keys.add_argument("--all", action="store_true", help="delete all keys")
    add_client(command)


def run(args: argparse.Namespace) -> int:
    """Delete the keys."""
    if args.prefix == b"":  # probably an unset variable in a script
        raise ConfigError("--prefix is empty, so nothing was deleted; --all deletes all keys")
    with client_of(args) as client:
        count = (
            client.kv.delete(prefix=args.prefix or b"") if args.key is None else client.kv.delete(args.key)
        )
    print(json.dumps({"deleted": count}) if args.json else f"deleted {counted(count, 'key')}")
    return 0
