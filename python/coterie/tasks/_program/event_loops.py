"""Enqueues jobs and waits for their results in an event loop, over the connection of a store's client for threads."""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from coterie._cluster.client import contexts_sync
from coterie._cluster.client.asyncio_primitives import adapt_core
from coterie._cluster.client.connections import Connection
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.keyvalue_async import KeyValue
from coterie._cluster.connect.following_cores import _FollowingCore
from coterie._cluster.connect.hosted_sync import _HostedCore
from coterie._cluster.recipes.queues.machines_async import QueueMachine
from coterie._cluster.recipes.queues.messages import Enqueue, JobState
from coterie._cluster.recipes.queues.producers_async import Producer
from coterie.exceptions import StoppedError
from coterie.tasks import _waiting_async as waiting
from coterie.tasks._store import JobStore

_T = TypeVar("_T")


class _Producers(threading.local):
    """For each store, the producer of this thread's latest event loop, after the loop and the core that it joins."""

    def __init__(self) -> None:
        self.by_store = weakref.WeakKeyDictionary[JobStore, tuple[object, object, Producer]]()


_producers = _Producers()


async def enqueue(store: JobStore, action: Enqueue) -> list[str]:
    """Do as `JobStore.enqueue` does, in a process that has a client."""
    ids, reply = await _call(store, lambda producer: producer.enqueue(action))
    store.note_reply(reply)
    return ids


async def wait_for_end(store: JobStore, job: str, limit: float | None) -> JobState:
    """Return the state of a job when it has ended, or raise `TimeoutError`."""
    return await _call(store, lambda producer: waiting.wait_for_end(producer.machine, job, limit))


async def _call(store: JobStore, request: Callable[[Producer], Awaitable[_T]]) -> _T:
    """Make a request, and again if the client has gone on with a restored or new cluster."""
    producer = _producer_for(store)
    try:
        return await request(producer)
    except StoppedError:
        if _producer_for(store) is producer:
            raise
    return await request(_producer_for(store))


def _producer_for(store: JobStore) -> Producer:
    blocking = contexts_sync.context_of(store.client)
    loop = asyncio.get_running_loop()
    inner = _without_proxies(blocking.core)
    known = _producers.by_store.get(store)
    if known is None or known[0] is not loop or known[1] is not inner:
        core = adapt_core(inner, blocking.timeout)
        kv = KeyValue(core, blocking.timeout, has_members=blocking.capabilities.has_members)
        context = Context(core, kv, blocking.timeout, blocking.capabilities, blocking.labels)
        for_threads = store.producer()
        siblings: Any = for_threads.siblings  # waking them never blocks
        producer = Producer(QueueMachine(context, store.prefix, for_threads.machine.retention), siblings)
        known = _producers.by_store[store] = loop, inner, producer
    return known[2]


def _without_proxies(core: Any) -> Any:
    """Return the core that serves a client now. Only the compiled core itself can answer without a thread."""
    if isinstance(core, Connection):
        core = core.opened()
    if isinstance(core, _FollowingCore):
        core = core._current()  # noqa: SLF001 - a public name would hide a method of the core
    return core.compiled if isinstance(core, _HostedCore) else core
