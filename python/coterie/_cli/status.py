"""`coterie status` and `coterie members`: show the state of a cluster, and change its membership."""

from __future__ import annotations

import argparse
import contextlib
import json
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from coterie._cli._shared import Parser, complain, counted, dialer_of
from coterie._cli.keys import client_of
from coterie._cluster.client.keys import RECIPES
from coterie._cluster.client.rules import ROLES_KEY
from coterie._cluster.client.values import MemberInfo, Status
from coterie._cluster.connect.client_sync import Client
from coterie._cluster.connect.urls import member_addresses
from coterie._cluster.member.dialer import Dialer
from coterie._cluster.member.reports import MemberView, is_full, latest_view, view_of
from coterie._coterie import ClientCore
from coterie.exceptions import (
    AmbiguousClusterError,
    AuthError,
    ConfigError,
    CoterieError,
    UnavailableError,
)

# The fields that hold ids. The JSON output repeats them as strings: JavaScript and jq round numbers above 2**53.
_IDS = ("id", "cluster", "member", "leader")

_STATUS_HELP = """
Prints the members, how far each one lags, and the size of the store. Without a majority, it still shows which
members answer, and exits with status 1.

The list of members comes from the leader, or else from the member with the most recent log. Below the table,
the command reports a full store, and running members that were removed, are waiting for their peers, or
belong to another cluster. Users who are restricted by roles do not see the number of keys.

With --json, each id appears both as a number and as text (id_hex), because JavaScript and jq round numbers
above 2**53.
"""

# Each membership change, and the message that is printed after it.
_CHANGES = {
    "add": "was added as an observer; `coterie members promote` gives it a vote",
    "remove": "was removed",
    "promote": "is a voter",
    "demote": "is an observer",
    "transfer": "is the leader",
}

_MEMBERS_HELP = """
Lists the members, or changes the membership. With --json, each member or change is one line.

Actions:
- add: Adds a running member as an observer. Start that member first, with an empty directory, and with the
  cluster's members and itself in --peers.
- promote: Turns an observer into a voter, once it has caught up.
- demote: Turns a voter into an observer.
- transfer: Makes a voter the leader, for example before maintenance.
- remove: Removes a member, even a stopped one. A leader is demoted first, so it may be an observer after an
  error.

The cluster refuses to demote or remove a voter if the running voters would be no majority of the remaining ones.

`coterie member` exits a few seconds after its removal. A `Member` in a program fails /health and /readyz until
you close it.
"""


