"""Locks and elections in ZooKeeper: queues of ephemeral sequential nodes, named as in kazoo's own locks.

The id of the transaction that created a node is the fencing token. A node is deleted when the session of its
process ends.
"""

from __future__ import annotations

import contextlib
import secrets
import threading
from collections.abc import Iterator
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple

from coterie._base.system.clocks import now
from coterie._cluster.backends.claims import Queues, Ticket
from coterie._cluster.backends.core import next_wait, should_stop
from coterie._cluster.backends.renewals import CLOSE_TIMEOUT, RenewedHold
from coterie._cluster.backends.server import NoAnswer
from coterie._cluster.backends.zookeeper.batch import BYTES_PER_KEY, check_size
from coterie._cluster.backends.zookeeper.keys import ZookeeperKeys
from coterie._cluster.backends.zookeeper.queues import CONTAINER, IdleQueues
from coterie._cluster.backends.zookeeper.server import SESSION_TTL, node_of
from coterie._cluster.client.keys import encoded
from coterie._cluster.client.values import Entry, Key, RawEntry
from coterie.exceptions import CoterieError

if TYPE_CHECKING:
    from kazoo.client import KazooClient
    from kazoo.interfaces import IAsyncResult
    from kazoo.protocol.states import ZnodeStat

    from coterie._cluster.backends.zookeeper.session import Session

    #: A waiter's path and metadata, and the names of all nodes in its queue (or None if they are not known).
    _Node = tuple[str, ZnodeStat, list[str] | None]

# In a node's name, this separates the acquisition's id from the sequence number, as in kazoo.
_MARK = "__lock__"
# Seconds after which a waiting client checks the queue itself, in case a notification was lost.
_POLL_INTERVAL = 1.0
# The name of the lock that clients use to take turns when they change keys.
_TURNS = b"\0changes"


class _Waiter(RenewedHold):
    """A waiter in a queue, which exists as long as its session."""

    def __init__(self, core: ZookeeperCore, session: Session, path: str, token: int, asked: float) -> None:
        super().__init__(core, path.encode(), token, session.ttl, asked)
        self._zookeeper = core
        self.session = session
        self.path = path

    def renew(self, timeout: float) -> None:
        asked = 0.0

        # Check with a transaction, because a transaction needs a majority of the servers. A plain read could
        # be answered by a server that is cut off from the others.
        def check(client: KazooClient) -> Any:
            nonlocal asked
            asked = now()
            transaction = client.transaction()
            # Version -1 matches any version, so this only checks that the node exists.
            transaction.check(self.path, -1)
            return transaction.commit_async()

        [result] = self._zookeeper.request(check, timeout, self.session)
        self.renewed(asked, held=not isinstance(result, Exception))

    def free(self, timeout: float) -> bool:
        return self._zookeeper.free(self.path, self.session, timeout)

    def was_freed(self) -> None:
        super().was_freed()
        self._zookeeper.idle_queues.add(self.path.rpartition("/")[0])


class _Joining(NamedTuple):
    """The creation of a waiter's node and a listing of its queue, which were sent together.

    The listing needs no `sync`: a server runs a session's requests in order, so it lists all earlier waiters.
    """

    creation: IAsyncResult
    listing: IAsyncResult

    def get(self, timeout: float) -> _Node:
        """Wait for both answers. If only the listing fails, the node is still returned."""
        until = now() + timeout
        path, stat = self.creation.get(timeout=timeout)
        self.listing.wait(max(0.0, until - now()))
        return path, stat, self.listing.value


def _in_order(parent: str, nodes: list[str]) -> list[Entry]:
    """Return the waiters among the nodes of a queue, in order."""
    # Sort by sequence number, because the names begin with random ids.
    numbered = sorted((int(node.rpartition(_MARK)[2]), node) for node in nodes if _MARK in node)
    return [Entry(f"{parent}/{node}".encode(), b"", number, number, 1, 0) for number, node in numbered]


