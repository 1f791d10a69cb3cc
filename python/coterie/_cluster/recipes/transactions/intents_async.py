"""Stores a transaction's intent, if possible while its block runs."""

from __future__ import annotations

import contextlib
import threading
import time

from coterie._cluster.client.asyncio_primitives import Reply
from coterie._cluster.client.keyvalue_async import KeyValue
from coterie._cluster.recipes.transactions.databases import DECISION_PREFIX, INTENT_SUFFIX, Tasks

# Seconds for which an early intent waits for the end of the block. It is then withdrawn, because a copy of the store
# that has it looks like a crash, and because it no longer shows that the cluster is there to store the decision.
_EARLY_MAX = 0.05


class Intent:
    """The record that parts may be prepared from now on, which lets `recover` roll them back."""

    def __init__(self, kv: KeyValue, name: str, timeout: float) -> None:
        self._kv = kv
        self._key = DECISION_PREFIX + name + INTENT_SUFFIX
        self._timeout = timeout
        self._begun = time.monotonic()
        self._is_early = False
        self._early_failure = Reply[Exception | None]()
        self._end_of_block = Reply[None]()
        self._withdrawn = Reply[None]()
        # A flag that only one side gets: `store` to rely on the early write, or `_store_early` to give it up.
        self._claim = threading.Lock()

    def send_early(self, helpers: Tasks, /) -> None:
        """Begin to store the intent in the background."""
        self._is_early = helpers.start(self._store_early)

    async def store(self) -> bool:
        """Wait until the intent is durable. Return whether the block was short enough for an early intent."""
        now = time.monotonic()
        is_short = now < self._begun + _EARLY_MAX
        if self._is_early and self._claim.acquire(blocking=False):
            self._end_of_block.give(None)
            if (failure := await self._early_failure.take(self._timeout + 1)) is not None:
                # The early write has spent some of its time during the block, which must not count.
                left = now + self._timeout - time.monotonic()
                if is_short or left <= 0:
                    raise failure
                await self._kv.put(self._key, b"", timeout=left)
        else:
            await self._kv.put(self._key, b"", timeout=self._timeout)
        return is_short

    async def withdraw(self) -> None:
        """Withdraw an early intent instead of calling `store`. Wait briefly, because the client may close next."""
        if self._is_early and not self._claim.locked():
            self._end_of_block.give(None)
            with contextlib.suppress(TimeoutError):
                await self._withdrawn.take(_EARLY_MAX)

    async def _store_early(self) -> None:
        try:
            revision = await self._kv.put(self._key, b"", timeout=self._timeout)
        except Exception as error:  # noqa: BLE001 - `store` raises it, or else tries again
            self._claim.acquire(blocking=False)
            self._early_failure.give(error)
            return
        self._early_failure.give(None)
        with contextlib.suppress(TimeoutError):
            await self._end_of_block.take(_EARLY_MAX)
        if self._claim.acquire(blocking=False):
            # The condition keeps a delayed request from deleting the intent that `store` writes next.
            withdrawal = self._kv.transaction().require(self._key, mod_revision=revision)
            await withdrawal.delete(self._key).commit(timeout=self._timeout)
            self._withdrawn.give(None)
