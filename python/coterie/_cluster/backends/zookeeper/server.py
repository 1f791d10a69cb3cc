"""The connection to a ZooKeeper ensemble."""

from __future__ import annotations

import contextlib
import os
import threading
import weakref
from collections.abc import Callable, Iterable
from math import ceil, log
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol
from urllib.parse import quote, unquote_to_bytes

from coterie._base.address import Address, wrong_address
from coterie._base.system.clocks import now
from coterie._cluster.backends.server import SILENT, NoAnswer, Overloaded, Server
from coterie._cluster.backends.tls import tls_files
from coterie.exceptions import AuthError, ConfigError, QuotaError, RequestError

if TYPE_CHECKING:
    from kazoo.client import KazooClient

    from coterie._cluster.backends.zookeeper.session import Session

    #: A function that sends requests through a kazoo client.
    _Call = Callable[[KazooClient], "Pending"]

_FORM = "zookeeper://user:password@a:2181,b:2181/directory"
#: The time to live of the session that is used for everything but locks, in seconds.
SESSION_TTL = 10.0
# Session TTLs are rounded up to a fixed series of values, each this many times the previous one. Locks with
# similar TTLs can then share a session, which matters because each session costs a connection and some threads.
_STEP = 1.1


class Pending(Protocol):
    """A request that was sent, like kazoo's `AsyncResult`."""

    def get(self, *, timeout: float) -> Any:
        """Wait for the answer, and return it."""


def node_of(name: bytes) -> str:
    """Return the node name for a key or lock. ZooKeeper allows no slashes, and neither "." nor ".."."""
    return "=" + quote(name, safe="")


def name_of(node: str) -> bytes:
    """Return the name for which `node_of` returned `node`."""
    return unquote_to_bytes(node[1:])


