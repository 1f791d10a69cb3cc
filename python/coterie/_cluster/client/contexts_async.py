"""The parts of a client that recipes and members use, without making them public attributes."""

from __future__ import annotations

from datetime import timedelta
from typing import NamedTuple

from coterie._cluster.client.asyncio_cores import Core
from coterie._cluster.client.bases import ClientState
from coterie._cluster.client.cores import Capabilities
from coterie._cluster.client.holders import Labels
from coterie._cluster.client.keyvalue_async import KeyValue
from coterie._cluster.client.locks_async import Lock, RecipeLock
from coterie._cluster.client.values import Status, status_of


class Context(NamedTuple):
    """A client's core, keys and settings. It does not keep the client alive."""

    core: Core
    kv: KeyValue
    #: The default request timeout, in seconds.
    timeout: float
    capabilities: Capabilities
    labels: Labels | None

    def lock(self, name: str, timeout: float | timedelta | None = None) -> RecipeLock:
        """Return a lock with the default time to live."""
        return RecipeLock(self.core, name, 10.0, timeout, self.timeout, self.labels)

    async def status(self, timeout: float) -> Status:
        """Return the status of the cluster."""
        # The store comes first, because the member has caught up once it has answered for the store.
        store = await self.core.store_status(timeout)
        return status_of(await self.core.member_status(timeout), store)


class BaseClient(ClientState[Core, Lock]):
    """The base class of `coterie.aio.Client`."""

    def __init__(self, url: str, core: Core, timeout: float, capabilities: Capabilities) -> None:
        super().__init__(url, core, timeout, capabilities)
        self.kv = KeyValue(core, timeout, has_members=capabilities.has_members)

    def _context(self) -> Context:
        return Context(self._core, self.kv, self._timeout, self._capabilities, self._labels)


def context_of(client: BaseClient) -> Context:
    """Return the context of a client."""
    return client._context()  # noqa: SLF001 - the package's accessor for this private method
