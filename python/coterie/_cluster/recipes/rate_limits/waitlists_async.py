"""The callers of one client wait in order for a key of a rate limit, and the first of them asks for all."""

from __future__ import annotations

import copy
import os
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from math import inf

from coterie._cluster.client.asyncio_primitives import Condition, try_spawn
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.recipes.rate_limits.rates import Rate, RateDecision
from coterie.exceptions import CoterieError

# The waitlists that have callers. Their names include the process, because a forked child lacks its parent's callers.
_waitlists: dict[object, Waitlist] = {}


class Caller:
    """A request for units from the state in `key`, which may wait for `wait` seconds."""

    def __init__(self, key: str, rate: Rate, cost: int, wait: float | None = None) -> None:
        self.key = key
        self.rate = rate
        self.cost = cost
        self.since = time.monotonic()
        self.end = inf if wait is None else self.since + wait
        #: A decision, an error, or the reason for a timeout.
        self.outcome: RateDecision | Exception | str | None = None
        self.changed = Condition()

    def time_left(self) -> float | None:
        """Return the seconds that the caller may still wait; None if there is no limit."""
        return None if self.end == inf else max(0.0, self.end - time.monotonic())

    def wake(self) -> None:
        """Make the caller check its outcome and its position."""
        with self.changed:
            self.changed.notify()


class Waitlist:
    """Callers in the order of their arrival. Only the first one works, and each of the others is woken about once."""

    def __init__(self, context: Context, key: str) -> None:
        self.context = context
        self.key = key
        self.callers: OrderedDict[Caller, None] = OrderedDict()
        #: The lock of `callers`. It is taken after a caller's `changed`, and never before.
        self.guard = Condition()
        self._is_asking = False
        #: Also has the callers that have an outcome but have not left. The last one to leave calls `release`.
        self.present: set[Caller] = set()

    @classmethod
    async def join(cls, context: Context, key: str, caller: Caller) -> RateDecision | str:
        """Wait in the client's waitlist for a key. Return the decision, or the reason for a timeout."""
        name = cls, os.getpid(), id(context.core), key
        waitlist = _waitlists.get(name) or _waitlists.setdefault(name, cls(context, key))
        try:
            with waitlist.guard:
                if is_open := _waitlists.get(name) is waitlist:
                    waitlist.present.add(caller)
                    waitlist.callers[caller] = None
            if not is_open:  # its last caller has just left
                return await cls.join(context, key, caller)
            while caller.outcome is None:
                try:
                    await (waitlist.lead(caller) if waitlist.leader() is caller else waitlist.follow(caller))
                except CoterieError as error:
                    waitlist.fail(error)
        finally:
            with waitlist.guard:
                waitlist.callers.pop(caller, None)
                waitlist.present.discard(caller)
                if is_last := not waitlist.present and _waitlists.get(name) is waitlist:
                    del _waitlists[name]
            waitlist.wake_leader()
            if is_last:
                await waitlist.release()
        if isinstance(caller.outcome, Exception):
            # A shared exception would collect the tracebacks of all callers.
            raise copy.copy(caller.outcome).with_traceback(caller.outcome.__traceback__)
        return caller.outcome

    async def lead(self, first: Caller) -> None:
        """Take the next step towards the outcome of the first caller."""
        raise NotImplementedError

    async def follow(self, caller: Caller, timeout: float | None = None) -> bool:
        """Wait until a caller has an outcome or must lead. Return False after `timeout` seconds."""
        with caller.changed:
            return await caller.changed.wait_for(
                lambda: caller.outcome is not None or self.leader() is caller, timeout
            )

    async def release(self) -> None:
        """Give up what the waitlist holds in the store."""

    async def ask(self, request: Callable[[list[Caller]], Awaitable[None]], batch: list[Caller]) -> None:
        """Start a request for some callers. Nobody leads until it has ended."""

        async def run(shared: type[Exception]) -> None:
            try:
                await request(batch)
            except shared as error:
                self.fail(error)
            finally:
                self._is_asking = False
                self.wake_leader()

        self._is_asking = True
        # Ask in the background, so that the others get their units even if the first caller is interrupted.
        if len(batch) == 1 or not try_spawn(run, Exception):
            # Any other error, such as that of a signal handler, is for this caller alone.
            await run(CoterieError)

    def answer(self, outcomes: Iterable[tuple[Caller, RateDecision | Exception | str]]) -> None:
        """Give callers their outcomes, and take them out of the waitlist."""
        for caller, outcome in outcomes:
            with self.guard:
                caller.outcome = outcome
                self.callers.pop(caller, None)
            caller.wake()

    def fail(self, error: Exception) -> None:
        """Give all callers an error."""
        # One by one, the last caller would learn of an outage only after the timeouts of all others.
        with self.guard:
            callers = [*self.callers]
        # The first caller goes last, so that no other one begins to lead.
        self.answer((caller, error) for caller in reversed(callers))

    def leader(self) -> Caller | None:
        """Return the first caller, unless a request is under way."""
        with self.guard:
            return None if self._is_asking else next(iter(self.callers), None)

    def wake_leader(self) -> None:
        """Let the first caller go on."""
        if (first := self.leader()) is not None:
            first.wake()
