"""Shows a `Cluster` in a notebook: a table of its members, and a link to its dashboard."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from html import escape
from typing import TYPE_CHECKING

from coterie._base.tables import table
from coterie._cluster.member.dialer import Dialer

if TYPE_CHECKING:
    from coterie._cluster.operations.dashboard.server import DashboardServer

_TITLES = ("member", "address", "role", "term", "entries applied")
# Seconds between the server's checks for a shutdown. `Dashboard.close` waits for the next check.
_POLL_INTERVAL = 0.1


def members_table(url: str, rows: Iterable[Iterable[str]]) -> str:
    """Return an HTML table with a row for each member."""
    return table(url, _TITLES, (map(escape, row) for row in rows))


def dashboard_link(url: str) -> str:
    """Return a link that opens the dashboard in a new tab. The dashboard forbids frames, so it cannot be embedded."""
    return f'<p><a href="{escape(url)}" target="_blank" rel="noopener noreferrer">Open the dashboard</a></p>'


class Dashboard:
    """The dashboard of a cluster. A thread serves it from the first call of `open` until `close`."""

    def __init__(self, cluster_url: str, dialer: Dialer) -> None:
        self._cluster_url = cluster_url
        self._dialer = dialer
        self._lock = threading.Lock()
        self._server: DashboardServer | None = None

    def open(self) -> str:
        """Start the server if necessary, and return the URL of its page."""
        # Most clusters never show a dashboard, so they need not load the HTTP server.
        from coterie._cluster.operations.dashboard import overview, server

        with self._lock:
            if self._server is None:
                self._server = server.DashboardServer(overview.Overview(self._cluster_url, self._dialer))
                serve = self._server.serve_forever
                threading.Thread(
                    target=serve, args=(_POLL_INTERVAL,), name="coterie-dashboard", daemon=True
                ).start()
            return self._server.url

    def close(self) -> None:
        """Stop the server, if it was started."""
        with self._lock:
            if self._server is not None:
                self._server.shutdown()
                self._server.server_close()
                self._server = None
