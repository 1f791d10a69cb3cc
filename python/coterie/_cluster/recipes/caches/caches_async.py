"""Results of functions that several processes share."""

from __future__ import annotations

import contextlib
import functools
import inspect
import json
import os
import time
from collections.abc import Awaitable, Callable, Iterable
from datetime import timedelta
from typing import Any

from coterie._base.simulated import PerProcess
from coterie._cluster.client.arguments import refused, seconds
from coterie._cluster.client.asyncio_primitives import OPERATORS_WAIT, owner, sleep, try_spawn
from coterie._cluster.client.contexts_async import BaseClient, Context, context_of
from coterie._cluster.client.cores import OUTAGES, STEPS_MAX
from coterie._cluster.client.keys import prefix_of
from coterie._cluster.client.locks_async import RecipeLock
from coterie._cluster.client.rules import NO_RECORDS
from coterie._cluster.recipes.caches import results
from coterie._cluster.recipes.caches.budgets import Budget, size_of
from coterie._cluster.recipes.caches.results import Cache, CachedCall, Keys, Stored, log
from coterie._cluster.recipes.objects.methods import Arguments, Keywords
from coterie.exceptions import CoterieError, LockLostError, QuotaError, RequestError, StoppedError

# Each time a result is stored, this many other results are checked, and deleted if they have expired.
_NEIGHBOURS = 2
# How many keys an eviction reads at once.
_PAGE = 128
# Seconds before the store's free space is measured again.
_MEASURE_INTERVAL = 1.0
# How many results a process keeps for itself in an outage.
_LOCAL_RESULTS = 1024
# Seconds between two attempts to reach the cluster in an outage.
_RETRY_INTERVAL = 0.1
# Appended to the value of a running computation's marker key if the computation has no result to share.
_FAILED = b"failed"
# The errors after which a cached function computes its result locally.
_TROUBLE = (*OUTAGES, LockLostError, QuotaError)

_Function = Callable[..., Awaitable[object]]
_Compute = Callable[[], Awaitable[None]]


def cached(
    client: BaseClient,
    name: str,
    ttl: float | timedelta,
    stale: float | timedelta,
    stale_on: type[Exception] | Iterable[type[Exception]],
    budget: int | str,
    ignore: Iterable[str],
) -> Callable[[_Function], Any]:
    """Return the decorator for `Client.cached`."""
    prefix = prefix_of("cached", name)
    ignore = results.checked_names(ignore)
    budgets = PerProcess(functools.partial(Budget, budget))
    ttl = seconds("ttl", ttl)
    stale = seconds("stale", stale, or_zero=True)
    errors = results.checked_errors(stale_on, stale)

    def decorate(function: _Function) -> _Function:
        # The function must match the client's kind. `OPERATORS_WAIT` is true only for the blocking client.
        if inspect.iscoroutinefunction(function) is OPERATORS_WAIT:
            plain = "a plain function; for a coroutine function, use an asyncio client"
            raise refused("function", function, plain if OPERATORS_WAIT else "a coroutine function")
        keys = Keys(prefix, function, ignore)
        keys.identify(function, client)

        def create_cache() -> _Cache:
            cache = _Cache(client, prefix, ttl, stale, budgets.get(), keys)
            cache.stale_on = errors  # no argument, because pickles of other releases call the constructor
            return cache

        caches = PerProcess(create_cache)

        # The wrapper is a real function, so that frameworks can see whether it is a coroutine function.
        @functools.wraps(function)
        async def call(*args: object, **named: object) -> object:
            return await caches.get().call(function, args, named)

        for method in ("invalidate", "delete", "close"):
            vars(call)[method] = _bound(caches, method)
        vars(call)["_invalidate_method"] = _bound(caches, "invalidate_method")
        return results.Method(call) if results.is_in_class(function) else call

    return decorate


def _bound(caches: PerProcess[_Cache], name: str) -> _Function:
    """Return a method of the calling process's cache."""

    @functools.wraps(getattr(caches.get(), name))
    async def method(*args: object, **named: object) -> object:
        return await getattr(caches.get(), name)(*args, **named)

    return method


