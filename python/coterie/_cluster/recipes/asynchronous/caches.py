"""Results of functions that several processes share."""

from __future__ import annotations

import contextlib
import enum
import functools
import inspect
import logging
import os
import time
import weakref
from collections.abc import Awaitable, Callable
from math import inf
from typing import TYPE_CHECKING, Any

from coterie._cluster.client.arguments import refused, seconds
from coterie._cluster.client.keys import home_of
from coterie._cluster.client.tasks import OPERATORS_WAIT, run_beside, sleep
from coterie._cluster.recipes.pickles import digest_of, dumps_result, loads_result, shapes_of
from coterie._cluster.recipes.shapes import ShapeError
from coterie.exceptions import (
    ConfigError,
    CoterieError,
    LockLostError,
    OverloadedError,
    QuotaError,
    RequestError,
    StoppedError,
    UnavailableError,
    UnknownOutcomeError,
)

if TYPE_CHECKING:
    from coterie._cluster.connect.asynchronous import Client, Transaction

_log = logging.getLogger("coterie.client")

# How many other results are looked at when one is stored, to delete those that are too old.
_NEIGHBOURS = 2
# While a result is computed, a key with this suffix exists. Deleting it prevents the result from being stored.
_COMPUTING = "/computing"
# Seconds after which such a key counts as left behind by a dead process.
_LONGEST_COMPUTATION = 3600.0
# How many results a process keeps for itself in an outage.
_LOCAL_RESULTS = 1024
# Seconds between two attempts to reach the cluster in an outage.
_RETRY_INTERVAL = 0.1
_DATA = (int, float, str, bytes, tuple, frozenset, list, dict)
# The errors after which a cached function computes its result locally.
_TROUBLE = (UnavailableError, UnknownOutcomeError, LockLostError, OverloadedError, QuotaError)

#: For each client that `connect` has made: its process, and the function that makes another one like it.
origins: weakref.WeakKeyDictionary[Client, tuple[int, Callable[[], Client]]] = weakref.WeakKeyDictionary()
# The clients that replace those of the parent in a forked child.
_heirs: weakref.WeakKeyDictionary[Client, dict[int, Client]] = weakref.WeakKeyDictionary()


