"""`coterie lock`: runs a command while this process holds a lock."""

from __future__ import annotations

import argparse
import os
from functools import partial
from typing import cast

from coterie._base import deferred
from coterie._base.system import supervision
from coterie._cli._shared import Parser, complain, positive, with_variables
from coterie._cli.keys import client_options
from coterie._cluster.client.locks_sync import Lock, hold_of, was_unavailable, why_unanswered
from coterie._cluster.connect.client_sync import connect
from coterie.exceptions import ConfigError, CoterieError, LockLostError

# The exit statuses: `_BUSY` if another client holds the lock or --wait has run out, and `_LOST` if the lock was lost.
_BUSY = 75
_LOST = 76
# Seconds for which the lock outlives a killed supervisor, so that the wrapper can kill the command first.
_GRACE = 1.0

_HELP = f"""
Acquires a lock, runs the command with the fencing token in COTERIE_LOCK_TOKEN, and releases the lock. The
exit status is the command's, or {_BUSY} if the lock was busy or --wait ran out, or {_LOST} if the lock was lost.

If a signal ends the command, the exit status is 128 plus the signal's number. It is 126 if the command could
not be started, 127 if it was not found, and 1 if the cluster was found unavailable or refused the client.
Noticing that a member hangs takes about two seconds, so a shorter --wait gives {_BUSY} instead.

The command inherits all open file descriptors, as it does under flock or env.

If the lock cannot be renewed, the command and all its descendants get SIGTERM, and SIGKILL after
--kill-after seconds. Only then can the lock expire. If `coterie lock` itself is killed, they get SIGKILL
before the lock is released.

SIGTERM, SIGINT, SIGHUP and SIGQUIT are forwarded to the command's process group, which gets the terminal if
it asks for a password or other input. If standard input is a terminal, the command stays in the terminal's
group instead. Once a signal has ended the command, its remaining descendants are ended as above.
"""


def declare_lock(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.usage = "%(prog)s [options] NAME -- COMMAND [ARGUMENT ...]"
    command.describe(_HELP)
    command.add_argument("name", metavar="NAME", help="the lock's name")
    # `argparse.PARSER` preserves a second `--` in the command on all Python versions. `nargs="+"` does not.
    command.add_argument(
        "words", metavar="COMMAND", nargs=argparse.PARSER, help="the command and its arguments"
    )
    waiting = command.add_mutually_exclusive_group()
    waiting.add_argument("--wait", type=positive, help="seconds to wait for the lock (default: no limit)")
    waiting.add_argument(
        "--no-wait", action="store_true", help="give up at once if another client holds the lock"
    )
    command.add_argument(
        "--ttl",
        type=positive,
        default=10.0,
        help="seconds until the lock expires if this machine is cut off, not counting 1.5 times --kill-after "
        "(default %(default)s)",
    )
    command.add_argument(
        "--kill-after",
        type=positive,
        default=5.0,
        help="seconds between SIGTERM and SIGKILL (default %(default)s)",
    )
    command.add_client(has_json=False)


def run_lock(args: argparse.Namespace) -> int:
    """Run the command under the lock."""
    supervision.check_support()
    words = args.words[1:] if args.words[0] == "--" else args.words
    if not words:
        raise ConfigError("the command is missing: coterie lock NAME -- COMMAND")
    deferred.modules.clear()  # the supervisor uses no recipe
    return supervision.in_supervisor(partial(_run_locked, args, words))


def _run_locked(args: argparse.Namespace, words: list[str], supervise: supervision.Supervise) -> int:
    options = client_options(args)
    if options["grace"] is not None:
        options["grace"] = max(options["grace"], _GRACE)
    with connect(args.url, **options) as client:
        lock = client.lock(os.fsencode(args.name), ttl=supervision.lease_seconds(args.ttl, args.kill_after))
        if failure := _acquire(lock, args):
            return failure
        hold = cast("supervision.Hold", hold_of(lock))
        variables = {"COTERIE_LOCK_TOKEN": str(lock.token)}
        status = supervise(words, variables, hold, args.kill_after, partial(complain, args))
        try:
            if status is not None:
                lock.release()
        except LockLostError:
            status = None
        except CoterieError as error:  # the command ran under the lock, so its exit status is still returned
            complain(args, f"the lock is released when it expires: {error}")
    if status is None:
        complain(args, f"{args.name!r} was lost or could not be renewed while the command ran")
    return _LOST if status is None else status


def _acquire(lock: Lock, args: argparse.Namespace) -> int:
    """Acquire the lock and return 0, or say why that has failed and return the exit status."""
    if lock.acquire(not args.no_wait, args.wait):
        return 0
    if (trouble := why_unanswered(lock)) is None:
        complain(args, f"{args.name!r} is held by another client, so the command was not run")
        return _BUSY
    complain(args, f"{args.name!r} could not be acquired: {with_variables(trouble, args)}")
    return 1 if was_unavailable(lock) else _BUSY
