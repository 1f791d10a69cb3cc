"""`coterie locks`: prints who holds a lock, and who waits for it."""

from __future__ import annotations

import argparse
import json
import os
from datetime import datetime

from coterie._cli._keys import add_client, client_of, escaped, json_fields
from coterie._cli._shared import add_help
from coterie._cluster.client.values import LockInfo

_HELP = """
Prints one line for each client that holds or waits for a lock, a semaphore or an election, sorted by name and
then in the order of the requests.

The time is when the client asked for the lock, by that client's clock. Semaphores, elections, and clients of
release 0.4.0 or earlier have no host, process and time.

With --json, each client is one line with the fields name, kind, holds, token, host, pid and since (seconds since
1970). A name that is not UTF-8 appears as name_base64 instead.
"""


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    add_help(command, _HELP)
    command.add_argument(
        "prefix", nargs="?", default="", type=os.fsencode, help="only names with this prefix"
    )
    add_client(command)


def run(args: argparse.Namespace) -> int:
    """Print the holders and the waiters."""
    with client_of(args) as client:
        infos = client.locks(args.prefix)
    for info in infos:
        print_lock(args, info, "held" if info.holds else "waiting")
    return 0


def print_lock(args: argparse.Namespace, info: LockInfo, state: str) -> None:
    """Print a holder or a waiter as one line of JSON or of tab-separated columns."""
    if args.json:
        fields = {name: value for name, value in info._asdict().items() if name not in ("name", "key")}
        print(json.dumps(json_fields({"name": info.name}) | fields))
        return
    columns = [escaped(info.name), info.kind, state, f"token {info.token}"]
    if info.host is not None and info.since is not None:
        since = datetime.fromtimestamp(info.since).astimezone()
        columns += [
            escaped(os.fsencode(info.host)),
            f"process {info.pid}",
            f"since {since:%Y-%m-%d %H:%M:%S}",
        ]
    print(*columns, sep="\t")
