"""Knows how to open each of a client's objects again, on another client."""

# ruff: noqa: SLF001 - the objects have no public names for their settings

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from operator import methodcaller
from typing import Any, NamedTuple

from coterie._base.inspection.objects import read_namespace
from coterie._cluster.recipes.followers_async import Source


class Recipe(NamedTuple):
    """An object that a client has opened."""

    core: object
    #: Opens it on a client; None if it stands for something that only its own process has, such as a lease.
    opener: Callable[[Any], Any] | None


def _settings(lock: Any) -> dict[str, Any]:
    return {"ttl": lock._ttl, "timeout": lock._block_timeout}


def _lock(lock: Any) -> Recipe:
    return Recipe(lock._core, methodcaller("lock", lock.name, **_settings(lock)))


def _rlock(lock: Any) -> Recipe:
    return Recipe(lock._core, methodcaller("rlock", lock.name, **_settings(lock)))


def _semaphore(lock: Any) -> Recipe:
    return Recipe(lock._core, methodcaller("semaphore", lock.name, lock.permits, **_settings(lock)))


def _half_of_rwlock(lock: Any) -> Recipe:
    whole = methodcaller("rwlock", lock.name, **_settings(lock))
    half = methodcaller("reading" if lock._lock_kind == "reader" else "writing")
    return Recipe(lock._core, lambda client: half(whole(client)))


def _rwlock(lock: Any) -> Recipe:
    core, name, ttl, timeout, *_ = lock._arguments
    return Recipe(core, methodcaller("rwlock", name, ttl=ttl, timeout=timeout))


def _election(election: Any) -> Recipe:
    return Recipe(election._core, methodcaller("election", election.name, ttl=election._ttl))


def _queue(queue: Any) -> Recipe:
    consumer = queue._consumer
    retries = consumer.retries
    opener = methodcaller(
        "queue", consumer.name, tries=retries.tries, ttl=consumer._ttl, retry_delays=retries._delays
    )
    return Recipe(consumer.context.core, opener)


def _barrier(barrier: Any) -> Recipe:
    opener = methodcaller("barrier", barrier._arrivals.name, barrier._arrivals.parties, ttl=barrier._ttl)
    return Recipe(barrier._follower.core, opener)


def _rate_limit(limit: Any) -> Recipe:
    return Recipe(limit._context.core, methodcaller("rate_limit", limit._name, limit._rate.n, per=limit._per))


def _mirror(mirror: Any) -> Recipe:
    prefix = mirror._view.prefix
    opener = methodcaller("mirror", prefix.decode() if mirror._view._is_text else prefix)
    return Recipe(mirror._follower.core, None if is_asynchronous(mirror) else opener)


def _service(service: Any) -> Recipe:
    follower = service._follower
    opener = methodcaller("service", follower.name, ttl=follower.ttl, require=follower.require)
    return Recipe(follower.core, None if is_asynchronous(service) else opener)


def _shards(shards: Any) -> Recipe:
    follower = shards._follower
    opener = methodcaller("shards", follower.group.name, [*shards], ttl=follower.ttl)
    return Recipe(follower.core, None if is_asynchronous(shards) else opener)


def _shared_object(shared: Any) -> Recipe:
    source = shared._source
    opener = shared._opener if source is None else source.opener
    core = shared._follower.core if source is None else source.client._core
    kind: Any = type(shared)
    if not is_asynchronous(shared):
        return Recipe(core, lambda client: opener(client)._with_reads(reads_locally=kind._reads_locally))
    # Without a follower, it opens its copy at its first use, which can wait.
    return Recipe(
        core,
        lambda client: kind.__base__(
            kind._kind, None, Source(client, opener), reads_locally=kind._reads_locally
        ),
    )


def _private(each: Any) -> Recipe:
    return Recipe(each._core, None)


# By the names of the classes, which are the same in both clients. Their modules end in `_sync` or `_async`.
_DESCRIBERS: dict[tuple[str, str], Callable[[Any], Recipe]] = {
    ("client.locks", "Lock"): _lock,
    ("client.locks", "RLock"): _rlock,
    ("client.locks", "Semaphore"): _semaphore,
    ("client.locks", "ReadLock"): _half_of_rwlock,
    ("client.locks", "WriteLock"): _half_of_rwlock,
    ("client.locks", "RWLock"): _rwlock,
    ("client.elections", "Election"): _election,
    ("client.leases", "KeyLease"): _private,
    ("recipes.queues.queues", "WorkQueue"): _queue,
    ("recipes.barriers", "ClusterBarrier"): _barrier,
    ("recipes.rate_limits.limits", "RateLimit"): _rate_limit,
    ("recipes.mirrors", "Mirror"): _mirror,
    ("recipes.services", "Service"): _service,
    ("recipes.shards.shards", "Shards"): _shards,
    ("recipes.objects.objects", "SharedObject"): _shared_object,
}


def _classes(suffix: str) -> dict[type, Callable[[Any], Recipe]]:
    return {
        getattr(import_module(f"coterie._cluster.{module}_{suffix}"), name): describe
        for (module, name), describe in _DESCRIBERS.items()
    }


_CLASSES = _classes("sync") | _classes("async")
_ASYNCHRONOUS = tuple(_classes("async"))


def describers() -> dict[type, Callable[[Any], Recipe]]:
    """Return a function for each class of a client's objects. Shared objects have a subclass for each of their kinds."""
    shared: list[type[object]] = [kind for kind, describe in _CLASSES.items() if describe is _shared_object]
    subclasses: list[type] = [kind for base in shared for kind in base.__subclasses__()]
    return _CLASSES | dict.fromkeys(subclasses, _shared_object)


def is_asynchronous(recipe: object) -> bool:
    """Return whether an object belongs to a client for event loops."""
    return issubclass(type(recipe), _ASYNCHRONOUS)


def is_held(recipe: Any) -> bool:
    """Return whether an object is a lease, or a lock or an election that its process has won."""
    attributes = read_namespace(recipe)
    return "_hold" in attributes or ("_holds" in attributes and attributes["_holds"].of(None) is not None)
