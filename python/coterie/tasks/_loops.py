"""Enqueues jobs and waits for their results in an event loop, over the connection of a store's client for threads."""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeVar

from coterie._cluster.client import contexts_sync
from coterie._cluster.client.connections import Connection
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.keyvalue_async import KeyValue
from coterie._cluster.client.tasks import adapt_core
from coterie._cluster.connect.following_cores import _FollowingCore
from coterie._cluster.connect.hosted_sync import _HostedCore
from coterie._cluster.recipes.queues.enqueue_listeners import note_enqueued
from coterie._cluster.recipes.queues.producers_async import Producer, check_usable
from coterie.exceptions import StoppedError
from coterie.tasks import _requests_async as requests
from coterie.tasks._enqueuing_async import Enqueuer
from coterie.tasks._new_jobs import NewJob
from coterie.tasks._store import JobStore

_T = TypeVar("_T")


class _Contexts(threading.local):
    """For each store, the context of this thread's latest event loop, after the loop and the core that it joins."""

    def __init__(self) -> None:
        self.by_store = weakref.WeakKeyDictionary[JobStore, tuple[object, object, Context]]()


_contexts = _Contexts()


async def enqueue(store: JobStore, jobs: Sequence[NewJob]) -> list[str]:
    """Do as `JobStore.enqueue` does, in a process that has a client."""

    async def request(context: Context) -> list[str]:
        check_usable(context)
        await requests.reserve(context, store, store.space, store.size_of_jobs([job.item for job in jobs]))
        siblings: Any = store.producer().siblings  # waking them never blocks
        return await Enqueuer(context, store, Producer(context, store.keys, siblings)).add(jobs)

    ids = await _call(store, request)
    note_enqueued(store.keys, ids)
    return ids


async def wait_for_result(store: JobStore, job: str, limit: float | None) -> object:
    """Implement `Job.aresult`."""
    return await _call(store, lambda context: requests.wait_for_result(context, store, job, limit))


async def _call(store: JobStore, request: Callable[[Context], Awaitable[_T]]) -> _T:
    """Make a request, and again if the client has gone on with a restored or new cluster."""
    context = _context_for(store)
    try:
        return await request(context)
    except StoppedError:
        if _context_for(store) is context:
            raise
    return await request(_context_for(store))


def _context_for(store: JobStore) -> Context:
    blocking = contexts_sync.context_of(store.client)
    loop = asyncio.get_running_loop()
    inner = _without_proxies(blocking.core)
    known = _contexts.by_store.get(store)
    if known is None or known[0] is not loop or known[1] is not inner:
        core = adapt_core(inner, blocking.timeout)
        kv = KeyValue(core, blocking.timeout, has_members=blocking.capabilities.has_members)
        context = Context(core, kv, blocking.timeout, blocking.capabilities, blocking.labels)
        known = _contexts.by_store[store] = loop, inner, context
    return known[2]


def _without_proxies(core: Any) -> Any:
    """Return the core that serves a client now. Only the compiled core itself can answer without a thread."""
    if isinstance(core, Connection):
        core = core.opened()
    if isinstance(core, _FollowingCore):
        core = core._current()  # noqa: SLF001 - a public name would hide a method of the core
    return core.compiled if isinstance(core, _HostedCore) else core
