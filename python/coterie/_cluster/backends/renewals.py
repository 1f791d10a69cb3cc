"""Locks with a time to live: their renewal in the background, and their cleanup after an outage."""

from __future__ import annotations

import contextlib
import os
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from math import inf
from typing import Protocol

from coterie._base.system.clocks import now
from coterie._cluster.client.cores import OUTAGES
from coterie.exceptions import CoterieError

#: The safety margin for clock drift, as a fraction of a lock's time to live.
DRIFT = 0.01
#: The timeout, in seconds, for releasing a lock when the client closes or abandons the lock.
CLOSE_TIMEOUT = 2.0
# On a slow network, renewing many locks one by one could let some expire, so helper threads share the work.
# There is one helper for every `_LOCKS_PER_HELPER` locks that are due, up to `_HELPERS_MAX` helpers.
_LOCKS_PER_HELPER = 2
_HELPERS_MAX = 20
# Seconds before a cleanup is retried after it has failed because of an outage.
_RETRY_EVERY = 0.5


class Renewer(Protocol):
    """The part of a backend that its holds use."""

    renewals: Renewals
    cleanups: Cleanups
    #: The number of requests that got no answer.
    troubles: int


class RenewedHold(ABC):
    """A `Hold` that expires `ttl` seconds after its last renewal was requested (the time `asked`)."""

    lease = 0

    def __init__(self, core: Renewer, key: bytes, token: int, ttl: float, asked: float) -> None:
        self.key = key
        self.token = token
        self._until = asked + ttl * (1 - DRIFT)
        self._process = os.getpid()
        self._news = threading.Condition()
        # Renewing after a third of the time to live leaves two thirds for retries during an outage.
        self.core = core
        self.ttl = ttl
        self.renew_at = asked + ttl / 3
        self._is_released = False

    @abstractmethod
    def renew(self, timeout: float) -> None:
        """Renew the lock, and call `renewed` with the result."""

    @abstractmethod
    def free(self, timeout: float) -> bool:
        """Free the lock on the server, and return whether this acquisition still held it there."""

    def holds_until(self, until: float) -> None:
        """Set the lock's expiry time. A time in the past marks the lock as lost, and a lost lock stays lost."""
        with self._news:
            # A late answer to a renewal must not revive the lock: the program may already know of the loss.
            if now() < self._until:
                self._until = until
            self._news.notify_all()

    def is_lost(self) -> bool:
        """Return whether the lock is lost. In a forked child it always is: only the parent holds it."""
        return os.getpid() != self._process or now() >= self._until

    def time_left(self) -> float:
        """Return the seconds for which the lock stays held if no further renewal succeeds."""
        return max(0.0, self._until - now())

    def wait_lost(self, timeout: float | None) -> bool:
        end = inf if timeout is None else now() + timeout
        with self._news:
            while not self.is_lost() and (left := min(end, self._until) - now()) > 0:
                # Cap the wait, because the expiry time can be infinite and `wait` would then raise `OverflowError`.
                self._news.wait(min(left, threading.TIMEOUT_MAX))
        return self.is_lost()

    def renewed(self, asked: float, *, held: bool) -> None:
        """Record the result of a renewal that was sent at `asked`: whether the lock is still held."""
        self.holds_until(asked + self.ttl * (1 - DRIFT) if held else asked)

    def was_freed(self) -> None:
        """Record that another request has freed the lock on the server."""
        with self._news:
            self._is_released = True
        self.core.renewals.discard(self)
        self.holds_until(0.0)

    def free_later(self) -> None:
        """Free the lock on the server in the background, as soon as the server answers."""
        self.core.cleanups.add(self.free)

    def release(self, timeout: float) -> bool | None:
        if os.getpid() != self._process:
            return False  # only the process that acquired the lock may free it
        with self._news:
            if self._is_released:
                return None
            self._is_released = True
        was_lost = self.is_lost()
        if not self.core.renewals.discard(self):
            return False  # `Renewals` has found the lock lost, and is already freeing it
        # Mark the lock as no longer held before sending the request, because another client may hold the lock as soon
        # as the server receives the request.
        self.holds_until(0.0)
        # A lost lock probably means an outage, so free the lock in the background instead of making the caller wait.
        if was_lost:
            self.free_later()
            return False
        troubles = self.core.troubles
        try:
            freed = self.free(timeout)
        except BaseException:
            self.free_later()
            raise
        # Also report success if a request went unanswered meanwhile, because that request may have freed the lock.
        return freed or troubles != self.core.troubles


