"""`coterie members`: lists and changes the members of a cluster."""

from __future__ import annotations

import argparse
import json

from coterie._cli._keys import add_client, client_of
from coterie._cli.status import fields_of, role_of
from coterie.exceptions import ConfigError

# Each change, and what is printed after it.
_CHANGES = {
    "add": "was added as an observer; `coterie members promote` gives it a vote",
    "remove": "was removed",
    "promote": "is a voter",
    "demote": "is an observer",
    "transfer": "is the leader",
}


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    command.description = (
        "Lists the members, or changes one. add: a running member with an empty directory becomes an observer. promote: it gets "
        "a vote once it has caught up. demote: it loses the vote. transfer: it becomes the leader. remove: it leaves the cluster."
    )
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
            # Not the new list: the member that would give it may be the removed one, or not know of the change yet.
            done = json.dumps({"action": args.action, "name": args.name})
            print(done if args.json else f"{args.name} {_CHANGES[args.action]}")
            return 0
        members = sorted(client.members, key=lambda member: member.name)
    for member in members:
        print(
            json.dumps(fields_of(member))
            if args.json
            else f"{member.name}\t{member.address}\t{role_of(member)}"
        )
    return 0
