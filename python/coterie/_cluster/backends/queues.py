"""Locks by queues: a client takes a place in the lock's queue, and holds the lock once it is first."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any

from coterie._cluster.backends.claims import Claim, Claims
from coterie._cluster.backends.core import Found, key_bytes
from coterie._cluster.backends.renewals import RenewedHold


class Ticket(Claim):
    """A claim to a place in a queue."""

    def __init__(self, core: Queues, queue: bytes, value: bytes, ttl: float) -> None:
        self.core, self.queue, self.value, self.ttl = core, queue, value, ttl
        #: The place, whether it holds the lock or not.
        self.place: RenewedHold | None = None
        self._before: Found | None = None

    @abstractmethod
    def take(self, timeout: float) -> tuple[RenewedHold, list[Found] | None]:
        """Take the last place in the queue, and return it with all places, in order; None: they are not known.

        If an earlier request got no answer, this returns the place that it may have taken.
        """

    @abstractmethod
    def drop(self, timeout: float) -> None:
        """Give up the place that an unanswered request may have taken."""

    def attempt(self, timeout: float) -> RenewedHold | None:
        while True:
            places = None
            if self.place is None:
                self.place, places = self.take(timeout)
            if places is None:
                places = self.core.places(self.queue, timeout)
            keys = [other[0] for other in places]
            if not self.place.is_lost() and self.place.key in keys:
                break
            # The place has expired, or an operator has deleted it.
            self.place.release(timeout)
            self.place = None
        earlier = places[: keys.index(self.place.key)]
        # Wait only for the place just before this one, so that a release wakes one client and not all.
        self._before = earlier[-1] if earlier else None
        return None if earlier else self.place

    def wait(self, until: float) -> None:
        if self._before is not None:
            self.core.await_change(self._before, until)

    def withdraw(self, timeout: float) -> None:
        if self.place is None:
            self.drop(timeout)
        else:
            self.place.release(timeout)


class Queues(Claims):
    """An engine whose locks are queues. A place in a queue is a `RenewedHold`."""

    def _queue_of(self, name: bytes, *, elects: bool) -> bytes:  # noqa: ARG002 - for engines that keep them apart
        """Return the name of the queue of a lock or an election."""
        return name

    @abstractmethod
    def places(self, queue: bytes, timeout: float) -> list[Found]:
        """Return all places in a queue, in order."""

    @abstractmethod
    def await_change(self, place: Found, until: float) -> None:
        """Wait until a place is given up, or until `until`."""

    def holder(self, name: str | bytes, timeout: float) -> Any:
        """Return the entry of the key that an election's leader holds; None if there is no leader."""
        return next(iter(self.places(self._queue_of(key_bytes(name), elects=True), timeout)), None)
