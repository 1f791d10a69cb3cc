"""The connection to a backend's server: how long to wait for an answer, when to ask again, and what to report."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Sequence
from math import inf
from typing import TYPE_CHECKING, TypeVar

from coterie._base.system.clocks import now
from coterie._cluster.backends.core import Backend
from coterie._cluster.backends.tls import hidden_refusal
from coterie.exceptions import (
    AuthError,
    ConfigError,
    CoterieError,
    OverloadedError,
    StoppedError,
    UnavailableError,
    UnknownOutcomeError,
)

if TYPE_CHECKING:
    import logging

#: The reason that is reported when a request times out without any connection error.
SILENT = "the connection is open, but silent"
#: Seconds between two attempts to reach a server that does not answer.
PAUSE = 0.05
#: Requests above this size, in bytes, may take a long time on a slow connection.
LARGE = 100_000
# The minimum timeout of a request, in seconds, even if the caller has less time left.
_TIMEOUT_MIN = 0.05
# Seconds after which an outage is logged.
_REPORTED_AFTER = 2.0

_T = TypeVar("_T")


class NoAnswer(Exception):  # noqa: N818 - never leaves the backends
    """A request got no answer. If it was `sent`, it may have taken effect, or may still do so."""

    def __init__(self, why: object, *, sent: bool) -> None:
        super().__init__(str(why))
        self.sent = sent


class Overloaded(NoAnswer):
    """A server had too much to do, and refused a request. The request had no effect."""

    def __init__(self, why: str) -> None:
        super().__init__(why, sent=False)


class Server(Backend):
    """The base class of backends with a server."""

    #: Whether a forked child process can keep using the client.
    survives_fork = False

    def __init__(self, hosts: str, timeout: float, files: Sequence[str] = ()) -> None:
        # `_shown` lists each server's ``host:port``, separated by commas, for use in messages.
        self._shown = hosts
        self.timeout = timeout
        #: The paths of the client's certificate, its private key and the CA certificate, if there are any.
        self.files = files
        # Whether this client has a certificate that no server has accepted yet.
        self._is_doubtful = bool(files)
        # When the present outage began, and whether it was logged.
        self._silent_since = inf
        self._is_reported = False
        #: The number of requests that got no answer.
        self.troubles = 0
        self._process = os.getpid()
        self._reporting = threading.Lock()

    def ask(
        self,
        call: Callable[[float], _T],
        timeout: float,
        *,
        changes: bool = False,
        repeatable: bool = True,
        size: int = 0,
        resend: Callable[[float], _T] | None = None,
    ) -> _T:
        """Return the result of `call(seconds)`, retrying until a server answers or `timeout` seconds have passed.

        The first attempt gets a third of the time, so that a connection that has gone silent is replaced while there is
        time for another attempt. A request whose `size` in bytes is large gets all the time, because a retry would take
        just as long; the caller tests the connection with a small request first. If a request `changes` something and
        may have been received, its outcome after a timeout is unknown. A request that is not `repeatable` is retried
        only if it was not sent. Once an attempt may have been received, `resend` (if given) replaces `call`.
        """
        until = now() + timeout
        limit = timeout
        sent = False
        if repeatable and size <= LARGE:
            limit /= 3
        while True:
            self._check_open()
            try:
                answer = call(max(_TIMEOUT_MIN, min(limit, until - now())))
            except NoAnswer as error:
                self._failed(error)
                # Check for a refused certificate. It can look like an outage, but retrying would never help.
                self._check_certificate(min(1.0, until - now()))
                # If any attempt may have reached the server, the outcome stays unknown even if later ones do not.
                if error.sent:
                    sent = True
                    call = resend or call
                if now() + PAUSE >= until or (sent and not repeatable):
                    raise self._timed_out(error, may_have_changed=changes and sent) from error
                time.sleep(PAUSE)
                # The server may only be slow, so later attempts get all the time that is left.
                limit = inf
            except (AuthError, ConfigError) as error:
                # These errors mean that nothing has changed, which is not known of the earlier attempt.
                if changes and sent:
                    raise UnknownOutcomeError(f"an answer was lost, and then: {error}") from error
                raise
            else:
                # The server answered, so it must have accepted the certificate.
                self._is_doubtful = False
                if self._trouble is not None:
                    self._answered()
                return answer

    def _timed_out(self, error: NoAnswer, *, may_have_changed: bool) -> CoterieError:
        """Return the exception for a request whose last attempt has failed with `error`."""
        if may_have_changed:
            return UnknownOutcomeError(f"no answer came in time: {error}")
        if isinstance(error, Overloaded):
            return OverloadedError(f"{self._shown} is overloaded: {error}")
        return UnavailableError(f"no server answers at {self._shown}: {error}")

    def _check_open(self) -> None:
        if self.is_closed():
            raise StoppedError("stopped: the client is closed, or was created before this process was forked")

    def _check_certificate(self, limit: float) -> None:
        """Raise `AuthError` if a server refuses this client's certificate."""
        hosts = self._shown.split(",") if self._is_doubtful else []
        for host in hosts:
            if why := hidden_refusal(host, self.files, max(_TIMEOUT_MIN, limit / len(hosts))):
                raise self.refused(why)

    def refused(self, why: object) -> AuthError:
        """Return the exception for a connection whose certificate one side refused."""
        return AuthError(f"{self._shown}: a certificate was refused: {why}")

    def check_age(self, present: int, seen: int) -> None:
        """Raise an exception if the server's revision is older than one that was seen before."""
        if present < seen:
            raise StoppedError(
                f"{self._shown} is at revision {present}, but was at {seen} before: it has lost data, or was restored from a backup"
            )

    def _failed(self, error: NoAnswer) -> None:
        """Record that a request got no answer, and report a longer outage in the log."""
        with self._reporting:
            self.troubles += 1
            self._trouble = f"no server answers at {self._shown}: {error}"
            self._silent_since = min(self._silent_since, now())
            if self._is_reported or now() - self._silent_since < _REPORTED_AFTER:
                return
            self._is_reported = True
        self._log().warning("%s; trying again", self._trouble)

    def _answered(self) -> None:
        with self._reporting:
            was_reported = self._is_reported
            self._is_reported = False
            self._trouble = None
            self._silent_since = inf
        if was_reported:
            self._log().info("the server at %s answers again", self._shown)

    def _log(self) -> logging.Logger:
        import logging  # slow to import, and seldom needed

        return logging.getLogger("coterie.client")

    def is_closed(self) -> bool:
        """Return whether the client was closed, or belongs to another process."""
        return self._closed or not (self.survives_fork or os.getpid() == self._process)
