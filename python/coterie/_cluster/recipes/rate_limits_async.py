"""Rate limits.

The state of a limit is the expiring key ``coterie/rate_limits/NAME/PER/KEY``, with `PER` in milliseconds. That key alone
keeps the limit. The rest only makes waiting fair: callers that must wait line up for a lock, and only its holder asks
again. While the holder sleeps, an expiring *marker* key sends new callers to the end of the line. Without a marker they
ask at once, so the speed of the lock never limits the rate.
"""

from __future__ import annotations

import contextlib
import random
import time
from datetime import timedelta
from math import inf
from urllib.parse import quote

from coterie import _coterie
from coterie._base.exports import public
from coterie._base.templates import alters_data
from coterie._cluster.client.arguments import checked_name, refused, wait_timeout, whole_number
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.client.locks_async import why_unanswered
from coterie._cluster.client.tasks import sleep
from coterie._cluster.client.values import Key
from coterie._cluster.recipes.copies import Uncopied
from coterie._cluster.recipes.rates import UNLIMITED, Rate, RateDecision, decision_of
from coterie.exceptions import CoterieError, LockTimeoutError, OverloadedError, RequestError

# Seconds by which the marker outlasts its waiter's sleep: the time to wake up, ask, and pass the lock on.
_MARKER_SLACK = 0.25
# The first waiter asks at least this often, in seconds, because the state may have been deleted.
_SLEEP_MAX = 10.0
# The bounds of the longest pause after a failed compare-and-swap, in seconds.
_BACKOFF_MIN, _BACKOFF_MAX = 0.005, 0.2
# The bytes that members store before a state; see `src/core/store/rate_keys.rs`.
_HEADER_BYTES = 21


@public("coterie.aio")
class RateLimit(Uncopied):
    """Lets at most `n` units pass in any `per` seconds, for each key. Created by `coterie.aio.Client.rate_limit`.

    Each method takes a `key`, such as a user's name, and a `cost`, which is the number of units. A cost above `n`
    raises `ConfigError`. Units are never given back. `async with` is the same as `acquire`.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         limit = client.rate_limit("partner", 2, per=60)
    ...         async with limit:
    ...             print([bool(await limit.try_acquire()) for _ in range(2)])
    >>> asyncio.run(main())
    [True, False]
    """

    def __init__(self, context: Context, name: str, n: int, per: float | timedelta) -> None:
        check_backend(context)
        self._context = context
        self._name = name
        self._per = checked_ttl(per, "per")
        self._rate = Rate.in_seconds(whole_number("n", n, least=1), self._per)
        self._prefix = self._rate.key_prefix(name)

    @alters_data
    async def try_acquire(self, key: Key = "", cost: int = 1) -> RateDecision:
        """Take `cost` units if the limit allows it now, even if others are waiting. A refusal takes nothing.

        A cost of 0 only looks: the decision says whether one unit would pass, and otherwise how long to wait for it.
        Parallel callers can all pass a look, so take a unit before the work that you want to limit.
        """
        if units := self._checked_cost(cost):
            return await decide(self._context, self._state_key(key), self._rate, units)
        return await look(self._context, self._state_key(key), self._rate)

    @alters_data
    async def acquire(
        self, key: Key = "", cost: int = 1, timeout: float | timedelta | None = None
    ) -> RateDecision:
        """Wait until `cost` units may pass, and take them. Callers that must wait are served in order.

        A cost of 0 passes at once.

        Raises
        ------
        LockTimeoutError
            If the turn has not come after `timeout` seconds. Nothing was taken. This is a `TimeoutError`.
        """
        wait = wait_timeout(timeout)
        end = inf if wait is None else time.monotonic() + wait
        marker = f"{self._state_key(key)}/waiting"
        if self._checked_cost(cost) == 0:
            return await decide(self._context, self._state_key(key), self._rate, 0)
        if await self._context.kv.get(marker) is None and (decision := await self.try_acquire(key, cost)):
            return decision
        line = self._context.lock(marker)
        while await line.acquire(timeout=None if wait is None else max(0.0, end - time.monotonic())):
            try:
                while not line.lost.is_set():
                    if decision := await self.try_acquire(key, cost):
                        return decision
                    if (pause := min(decision.retry_after, end - time.monotonic(), _SLEEP_MAX)) <= 0:
                        raise self._timeout_error(wait, f"retry after {decision.retry_after:g} seconds")
                    wake_at = time.monotonic() + pause
                    await self._context.kv.put(marker, b"", ttl=pause + _MARKER_SLACK)
                    # Unlike a sleep, this wait ends when the client is closed.
                    await line.lost.wait(wake_at - time.monotonic())
            finally:
                # The lock guards nothing, so its loss must not hide a turn that was taken.
                with contextlib.suppress(CoterieError):
                    await line.release()
        raise self._timeout_error(wait, why_unanswered(line) or "others are waiting ahead")

    def turn(self, key: Key = "", cost: int = 1, timeout: float | timedelta | None = None) -> Turn:
        """Return a context manager that calls `acquire` with these arguments when it is entered."""
        return Turn(self, key, cost, timeout)

    async def __aenter__(self) -> RateDecision:
        return await self.acquire()

    async def __aexit__(self, *_: object) -> None:
        pass

    def _state_key(self, key: Key) -> str:
        return self._prefix + quote(checked_name(key, "key"), safe="")

    def _checked_cost(self, cost: int) -> int:
        if (units := whole_number("cost", cost)) > self._rate.n:
            raise refused("cost", cost, f"at most the limit of {self._rate.n}, or it could never pass")
        return units

    def _timeout_error(self, wait: float | None, reason: str) -> LockTimeoutError:
        return LockTimeoutError(
            f"the rate limit {self._name!r} gave no turn within {wait:g} seconds: {reason}"
        )

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._name!r}, {self._rate.n}, per={self._per:g})"


class Turn:
    """The context manager that `RateLimit.turn` returns."""

    def __init__(self, limit: RateLimit, key: Key, cost: int, timeout: float | timedelta | None) -> None:
        self._limit = limit
        self._arguments = key, cost, timeout

    async def __aenter__(self) -> RateDecision:
        return await self._limit.acquire(*self._arguments)

    async def __aexit__(self, *_: object) -> None:
        pass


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


async def decide(context: Context, key: str, rate: Rate, cost: int) -> RateDecision:
    """Take `cost` units from the state in `key`, if `rate` allows it. A cost of 0 always passes."""
    if context.capabilities.has_members:
        return decision_of(*await context.core.limit_rate(key, rate, cost, context.timeout))
    end = time.monotonic() + context.timeout
    backoff = _BACKOFF_MIN
    while True:
        entry = await context.kv.entry(key)
        now = time.time_ns() // 1_000_000
        fields, state = _coterie.rate_decide(None if entry is None else entry.value, rate, cost, now)
        if state is None:
            return decision_of(*fields)
        value, expires_at = state
        if await context.kv.compare_and_swap(key, entry, value, ttl=(expires_at - now) / 1000):
            return decision_of(*fields)
        if time.monotonic() >= end:
            raise OverloadedError(
                f"other clients kept changing {key!r} for {context.timeout:g} seconds; nothing was taken, so try again"
            )
        await sleep(random.uniform(0, backoff))  # noqa: S311 - not used for security
        backoff = min(2 * backoff, _BACKOFF_MAX)
