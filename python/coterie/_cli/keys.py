"""`coterie get`, `put`, `delete`, `list` and `watch`. Other commands also use the client and the terminal-safe output."""

from __future__ import annotations

import argparse
import base64
import itertools
import json
import os
import sys
from typing import Any

from coterie._cli._shared import Parser, complain, counted, positive, require_store, trust, whole_number
from coterie._cluster.client.values import Entry
from coterie._cluster.connect.client_sync import Client, connect
from coterie._cluster.connect.environment import DEFAULTS, completed
from coterie.exceptions import ConfigError

# The exit status for a missing key. It is neither 1 nor 2, so that a script can tell a missing key from a failure or a
# wrong option.
_MISSING = 3
# The commands that may create a `local:` store.
_CREATORS = ("put", "lock", "worker")

_GET_HELP = f"""
Prints the value of a key. The exit status is {_MISSING} if the key does not exist. A file or a pipe gets the
exact bytes without an added line break, so `coterie get KEY > file` and `coterie put KEY - < file` copy
binary values. A terminal gets escaped text, which keeps line breaks and tabs.
"""

_LIST_HELP = """
Prints one line for each key, with a tab between the key and its value. The keys are sorted, and all come from
the same revision. The keys of locks and recipes are left out, unless the prefix names them.
"""

_WATCH_HELP = """
Prints one line for each change until Ctrl-C. A line has the revision, the word put or delete, the key and the
value. With --json, that word is in the field kind.
"""

# Notes for the help of the commands that print entries.
_ENTRY_NOTES = r"""
With --json, each entry is one line with the fields key, value, create_revision, mod_revision and version. A
key or a value that is not UTF-8 appears as key_base64 or value_base64 instead.

In text output, backslashes, control characters and bytes that are not UTF-8 appear as Python escapes, such as
\x1b. Keys and values therefore cannot control your terminal.
"""


def declare_get(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.describe(_GET_HELP + _ENTRY_NOTES)
    command.add_argument("key", type=os.fsencode)
    command.add_client()


def run_get(args: argparse.Namespace) -> int:
    """Print the value, or the entry as JSON."""
    with client_of(args) as client:
        entry = client.kv.entry(args.key)
    if entry is None:
        complain(args, f"the key '{escaped(args.key)}' does not exist")
        return _MISSING
    if args.json:
        _print_entry(args, entry)
    elif sys.stdout.isatty():
        print(escaped(entry.value.removesuffix(b"\n"), keep="\n\t"))
    else:
        sys.stdout.buffer.write(entry.value)
    return 0


def declare_put(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.description = (
        "Sets a key. It prints nothing by default. With --json, it prints the revision of the change."
    )
    command.add_argument("key", type=os.fsencode)
    command.add_argument("value", type=os.fsencode, help="the value, or - to read it from standard input")
    command.add_argument("--ttl", type=positive, help="seconds until the key is deleted (default: never)")
    command.add_client()


def run_put(args: argparse.Namespace) -> None:
    """Set the key."""
    with client_of(args) as client:
        value = sys.stdin.buffer.read() if args.value == b"-" else args.value
        revision = client.kv.put(args.key, value, ttl=args.ttl)
    if args.json:
        print(json.dumps({"revision": revision}))


def declare_delete(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.description = "Deletes keys, and prints how many it deleted. A missing key is not an error."
    keys = command.add_mutually_exclusive_group(required=True)
    keys.add_argument("key", nargs="?", type=os.fsencode)
    keys.add_argument(
        "--prefix", type=os.fsencode, help="delete all keys with this prefix, which must not be empty"
    )
    keys.add_argument("--all", action="store_true", help="delete all keys, except those of locks and recipes")
    command.add_client()


def run_delete(args: argparse.Namespace) -> None:
    """Delete the keys."""
    if args.prefix == b"":  # probably an unset variable in a script
        raise ConfigError("--prefix is empty, so nothing was deleted; --all deletes all keys")
    with client_of(args) as client:
        kv = client.kv
        count = kv.delete(prefix=args.prefix or b"") if args.key is None else kv.delete(args.key)
    print(json.dumps({"deleted": count}) if args.json else f"deleted {counted(count, 'key')}")


def declare_list(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.describe(_LIST_HELP + _ENTRY_NOTES)
    command.add_argument("prefix", nargs="?", default="", type=os.fsencode, help="only keys with this prefix")
    command.add_argument("--keys-only", action="store_true", help="leave the values out")
    command.add_argument("--limit", type=whole_number, help="print at most this many keys")
    command.add_client()


def run_list(args: argparse.Namespace) -> None:
    """Print the entries."""
    with client_of(args) as client:
        entries = client.kv.range(args.prefix, limit=args.limit, keys_only=args.keys_only)
    for entry in entries:
        _print_entry(args, entry, has_value=not args.keys_only)


def declare_watch(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.describe(_WATCH_HELP + _ENTRY_NOTES)
    keys = command.add_mutually_exclusive_group()
    keys.add_argument("prefix", nargs="?", type=os.fsencode, help="only keys with this prefix")
    keys.add_argument("--key", type=os.fsencode, help="only this key")
    command.add_argument(
        "--start-revision", type=whole_number, help="start at this revision instead of the next one"
    )
    command.add_argument("--limit", type=whole_number, help="exit after this many changes")
    command.add_client()


def run_watch(args: argparse.Namespace) -> None:
    """Print the events."""
    prefix = args.prefix or ""
    limit = args.limit and min(args.limit, sys.maxsize)
    with client_of(args) as client, client.watch(prefix, args.start_revision, key=args.key) as watch:
        for event in itertools.islice(watch, limit):
            _print_entry(args, event.entry, has_value=event.kind == "put", kind=event.kind)
            sys.stdout.flush()  # output to a pipe would otherwise be buffered


def client_of(args: argparse.Namespace) -> Client:
    """Return a client configured by the options that `add_client` added."""
    return connect(args.url, **client_options(args))


def client_options(args: argparse.Namespace) -> dict[str, Any]:
    """Return the keyword arguments of `connect` for the options that `add_client` added."""
    if args.command not in _CREATORS:
        require_store(args.url)
    given = {name: getattr(args, name) for name in ("cluster", "timeout") if getattr(args, name) is not None}
    return completed(args.url, **DEFAULTS | given | trust(args))


def escaped(data: bytes, keep: str = "") -> str:
    """Return bytes as text, with Python's escapes for backslashes and for unprintable characters, except those in `keep`."""
    text = data.replace(b"\\", b"\\\\").decode(errors="backslashreplace")
    if not text.isprintable():
        text = "".join(each if each.isprintable() or each in keep else ascii(each)[1:-1] for each in text)
    return text


def _print_entry(args: argparse.Namespace, entry: Entry, *, has_value: bool = True, kind: str = "") -> None:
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
