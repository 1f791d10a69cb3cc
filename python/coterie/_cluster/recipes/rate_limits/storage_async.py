"""The methods of a storage for the package `limits`. `coterie.limits` adds that package's base classes."""

from __future__ import annotations

import time

from coterie._cluster.client.arguments import whole_number
from coterie._cluster.client.contexts_async import BaseClient, context_of
from coterie._cluster.client.keys import prefix_of
from coterie._cluster.recipes.rate_limits.decisions_async import check_backend
from coterie._cluster.recipes.rate_limits.outages_async import OutageGuard
from coterie._cluster.recipes.rate_limits.rates import UNLIMITED, Rate, RateDecision
from coterie.exceptions import CoterieError


class RateStorage:
    """Fixed and moving windows in the keys ``coterie/limits/KEY_PREFIX/KEY``."""

    def __init__(self, client: BaseClient, key_prefix: str) -> None:
        #: The client. Flask-Limiter's commands expect this name.
        self.storage = client
        self._context = context_of(client)
        self._prefix = prefix_of("limits", key_prefix)
        check_backend(self._context)
        self._outages = OutageGuard(self._context)

    @property
    def base_exceptions(self) -> type[Exception]:
        """The errors that ``wrap_exceptions=True`` turns into `limits.errors.StorageError`."""
        return CoterieError

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Add to the count of a fixed window of `expiry` seconds, and return the count."""
        # `limits` does not tell a storage the limit of a fixed window. It compares the count itself.
        decision = await self._decide(key, Rate(UNLIMITED, round(expiry * 1000), fixed_window=True), amount)
        return UNLIMITED - decision.remaining

    async def get(self, key: str) -> int:
        """Return the count of a fixed window."""
        return UNLIMITED - (await self._look(key)).remaining

    async def get_expiry(self, key: str) -> float:
        """Return the Unix time at which a fixed window ends."""
        return (await self._look(key)).reset_after + time.time()

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Add entries to a moving window of `expiry` seconds, and return True, unless that would exceed `limit`."""
        return amount <= limit and bool(await self._decide(key, Rate(limit, round(expiry * 1000)), amount))

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:  # noqa: ARG002 - the interface of `limits`
        """Return the Unix time of the oldest entry in a moving window, and the number of entries."""
        decision = await self._look(key)
        count = UNLIMITED - decision.remaining
        return time.time() + (decision.reset_after - expiry if count else 0), count

    async def check(self) -> bool:
        """Return whether the store answers."""
        try:
            await self._outages.call(self._context.kv.get, self._prefix)
        except CoterieError:
            return False
        return True

    async def clear(self, key: str) -> None:
        """Delete one window."""
        await self._outages.call(self._context.kv.delete, self._prefix + key)

    async def reset(self) -> int:
        """Delete all windows with this storage's `key_prefix`, and return their number."""
        return await self._context.kv.delete(prefix=self._prefix)

    async def _decide(self, key: str, rate: Rate, cost: int) -> RateDecision:
        return await self._outages.decide(self._prefix + key, rate, whole_number("cost", cost))

    async def _look(self, key: str) -> RateDecision:
        # The state records when its units stop counting, so the period does not matter here.
        return await self._decide(key, Rate(UNLIMITED, 1), 0)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self.storage!r}>"
