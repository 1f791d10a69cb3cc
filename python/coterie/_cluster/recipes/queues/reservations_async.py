"""How a consumer keeps its items in a store that is too full for a lease.

The machine reserves such an item until a time that is stored in the item. The consumer keeps moving that time, which a
full store accepts. Once there is room for a lease, the item names its consumer.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Awaitable, Callable
from math import isclose

from coterie._cluster.client.asyncio_primitives import Mutex, sleep, try_spawn
from coterie._cluster.recipes.queues.items import Claim
from coterie._cluster.recipes.queues.machines_async import QueueMachine
from coterie._cluster.recipes.queues.messages import JobDetails, ReadDetails, Renewed, Settle
from coterie.exceptions import CoterieError

# The most seconds between two checks whether a reservation has to be renewed.
_CHECK_INTERVAL = 0.1


class _Reservation:
    def __init__(self, claim: Claim, until: float) -> None:
        #: Each renewal changes the revision.
        self.claim = claim
        self.until = until
        #: The renewals that got no answer.
        self.unconfirmed = list[Renewed]()
        self.is_renewed = True
        self.changing = Mutex()


class Reservations:
    """The items that one consumer has taken without a lease."""

    def __init__(self, machine: QueueMachine, ttl: float) -> None:
        self._machine = machine
        self._ttl = ttl
        #: The reservations, by the `Claim.key` with which their items were taken.
        self.items: dict[tuple[str, int], _Reservation] = {}
        # Only a flag that shows that `_run` is running.
        self._running = threading.Lock()

    def add(self, claim: Claim, until: float, join: Callable[[], Awaitable[str]]) -> None:
        """Keep an item reserved. `join` returns the consumer's id, or "" while the store is full."""
        self.items[claim.key] = _Reservation(claim, until)
        if self._running.acquire(blocking=False):
            try_spawn(self._run, join)

    async def stop(self, key: tuple[str, int]) -> int:
        """Stop renewing an item, and return its present revision."""
        if (reservation := self.items.get(key)) is None:
            return key[1]
        reservation.is_renewed = False
        async with reservation.changing:
            await self._confirm(reservation)
            return reservation.claim.revision

    async def _run(self, join: Callable[[], Awaitable[str]]) -> None:
        while True:
            try:
                while self._renewed():
                    await sleep(min(self._ttl / 6, _CHECK_INTERVAL))
                    with contextlib.suppress(CoterieError):  # the next round tries again
                        await self._renew_due(join)
            finally:
                self._running.release()
            # Check again after the release. If an item was added meanwhile, either this run or a new one renews it.
            if not (self._renewed() and self._running.acquire(blocking=False)):
                return

    def _renewed(self) -> list[_Reservation]:
        is_closed = self._machine.context.core.is_closed()
        return [] if is_closed else [each for each in [*self.items.values()] if each.is_renewed]

    async def _renew_due(self, join: Callable[[], Awaitable[str]]) -> None:
        due = [each for each in self._renewed() if each.until < time.time() + self._ttl * 2 / 3]
        for reservation in due:
            await self._renew(reservation, "")
        if due and (consumer := await join()):
            for reservation in due:
                await self._renew(reservation, consumer)

    async def _renew(self, reservation: _Reservation, consumer: str) -> None:
        async with reservation.changing:
            await self._confirm(reservation)
            if not reservation.is_renewed:
                return
            reservation.unconfirmed.append(renewal := Renewed(time.time() + self._ttl, consumer))
            reply, revision = await self._machine.send(Settle([reservation.claim.end(renewal, 0)]))
            reservation.unconfirmed.pop()
            if is_stored := reply.ends[0] == "stored":
                reservation.claim = reservation.claim._replace(revision=revision)
                reservation.until = renewal.until
                reservation.unconfirmed.clear()
            # Stop if the lease has taken over or the item is lost, unless an earlier renewal may have changed it.
            if (consumer or not is_stored) and not reservation.unconfirmed:
                reservation.is_renewed = False

    async def _confirm(self, reservation: _Reservation) -> None:
        """Find out whether a renewal that got no answer was applied."""
        if reservation.unconfirmed:
            [item] = await self._machine.ask(ReadDetails([reservation.claim.job.id]))
            if any(_shows(item, renewal) for renewal in reservation.unconfirmed):
                reservation.claim = reservation.claim._replace(revision=item.revision)
            elif item.revision != reservation.claim.revision:  # the item is lost
                reservation.unconfirmed.clear()


def _shows(item: JobDetails, renewal: Renewed) -> bool:
    if renewal.consumer:
        return item.consumer == renewal.consumer
    return isclose(item.due or 0, renewal.until, rel_tol=0, abs_tol=2e-6)
