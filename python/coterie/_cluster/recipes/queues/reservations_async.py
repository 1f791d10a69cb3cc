"""How a consumer keeps its items in a store that is too full for a lease.

The members reserve such an item until a time that is stored in the item. The consumer keeps moving that time, with the
command that gives items back, which a full store accepts. Once there is room for a lease, the item names its consumer.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Awaitable, Callable

from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.tasks import Mutex, sleep, try_spawn
from coterie._cluster.recipes.queues.backlog import StoredItem
from coterie._cluster.recipes.queues.choosers_async import MemberChooser
from coterie.exceptions import CoterieError

# The most seconds between two checks whether a reservation has to be renewed.
_CHECK_INTERVAL = 0.1


class _Reservation:
    def __init__(self, item: StoredItem) -> None:
        #: The item as it was last stored. Each renewal changes its revision.
        self.item = item
        #: The headers of renewals that got no answer.
        self.unconfirmed = list[bytes]()
        self.is_renewed = True
        self.changing = Mutex()


class Reservations:
    """The items that one consumer has taken without a lease."""

    def __init__(self, context: Context, members: MemberChooser, ttl: float) -> None:
        self._context = context
        self._members = members
        self._ttl = ttl
        #: The reservations, by the key and the revision with which their items were taken.
        self.items: dict[tuple[bytes, int], _Reservation] = {}
        # Only a flag that shows that `_run` is running.
        self._running = threading.Lock()

    def add(self, item: StoredItem, join: Callable[[], Awaitable[str]]) -> None:
        """Keep an item reserved. `join` returns the consumer's id, or "" while the store is full."""
        self.items[item.key, item.revision] = _Reservation(item)
        if self._running.acquire(blocking=False):
            try_spawn(self._run, join)

    async def stop(self, item: StoredItem) -> int:
        """Stop renewing an item, and return its present revision."""
        if (reservation := self.items.get((item.key, item.revision))) is None:
            return item.revision
        reservation.is_renewed = False
        async with reservation.changing:
            await self._confirm(reservation)
            return reservation.item.revision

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
        is_closed = self._context.core.is_closed()
        return [] if is_closed else [each for each in [*self.items.values()] if each.is_renewed]

    async def _renew_due(self, join: Callable[[], Awaitable[str]]) -> None:
        due = [each for each in self._renewed() if each.item.due < time.time() + self._ttl * 2 / 3]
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
            item = reservation.item._replace(
                consumer=consumer, due=0.0 if consumer else time.time() + self._ttl
            )
            reservation.unconfirmed.append(item.header())
            revision = await self._members.give_back(item, has_failed=False)
            reservation.unconfirmed.pop()
            if revision is not None:
                reservation.item = item._replace(revision=revision)
                reservation.unconfirmed.clear()
            # Stop if the lease has taken over or the item is lost, unless an earlier renewal may have changed it.
            if (consumer or revision is None) and not reservation.unconfirmed:
                reservation.is_renewed = False

    async def _confirm(self, reservation: _Reservation) -> None:
        """Find out whether a renewal that got no answer was applied."""
        if reservation.unconfirmed:
            entry = await self._context.kv.entry(reservation.item.key)
            if entry is not None and entry.value.startswith(tuple(reservation.unconfirmed)):
                reservation.item = StoredItem.of(entry)
            elif entry is None or entry.mod_revision != reservation.item.revision:  # the item is lost
                reservation.unconfirmed.clear()
