"""The connection to an etcd cluster, through the JSON gateway of its members."""

from __future__ import annotations

import contextlib
import functools
import json
import socket
import threading
import weakref
from base64 import b64encode
from collections.abc import Callable, Mapping
from http.client import HTTPException, HTTPResponse
from typing import Any, TypeVar
from urllib.parse import urlsplit

from coterie._base import fork_safe
from coterie._base.address import Address, wrong_address
from coterie._base.system.clocks import now
from coterie._base.system.sockets import is_readable
from coterie._cluster.backends.etcd.statuses import LeaderChanging, OldLoginError, exception_for
from coterie._cluster.backends.keys import TooLargeError
from coterie._cluster.backends.server import SILENT, NoAnswer, Server
from coterie._cluster.backends.tls import refused_certificate, tls_context, tls_files
from coterie.exceptions import AuthError, CompactedError, ConfigError, RequestError, UnavailableError

# The gRPC status code of an error that names none.
_UNKNOWN = 2

#: A JSON object that is sent to or received from etcd's gateway.
Json = dict[str, Any]
_T = TypeVar("_T")

_FORM = "etcd://user:password@a:2379,b:2379"
# Seconds of inactivity after which a connection is checked, because it may have been dropped silently.
_IDLE = 5.0
# The maximum request size in bytes, which is the highest limit that etcd recommends (its default is 1.5 MiB).
# The client checks the size itself, because a member spends seconds reading an oversized request before
# refusing it.
_BYTES_MAX = 10 << 20


def text_of(data: bytes) -> str:
    """Return bytes in Base64, as the JSON gateway expects them."""
    return b64encode(data).decode()