class Background:
    """A thread that runs while it has work to do and the client is still referenced."""

    def __init__(self) -> None:
        self._begin()

    def _begin(self) -> None:
        self._process = os.getpid()
        self._lock = threading.Lock()
        self._news = threading.Event()
        self._thread: threading.Thread | None = None

    def _check_process(self) -> None:
        """Reset the state in a forked child process, which has neither its parent's threads nor its locks."""
        if os.getpid() != self._process:
            self._begin()

    def work(self) -> float | None:
        """Do the work that is due, and return the seconds until there is more to do; None if nothing is left."""
        raise NotImplementedError

    def _ensure_thread(self) -> bool:
        """Start the thread unless it is running, and return whether it was started. The caller holds `_lock`."""
        if self._thread is not None:
            return False
        name = f"coterie-{type(self).__name__.lower()}"
        reference = weakref.ref(self)
        self._thread = threading.Thread(
            target=_work_all, args=(reference, self._news), name=name, daemon=True
        )
        self._thread.start()
        return True


def _work_all(reference: weakref.ref[Background], news: threading.Event) -> None:
    while (background := reference()) is not None:
        # Clear the event before the work, so that a notification during the work ends the wait below.
        news.clear()
        seconds = background.work()
        del background  # so that an unreferenced client is freed
        if seconds is None:
            return
        news.wait(seconds)


class Renewals(Background):
    """Renews locks."""

    def _begin(self) -> None:
        super()._begin()
        self._held: set[RenewedHold] = set()
        self._wakes_at = 0.0
        #: Whether the client is closing. If it is, waiters must not rejoin a queue.
        self.is_closing = False

    def add(self, hold: RenewedHold) -> None:
        """Renew a lock from now on."""
        self._check_process()
        with self._lock:
            self._held.add(hold)
            if self._ensure_thread():
                # Keep the thread even if this lock is released at once, or each short lock would start a new one.
                self._wakes_at = hold.renew_at
            elif hold.renew_at < self._wakes_at:
                self._news.set()

    def discard(self, hold: RenewedHold) -> bool:
        """Stop renewing a lock, and return whether it was still being renewed."""
        with self._lock:
            known = hold in self._held
            self._held.discard(hold)
        return known

    def work(self) -> float | None:
        with self._lock:
            due = [hold for hold in self._held if hold.renew_at <= now()]
            # Cap each renewal's timeout at a third of the shortest TTL, so that a short-lived lock does not
            # expire while the renewal of a long-lived lock is retried through an outage.
            limit = min((hold.ttl for hold in self._held), default=0.0) / 3
        # Put the most urgent lock last, because `_renew_all` takes locks from the end.
        due.sort(key=lambda hold: hold.renew_at, reverse=True)
        helpers = [
            threading.Thread(target=self._renew_all, args=(due, limit), daemon=True)
            for _ in range(min(len(due) // _LOCKS_PER_HELPER, _HELPERS_MAX))
        ]
        for helper in helpers:
            helper.start()
        self._renew_all(due, limit)
        for helper in helpers:
            helper.join()
        with self._lock:
            if not self._held and now() >= self._wakes_at:
                # Clear `_thread` while holding `_lock`. That way, a concurrent `add` either finishes before
                # the check above, or finds no thread and starts a new one.
                self._thread = None
                return None
            # Without any locks, the thread idles until its previous wake-up time, in case a new lock is added.
            self._wakes_at = min((hold.renew_at for hold in self._held), default=self._wakes_at)
            return max(0.0, self._wakes_at - now())

    def _renew_all(self, due: list[RenewedHold], limit: float) -> None:
        """Pop locks from the end of `due` and renew them. Several threads share the list."""
        while due:
            try:
                hold = due.pop()
            except IndexError:  # another thread has popped the last lock
                return
            hold.renew_at = now() + hold.ttl / 3
            if not hold.is_lost():
                try:
                    hold.renew(limit)
                except CoterieError:  # try again until the lock expires
                    hold.renew_at = now() + limit / 4
            # Free even a lost lock on the server, because a server that was down may still have the lock's key.
            if hold.is_lost() and self.discard(hold):
                hold.free_later()

    def release_all(self) -> None:
        """Release all locks. If no server answers, they expire."""
        self.is_closing = True
        # Give up at the first error, because waiting for each of the remaining locks would delay closing.
        with contextlib.suppress(CoterieError):
            for hold in list(self._held):
                hold.release(CLOSE_TIMEOUT)
        self._held.clear()


class Cleanups(Background):
    """Retries the cleanups that an outage has prevented, such as releases, until the server answers."""

    def _begin(self) -> None:
        super()._begin()
        self._pending: list[tuple[Callable[[float], object], float]] = []

    def add(self, cleanup: Callable[[float], object], until: float = inf) -> None:
        """Retry `cleanup(timeout)` until the server answers, but not after the time `until`."""
        self._check_process()
        with self._lock:
            self._pending.append((cleanup, until))
            self._ensure_thread()

    def work(self) -> float | None:
        with self._lock:
            self._pending = [each for each in self._pending if now() < each[1]]
            if not self._pending:
                self._thread = None
                return None
            first = self._pending[0]
        try:
            # Run the cleanup without holding the lock, so that `add` does not wait for a server.
            first[0](CLOSE_TIMEOUT)
        except OUTAGES:
            return _RETRY_EVERY
        except CoterieError:
            pass  # the client was closed, or the server refuses this for good
        with self._lock:
            self._pending.remove(first)
        return 0.0
