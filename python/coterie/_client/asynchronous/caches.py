"""Results of functions that several processes share."""

from __future__ import annotations

import contextlib
import functools
import inspect
import pickle
import time
from collections.abc import Awaitable, Callable
from math import inf
from typing import TYPE_CHECKING, Any

from coterie._client.arguments import refused, seconds
from coterie._client.keys import home_of
from coterie._client.replicas import digest_of
from coterie._client.tasks import OPERATORS_WAIT
from coterie.exceptions import ConfigError, CoterieError

if TYPE_CHECKING:
    from coterie._client.asynchronous.client import Client

# How many other results are looked at when one is stored, to delete those that are too old.
_NEIGHBOURS = 2


def cached(client: Client, name: str, ttl: float, stale: float) -> Callable[[Any], Any]:
    """Return the decorator for `Client.cached`."""
    home = home_of("cached", name)
    ttl, stale = seconds("ttl", ttl), seconds("stale", stale, or_zero=True)

    def decorate(function: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        # Operators wait only in the client whose methods are plain functions, so this tells the two clients
        # apart.
        if inspect.iscoroutinefunction(function) is OPERATORS_WAIT:
            plain = "a plain function; event loops have another client"
            raise refused("function", function, plain if OPERATORS_WAIT else "a coroutine function")

        @functools.wraps(function)
        async def call(*args: Any, **named: Any) -> Any:
            key = home + _name_of(args, named)
            stored = await client.kv.get(key)
            if (age := _age_of(stored)) < ttl:
                return _result_in(stored)
            # On etcd, a lock has keys that begin with its name. They must not be among the results.
            lock = client.lock(f"coterie/lock/{key}")
            # While one process computes a new result, the others wait for it, or use the old one.
            if not await lock.acquire(blocking=age >= ttl + stale):
                return _result_in(stored)
            try:
                # The previous holder of the lock may have stored a result meanwhile.
                stored = await client.kv.get(key)
                if _age_of(stored) < ttl:
                    return _result_in(stored)
                result = await function(*args, **named)
                await client.kv.put(key, f"{time.time()}\n".encode() + pickle.dumps(result))
                await _delete_old(client, home, key, ttl + stale)
                return result
            finally:
                # If the lock was lost, another process may have computed the same. That does no harm.
                with contextlib.suppress(CoterieError):
                    await lock.release()

        return call

    return decorate


def _name_of(args: tuple[Any, ...], named: dict[str, Any]) -> str:
    # Sorted, so that the order of keyword arguments does not matter.
    digest = digest_of((args, sorted(named.items())))
    if not digest:
        raise ConfigError(
            "an argument cannot be pickled or contains itself, so its result could not be found again"
        )
    return digest


def _age_of(stored: bytes | None) -> float:
    """Return the age of a stored result in seconds; infinity if there is none."""
    # The absolute value, because a clock that was set back must not keep a result for ever.
    return inf if stored is None else abs(time.time() - float(stored.partition(b"\n")[0]))


def _result_in(stored: bytes | None) -> Any:
    return pickle.loads((stored or b"").partition(b"\n")[2])  # noqa: S301 - from clients of the same cluster


async def _delete_old(client: Client, home: str, key: str, age: float) -> None:
    """Delete those of the next results that are too old, so that results which nobody asks for again do not stay."""
    for entry in await client.kv.range(home, start=f"{key}\0", limit=_NEIGHBOURS):
        if _age_of(entry.value) >= age:
            # Not a plain deletion: another process may have stored a new result since the read.
            await client.kv.compare_and_swap(entry.key, entry, None)