class _Cache(Cache[BaseClient]):
    """The results of one function."""

    async def invalidate(self, /, *args: object, **named: object) -> None:
        """Delete the results for all equal arguments, in all processes. Those being computed will not be stored."""
        plain_key, former_key = self._keys.of_equal_calls(args, named)
        self._local = {}
        kv = self._context().kv
        # A prefix includes the markers, and the results of other functions.
        deletion = kv.transaction()
        for prefix in sorted({plain_key, former_key}):
            deletion.delete(prefix=prefix)
        await deletion.commit()
        links = results.links_prefix(plain_key)
        for link in await kv.range(links, keys_only=True):
            digest = link.key.decode().removeprefix(links).partition("/")[0]
            await kv.transaction().delete(prefix=self._home + digest).delete(link.key).commit()

    async def invalidate_method(self, instance: object, /, *args: object, **named: object) -> None:
        """Call `invalidate` for a method of an instance."""
        # From Python 3.13 on, a class method is not bound here, so its callers pass the class on every version.
        if isinstance(instance, type) and args and args[0] is instance:
            args = args[1:]
        await self.invalidate(instance, *args, **named)

    async def delete(self) -> None:
        """Delete all results of this name, in all processes. Those that are being computed are not stored."""
        self._local = {}
        await self._context().kv.delete(prefix=self._home)

    async def close(self) -> None:
        """Stop using this function in this process. The results stay available to other processes."""
        self._is_closed = True
        self._local = {}

    async def call(self, function: _Function, args: Arguments, named: Keywords) -> object:
        context = self._context()
        call = CachedCall(
            *self._keys.of(args, named), self._age_max, self._keys.identify(function, self._origin)
        )
        if (computation := (call.base, owner())) in self._computing:
            return await function(*args, **named)  # a recursive call would wait for its own lock

        async def compute() -> None:
            call.is_started = True
            self._computing.add(computation)
            try:
                call.result = await function(*args, **named)
            finally:
                self._computing.discard(computation)
            call.is_computed = True

        try:
            return await self._result(context, call, compute)
        except self.stale_on as error:
            # Read the old result again, because it may have expired while the function ran.
            if not call.is_started or call.is_computed or call.read(call.stored) >= self._age_max:
                raise
            log.warning("an old result in %s is used, because its function raised %r", self._home, error)
            return call.result

    async def _result(self, context: Context, call: CachedCall, compute: _Compute) -> object:
        if self._waiting != os.getpid():
            try:
                await self._share(context, call, compute)
            except _TROUBLE as error:
                if call.is_started and not call.is_computed:  # the function's own error
                    raise
                if not isinstance(error, QuotaError):
                    self._wait_for_cluster(context, error)
                elif not call.is_computed:
                    # Do not keep the result locally. Other processes can still call `invalidate` while the
                    # store is full, and that would not remove a local copy.
                    log.warning("the results in %s are not stored for now: %s", self._home, error)
                    await compute()
                if call.is_computed:
                    return call.result
            else:
                return call.result
        return await self._unshared(call, compute)

    async def _unshared(self, call: CachedCall, compute: _Compute) -> object:
        local = self._local
        if call.read(local.get(call.base)) >= self._ttl:
            await compute()
            local[call.base] = call.record()
            for oldest in [*local][:-_LOCAL_RESULTS]:
                local.pop(oldest, None)
        return call.result

    def _context(self) -> Context:
        if (context := context_of(self._origin)).core.is_closed():
            context = context_of(results.heir_of(self._origin))
        if self._is_closed or context.core.is_closed():
            raise StoppedError(
                "this cached function or its client is closed, or belongs to another process; a client also closes when its cluster is restored"
            )
        return context

    async def _share(self, context: Context, call: CachedCall, compute: _Compute) -> None:
        """Read the stored result, or compute and store it if this call gets the lock."""
        while (age := call.read(await _stored(context, call))) >= self._ttl:
            lock = _lock(context, call)
            has_old = age < self._age_max
            before = await context.kv.get(call.marker)
            # While one process computes, the others use the old result or wait. The wait has a timeout, because it
            # would otherwise last through any outage. The next read then shows whether the cluster is reachable.
            if await lock.acquire(timeout=0 if has_old else context.timeout):
                try:
                    if call.key != call.base:  # avoid reading the results of all other functions
                        call.choose_key(await context.kv.get(call.base))
                    values = {entry.key.decode(): entry.value for entry in await context.kv.range(call.key)}
                    if call.key == call.base:
                        call.choose_key(values.get(call.base), values.get(call.base + results.COMPUTING))
                    # The previous holder of the lock may have stored a result meanwhile.
                    if call.read(values.get(call.key)) < self._ttl:
                        return
                    if (marker := values.get(call.marker, b"")) == before or not marker.endswith(_FAILED):
                        await self._renew(context, call, compute)
                        return
                finally:
                    # If the lock was lost, another process may have computed the same result. That does no harm.
                    with contextlib.suppress(CoterieError):
                        await lock.release_within(_briefly(context))
                # The lock's previous holder failed while this call was waiting. Compute without the lock, so
                # that the waiting calls run in parallel instead of failing one after another.
                await compute()
            if has_old or call.is_computed:
                return

    async def _renew(self, context: Context, call: CachedCall, compute: _Compute) -> None:
        marker = results.stamp() + call.label()
        revision = await context.kv.put(call.marker, marker)
        is_stored = False
        has_failed = False
        try:
            await compute()
            record = call.record()
            has_failed = not await self._make_room(context, size_of(call.key, record))
            if not has_failed:
                write = context.kv.transaction().require(call.marker, mod_revision=revision)
                await write.delete(call.marker).put(call.key, record).commit()
                is_stored = True
        except Exception as error:  # a cancellation is no failure, because a waiting call takes over
            has_failed = True
            if isinstance(error, RequestError) and call.is_computed:  # the result is too large, for instance
                error.add_note(f"The result of a cached function could not be stored in {self._home}.")
            raise
        finally:
            if has_failed:
                marker += _FAILED
                report = context.kv.transaction().require(call.marker, mod_revision=revision)
                with contextlib.suppress(CoterieError):
                    await report.put(call.marker, marker).commit(timeout=_briefly(context))
            if not is_stored:
                try_spawn(_unmark, context, call, marker)
        await self._delete_expired(context, after=call.key)

    async def _delete_expired(self, context: Context, after: str) -> None:
        """Delete a few expired keys. Otherwise unused results would stay until the budget runs out."""
        for entry in await context.kv.range(self._home, start=f"{after}\0", limit=_NEIGHBOURS):
            if Stored.of(entry).is_expired(self._age_max):
                # Another process may have stored a new result since the read.
                deletion = context.kv.transaction().require(entry.key, mod_revision=entry.mod_revision)
                await deletion.delete(entry.key).commit()

    async def _make_room(self, context: Context, size: int) -> bool:
        """Evict results if an eviction is due, and return whether a result of `size` bytes may be stored."""
        budget = self._budget
        if time.monotonic() > budget.measured + _MEASURE_INTERVAL:
            await measure(context, budget)
        if budget.spend(size):
            stored = list[Stored]()
            start = b""
            while page := await context.kv.range(self._home, start=start, limit=_PAGE):
                stored += map(Stored.of, page)
                start = page[-1].key + b"\0"
            await measure(context, budget)
            evicted = budget.evicted(stored, size, self._age_max)
            for at in range(0, len(evicted), STEPS_MAX):
                deletion = context.kv.transaction()
                for key in evicted[at : at + STEPS_MAX]:
                    deletion.delete(key)
                await deletion.commit()
        if size > budget.limit:
            message = "a result of %d bytes is not stored: %s may use only %d"
            log.warning(message, size, self._home, budget.limit)
        return size <= budget.limit

    def _wait_for_cluster(self, context: Context, error: Exception) -> None:
        """Let calls bypass the cluster until it answers again, so that they do not each wait for their timeout."""
        if self._waiting != os.getpid():
            log.warning("the results in %s are not shared for now: %s", self._home, error)
            self._local = {}
            self._waiting = os.getpid()
            try_spawn(self._probe, context, end=lambda: setattr(self, "_waiting", None))

    async def _probe(self, context: Context) -> None:
        try:
            while self._waiting is not None and not self._is_closed:
                await sleep(_RETRY_INTERVAL)
                with contextlib.suppress(*_TROUBLE):
                    await context.kv.get(self._home)
                    return
        finally:
            self._waiting = None
            self._local = {}


