"""How a consumer shows that it is alive: with a key that names its process, and vanishes when its lease ends."""

from __future__ import annotations

import contextlib
import uuid

from coterie import _coterie
from coterie._cluster.client.asyncio_primitives import Mutex, spawn, try_spawn
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.holders import Labels
from coterie._cluster.client.leases_async import RecipeLease, open_lease
from coterie._cluster.recipes.followers_async import persist
from coterie._cluster.recipes.queues.messages import WorkerProfile
from coterie.exceptions import QuotaError


class ConsumerLease:
    """A consumer's id, and the lease that keeps the key of that id alive."""

    def __init__(
        self, context: Context, prefix: bytes, tries: int, ttl: float, profile: WorkerProfile | None
    ) -> None:
        self._context = context
        self._prefix = prefix
        self._tries = tries
        self._ttl = ttl
        self._profile = profile
        #: The id that this consumer has last announced; "" if there is none, or the members have rejected it.
        self.id = ""
        self._lease: RecipeLease | None = None
        #: Held while the lease is replaced or released.
        self.changing = Mutex()

    def valid_id(self) -> str:
        """Return the id while its lease lasts; otherwise ""."""
        consumer = self.id
        lease = self._lease
        return "" if lease is None or lease.hold.is_lost() else consumer

    def note_expired(self, consumer: str) -> None:
        """Record that the key of an id is gone, unless that id was already replaced."""
        if self.id == consumer:
            self.id = ""

    async def replace(self) -> str:
        """Announce a new id, and return it; "" if the store is full. The caller holds `changing`."""
        # Use a new id, so that any consumer can take the items that were held under the old id.
        # It ends with the limit of tries, which tells whether the item of a dead consumer still absorbs duplicates.
        consumer = f"{uuid.uuid4().hex}x{self._tries}"
        self.id = ""
        if (previous := self._lease) is not None:
            self._lease = None
            spawn(persist, previous.release)
        with contextlib.suppress(QuotaError):
            lease = await open_lease(RecipeLease, self._context.core, self._ttl, self._context.timeout)
            try:
                for key, value in _coterie.queue_consumer_keys(
                    self._prefix, consumer, Labels().new(), self._profile
                ):
                    await lease.put_unique(key, value)
            except BaseException:
                # The key may have been written. Remove it, or other consumers would consider this id alive.
                try_spawn(lease.release)
                raise
            self.id = consumer
            self._lease = lease
        return self.id

    async def release(self) -> None:
        """Delete the consumer's key."""
        async with self.changing:
            if (lease := self._lease) is not None:
                self._lease = None
                await lease.release()

    def release_later(self) -> None:
        """Delete the consumer's key in the background."""
        if self._lease is not None:
            try_spawn(persist, self._lease.release)