def cached(client: Client, name: str, ttl: float, stale: float) -> Callable[[Any], Any]:
    """Return the decorator for `Client.cached`."""
    home = home_of("cached", name)
    ttl, stale = seconds("ttl", ttl), seconds("stale", stale, or_zero=True)

    def decorate(function: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        # Operators wait only in the client whose methods are plain functions, so this tells the two clients
        # apart.
        if inspect.iscoroutinefunction(function) is OPERATORS_WAIT:
            plain = "a plain function; for a coroutine function, use an asyncio client"
            raise refused("function", function, plain if OPERATORS_WAIT else "a coroutine function")
        cache = _Cache(client, home, ttl, stale, function)

        # A real function, so that it can be a method, and frameworks see what kind of function it is.
        @functools.wraps(function)
        async def call(*args: Any, **named: Any) -> Any:
            return await cache.call(args, named)

        vars(call).update(invalidate=cache.invalidate, delete=cache.delete, close=cache.close)
        return call

    return decorate


def _usable(client: Client) -> Client:
    """Return the client, or in a forked child one that replaces it: a decorator is applied before the fork."""
    if not client._core.is_closed() or client not in origins:
        return client
    (process, connect_again), here = origins[client], os.getpid()
    if process == here:
        return client
    heirs = _heirs.setdefault(client, {})
    return heirs.get(here) or heirs.setdefault(here, connect_again())


class _Cache:
    """The results of one function."""

    def __init__(
        self, client: Client, home: str, ttl: float, stale: float, function: Callable[..., Any]
    ) -> None:
        self._origin, self._home, self._ttl, self._stale = client, home, ttl, stale
        self._function, self._is_closed = function, False
        self._signature = None
        with contextlib.suppress(ValueError):  # some compiled functions have none
            self._signature = inspect.signature(function, follow_wrapped=False)
        self._ending = _ending_of(function)
        # The process that waits for the cluster's return, if any: a forked child has to start over.
        self._waiting: int | None = None
        # The results that were computed meanwhile. It is replaced, not cleared, so that calls in progress cannot refill it.
        self._local: dict[str, bytes] = {}

    async def invalidate(self, /, *args: Any, **named: Any) -> None:
        """Delete the result for these arguments, in all processes. One that is being computed is not stored."""
        key, self._local = self._key(args, named)[0], {}
        await self._client().kv.transaction().delete(key).delete(key + _COMPUTING).commit()

    async def delete(self) -> None:
        """Delete all results of this name, in all processes. Those that are being computed are not stored."""
        self._local = {}
        await self._client().kv.delete(prefix=self._home)

    async def close(self) -> None:
        """Stop using this function in this process. The results stay available to other processes."""
        self._is_closed, self._local = True, {}

    async def call(self, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        client, (key, arguments) = self._client(), self._key(args, named)
        # A key has a member of an enum by its value, so with other members it may mean another call.
        ending = self._ending + _shapes_digest(arguments)
        reader = _Reader(ending, self._ttl + self._stale)
        results: list[Any] = []
        is_started = False

        async def compute() -> bytes:
            nonlocal is_started
            is_started = True
            results.append(await self._function(*args, **named))
            return f"{time.time()}\n".encode() + dumps_result(results[0]) + reader.ending

        if self._waiting != os.getpid():
            try:
                await self._share(client, key, compute, reader)
            except _TROUBLE as error:
                if is_started and not results:  # the function's own error
                    raise
                self._wait_for_cluster(client, error)
                if results:
                    return results[0]
            else:
                return results[0] if results else reader.result
        local = self._local
        if reader.read(local.get(key)) < self._ttl:
            return reader.result
        local[key] = await compute()
        for oldest in [*local][:-_LOCAL_RESULTS]:
            local.pop(oldest, None)
        return results[0]

    def _client(self) -> Client:
        client = _usable(self._origin)
        if self._is_closed or client._core.is_closed():
            raise StoppedError(
                "this cached function or its client is closed, or belongs to another process; a client also closes when its cluster is restored"
            )
        return client

    def _key(self, args: tuple[Any, ...], named: dict[str, Any]) -> tuple[str, list[Any]]:
        """Return one key for all spellings of a call, or `invalidate` would miss some, and the arguments in it."""
        if self._signature is not None:
            bound = self._signature.bind(*args, **named)
            parameters = [self._signature.parameters[name] for name in bound.arguments]
            # Defaults are left out, not filled in: they need not be picklable. But `*args` needs all before it.
            if all(each.kind is not each.VAR_POSITIONAL for each in parameters):
                for each in parameters:
                    if each.kind is not each.POSITIONAL_ONLY and _is_same(
                        bound.arguments[each.name], each.default
                    ):
                        del bound.arguments[each.name]
            args, named = bound.args, bound.kwargs
        return self._home + _name_of(args, named), [*args, *named.values()]

    async def _share(self, client: Client, key: str, compute: Callable[[], Any], reader: _Reader) -> None:
        """Read the stored result, or compute and store it if this call gets the lock."""
        while (age := reader.read(await client.kv.get(key))) >= self._ttl:
            # On etcd, a lock has keys that begin with its name. They must not be among the results.
            lock, has_old = client.lock(f"coterie/lock/{key}"), age < self._ttl + self._stale
            # While one process computes, the others use the old result, or wait. A wait for a lock outlasts any
            # outage, so it has a limit, after which the read tells whether the cluster is there.
            if await lock.acquire(timeout=0 if has_old else client._timeout):
                try:
                    await self._renew(client, key, compute, reader)
                    return
                finally:
                    lock._request_seconds = min(
                        client._timeout, 1.0
                    )  # then the client goes on in the background
                    # If the lock was lost, another process may have computed the same. That does no harm.
                    with contextlib.suppress(CoterieError):
                        await lock.release()
            if has_old:
                return

    async def _renew(self, client: Client, key: str, compute: Callable[[], Any], reader: _Reader) -> None:
        # The previous holder of the lock may have stored a result meanwhile.
        if reader.read(await client.kv.get(key)) < self._ttl:
            return
        marker, stored = key + _COMPUTING, b""
        # With a time, as a result has it: `_delete_old` reads that, also in earlier releases.
        revision = await client.kv.put(marker, f"{time.time()}\n")
        write = client.kv.transaction().require(marker, mod_revision=revision).delete(marker)
        try:
            write.put(key, stored := await compute())
            await write.commit()
        except BaseException as error:
            if isinstance(error, RequestError) and stored:  # it is too large, for instance
                error.add_note(f"The result of a cached function could not be stored in {self._home}.")
            unmark = client.kv.transaction().require(marker, mod_revision=revision).delete(marker)
            with contextlib.suppress(RuntimeError):  # the program is exiting
                run_beside(_commit, unmark)
            raise
        await _delete_old(client, self._home, key, self._ttl + self._stale)

    def _wait_for_cluster(self, client: Client, error: Exception) -> None:
        """Let calls bypass the cluster until it answers again, so that they do not each wait for their timeout."""
        if self._waiting != os.getpid():
            _log.warning("the results in %s are not shared for now: %s", self._home, error)
            self._local, self._waiting = {}, os.getpid()
            with contextlib.suppress(RuntimeError):  # the program is exiting
                run_beside(self._probe, client, end=lambda: setattr(self, "_waiting", None))

    async def _probe(self, client: Client) -> None:
        try:
            while self._waiting is not None and not self._is_closed:
                await sleep(_RETRY_INTERVAL)
                with contextlib.suppress(*_TROUBLE):
                    await client.kv.get(self._home)
                    return
        finally:
            self._waiting, self._local = None, {}


class _Reader:
    """Reads stored results for one call."""

    def __init__(self, ending: bytes, age_max: float) -> None:
        self.ending, self._age_max = ending, age_max
        self.result: Any = None

    def read(self, stored: bytes | None) -> float:
        """Set `result`, and return its age in seconds; infinity if there is none that this code can use."""
        # A pickle ends with a period. Earlier releases store nothing after it, and ignore any trailing bytes.
        if (
            stored is None
            or (age := _age_of(stored)) >= self._age_max
            or not stored.endswith((b".", self.ending))
        ):
            return inf
        try:
            self.result = loads_result(stored.partition(b"\n")[2].removesuffix(self.ending))
        except ShapeError:
            return inf
        except Exception as error:  # noqa: BLE001 - as after a deployment that has renamed its class
            _log.warning("a cached result cannot be unpickled, and is computed again: %r", error)
            return inf
        return age


async def _commit(write: Transaction) -> None:
    await write.commit()


def _is_same(value: Any, default: Any) -> bool:
    # Not `==`: 1 and True are different arguments. Other objects may be sentinels, which differ only in identity.
    return value is default or (isinstance(default, _DATA) and digest_of(value) == digest_of(default) != "")


def _name_of(args: tuple[Any, ...], named: dict[str, Any]) -> str:
    # Sorted, so that the order of keyword arguments does not matter.
    digest = digest_of((args, sorted(named.items())))
    if not digest:
        raise ConfigError("an argument cannot be pickled or contains itself, so the call cannot be cached")
    return digest


def _age_of(stored: bytes | None) -> float:
    """Return the age of a stored result in seconds; infinity if there is none."""
    # The absolute value, because a clock that was set back must not keep a result forever.
    return inf if stored is None else abs(time.time() - float(stored.partition(b"\n")[0]))


def _ending_of(function: Callable[..., Any]) -> bytes:
    """Return the bytes that follow a function's results: with other parameters or defaults, a key means another call."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:  # some compiled functions have none
        return b"\n-"
    # Other defaults, such as connections, may differ from process to process.
    plain = (*_DATA, enum.Enum, type(None))
    described = [
        (each.name, digest_of(each.default) if isinstance(each.default, plain) else "") for each in parameters
    ]
    defaults = [
        each.default for each in parameters if isinstance(each.default, plain) and digest_of(each.default)
    ]
    return f"\n{digest_of(described)}".encode() + _shapes_digest(defaults)


def _shapes_digest(values: list[Any]) -> bytes:
    shapes = shapes_of(values)
    return digest_of(sorted(shapes.items())).encode() if shapes else b""


async def _delete_old(client: Client, home: str, key: str, age: float) -> None:
    """Delete those of the next results that are too old, so that results which nobody asks for again do not stay."""
    for entry in await client.kv.range(home, start=f"{key}\0", limit=_NEIGHBOURS):
        limit = _LONGEST_COMPUTATION if entry.key.endswith(_COMPUTING.encode()) else age
        if _age_of(entry.value) >= limit:
            # Not a plain deletion: another process may have stored a new result since the read.
            await client.kv.compare_and_swap(entry.key, entry, None)
