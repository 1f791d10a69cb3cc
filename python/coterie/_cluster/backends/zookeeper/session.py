"""Sessions in ZooKeeper, by kazoo. This is imported on first use, because kazoo is an extra."""

from __future__ import annotations

import contextlib
import logging
import socket
import threading
from collections.abc import Callable
from math import inf
from typing import Any

from kazoo.client import KazooClient
from kazoo.handlers.threading import SequentialThreadingHandler
from kazoo.protocol.serialization import Create2
from kazoo.security import OPEN_ACL_UNSAFE

from coterie._base import fork_safe
from coterie._base.system.clocks import now
from coterie._cluster.backends.tls import is_refusal

# The timeout for ending a session, in seconds.
_END_TIMEOUT = 2.0
# The client relies on only this fraction of a session's timeout, because ZooKeeper's leader may learn of a
# request up to a quarter of the timeout late. That is because servers report active sessions to the leader
# twice per `tickTime`, and a timeout is at least twice `tickTime`.
_RELIABLE_SHARE = 0.74
# The longest session timeout that the protocol can express, in seconds. Servers enforce a much lower limit.
_TTL_MAX = 2_000_000.0
# If a request has waited this many seconds and no data has arrived, the connection may be dead.
_SILENT = 0.3
# The first timeout for connecting, and for the handshake, in seconds. Kazoo would wait for as long as the session's
# requested timeout, but a server that is starting may accept a connection and never answer on it.
_CONNECT_TIMEOUT = 2.0


class _Handler(SequentialThreadingHandler):  # type: ignore[misc] # kazoo has no types
    """Remembers the socket, so that a connection that has gone silent can be ended.

    Kazoo itself detects a silent connection only while the client sends nothing.
    """

    connection: socket.socket | None = None
    began_at = 0.0
    #: The thread that kazoo started last. This is the thread that maintains the connection.
    latest: threading.Thread | None = None

    def __init__(self, limit: float, prepare: Callable[[], None], on_data: Callable[[], None]) -> None:
        super().__init__()
        self._limit = limit
        self._prepare = prepare
        self._on_data = on_data
        # None unless the session is connecting.
        self._connect_timeout: float | None = None

    def create_connection(self, *arguments: object, **named: Any) -> object:
        if self._connect_timeout is None:
            self._connect_timeout = _CONNECT_TIMEOUT
        elif now() - self.began_at >= self._connect_timeout:
            # The last attempt has timed out, perhaps only because the server is slow.
            self._connect_timeout *= 2
        self.began_at = now()
        self._prepare()
        # Limit this attempt, so that there is time to try the other servers before the session expires.
        named["timeout"] = min(named.get("timeout") or inf, self._limit, self._connect_timeout)
        self.connection = super().create_connection(*arguments, **named)
        fork_safe.add(self.connection)
        return self.connection

    def note_connected(self) -> None:
        """Record that a server has answered the handshake."""
        self._connect_timeout = None

    def select(self, readers: object, writers: object, errors: object, timeout: float) -> object:
        ready = super().select(readers, writers, errors, min(timeout, self._connect_timeout or inf))
        if self.connection in ready[0]:
            self._on_data()
        return ready

    def spawn(self, *arguments: object, **named: object) -> object:
        self.latest = super().spawn(*arguments, **named)
        return self.latest


class _CreateContainer(Create2):  # type: ignore[misc] # kazoo has no types
    """ZooKeeper's request `createContainer`, which kazoo lacks."""

    type = 19
    #: The `CreateMode` of a container.
    MODE = 4