class ZookeeperServer(Server):
    """The connection to an ensemble, by kazoo."""

    product = "ZooKeeper"

    def __init__(self, url: str, timeout: float, tls: object) -> None:
        try:
            from kazoo import exceptions, security  # an optional dependency
            from kazoo.handlers.threading import KazooTimeoutError

            from coterie._cluster.backends.zookeeper.session import Session  # it needs kazoo
        except ImportError:
            raise ConfigError("the ZooKeeper backend needs kazoo: pip install kazoo") from None
        address = Address.of(url, _FORM, 2181)
        if address.more or {"", ".", ".."} & set(address.path.split("/")[1:]):
            why = f"{address.path + address.more!r} is not a directory in ZooKeeper"
            raise wrong_address(url, _FORM, why)
        hosts = ",".join(address.hosts)
        super().__init__(hosts, timeout, tls_files(tls))
        #: The parent of all nodes that Coterie creates. It is under the path given in the URL.
        self.root = f"{address.path}/coterie"
        settings: dict[str, object] = {
            "hosts": hosts,
            # Bound the back-off, so that the client reconnects soon even after a long outage.
            "connection_retry": {"max_tries": -1, "delay": 0.05, "max_delay": 1.0},
            **dict(zip(("certfile", "keyfile", "ca"), self.files, strict=False)),
        }
        if address.scheme == "zookeepers":
            settings |= {"use_ssl": True, "check_hostname": True}
        if address.user:
            settings["auth_data"] = [("digest", ":".join(address.user))]
            settings["default_acl"] = [security.make_digest_acl(*address.user, all=True)]
        self._new: Callable[[float], Session] = lambda ttl: Session(settings, len(address.hosts), ttl)
        self.errors = exceptions
        self._everybody = security.OPEN_ACL_UNSAFE
        self._late = KazooTimeoutError
        self._lost = (
            exceptions.ConnectionLoss,
            exceptions.ConnectionClosedError,
            exceptions.OperationTimeoutError,
            exceptions.SessionExpiredError,
        )
        self._sessions: dict[float, Session] = {}
        self._opening = threading.Lock()
        # End the sessions when this client is garbage-collected, because kazoo's threads would keep them alive.
        weakref.finalize(self, _end, self._sessions, os.getpid()).atexit = False

    def session(self, ttl: float = SESSION_TTL) -> Session:
        """Return a session that expires `ttl` seconds after its process dies, or a little later."""
        # Round up to `SESSION_TTL` times a power of `_STEP`. Subtracting 0.001 leaves such a value unchanged.
        ttl = SESSION_TTL * _STEP ** ceil(log(ttl / SESSION_TTL, _STEP) - 0.001)
        with self._opening:
            self._check_open()
            session = self._sessions.get(ttl)
            if session is None or session.is_over():
                session = self._sessions[ttl] = self._new(ttl)
            return session

    def send(self, call: _Call, limit: float, session: Session | None = None) -> Any:
        """Return the answer to the requests that `call(client)` sends; raise `NoAnswer` if none comes."""
        session = session or self.session()
        until = now() + limit
        if not session.is_connected(limit):
            if session.refused is not None:
                raise self.refused(session.refused)
            raise NoAnswer("there is no connection", sent=False)
        try:
            session.note_request()
            return self._answer(call(session.client), until, limit, session)
        except self._lost as error:
            raise NoAnswer(repr(error), sent=True) from error
        except self.errors.ThrottledOpError as error:
            raise Overloaded("it throttles requests") from error
        except (self.errors.NoNodeError, self.errors.NodeExistsError):
            # Callers expect these errors as ordinary answers, so they are not treated as failures.
            raise
        except self.errors.ZookeeperError as error:
            raise self.refusal(error) from error

    def refusal(self, error: Exception) -> RequestError:
        """Return the exception for a request that the servers have refused with a kazoo `error`."""
        errors = self.errors
        if isinstance(
            error, (errors.NoAuthError, errors.AuthFailedError, errors.SessionClosedRequireSaslError)
        ):
            return AuthError(
                f"{self._shown} denies this client the permission ({error!r}); check the user and password in the address, and the ACLs under {self.root}"
            )
        if isinstance(error, errors.QuotaExceededError):
            return QuotaError(
                f"{self._shown}: the change would exceed the quota for {self.root}, which also counts the history of changes; raise it with ZooKeeper's setquota"
            )
        if isinstance(error, (errors.NoNodeError, errors.NodeExistsError, errors.NotEmptyError)):
            return RequestError(
                f"{self._shown}: another program has added or deleted nodes under {self.root} ({error!r}); undo that, or delete them all"
            )
        return RequestError(f"{self._shown} refuses the request: {error!r}")

    def _answer(self, pending: Pending, until: float, limit: float, session: Session) -> Any:
        """Wait for an answer until the deadline `until`, and then as long as data comes every `limit` seconds."""
        while True:
            try:
                return pending.get(timeout=max(0.01, until - now()))
            except self._late as error:
                # Keep waiting as long as data is arriving, because a large response or a backlog of responses
                # can take a while. A retry would only add to the backlog.
                until = session.heard_at + limit
                if until <= now():
                    session.reconnect_if_silent()
                    raise NoAnswer(SILENT, sent=True) from error

    def request(self, call: _Call, timeout: float, session: Session | None = None) -> Any:
        """Return the answer to an idempotent request, which is repeated if an answer is lost."""
        return self.ask(lambda limit: self.send(call, limit, session), timeout)

    def read(self, call: _Call, timeout: float, session: Session | None = None) -> Any:
        """Return the answer to a request that sees all changes which this server's leader has committed.

        Without `sync`, a server answers from its own state, which may be behind the others. But a leader that is cut off
        also answers a `sync`. So a result for the user needs `read_linearizably`, or a commit that checks it.
        """
        return self.request(lambda client: _Synced(client.sync_async("/"), call(client)), timeout, session)

    def read_linearizably(self, call: _Call, timeout: float) -> Any:
        """Return the answer to a request that sees all changes which were acknowledged before."""

        def send(client: KazooClient) -> Pending:
            # A transaction needs a majority of the servers, even if its check fails. It needs no right to write.
            transaction = client.transaction()
            transaction.check(self.root, -1)
            return _Synced(transaction.commit_async(), call(client))

        return self.request(send, timeout)

    def confirm_leader(self, timeout: float) -> None:
        """Make the next calls of `read` see all changes which were acknowledged before."""
        self.read_linearizably(lambda client: client.exists_async(self.root), timeout)

    def get_all(self, client: KazooClient, paths: Iterable[str]) -> Pending:
        """Request the contents and metadata of many nodes in parallel. A missing node gives None."""
        return ParallelRequests([client.get_async(path) for path in paths], (self.errors.NoNodeError,))

    def make(self, path: str, timeout: float, value: bytes = b"") -> None:
        """Create a node and its parents, if they do not exist."""
        until = now() + timeout
        # Make the ancestors of the URL's directory accessible to everyone, because other users may have their
        # own directories under them.
        if parent := self.root.rsplit("/", 2)[0]:
            self.request(lambda client: client.ensure_path_async(parent, self._everybody), timeout)
        with contextlib.suppress(self.errors.NodeExistsError):
            self.request(lambda client: client.create_async(path, value, makepath=True), until - now())

    def close(self) -> None:
        """End all sessions."""
        super().close()
        with self._opening:
            _end(self._sessions, self._process)


def _end(sessions: dict[float, Session], process: int) -> None:
    """End sessions, unless they belong to the parent of this process."""
    # A forked child shares the parent's sockets, so it would end the parent's sessions and release their locks.
    while sessions and os.getpid() == process:
        sessions.popitem()[1].end()


class ParallelRequests(NamedTuple):
    """Requests that were sent together. One that fails with an `expected` error gives None."""

    requests: list[Pending]
    expected: tuple[type[Exception], ...]

    def get(self, timeout: float) -> list[Any]:
        """Wait for all answers, and return them."""
        until = now() + timeout
        answers = []
        for request in self.requests:
            try:
                answers.append(request.get(timeout=max(0.01, until - now())))
            except self.expected:
                answers.append(None)
        return answers


class _Synced(NamedTuple):
    """A `sync` or a transaction, and a following read, which were sent together."""

    sync: Pending
    answer: Pending

    def get(self, timeout: float) -> object:
        """Wait for both answers, and return that of the read."""
        answer = self.answer.get(timeout=timeout)
        self.sync.get(timeout=timeout)  # this answer has already arrived, because answers come in order
        return answer
