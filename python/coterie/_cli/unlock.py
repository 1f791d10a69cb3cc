"""`coterie unlock`: takes a lock from its holder."""

from __future__ import annotations

import argparse
import os

from coterie._cli._keys import add_client, client_of, escaped
from coterie._cli._shared import add_help, complain, whole_number
from coterie._cli.locks import print_lock
from coterie.exceptions import ConfigError

_HELP = """
Takes a lock, a permit of a semaphore or the leadership of an election from its holder, and prints that holder
as `coterie locks` does. The next client gets it. The exit status is 3 if there is no such holder.

The former holder keeps running, and learns of the loss within a third of its ttl. Only its fencing token keeps
it from writing until then, so end its process instead if you can.

With roles, the command needs the permission to administer.
"""


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    add_help(command, _HELP)
    command.add_argument("name", metavar="NAME", type=os.fsencode, help="the lock's name")
    text = "free only the holder with this token of `coterie locks`; required if there are several holders"
    command.add_argument("--token", type=whole_number, help=text)
    add_client(command)


def run(args: argparse.Namespace) -> int:
    """Delete the holder's key."""
    name = f"'{escaped(args.name)}'"
    with client_of(args) as client:
        infos = client.locks(args.name)
        holders = [it for it in infos if it.name == args.name and it.holds and args.token in (None, it.token)]
        if len(holders) > 1:
            raise ConfigError(
                f"{name} has {len(holders)} holders, so none was freed: choose one of `coterie locks` with --token"
            )
        for holder in holders:
            # Check the token, because the client may have released the lock and reacquired it with the same key.
            same = client.kv.transaction().require(holder.key, create_revision=holder.token)
            if same.delete(holder.key).commit().succeeded:
                print_lock(args, holder, "freed")
                return 0
    which = "that holder any more" if holders or args.token else "a holder"
    complain(args, f"{name} does not have {which}, so nothing was freed")
    return 3
