"""`coterie dashboard`: serves a page that shows a cluster."""

from __future__ import annotations

import argparse
import json

from coterie._cli._shared import Parser, dialer_of, whole_number
from coterie._cluster.operations.dashboard.overview import Overview
from coterie._cluster.operations.dashboard.server import DashboardServer
from coterie.exceptions import ConfigError

_HELP = """
Prints the URL of a read-only page on 127.0.0.1, and serves the page until Ctrl-C.

With --json, the URL is printed as {"url": …}. While a member is unreachable, each update waits up to
--timeout for it. The charts do not count the dashboard's own requests. The tooltip of a fencing token shows its
lease.

Limits:
- A table shows 50 names, and the first 200 bytes of each name.
- It lists 8 holders and 8 waiters of a lock, jobs of a worker or addresses of a service, and counts the rest.
- The age of a queue's oldest due item is a dash if it is unknown, or takes more than half a second to find.
- If a lock has more than 1,000 clients, its holder is not shown, and all clients count as waiting.
- A table is cached for 20 times as long as it took to read, but for at least 1 and at most 30 seconds. The
  members count the keys, so a prefix with many keys causes no extra traffic.

Security:
- To prevent DNS rebinding, the server accepts only 127.0.0.1, localhost and [::1] in the Host header.
- The page loads nothing from other sites, and its Content-Security-Policy forbids inline scripts. Names are
  shown as escaped text, and nothing is unpickled.
- With roles, a count that you may not read appears as a dash, and the members log the refused read. Members,
  findings, charts and the store's totals need no permission. A worker's jobs need the permission to write its
  queue, although nothing is changed.
"""


def declare_dashboard(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.describe(_HELP)
    command.add_cluster(timeout=2.0)
    command.add_argument("--port", type=whole_number, help="the port of the page (default: any free one)")
    command.add_trust()


def run_dashboard(args: argparse.Namespace) -> None:
    """Print the page's address, and serve it."""
    overview = Overview(args.url, dialer_of(args))
    try:
        server = DashboardServer(overview, args.port or 0)
    except (OSError, OverflowError) as error:
        raise ConfigError(f"cannot listen on port {args.port} ({error}): choose another --port") from None
    with server:
        print(json.dumps({"url": server.url}) if args.json else server.url, flush=True)
        server.serve_forever()