class Session(logging.LoggerAdapter[logging.Logger]):
    """A session. It lasts, with its ephemeral nodes, for at least `ttl` seconds after the latest request.

    The servers may grant a shorter time than requested. Kazoo reports this time, and refused certificates, only
    to its logger, so this class is that logger.
    """

    def __init__(self, settings: dict[str, object], servers: int, ttl: float) -> None:
        super().__init__(logging.getLogger("kazoo.client"), {})
        # Set once the session has connected, or has failed to connect.
        self._settled = threading.Event()
        self.ttl = ttl
        #: The reason why the client's or server's certificate was refused on the last connection attempt, or None.
        self.refused: str | None = None
        # The time of the first request sent since data last arrived; infinity if none has been sent.
        self._unanswered_since = inf
        #: When the latest data came.
        self.heard_at = 0.0
        self._connecting_took = 0.0
        self._connected_at = now()
        # Limit each connection attempt, so that trying all servers takes at most half of the session's TTL.
        self._handler = _Handler(ttl / (2 * servers), self._forget_history, self._note_data)
        self.client = KazooClient(
            timeout=min(ttl / _RELIABLE_SHARE, _TTL_MAX), logger=self, handler=self._handler, **settings
        )
        self.client.add_listener(self._note_state)
        self.client.start_async()

    def log(self, level: int, msg: object, *args: object, **named: Any) -> None:
        """Extract the facts that kazoo reports only to its logger, and log the message."""
        if str(msg).startswith("Session created") and isinstance(args[2], int):
            # Kazoo logs the granted session timeout in milliseconds.
            self.ttl = _RELIABLE_SHARE * args[2] / 1000
        elif str(msg).startswith("Connection dropped") and is_refusal(str(args)):
            self.refused = str(args[0])
            self._settled.set()
        # Downgrade kazoo's warnings, because the backend logs its own warnings about outages.
        super().log(logging.INFO if level == logging.WARNING else level, msg, *args, **named)

    def _forget_history(self) -> None:
        """Let this client connect to a server whose history is shorter than the history that the client has seen.

        Servers normally refuse such a client, so that it looks for a server that is not behind. But once the session
        has expired, all servers may have lost their data. Each read begins with a `sync`, so it still sees all changes.
        """
        if not self._settled.is_set() and now() - self._connected_at > self.ttl / _RELIABLE_SHARE:
            self.client.last_zxid = 0

    def _note_state(self, state: str) -> None:
        if state == "CONNECTED":
            self.refused = None
            self._unanswered_since = inf
            self._connecting_took = now() - self._handler.began_at
            self._handler.note_connected()
            self._settled.set()
        else:
            if self._settled.is_set():
                self._connected_at = now()
            self._settled.clear()

    def is_connected(self, timeout: float) -> bool:
        """Wait for a connection for at most `timeout` seconds, and return whether there is one."""
        return self._settled.wait(max(0.0, timeout)) and self.refused is None

    def create_container(self, path: str, value: bytes) -> Any:
        """Send a request for a node that the servers delete after its last child, and return the pending answer."""
        pending = self._handler.async_result()
        acl = self.client.default_acl or OPEN_ACL_UNSAFE
        self.client._call(_CreateContainer(path, value, acl, _CreateContainer.MODE), pending)  # noqa: SLF001 - there is no public way
        return pending

    def is_over(self) -> bool:
        """Return whether kazoo has given up for good."""
        return (thread := self._handler.latest) is None or not thread.is_alive()

    def note_request(self) -> None:
        """Record that a request is sent."""
        self._unanswered_since = min(self._unanswered_since, now())

    def _note_data(self) -> None:
        """Record that data has come, perhaps a part of the answers."""
        self._unanswered_since = inf
        self.heard_at = now()

    def reconnect_if_silent(self) -> None:
        """Replace the connection if no data has arrived for a long time, unless the server is merely slow."""
        # The time that connecting took serves as an estimate of the network latency.
        if now() - self._unanswered_since > max(_SILENT, 3 * self._connecting_took):
            self._unanswered_since = inf
            self._reconnect()

    def _reconnect(self) -> None:
        """End the connection, which kazoo then replaces. The session goes on."""
        if (connection := self._handler.connection) is not None:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def end(self) -> None:
        """End the session, and wait until it has ended, but only briefly if no server answers."""

        def end() -> None:
            with contextlib.suppress(Exception):  # kazoo complains if a connection has not ended in time
                self.client.stop()
                self.client.close()

        # Run this in a thread, because kazoo's `stop` takes no timeout.
        ending = threading.Thread(target=end, name="coterie-close", daemon=True)
        ending.start()
        ending.join(_END_TIMEOUT)
        if ending.is_alive():
            self._reconnect()
