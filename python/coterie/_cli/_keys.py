"""The client and the terminal-safe output of the commands for keys, locks and members."""

from __future__ import annotations

import argparse
import base64
import json
import sys

from coterie._cli._shared import DEFAULT_URL, add_trust, default_url, positive, trust
from coterie._cluster.client.values import Entry
from coterie._cluster.connect.environment import DEFAULTS, completed
from coterie._cluster.connect.synchronous import Client, connect

#: Notes for the help of the commands that print entries.
ENTRY_NOTES = r"""
With --json, each entry is one line with the fields key, value, create_revision, mod_revision and version. A
key or a value that is not UTF-8 appears as key_base64 or value_base64 instead.

In text output, backslashes, control characters and bytes that are not UTF-8 appear as Python escapes, such as
\x1b. Keys and values therefore cannot control your terminal.
"""


def add_client(command: argparse.ArgumentParser, *, has_json: bool = True) -> None:
    """Add the options of a client."""
    text = f"the address; one with coterie:// may also be the first argument (default $COTERIE_URL, or {DEFAULT_URL})"
    command.add_argument("--url", default=default_url(), help=text)
    command.add_argument("--cluster", help="the cluster's name (default $COTERIE_CLUSTER, or coterie)")
    command.add_argument(
        "--timeout", type=positive, help="seconds to wait for each request (default $COTERIE_TIMEOUT, or 5)"
    )
    if has_json:
        command.add_argument("--json", action="store_true", help="print JSON")
    add_trust(command)


def client_of(args: argparse.Namespace) -> Client:
    """Return a client configured by the options that `add_client` added."""
    given = {name: getattr(args, name) for name in ("cluster", "timeout") if getattr(args, name) is not None}
    return connect(args.url, **completed(args.url, **DEFAULTS | given | trust(args)))


def escaped(data: bytes, keep: str = "") -> str:
    """Return bytes as text, with Python's escapes for backslashes and for unprintable characters, except those in `keep`."""
    text = data.replace(b"\\", b"\\\\").decode(errors="backslashreplace")
    if not text.isprintable():
        text = "".join(each if each.isprintable() or each in keep else ascii(each)[1:-1] for each in text)
    return text.encode(encoding := sys.stdout.encoding or "utf-8", "backslashreplace").decode(encoding)


def print_entry(args: argparse.Namespace, entry: Entry, *, has_value: bool = True, kind: str = "") -> None:
    """Print an entry, or an event of the given `kind`, as one line of JSON or of tab-separated columns."""
    columns = {"key": entry.key, "value": entry.value} if has_value else {"key": entry.key}
    if not args.json:
        print(*([entry.mod_revision, kind] if kind else []), *map(escaped, columns.values()), sep="\t")
        return
    fields = ({"kind": kind} if kind else {}) | json_fields(columns)
    numbers = ("create_revision", "mod_revision", "version")
    print(json.dumps(fields | {name: getattr(entry, name) for name in numbers}))


def json_fields(columns: dict[str, bytes]) -> dict[str, str]:
    """Return bytes as fields of JSON: as text, or under a name with ``_base64`` if they are not UTF-8."""
    fields = {}
    for name, data in columns.items():
        try:
            fields[name] = data.decode()
        except UnicodeDecodeError:
            fields[f"{name}_base64"] = base64.b64encode(data).decode()
    return fields
