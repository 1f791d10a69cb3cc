"""How callers wait for a backend's lock, also through outages, and clean up when they give up."""

from __future__ import annotations

import contextlib
import threading
from abc import ABC, abstractmethod
from collections.abc import Sequence
from math import inf

from coterie._base.system.clocks import now
from coterie._cluster.backends.core import should_stop, value_bytes
from coterie._cluster.backends.renewals import Cleanups, Renewals, RenewedHold
from coterie._cluster.backends.server import Server
from coterie._cluster.client.keys import encoded
from coterie._cluster.client.values import Entry, Key, Value
from coterie.exceptions import CoterieError, StoppedError, UnavailableError

# Seconds that a caller may spend on withdrawing its claim after its timeout has expired.
_LEAVE_TIMEOUT = 0.5


class Claim(ABC):
    """One caller's attempts to acquire a lock. Each method may be called again after an outage."""

    @abstractmethod
    def attempt(self, timeout: float) -> RenewedHold | None:
        """Ask for the lock, and return it; None if it is held elsewhere."""

    @abstractmethod
    def wait(self, until: float, stop: threading.Event | None) -> None:
        """Wait until the lock may be free, but at most until the deadline `until`, or soon after `stop` is set."""

    @abstractmethod
    def withdraw(self, timeout: float) -> None:
        """Delete anything that the attempts may have left on the server."""


class Claims(Server):
    """The base class of backends whose server grants locks that expire unless they are renewed."""

    def __init__(self, hosts: str, timeout: float, files: Sequence[str] = ()) -> None:
        super().__init__(hosts, timeout, files)
        self.renewals = Renewals()
        self.cleanups = Cleanups()

    @abstractmethod
    def _claim(self, name: bytes, value: bytes, ttl: float, *, elects: bool) -> Claim:
        """Return a claim to a lock or an election. Nothing is sent yet."""

    def acquire(
        self,
        name: Key,
        value: Value,
        ttl: float,
        wait: float | None,
        timeout: float,
        *,
        lock_kind: str = "lock",
        stop: threading.Event | None = None,
    ) -> RenewedHold | None:
        until = inf if wait is None else now() + wait
        claim = self._claim(encoded(name), value_bytes(value), ttl, elects=self.elects(lock_kind))
        answered = False
        try:
            while True:
                # Do not wait for an answer beyond the caller's deadline.
                limit = min(timeout, max(0.0, until - now())) if wait else timeout
                try:
                    answered = False
                    if (hold := claim.attempt(limit)) is not None:
                        return hold
                    answered = True
                    if not should_stop(until, stop):
                        claim.wait(until, stop)
                except UnavailableError:
                    # A caller that is willing to wait retries through an outage. A caller with `wait=0` gets the error,
                    # because returning None would wrongly say that someone else holds the lock.
                    if wait == 0:
                        raise
                if should_stop(until, stop):
                    break
        except BaseException:
            # An interrupted caller must not wait for a server that may not answer.
            self.cleanups.add(claim.withdraw)
            raise
        # If the server is reachable, withdraw the claim at once, so that it does not block other clients after this
        # call has returned.
        if answered:
            with contextlib.suppress(CoterieError):
                claim.withdraw(_LEAVE_TIMEOUT)
                return None
        self.cleanups.add(claim.withdraw)
        return None

    def close(self) -> None:
        # Release the locks first, because a closed client sends no requests.
        self.renewals.release_all()
        super().close()


class Ticket(Claim):
    """A claim that joins a lock's queue as a waiter, and holds the lock once it is first in the queue."""

    def __init__(self, core: Queues, queue: bytes, value: bytes, ttl: float) -> None:
        self.core = core
        self.queue = queue
        self.value = value
        self.ttl = ttl
        #: This claim's entry in the lock's queue. The name `waiter` also applies after it has acquired the lock.
        self.waiter: RenewedHold | None = None
        self._before: Entry | None = None

    @abstractmethod
    def take(self, timeout: float) -> tuple[RenewedHold, list[Entry] | None]:
        """Join the queue. Return the new waiter, and all waiters in order (or None if they are not known).

        If an earlier request got no answer but added a waiter, that waiter is returned.
        """

    @abstractmethod
    def drop(self, timeout: float) -> None:
        """Remove the waiter that an unanswered request may have added."""

    def attempt(self, timeout: float) -> RenewedHold | None:
        while True:
            if self.core.renewals.is_closing:
                raise StoppedError("stopped: the client is closed")
            waiters = None
            if self.waiter is None:
                self.waiter, waiters = self.take(timeout)
            if waiters is None:
                waiters = self.core.waiters(self.queue, timeout)
            keys = [other.key for other in waiters]
            if not self.waiter.is_lost() and self.waiter.key in keys:
                break
            # The waiter has expired, or an operator has deleted it.
            self.waiter.release(timeout)
            self.waiter = None
        earlier = waiters[: keys.index(self.waiter.key)]
        # Wait only for the waiter just before this one, so that a release wakes one client and not all.
        self._before = earlier[-1] if earlier else None
        return None if earlier else self.waiter

    def wait(self, until: float, stop: threading.Event | None) -> None:
        if self._before is not None:
            self.core.await_change(self._before, until, stop)

    def withdraw(self, timeout: float) -> None:
        if self.waiter is None:
            self.drop(timeout)
        else:
            self.waiter.release(timeout)


class Queues(Claims):
    """A backend whose locks are queues. A waiter in a queue is a `RenewedHold`."""

    @abstractmethod
    def waiters(self, queue: bytes, timeout: float) -> list[Entry]:
        """Return all waiters in a queue, in order."""

    @abstractmethod
    def await_change(self, waiter: Entry, until: float, stop: threading.Event | None) -> None:
        """Wait until a waiter has left, but at most until the deadline `until`, or soon after `stop` is set."""
