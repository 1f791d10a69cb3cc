"""`coterie members`: lists and changes the members of a cluster."""

from __future__ import annotations

import argparse
import json

from coterie._cli._keys import add_client, client_of
from coterie._cli._shared import add_help
from coterie._cli.status import fields_of, role_of
from coterie.exceptions import ConfigError

# Each membership change, and the message that is printed after it.
_CHANGES = {
    "add": "was added as an observer; `coterie members promote` gives it a vote",
    "remove": "was removed",
    "promote": "is a voter",
    "demote": "is an observer",
    "transfer": "is the leader",
}

_HELP = """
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


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    add_help(command, _HELP)
    command.add_argument("action", nargs="?", default="list", choices=("list", *_CHANGES))
    command.add_argument("name", nargs="?", help="the member's name")
    command.add_argument("address", nargs="?", help="for add: host:port where the new member listens")
    add_client(command)


def run(args: argparse.Namespace) -> int:
    """Make the change, or print the members."""
    words = [word for word in (args.name, args.address) if word is not None]
    form = {"list": [], "add": ["NAME", "HOST:PORT"]}.get(args.action, ["NAME"])
    if len(words) != len(form):
        raise ConfigError(f"the form is: coterie members {' '.join([args.action, *form])}")
    with client_of(args) as client:
        if args.action != "list":
            getattr(client.members, args.action)(*words)
            # Do not print the new member list. The connected member may have just been removed, or may not know of
            # the change yet.
            done = json.dumps({"action": args.action, "name": args.name})
            print(done if args.json else f"{args.name} {_CHANGES[args.action]}")
            return 0
        members = sorted(client.members, key=lambda member: member.name)
    for member in members:
        row = f"{member.name}\t{member.address}\t{role_of(member)}"
        print(json.dumps(fields_of(member)) if args.json else row)
    return 0