async def _stored(context: Context, call: CachedCall) -> bytes | None:
    call.choose_key(stored := await context.kv.get(call.base))
    return stored if call.key == call.base else await context.kv.get(call.key)


def _lock(context: Context, call: CachedCall) -> RecipeLock:
    # Use a separate prefix: on etcd, a lock's keys begin with its name, and would be mistaken for results.
    return context.lock(f"coterie/lock/{call.own_key}")


def _briefly(context: Context) -> float:
    """Return the timeout of a request whose answer the caller does not need."""
    return min(context.timeout, 1.0)


async def _unmark(context: Context, call: CachedCall, marker: bytes) -> None:
    """Delete the marker of a computation once the calls that were waiting for the lock have seen it."""
    if await (lock := _lock(context, call)).acquire(timeout=context.timeout):
        try:
            deletion = context.kv.transaction().require(call.marker, value=marker)
            await deletion.delete(call.marker).commit()
        finally:
            await lock.release()


async def measure(context: Context, budget: Budget) -> None:
    """Update a budget with the store's free space, which other backends do not report."""
    budget.measured = time.monotonic()
    with contextlib.suppress(RequestError):
        budget.quota = json.loads(await context.core.report(NO_RECORDS, context.timeout))["quota"]
        budget.free = budget.quota - (await context.status(context.timeout)).bytes