def request_head(member: str, path: str, headers: Mapping[str, object]) -> bytes:
    """Return the HTTP request line and headers for a path of the gateway."""
    # Make a member that has no leader refuse the request, or end the watch. Otherwise a write would wait there until its
    # outcome is unknown, and a watch would miss events.
    fields = {"Host": member.partition("//")[2], "Grpc-Metadata-Hasleader": "true", **headers}
    lines = [f"POST /v3/{path} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items())]
    return "\r\n".join([*lines, "", ""]).encode()


def _close_all(idle: list[tuple[str, socket.socket]]) -> None:
    with contextlib.suppress(IndexError):  # other threads take connections, too
        while True:
            idle.pop()[1].close()


class EtcdServer(Server):
    """The connection to a cluster."""

    product = "etcd"

    def __init__(self, url: str, timeout: float, tls: object) -> None:
        address = Address.of(url, _FORM, 2379)
        if address.path or address.more:
            raise wrong_address(url, _FORM, f"{address.path + address.more!r} has no meaning")
        super().__init__(",".join(address.hosts), timeout, tls_files(tls))
        scheme = "https" if address.scheme == "etcds" else "http"
        self._members = [f"{scheme}://{host}" for host in address.hosts]
        self._user = dict(zip(("name", "password"), address.user, strict=True)) if address.user else None
        self._token: str | None = None
        self._logging_in = threading.Lock()
        # The idle connections, as (member URL, socket) pairs.
        self._idle: list[tuple[str, socket.socket]] = []
        weakref.finalize(self, _close_all, self._idle)
        self._heard_at = 0.0
        self._context = tls_context(self.files) if scheme == "https" else None

    def request(self, path: str, question: Json, timeout: float, *, changes: bool = False) -> Json:
        """Send a request, and return its answer. A request that `changes` keys is retried only if it had no effect."""

        def post(limit: float) -> Json:
            return self.logged_in(limit, functools.partial(self._post, path, question, limit))

        return self.ask(post, timeout, changes=changes, repeatable=not changes)

    def logged_in(self, limit: float, call: Callable[[str, dict[str, str]], _T]) -> _T:
        """Return the result of `call(member, headers)`, with a new login if the last one is no longer valid."""
        until = now() + limit
        member = self._members[0]
        token = None
        try:
            token = self._login(member, until)
            return call(member, {} if token is None else {"Authorization": token})
        except OldLoginError as error:
            with self._logging_in:
                # Another thread may have logged in again already.
                if self._token == token:
                    self._token = None
            raise NoAnswer(error, sent=False) from error
        except (LeaderChanging, AuthError):  # another member would do no better
            raise
        except (NoAnswer, OSError):
            self.leave(member)
            raise

    def leave(self, member: str) -> None:
        """Use the next member from now on, unless another thread has moved on already."""
        first, *others = self._members
        if member == first:
            self._members = [*others, first]

    def _login(self, member: str, until: float) -> str | None:
        """Return the token of a login; None without a user."""
        if self._user is None:
            return None
        with self._logging_in:
            if self._token is None:
                limit = max(0.05, until - now())
                try:
                    self._token = self._post("auth/authenticate", self._user, limit, member, {})["token"]
                except NoAnswer as error:
                    error.sent = False  # only the login was sent, and not the caller's request
                    raise
            return self._token

    def connect(self, member: str, limit: float) -> socket.socket:
        """Open a connection to a member."""
        where = urlsplit(member)
        connection = socket.create_connection((where.hostname, where.port), limit)
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self._context is not None:
                # Keep the previous files in use while the certificate has been replaced but its key has not.
                with contextlib.suppress(ConfigError):
                    self._context = tls_context(self.files)
                connection = self._context.wrap_socket(connection, server_hostname=where.hostname)
        except BaseException:
            connection.close()
            raise
        fork_safe.add(connection)
        return connection

    def _connection(self, member: str, limit: float) -> socket.socket:
        """Return a connection to a member that no other thread uses."""
        with contextlib.suppress(IndexError):
            while True:
                other, connection = self._idle.pop()
                # An idle connection is readable only if the member has closed it.
                if other == member and not is_readable(connection):
                    connection.settimeout(limit)
                    return connection
                connection.close()
        return self.connect(member, limit)

    def _post(self, path: str, question: Json, limit: float, member: str, headers: dict[str, str]) -> Json:
        body = json.dumps(question).encode()
        connection = None
        if len(body) * 3 // 4 > _BYTES_MAX:  # in Base64, three bytes take four
            raise TooLargeError(
                "the request is too large: etcd accepts 1.5 MiB, or at most 10 MiB if it is set to more"
            )
        try:
            connection = self._connection(member, limit)
            # HTTP libraries send headers and body separately. Use one write, so that the member wakes only once.
            connection.sendall(request_head(member, path, {"Content-Length": len(body), **headers}) + body)
            with HTTPResponse(connection) as response:
                response.begin()
                data = response.read()
        except BaseException as error:
            # Close the connection. Otherwise the next request could read this request's late response.
            if connection is not None:
                connection.close()
            if not isinstance(error, (HTTPException, OSError)):
                raise
            _close_all(self._idle)  # the idle connections may have failed, too
            if connection is not None and isinstance(error, TimeoutError):
                raise NoAnswer(SILENT, sent=True) from error
            # The request may have arrived, unless the connection was never opened.
            raise self._no_answer(error, sent=connection is not None) from error
        if response.will_close:
            connection.close()
        else:
            self._idle.append((member, connection))
        self._heard_at = now()
        return self.answer(response.status, data, question)

    def ping(self, timeout: float) -> None:
        """Wait until any member answers, even one without a leader."""
        for member in self._members:
            with (
                contextlib.suppress(OSError),
                self.connect(member, timeout / len(self._members)) as connection,
            ):
                connection.sendall(request_head(member, "maintenance/status", {"Content-Length": 0}))
                if connection.recv(1):
                    return
        raise UnavailableError(f"no server answers at {self._shown}")

    def check_connection(self, timeout: float) -> None:
        """Replace connections that have gone silent while the client was idle.

        Call this before a request that must not be retried, because such a request could not recover from a silent
        connection.
        """
        if now() - self._heard_at > _IDLE:
            self.request("kv/txn", {}, timeout)  # an empty transaction needs no permission for any key

    def handle(self, error: Exception) -> None:
        """Prepare another attempt after a watch has failed; raise an exception if that would be pointless."""
        if isinstance(error, OldLoginError):
            self._token = None
        else:
            self._failed(error if isinstance(error, NoAnswer) else self._no_answer(error, sent=False))

    def _no_answer(self, error: BaseException, *, sent: bool) -> NoAnswer:
        """Return the exception for a failed connection; raise `AuthError` if a certificate was refused."""
        if refused_certificate(error):
            raise self.refused(error) from error
        # Use `repr` for an HTTP error, because its text contains arbitrary data from the server.
        return NoAnswer(error if isinstance(error, OSError) else repr(error), sent=sent)

    def answer(self, status: int, data: bytes, question: Mapping[str, object]) -> Json:
        """Return the answer in `data`, or raise the exception for the error in it."""
        try:
            response: Json = json.loads(data)
        except ValueError:
            text = data[:300].decode(errors="replace").strip()
            if "CommonName" in text:
                raise AuthError(
                    f"{self._shown} logs no user in whose client certificate has a common name (CN): use a certificate without one"
                ) from None
            if status >= 500:
                raise NoAnswer(f"the answer is not from an etcd server: {text!r}", sent=True) from None
            raise RequestError(f"{self._shown}: the answer is not from an etcd server: {text!r}") from None
        # In a stream, the gateway nests the error in an object of its own.
        if "error" in response and isinstance(response["error"], dict):
            response = response["error"]
        if "code" in response or "error" in response:
            code = response["code"] if "code" in response else response.get("grpc_code", _UNKNOWN)
            raise self.refusal(code, str(response.get("message", response.get("error"))), question)
        return response

    def refusal(self, code: int, message: str, question: Mapping[str, object]) -> Exception:
        """Return the exception for an error in an answer."""
        if "has been compacted" in message:
            return CompactedError(message, revision=self._history_start(question))
        return exception_for(code, message)

    def _history_start(self, question: Mapping[str, object]) -> int:
        """Return the first revision in the history; 0 if it is unknown."""
        raise NotImplementedError

    def close(self) -> None:
        super().close()
        _close_all(self._idle)
