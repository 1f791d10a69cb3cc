"""`coterie dashboard`: serves a page that shows a cluster."""

from __future__ import annotations

import argparse
import json

from coterie._cli._shared import add_cluster, add_trust, trust, whole_number
from coterie._cluster.operations.dashboard.overview import Overview
from coterie._cluster.operations.dashboard.server import DashboardServer
from coterie.exceptions import ConfigError


def declare(command: argparse.ArgumentParser) -> None:
    """Add the command's description and arguments."""
    command.description = "Prints the address of a read-only page on 127.0.0.1, and serves it until Ctrl-C."
    add_cluster(command, timeout=2.0)
    command.add_argument("--port", type=whole_number, help="the port of the page (default: any free one)")
    add_trust(command)


def run(args: argparse.Namespace) -> int:
    """Print the page's address, and serve it."""
    overview = Overview(args.url, args.timeout, args.cluster, trust(args))
    try:
        server = DashboardServer(overview, args.port or 0)
    except (OSError, OverflowError) as error:
        raise ConfigError(f"cannot listen on port {args.port} ({error}): choose another --port") from None
    with server:
        print(json.dumps({"url": server.url}) if args.json else server.url, flush=True)
        server.serve_forever()
    return 0