def declare_status(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.describe(_STATUS_HELP)
    command.add_cluster(timeout=5.0)
    command.add_argument(
        "--check", action="store_true", help="exit with status 1 if a member or a majority does not answer"
    )
    command.add_trust()


def run_status(args: argparse.Namespace) -> int:
    """Print a table or JSON. Without a majority, raise the error only after the members are printed."""
    dialer = dialer_of(args)
    try:
        members, status, keys, trouble = _ask_cluster(args.url, dialer.open(args.url), args.timeout)
    except AmbiguousClusterError as refusal:
        # The table shows one of the two clusters, and names the other's members.
        answers = _ask_all(dialer, member_addresses(args.url))
        if not answers:
            raise
        complain(args, str(refusal))
        members, status, keys, trouble = _ask_latest(dialer, answers)
    given = [] if args.url.startswith("memory:") else member_addresses(args.url)
    addresses = [*given, *(member.address for member in members)]
    answers = _ask_all(dialer, addresses)
    # Use the newest member list. The member that we asked first may lag, or may not know that it was removed.
    latest = latest_view(answers.values())
    members = sorted(latest.members if latest else members, key=lambda member: member.name)
    if latest and status and all(member.id != status.member for member in members):
        # The addresses lead to two clusters. Fetch the status again, from the cluster that the table shows.
        _, status, keys, trouble = _ask_latest(dialer, answers)
    # Compare the ids, because a different member may have taken over an address.
    views = [it if (it := answers.get(member.address)) and it.id == member.id else None for member in members]
    silent = [member.name for member, view in zip(members, views, strict=True) if view is None]
    if args.json:
        applied = [view.applied if view else None for view in views]
        rows = [_fields_of(member) | {"applied": each} for member, each in zip(members, applied, strict=True)]
        print(json.dumps({"status": status and _fields_of(status), "members": rows}))
        if trouble is not None:
            raise trouble
        return _check(args, silent)
    if members:
        _print_table(members, views, status)
    _print_others(members, answers)
    if status is None:
        if members and 2 * len(silent) >= len(members):
            print(
                "If these members are lost for good, `coterie backup --help` says how to continue without them."
            )
        raise trouble or UnavailableError("no leader answers")
    print(f"term {status.term}, revision {status.revision}: {keys}{status.bytes:,} bytes")
    quota = latest.report.get("quota") if latest else None
    if is_full(status.bytes, quota, alarm=status.alarm):
        print("the store is full, and refuses writes that add data: `coterie doctor` says what to do")
    return _check(args, silent)


def _check(args: argparse.Namespace, silent: list[str]) -> int:
    """Return the exit status. With `--check`, members that did not answer count as a failure."""
    if args.check and silent:
        complain(args, f"no answer from {', '.join(silent)}")
        return 1
    return 0


class _Report(NamedTuple):
    """What a cluster says about itself."""

    members: list[MemberInfo]
    status: Status | None
    #: The number of keys, as text.
    keys: str
    #: The reason why there is no status.
    error: UnavailableError | None


def _ask_cluster(url: str, core: ClientCore, timeout: float) -> _Report:
    with Client(url, core, timeout) as client:
        # Listing the members needs no majority, so the table is printed during an outage, too.
        members = list(client.members)
        try:
            return _Report(members, client.status(), _keys(client), None)
        except UnavailableError as error:
            return _Report(members, None, "", error)


def _ask_latest(dialer: Dialer, answers: dict[str, MemberView]) -> _Report:
    """Ask the cluster of the member that has the latest membership."""
    latest = latest_view(answers.values())
    address = next(address for address, answer in answers.items() if answer is latest)
    return _ask_cluster(f"coterie://{address}", dialer.open_member(address), dialer.timeout)


def _print_others(members: list[MemberInfo], answers: dict[str, MemberView]) -> None:
    """Print the processes that answer but are not members of this cluster."""
    ids = {member.id for member in members}
    # Deduplicate by id, because several addresses may lead to one process.
    others = {answer.id: (address, answer) for address, answer in answers.items() if answer.id not in ids}
    for address, answer in others.values():
        if not answer.members:
            state = "waits for the other members in its --peers, or to be added to their cluster"
        elif ids.isdisjoint(member.id for member in answer.members):
            state = "belongs to another cluster: `coterie doctor` says what to do"
        else:
            state = "was removed"
        print(f"{answer.name} ({address}) runs, but {state}")


def _print_table(members: list[MemberInfo], views: list[MemberView | None], status: Status | None) -> None:
    rows = [("name", "address", "role", "id", "log")]
    for member, view in zip(members, views, strict=True):
        rows.append((member.name, member.address, _role_of(member), _hex(member.id), _progress(status, view)))
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    for row in rows:
        print("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())


def _fields_of(value: MemberInfo | Status) -> dict[str, object]:
    """Return the fields for JSON."""
    fields = value._asdict()
    ids = {f"{name}_hex": fields[name] for name in _IDS if name in fields}
    return fields | {name: None if id is None else _hex(id) for name, id in ids.items()}


def _hex(id: int) -> str:
    return f"{id:016x}"


def _keys(client: Client) -> str:
    """Return the key count as text for the last line, or "" if roles may hide keys from this user."""
    try:
        client.kv.entry(ROLES_KEY)  # only administrators may read this key
        return f"{counted(client.kv.count() + client.kv.count(RECIPES), 'key')}, "
    except AuthError:
        return ""


def _ask_all(dialer: Dialer, addresses: list[str]) -> dict[str, MemberView]:
    """Return the answers from these addresses, and from all members that they name."""
    answers: dict[str, MemberView] = {}
    asked = {""}  # skip the empty address, which belongs to a member that serves only its own process
    while addresses := sorted({*addresses} - asked):
        asked |= {*addresses}
        # Ask all members in parallel, so that unresponsive members cost only one timeout in total.
        with ThreadPoolExecutor(len(addresses)) as threads:
            results = zip(addresses, threads.map(partial(_ask, dialer), addresses), strict=True)
            answers |= {address: answer for address, answer in results if answer}
        addresses = [member.address for answer in answers.values() for member in answer.members]
    return answers


def _ask(dialer: Dialer, address: str) -> MemberView | None:
    try:
        with contextlib.closing(dialer.open_member(address)) as core:
            return view_of(core, dialer.timeout)
    except CoterieError:
        return None


def _progress(status: Status | None, view: MemberView | None) -> str:
    if view is None:
        return "no answer"
    if status is None:
        # Show the last log index instead of `applied`, because a member that has just started applies no
        # entries until there is a leader.
        return f"answers, has {counted(view.last, 'entry', 'entries')}"
    behind = status.committed - view.applied
    return "up to date" if behind <= 0 else f"{counted(behind, 'entry', 'entries')} behind"


def _role_of(member: MemberInfo) -> str:
    """Return a member's role in its cluster."""
    if member.leads:
        return "leader"
    return "observer" if member.vote is None else "voter"


def declare_members(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.describe(_MEMBERS_HELP)
    command.add_argument("action", nargs="?", default="list", choices=("list", *_CHANGES))
    command.add_argument("name", nargs="?", help="the member's name")
    command.add_argument("address", nargs="?", help="for add: host:port where the new member listens")
    command.add_client()


def run_members(args: argparse.Namespace) -> None:
    """Make the change, or print the members."""
    words = [word for word in (args.name, args.address) if word is not None]
    form = [] if args.action == "list" else ["NAME"]
    if args.action == "add":
        form.append("HOST:PORT")
    if len(words) != len(form):
        raise ConfigError(f"the form is: coterie members {' '.join([args.action, *form])}")
    with client_of(args) as client:
        if args.action != "list":
            getattr(client.members, args.action)(*words)
            # Do not print the new member list. The connected member may have just been removed, or may not know of
            # the change yet.
            done = json.dumps({"action": args.action, "name": args.name})
            print(done if args.json else f"{args.name} {_CHANGES[args.action]}")
            return
        members = sorted(client.members, key=lambda member: member.name)
    for member in members:
        row = f"{member.name}\t{member.address}\t{_role_of(member)}"
        print(json.dumps(_fields_of(member)) if args.json else row)
