"""`coterie certs`: creates certificates for tests."""

from __future__ import annotations

import argparse
from pathlib import Path

from coterie._cli._shared import add_help
from coterie._cluster.client.arguments import directory_path
from coterie._cluster.operations.certificates import LOOPBACK, issue

_HELP = """
Creates a certificate and a key for each name, signed by the certificate authority in the directory. If the
directory has no authority, the command creates one. Members and clients may share a certificate, but separate
certificates are safer.

A member's certificate must be valid for every host name or address by which peers and clients reach it. A
wildcard, as in 'db=*.db.example', matches every host directly below that domain. The domain needs at least
two labels.

These certificates never expire. If you have your own certificate authority, use it instead, and allow both
server and client authentication in each certificate.
"""


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    add_help(command, _HELP)
    command.add_argument(
        "directory", metavar="DIRECTORY", help="directory for the certificates; keep authority-key.pem secret"
    )
    command.add_argument(
        "names",
        nargs="+",
        metavar="NAME[=HOST,HOST]",
        help="names of members and of users, each member with its hosts: name=host,address,*.domain.example (default localhost,127.0.0.1,::1)",
    )


def run(args: argparse.Namespace) -> int:
    """Create certificates, and print the options that pass them to a member."""
    directory = Path(directory_path("directory", args.directory))
    for each in args.names:
        name, _, listed = each.partition("=")
        hosts = tuple(listed.split(",")) if listed else LOOPBACK
        certificate, key, authority = issue(directory, name, hosts)
        print(f"{name}, at {', '.join(hosts)}:")
        print(f"  --tls-certificate {certificate} --tls-key {key} --tls-authority {authority}")
    return 0
