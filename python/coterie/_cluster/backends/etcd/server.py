"""The connection to an etcd cluster, through the JSON gateway of its members."""

from __future__ import annotations

import json
import threading
from base64 import b64encode
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from coterie._base.address import Address, wrong_address
from coterie._cluster.backends.core import now
from coterie._cluster.backends.keys import TooLargeError
from coterie._cluster.backends.server import SILENT, NoAnswer, Server
from coterie._cluster.backends.tls import refused_certificate, tls_files
from coterie.exceptions import (
    AuthError,
    CompactedError,
    ConfigError,
    CoterieError,
    OverloadedError,
    QuotaError,
    RequestError,
)

# The gRPC status codes, which the gateway passes on.
_CANCELLED = 1
_PERMISSION_DENIED = 7
_EXHAUSTED = 8
_OUT_OF_RANGE = 11
_UNAVAILABLE = 14
_UNAUTHENTICATED = 16

#: A JSON object of the gateway.
Json = dict[str, Any]
_T = TypeVar("_T")

_FORM = "etcd://user:password@a:2379,b:2379"
# Seconds after which an idle connection may have gone silent.
_IDLE = 5.0
# The maximum request size in bytes. Members accept 1.5 MiB by default and can be configured to accept more, but etcd
# advises against exceeding this maximum. A member takes seconds to read an oversized request before it refuses the
# request.
_BYTES_MAX = 10 << 20


def text_of(data: bytes) -> str:
    """Return bytes in Base64, as the JSON gateway expects them."""
    return b64encode(data).decode()


class OldLoginError(CoterieError):
    """A login is no longer valid. The request had no effect."""


# Parts of etcd's messages for each kind of error. Codes alone do not tell them apart.
_ERRORS: dict[type[CoterieError], tuple[str, ...]] = {
    # The token of a login has expired, or users have changed since.
    OldLoginError: ("invalid auth token", "revision of auth store is old"),
    AuthError: ("authentication failed", "permission denied", "user name is empty"),
    TooLargeError: ("request is too large", "larger than max"),
    QuotaError: ("space exceeded",),
}


class EtcdServer(Server):
    """The connection to a cluster, by urllib3."""

    product = "etcd"

    def __init__(self, url: str, timeout: float, tls: object) -> None:
        try:
            import urllib3  # noqa: PLC0415 - an extra
        except ImportError:
            raise ConfigError(f"{url} needs urllib3: pip install urllib3") from None
        address = Address.of(url, _FORM, 2379)
        if address.path or address.more:
            raise wrong_address(url, _FORM, f"{address.path + address.more!r} has no meaning")
        super().__init__(",".join(address.hosts), timeout, tls_files(tls))
        scheme = "https" if address.scheme == "etcds" else "http"
        self._members = [f"{scheme}://{host}" for host in address.hosts]
        self._user = dict(zip(("name", "password"), address.user, strict=True)) if address.user else None
        self._token: str | None = None
        self._logging_in = threading.Lock()
        files: Any = dict(zip(("cert_file", "key_file", "ca_certs"), self.files, strict=False))
        # No retries by urllib3: only `ask` knows whether a request may be repeated.
        self._http = urllib3.PoolManager(maxsize=1000, retries=False, **files)
        self._errors, self._timeout_of = urllib3.exceptions, urllib3.Timeout
        self._heard_at = 0.0

    def request(
        self,
        path: str,
        question: Mapping[str, object],
        timeout: float,
        *,
        changes: bool = False,
        repeatable: bool = True,
    ) -> Json:
        """Send a request, and return its answer. `changes` and `repeatable` are passed on to `ask`."""
        return self.ask(
            lambda limit: self.logged_in(
                limit, lambda member, headers: self._post(member, path, question, limit, headers)
            ),
            timeout,
            changes=changes,
            repeatable=repeatable,
        )

    def logged_in(self, limit: float, call: Callable[[str, dict[str, str]], _T]) -> _T:
        """Return the result of `call(member, headers)`, with a new login if the last one is no longer valid."""
        until, member, token = now() + limit, self._members[0], None
        try:
            token = self._login(member, until)
            return call(member, {} if token is None else {"Authorization": token})
        except OldLoginError as error:
            with self._logging_in:
                # Another thread may have logged in again already.
                if self._token == token:
                    self._token = None
            raise NoAnswer(error, sent=False) from error
        except (NoAnswer, OSError):
            # Try the next member, unless another thread has moved on already.
            if member == self._members[0]:
                self._members = [*self._members[1:], member]
            raise

    def _login(self, member: str, until: float) -> str | None:
        """Return the token of a login; None without a user."""
        if self._user is None:
            return None
        with self._logging_in:
            if self._token is None:
                limit = max(0.05, until - now())
                self._token = self._post(member, "auth/authenticate", self._user, limit, {})["token"]
            return self._token

    def _post(
        self, member: str, path: str, question: Mapping[str, object], limit: float, headers: dict[str, str]
    ) -> Json:
        errors, body = self._errors, json.dumps(question)
        if len(body) * 3 // 4 > _BYTES_MAX:  # in Base64, three bytes take four
            raise TooLargeError(
                "the request is too large: etcd accepts 1.5 MiB, or at most 10 MiB if it is set to more"
            )
        try:
            response = self._http.request(
                "POST",
                f"{member}/v3/{path}",
                body=body,
                headers=headers,
                timeout=self._timeout_of(connect=limit, read=limit),
            )
        except (errors.HTTPError, OSError) as error:
            self._http.clear()  # other idle connections may have failed, too
            if isinstance(error, errors.ReadTimeoutError):
                raise NoAnswer(SILENT, sent=True) from error
            # Only a connection that was never opened proves that the request has not arrived.
            sent = not isinstance(error, (errors.NewConnectionError, errors.ConnectTimeoutError))
            raise self.failure(error, sent=sent) from error
        self._heard_at = now()
        return self.answer(response.status, response.data, question)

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
            error = error if isinstance(error, NoAnswer) else self.failure(error, sent=False)
            if not isinstance(error, NoAnswer):
                raise error
            self._failed(error)

    def failure(self, error: BaseException, *, sent: bool) -> Exception:
        """Return the exception for a connection that failed."""
        if refused_certificate(error):
            return self.refused(error)
        return NoAnswer(error, sent=sent)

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
            code = response["code"] if "code" in response else response.get("grpc_code", _UNAVAILABLE)
            raise self.refusal(code, str(response.get("message", response.get("error"))), question)
        return response

    def refusal(self, code: int, message: str, question: Mapping[str, object]) -> Exception:
        """Return the exception for an error in an answer."""
        if code == _OUT_OF_RANGE and "compacted" in message:
            return CompactedError(message, revision=self._history_start(question))
        if code in (_UNAVAILABLE, _CANCELLED):  # a member that shuts down cancels its pending requests
            # A member without a leader refuses a request before it proposes it.
            return NoAnswer(message, sent="no leader" not in message)
        for kind, signs in _ERRORS.items():
            if any(sign in message for sign in signs):
                return kind(message)
        if code in (_PERMISSION_DENIED, _UNAUTHENTICATED):
            return AuthError(message)
        return OverloadedError(message) if code == _EXHAUSTED else RequestError(message)

    def _history_start(self, question: Mapping[str, object]) -> int:
        """Return the first revision in the history; 0 if it is unknown."""
        raise NotImplementedError

    def close(self) -> None:
        super().close()
        self._http.clear()