class _Ticket(Ticket):
    """A claim to join a queue. The node's name begins with an id, so that a retry can find the node."""

    def __init__(self, core: ZookeeperCore, queue: bytes, value: bytes, ttl: float) -> None:
        super().__init__(core, queue, value, ttl)
        self._zookeeper = core
        self._parent = queue.decode()
        self._begin()

    def _begin(self) -> None:
        self._mine = secrets.token_hex(16) + _MARK
        # Whether an unanswered request may have created the node, and when the last request was sent.
        self._is_unsure = False
        self._asked = 0.0

    def take(self, timeout: float) -> tuple[RenewedHold, list[Entry] | None]:
        core = self._zookeeper
        session = core.session(self.ttl)
        path, stat, nodes = core.ask(lambda limit: self._create(session, limit), timeout)
        waiter = _Waiter(core, session, path, stat.czxid, self._asked)
        core.renewals.add(waiter)
        # Choose a new id. If this waiter is lost and the claim is retried, `_find` must not return the old node.
        self._begin()
        return waiter, None if nodes is None else _in_order(self._parent, nodes)

    def _create(self, session: Session, limit: float) -> _Node:
        core = self._zookeeper
        until = now() + limit
        # Creating a sequential node is not idempotent, so look for an earlier node first. A duplicate would block the
        # queue until the session ends.
        if self._is_unsure and (node := self._find(session, limit)) is not None:
            return *node, None
        # A queue that this client has just used probably still exists.
        creates_queue = self._parent not in core.idle_queues
        while True:
            self._is_unsure = True
            self._asked = now()
            left = max(0.0, until - now())
            try:
                made: _Node = core.send(partial(self._join, session, creates_queue), left, session)
            except core.errors.NoNodeError:
                self._is_unsure = False
                if creates_queue:
                    self._make_queue(session, left)
                creates_queue = True
            except NoAnswer as error:
                self._is_unsure = error.sent
                raise
            else:
                return made

    def _join(self, session: Session, creates_queue: bool, client: KazooClient) -> _Joining:
        if creates_queue:
            # The answer does not matter: if the queue is still missing, the next request fails.
            session.create_container(self._parent, CONTAINER)
        path = f"{self._parent}/{self._mine}"
        creation = client.create_async(path, self.value, ephemeral=True, sequence=True, include_data=True)
        return _Joining(creation, client.get_children_async(self._parent))

    def _make_queue(self, session: Session, timeout: float) -> None:
        """Create the queue and its ancestors, or raise an exception that says why the servers refuse."""
        core = self._zookeeper
        until = now() + timeout
        with contextlib.suppress(core.errors.NodeExistsError):
            try:
                core.request(lambda _: session.create_container(self._parent, CONTAINER), timeout, session)
            except core.errors.NoNodeError:
                core.make(self._parent.rpartition("/")[0], until - now())

    def _find(self, session: Session, timeout: float) -> tuple[str, ZnodeStat] | None:
        """Return the node that a request without an answer has created; None if there is none."""
        core = self._zookeeper
        until = now() + timeout
        try:
            nodes = core.read(lambda client: client.get_children_async(self._parent), timeout, session)
        except core.errors.NoNodeError:
            return None  # the queue does not exist
        for node in nodes:
            if node.startswith(self._mine):
                path = f"{self._parent}/{node}"
                stat = core.request(lambda client: client.exists_async(path), until - now(), session)  # noqa: B023 - called at once
                if stat is not None and stat.ephemeralOwner == (session.client.client_id or [None])[0]:
                    return path, stat
                # The node belongs to an earlier session and would vanish with it, so delete it instead of using it.
                core.free(path, session, until - now())
        return None

    def drop(self, timeout: float) -> None:
        if self._is_unsure:
            session = self._zookeeper.session(self.ttl)
            if (node := self._find(session, timeout)) is not None:
                self._zookeeper.free(node[0], session, timeout)
            # The servers never delete a container that has not had a child.
            self._zookeeper.idle_queues.add(self._parent)


class ZookeeperCore(ZookeeperKeys, Queues):
    """The core of a client for ZooKeeper."""

    def __init__(self, url: str, timeout: float, tls: object) -> None:
        super().__init__(url, timeout, tls)
        self.idle_queues = IdleQueues(self)

    def _queue_of(self, name: bytes, *, elects: bool) -> bytes:
        """Return the path of the queue of a lock or an election."""
        queue = f"{self.root}/{'elections' if elects else 'locks'}/{node_of(name)}".encode()
        check_size(len(queue))
        return queue

    def _claim(self, name: bytes, value: bytes, ttl: float, *, elects: bool) -> Ticket:
        queue = self._queue_of(name, elects=elects)
        check_size(len(queue) + len(value) + BYTES_PER_KEY)
        return _Ticket(self, queue, value, ttl)

    def waiters(self, queue: bytes, timeout: float) -> list[Entry]:
        parent = queue.decode()
        try:
            return _in_order(parent, self.read(lambda client: client.get_children_async(parent), timeout))
        except self.errors.NoNodeError:
            return []

    def await_change(self, waiter: Entry, until: float, stop: threading.Event | None) -> None:
        path = waiter.key.decode()
        while not (should_stop(until, stop) or self.is_closed()):
            # The count is read before the watch is set, so that the wait below cannot miss its notification.
            count = self.notifications.count
            timeout = min(until - now(), self.timeout)
            stat = self.request(lambda client: client.exists_async(path, self.notifications.notify), timeout)
            if stat is None:
                return
            self.notifications.wait(count, min(_POLL_INTERVAL, next_wait(until, stop)))
            if self.notifications.deleted == path:
                return

    @contextlib.contextmanager
    def _turn(self, timeout: float) -> Iterator[RenewedHold | None]:
        # Clients take turns only for fairness: a commit out of turn may fail, but does no harm. So the client
        # does not reread the queue after waiting. Rereading would delay all the clients behind it.
        ticket = self._claim(_TURNS, b"", SESSION_TTL, elects=False)
        until = now() + timeout
        try:
            with contextlib.suppress(CoterieError):
                if ticket.attempt(timeout) is None:
                    ticket.wait(until, None)
            yield ticket.waiter
        finally:
            try:
                ticket.withdraw(CLOSE_TIMEOUT)
            except CoterieError:
                self.cleanups.add(ticket.withdraw)

    def free(self, path: str, session: Session, timeout: float) -> bool:
        """Delete the node of a waiter, and return whether it existed."""
        if session.is_over():
            return False  # the session is abandoned, and its node is deleted when it expires
        try:
            self.request(lambda client: client.delete_async(path), timeout, session)
        except self.errors.NoNodeError:
            return False
        finally:
            self.idle_queues.add(path.rpartition("/")[0])
        return True

    def holder(self, name: Key, timeout: float) -> RawEntry | None:
        self.confirm_leader(timeout)
        for waiter in self.waiters(self._queue_of(encoded(name), elects=True), timeout):
            # The entry is None if the waiter has left in the meantime.
            if (entry := self.entry(waiter.key, None, timeout)) is not None:
                return entry
        return None

    def close(self) -> None:
        self.renewals.release_all()
        self.idle_queues.delete(inf)
        super().close()
