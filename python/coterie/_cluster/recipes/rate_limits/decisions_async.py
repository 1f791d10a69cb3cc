"""Gets the decision of a rate limit: from members, or on other backends by compare-and-swap."""

from __future__ import annotations

import random
import time
from math import inf
from typing import cast

from coterie import _coterie
from coterie._cluster.client.asyncio_primitives import sleep
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.recipes.rate_limits.rates import UNLIMITED, Rate, RateDecision, decision_of
from coterie._cluster.recipes.rate_limits.waitlists_async import Caller, Waitlist
from coterie.exceptions import OverloadedError, RequestError

# The bounds of the longest pause after a failed compare-and-swap, in seconds.
_BACKOFF_MIN, _BACKOFF_MAX = 0.005, 0.2
# The bytes that members store before a state; see `src/core/store/rate_keys.rs`.
_HEADER_BYTES = 21


def check_backend(context: Context) -> None:
    """Refuse a backend without expiring keys. Those that have leases have them."""
    if not context.capabilities.has_leases:
        raise RequestError(
            f"rate limits need keys that expire, which {context.capabilities.scheme}:// lacks: connect to coterie://, local: or etcd://"
        )


async def look(context: Context, key: str, rate: Rate) -> RateDecision:
    """Return whether one unit would pass, and take nothing."""
    count = await decide(context, key, rate._replace(n=UNLIMITED), 0)
    used, wait = UNLIMITED - count.remaining, count.reset_after
    if used < rate.n:
        return RateDecision(True, rate.n - used, 0.0, count.reset_after)
    # After a limit with a higher `n`, more than the oldest units must stop counting. Only the state tells when.
    if used > rate.n and (value := await context.kv.get(key)):
        state = value[_HEADER_BYTES:] if context.capabilities.has_members else value
        oldest, needed = (_coterie.rate_decide(state, rate._replace(n=n), 1, 0)[0] for n in (used, rate.n))
        wait += decision_of(*needed).retry_after - decision_of(*oldest).retry_after
    return RateDecision(False, 0, wait, count.reset_after)


async def decide(
    context: Context,
    key: str,
    rate: Rate,
    cost: int,
    *,
    expects_room: bool = False,
    max_silence: float | None = None,
) -> RateDecision:
    """Take `cost` units from the state in `key`, if `rate` allows it. A cost of 0 always passes.

    `expects_room` saves a round trip to members if the units pass, and otherwise costs a sync of their disks. With
    `max_silence`, the outcome is unknown after so many seconds in which no member has answered anything.
    """
    if context.capabilities.has_members:
        return decision_of(
            *await context.core.limit_rate(key, rate, cost, expects_room, max_silence, context.timeout)
        )
    return cast("RateDecision", await _SwappingWaitlist.join(context, key, Caller(key, rate, cost)))


async def give_back(context: Context, key: str, rate: Rate, age: float) -> None:
    """Take back a unit that has passed `age` seconds ago. Members do that only within the commands of a queue."""
    while not context.capabilities.has_members and (entry := await context.kv.entry(key)) is not None:
        value = _coterie.rate_refund(entry.value, rate, int(1000 * age), time.time_ns() // 1_000_000)
        if value is None or await context.kv.compare_and_swap(key, entry, value, ttl=rate.per / 1000):
            return


class _SwappingWaitlist(Waitlist):
    """Decides for all its callers with one compare-and-swap."""

    async def lead(self, first: Caller) -> None:  # noqa: ARG002 - all callers are served alike
        with self.guard:
            batch = [*self.callers]
        await self.ask(self._swap, batch)

    async def _swap(self, batch: list[Caller]) -> None:
        kv, timeout = self.context.kv, self.context.timeout
        end, backoff = inf, _BACKOFF_MIN
        while True:
            entry = await kv.entry(self.key)
            now = time.time_ns() // 1_000_000
            value, expires_at = None if entry is None else entry.value, 0
            decisions = []
            for caller in batch:
                fields, state = _coterie.rate_decide(value, caller.rate, caller.cost, now)
                value, expires_at = state or (value, expires_at)
                decisions.append(decision_of(*fields))
            if not expires_at or await kv.compare_and_swap(
                self.key, entry, value, ttl=(expires_at - now) / 1000
            ):
                return self.answer(zip(batch, decisions, strict=True))
            # Count from the first conflict, which may only mean that the key has expired during a slow request.
            end = min(end, time.monotonic() + timeout)
            if time.monotonic() >= end:
                raise OverloadedError(
                    f"other clients kept changing {self.key!r} for {timeout:g} seconds; nothing was taken, so try again"
                )
            await sleep(random.uniform(0, backoff))  # noqa: S311 - not used for security
            backoff = min(2 * backoff, _BACKOFF_MAX)
