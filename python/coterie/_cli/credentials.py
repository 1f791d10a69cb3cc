"""`coterie secret` and `coterie certs`: create the secret of a cluster, and certificates for tests."""

from __future__ import annotations

import argparse
import os
from pathlib import Path

from coterie._base.system import console
from coterie._base.system.files import create_private_file
from coterie._cli._shared import Parser
from coterie._cluster.client.arguments import directory_path
from coterie._cluster.operations.certificates import LOOPBACK, issue
from coterie.exceptions import ConfigError

_CERTS_HELP = """
Creates a certificate and a key for each name, signed by the certificate authority in the directory. If the
directory has no authority, the command creates one. Members and clients may share a certificate, but separate
certificates are safer.

A member's certificate must be valid for every host name or address by which peers and clients reach it. A
wildcard, as in 'db=*.db.example', matches every host directly below that domain. The domain needs at least
two labels.

These certificates never expire. If you have your own certificate authority, use it instead, and allow both
server and client authentication in each certificate.
"""


def declare_secret(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.description = (
        "Prints a new secret of 256 random bits. Give it to all members and clients of a cluster, in "
        "COTERIE_SECRET or with --secret-file. The secret authenticates them and encrypts their "
        "connections between machines."
    )
    command.add_argument("file", nargs="?", help="write the secret to this new file, which only you can read")


def run_secret(args: argparse.Namespace) -> None:
    """Print a secret, or write it to a file."""
    secret = os.urandom(32).hex()
    if args.file is None:
        print(secret)
        return
    try:
        descriptor = create_private_file(Path(args.file))
    except FileExistsError:
        message = f"{args.file} exists, and may have a secret that is in use: name a new file"
        raise ConfigError(message) from None
    with os.fdopen(descriptor, "w", encoding="ascii", newline="\n") as file:
        print(secret, file=file)


def declare_certs(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.describe(_CERTS_HELP)
    command.add_argument(
        "directory", metavar="DIRECTORY", help="directory for the certificates; keep authority-key.pem secret"
    )
    command.add_argument(
        "names",
        nargs="+",
        metavar="NAME[=HOST,HOST]",
        help="names of members and of users, each member with its hosts: name=host,address,*.domain.example (default localhost,127.0.0.1,::1)",
    )


def run_certs(args: argparse.Namespace) -> None:
    """Create certificates, and print the options that pass them to a member."""
    directory = Path(directory_path("directory", args.directory))
    for each in args.names:
        name, _, listed = each.partition("=")
        hosts = tuple(listed.split(",")) if listed else LOOPBACK
        certificate, key, authority = (console.quote(str(file)) for file in issue(directory, name, hosts))
        print(f"{name}, at {', '.join(hosts)}:")
        print(f"  --tls-certificate {certificate} --tls-key {key} --tls-authority {authority}")
