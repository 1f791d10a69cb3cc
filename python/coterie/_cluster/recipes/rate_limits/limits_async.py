"""Rate limits.

The state of a limit is the expiring key ``coterie/rate_limits/NAME/PER/KEY``, with `PER` in milliseconds. That key alone
keeps the limit.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import timedelta
from operator import methodcaller
from typing import TypeVar

from coterie._base.exports import public
from coterie._base.templates import alters_data
from coterie._cluster.client.arguments import refused, wait_timeout, whole_number
from coterie._cluster.client.connections import origin_of
from coterie._cluster.client.contexts_async import BaseClient, context_of
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.client.locks_async import decorated
from coterie._cluster.recipes.local_copies import Uncopied
from coterie._cluster.recipes.rate_limits.decisions_async import check_backend, decide, look
from coterie._cluster.recipes.rate_limits.rates import Rate, RateDecision, RateKey, quoted_key
from coterie._cluster.recipes.rate_limits.waiters_async import BlockingWaitlist
from coterie._cluster.recipes.rate_limits.waitlists_async import Caller
from coterie.exceptions import LockTimeoutError

_Function = TypeVar("_Function", bound=Callable[..., Awaitable[object]])


@public("coterie.aio")
class RateLimit(Uncopied):
    """Lets at most `n` units pass in any `per` seconds, for each key. Created by `coterie.aio.Client.rate_limit`.

    A `key`, such as a user's name, is a string, bytes, an integer or a UUID. The last two are the same keys as their
    text. A `cost` is the number of units, and one above `n` raises `ConfigError`. Only `reset` gives units back.
    `async with` is the same as `acquire`, and as a decorator, a limit takes a unit before each call. It can be pickled
    if its client can.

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

    do_not_call_in_templates = True

    def __init__(self, client: BaseClient, name: str, n: int, per: float | timedelta) -> None:
        self._client = client
        self._context = context_of(client)
        check_backend(self._context)
        self._name = name
        self._per = checked_ttl(per, "per")
        self._rate = Rate.in_seconds(whole_number("n", n, least=1), self._per)
        self._prefix = self._rate.key_prefix(name)

    @alters_data
    async def try_acquire(self, key: RateKey = "", cost: int = 1) -> RateDecision:
        """Take `cost` units if the limit allows it now, even if others are waiting. A refusal takes nothing.

        A cost of 0 only looks: the decision says whether one unit would pass, and otherwise how long to wait for it.
        Parallel callers can all pass a look, so take a unit before the work that you want to limit.
        """
        if units := self._checked_cost(cost):
            return await decide(self._context, self._prefix + quoted_key(key), self._rate, units)
        return await look(self._context, self._prefix + quoted_key(key), self._rate)

    @alters_data
    async def acquire(
        self, key: RateKey = "", cost: int = 1, timeout: float | timedelta | None = None
    ) -> RateDecision:
        """Wait until `cost` units may pass, and take them. A cost of 0 passes at once.

        The callers of one client pass in order. Clients take turns, each with the callers that it had waiting when it
        got in line.

        Raises
        ------
        LockTimeoutError
            If the turn has not come after `timeout` seconds. Nothing was taken. This is a `TimeoutError`.
        """
        wait, state_key = wait_timeout(timeout), self._prefix + quoted_key(key)
        if not (units := self._checked_cost(cost)):
            return await decide(self._context, state_key, self._rate, 0)
        # Each `n` has its own waitlist, or the waiters of a lower one would keep a higher one from its free units.
        marker = f"{state_key}/waiting/{self._rate.n}"
        outcome = await BlockingWaitlist.join(
            self._context, marker, Caller(state_key, self._rate, units, wait)
        )
        if isinstance(outcome, str):
            raise LockTimeoutError(
                f"the rate limit {self._name!r} gave no turn within {wait:g} seconds: {outcome}"
            )
        return outcome

    def turn(self, key: RateKey = "", cost: int = 1, timeout: float | timedelta | None = None) -> Turn:
        """Return a context manager that calls `acquire` with these arguments when it is entered. It is a decorator, too."""
        quoted_key(key)  # so that a decorator fails where it is written
        return Turn(self, key, self._checked_cost(cost), wait_timeout(timeout))

    @alters_data
    async def reset(self, key: RateKey = "") -> None:
        """Forget the units of one key, so that `n` more may pass. Callers that wait notice it within a second.

        Examples
        --------
        >>> import asyncio
        >>> import coterie.aio
        >>> async def main():
        ...     async with coterie.aio.connect("memory:") as client:
        ...         logins = client.rate_limit("logins", 1, per=3600)
        ...         print([bool(await logins.try_acquire("ann")) for _ in range(2)])
        ...         await logins.reset("ann")
        ...         print(bool(await logins.try_acquire("ann")))
        >>> asyncio.run(main())
        [True, False]
        True
        """
        await self._context.kv.delete(self._prefix + quoted_key(key))

    async def __aenter__(self) -> RateDecision:
        return await self.acquire()

    async def __aexit__(self, *_: object) -> None:
        pass

    def __call__(self, function: _Function) -> _Function:
        """Decorate a function, so that each call first waits for a unit. The errors are those of a lock as a decorator."""
        return decorated(function, self)

    def __reduce_ex__(self, protocol: object) -> str | tuple[object, ...]:
        if origin_of(self._context.core) is None:
            return super().__reduce_ex__(protocol)
        return methodcaller("rate_limit", self._name, self._rate.n, per=self._per), (self._client,)

    def _checked_cost(self, cost: int) -> int:
        if (units := whole_number("cost", cost)) > self._rate.n:
            raise refused("cost", cost, f"at most the limit of {self._rate.n}, or it could never pass")
        return units

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._name!r}, {self._rate.n}, per={self._per:g})"


class Turn:
    """The context manager that `RateLimit.turn` returns."""

    do_not_call_in_templates = True

    def __init__(self, limit: RateLimit, key: RateKey, cost: int, timeout: float | None) -> None:
        self._limit = limit
        self._arguments = key, cost, timeout

    async def __aenter__(self) -> RateDecision:
        return await self._limit.acquire(*self._arguments)

    async def __aexit__(self, *_: object) -> None:
        pass

    def __call__(self, function: _Function) -> _Function:
        """Decorate a function, so that each call first waits for this turn."""
        return decorated(function, self)
