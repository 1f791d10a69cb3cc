"""`coterie member`: runs one member of a cluster."""

from __future__ import annotations

import argparse
import contextlib
import json
import signal
import sys
import time
from typing import Any

from coterie._cli._shared import add_settings, add_trust, log_to_stderr, peers_of, settings_of, trust
from coterie._cluster.member.member import Member
from coterie.exceptions import ConfigError, CoterieError

# Seconds between the main thread's checks whether the member has failed.
_POLL_INTERVAL = 0.1


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    command.description = "Runs one member until SIGTERM or Ctrl-C."
    command.add_argument("name", help="the member's name, unique in the cluster")
    add_settings(command, Member, without=("name", "client_listen", "timeout", "secret", "tls"))
    add_trust(command)
    command.add_argument("--metrics", metavar="HOST:PORT", help="serve /metrics for Prometheus, and /health")
    command.add_argument("--from-parent", action="store_true", help=argparse.SUPPRESS)


def run(args: argparse.Namespace) -> int:
    """One member, until SIGTERM, Ctrl-C or a failure."""
    if args.from_parent:
        return _serve_parent(args.name)
    if args.data_dir is None:
        raise ConfigError("--data-dir is missing: name a folder for the data of this member")
    log_to_stderr()
    settings: dict[str, Any] = settings_of(args, Member) | {"peers": peers_of(args.peers or "")}
    with Member(**settings, **trust(args)) as member, contextlib.ExitStack() as stack:
        if args.metrics is not None:
            from coterie import metrics  # noqa: PLC0415 - slow to import, and few runs need it

            stack.enter_context(metrics.serve(args.metrics, member))
        # The handler only sets a flag, so that the member is closed in order by the `with` statement. Setting an
        # `Event` would wait for the lock that the handler's own thread may hold.
        signals: list[int] = []
        signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
        with contextlib.suppress(KeyboardInterrupt):
            print(f"{member.name} listens on {member.address}", flush=True)
            while not signals:
                member._raise_if_failed()
                time.sleep(_POLL_INTERVAL)
    return 0


def _serve_parent(name: str) -> int:
    """Run the member of a `Cluster` in this child process.

    The first line of the standard input has the settings as JSON, each further line a command. The member is
    closed when the input ends.
    """
    # Only the parent process reacts to Ctrl-C.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    settings = json.loads(sys.stdin.readline(), object_hook=_with_bytes)
    try:
        member = Member(name, **settings)
    except Exception as error:  # noqa: BLE001 - the parent process raises it
        # The parent reads only after a command, and would find a closed pipe instead of this error.
        sys.stdin.readline()
        print(json.dumps({"error": type(error).__name__, "complaint": str(error)}), flush=True)
        return 1
    with member:
        for line in sys.stdin:
            print(json.dumps(_run_command(member, line.split())), flush=True)
    return 0


def _with_bytes(fields: dict[str, Any]) -> Any:
    return bytes.fromhex(fields["$bytes"]) if "$bytes" in fields else fields


def _run_command(member: Member, words: list[str]) -> dict[str, Any]:
    try:
        match words:
            case ["partition", name]:
                member._member.partition(name)
            case ["heal"]:
                member._member.heal()
            case _:
                pass  # "status": the answer below is all it needs
        member._raise_if_failed()
        return member._member.status()
    except CoterieError as error:
        return {"error": type(error).__name__, "complaint": str(error)}
