"""Gives up early on servers that are down, but waits for an election."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from typing import TypeVar, TypeVarTuple

from coterie._cluster.client.asyncio_primitives import Condition, try_spawn
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.recipes.rate_limits.decisions_async import decide
from coterie._cluster.recipes.rate_limits.rates import Rate, RateDecision
from coterie.exceptions import UnavailableError, UnknownOutcomeError

_T = TypeVar("_T")
_Ts = TypeVarTuple("_Ts")

# Seconds after which a request is late, and that a ping may take then. Their sum is below a second, and lets a client
# replace a silent member.
_LATE, _PING_TIMEOUT = 0.25, 0.6


class OutageGuard:
    """Waits for requests only as long as some server answers.

    A request that was given up goes on until the client's timeout, and so notices the end of the outage.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        # While another process takes a ``local:`` directory over, nobody answers.
        self._has_servers = context.capabilities.scheme not in ("memory", "local")
        self._is_down = False
        # Until then, a request that was given up is still trying, so others need not.
        self._trying_until = 0.0

    async def decide(self, key: str, rate: Rate, cost: int) -> RateDecision:
        """Return the decision of a rate limit."""
        if self._is_down or not (self._has_servers and self._context.capabilities.has_members):
            return await self.call(decide, self._context, key, rate, cost)
        # The compiled client can give up by itself, which saves a thread for each request.
        try:
            return await decide(self._context, key, rate, cost, max_silence=_LATE + _PING_TIMEOUT)
        except (UnavailableError, UnknownOutcomeError):
            self._trying_until = time.monotonic() + _LATE
            self._is_down = True
            raise

    async def call(self, request: Callable[[*_Ts], Awaitable[_T]], *arguments: *_Ts) -> _T:
        """Return the result of a request, which runs in the background."""
        if not self._has_servers:
            return await request(*arguments)
        began = time.monotonic()
        if self._is_down and began < self._trying_until:
            raise UnavailableError(f"{self._trouble()}; the request had no effect")
        outcomes: list[_T | Exception] = []
        ended = Condition()

        async def run() -> None:
            try:
                outcome: _T | Exception = await request(*arguments)
            except Exception as error:  # noqa: BLE001 - the caller raises it
                outcome = error
            self._is_down = isinstance(outcome, (UnavailableError, UnknownOutcomeError))
            with ended:
                outcomes.append(outcome)
                ended.notify()

        if not try_spawn(run):
            await run()
        while not outcomes:
            with ended:
                await ended.wait_for(lambda: bool(outcomes), _LATE)
            if not outcomes and (self._is_down or not await self._answers_ping()) and not outcomes:
                self._trying_until = began + self._context.timeout
                self._is_down = True
                raise UnknownOutcomeError(f"{self._trouble()}; the request may still take effect")
        if isinstance(outcomes[0], Exception):
            raise outcomes[0]
        return outcomes[0]

    async def _answers_ping(self) -> bool:
        try:
            await self._context.core.ping(_PING_TIMEOUT)
        except OUTAGES:
            return False
        return True

    def _trouble(self) -> str:
        return self._context.core.trouble() or "no server answers"
