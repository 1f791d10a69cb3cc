"""`coterie secret`: creates the secret of a cluster."""

from __future__ import annotations

import argparse
import os
import secrets

from coterie.exceptions import ConfigError


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    command.description = (
        "Prints a new secret of 256 random bits. Give it to all members and clients of a cluster, in "
        "COTERIE_SECRET or with --secret-file. The secret authenticates them and encrypts their "
        "connections between machines."
    )
    command.add_argument("file", nargs="?", help="write the secret to this new file, which only you can read")


def run(args: argparse.Namespace) -> int:
    """Print a secret, or write it to a file."""
    secret = secrets.token_hex(32)
    if args.file is None:
        print(secret)
        return 0
    try:
        descriptor = os.open(args.file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise ConfigError(
            f"{args.file} exists, and may have a secret that is in use: name a new file"
        ) from None
    with os.fdopen(descriptor, "w", encoding="ascii") as file:
        print(secret, file=file)
    return 0
