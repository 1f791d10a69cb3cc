"""The parent nodes of locks' queues in ZooKeeper, which exist only while they are used.

A queue is a container node, which the servers delete when it is empty. That covers clients that die, but by default
the servers look only once a minute, and delete at most 10,000 nodes in a minute. So clients also delete queues.
"""

from __future__ import annotations

import contextlib
import weakref

from coterie._base.system.clocks import now
from coterie._cluster.backends.renewals import CLOSE_TIMEOUT, Background
from coterie._cluster.backends.zookeeper.server import ParallelRequests, ZookeeperServer
from coterie.exceptions import CoterieError

#: The content of a container, whose metadata does not show its kind. Other queues are left alone, because the
#: kazoo `Lock` that made one would fail without it.
CONTAINER = b"container"
# Seconds for which an unused queue stays, so that a lock in constant use does not create it each time.
_LINGER = 0.2
# The number of queues that are deleted at a time.
_BATCH = 100


class IdleQueues(Background):
    """Deletes the queues that a client has stopped using, if they are empty."""

    _pause = _LINGER

    def __init__(self, server: ZookeeperServer) -> None:
        super().__init__()
        self._server = weakref.ref(server)  # so that a dropped client ends its sessions at once

    def _begin(self) -> None:
        super()._begin()
        # When each queue was last used.
        self._used: dict[str, float] = {}

    def __contains__(self, queue: str) -> bool:
        return queue in self._used

    def add(self, queue: str) -> None:
        """Delete a queue soon, unless it is used again."""
        self._check_process()
        with self._lock:
            self._used[queue] = now()
            self._ensure_thread()

    def work(self) -> float | None:
        self.delete(now() - _LINGER)
        with self._lock:
            if self._used:
                return _LINGER
            self._thread = None
            return None

    def delete(self, unused_since: float) -> None:
        """Delete the empty queues that were last used before a time. After an error, the servers do it."""
        self._check_process()
        with self._lock:
            idle = [queue for queue, used in self._used.items() if used <= unused_since]
        # Skip the deletions during an outage, because closing the client would wait for them.
        if (server := self._server()) is not None and server.trouble() is None:
            with contextlib.suppress(CoterieError):
                for at in range(0, len(idle), _BATCH):
                    _delete_if_empty(server, idle[at : at + _BATCH])
        # Forget them only now, so that a client that closes meanwhile still deletes them.
        with self._lock:
            self._used = {queue: used for queue, used in self._used.items() if used > unused_since}


def _delete_if_empty(server: ZookeeperServer, queues: list[str]) -> None:
    nodes = server.request(lambda client: server.get_all(client, queues), CLOSE_TIMEOUT)
    empty = [
        queue
        for queue, node in zip(queues, nodes, strict=True)
        if node is not None and node[0] == CONTAINER and not node[1].numChildren
    ]
    # Another client may have joined a queue meanwhile, or deleted it.
    expected = server.errors.NotEmptyError, server.errors.NoNodeError
    server.request(
        lambda client: ParallelRequests([client.delete_async(queue) for queue in empty], expected),
        CLOSE_TIMEOUT,
    )
