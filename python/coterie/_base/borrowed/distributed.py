"""The private interfaces of Dask's client and workers.

Those of its scheduler are in `_distributed/dask_plugin.py`, which is sent as source text and so cannot import this module.
"""

# ruff: noqa: SLF001 - Dask has no public names for these attributes

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Awaitable
from typing import Any

#: The reasons for which a client cancels its futures when the scheduler is gone.
SCHEDULER_LOST = ("scheduler-connection-lost", "scheduler-restart")
#: The reasons for which a future is cancelled when the cluster no longer has an input.
INPUT_LOST = ("lost dependencies", "already forgotten")
#: The message of the error whenever a result is lost, and computing one of its inputs again fails.
RESULT_LOST = "Worker holding Actor was lost"
#: How the warning about a large graph begins.
LARGE_GRAPH = "Sending large graph"
#: The class of a task that shows that a graph has a P2P shuffle.
SHUFFLE_BARRIER = "distributed.shuffle._core.P2PBarrierTask"


def all_clients() -> list[Any]:
    """Return the clients of this process."""
    import distributed

    return list(distributed.Client._instances)


def is_submitting(client: Any) -> bool:
    """Whether this thread must not wait for a client's event loop, because it runs that loop or is pickling a graph."""
    return bool(client.asynchronous or client._refcount_lock._is_owned())


def connection_of(client: Any) -> object:
    """Return an object that is replaced whenever a client reconnects."""
    return client.scheduler_comm


@functools.cache
def closing_client_class() -> Any:
    """Return a client class that closes when its scheduler is gone. `Client` would reconnect and log errors."""
    import distributed

    async def close(client: Any) -> None:
        client.scheduler_comm = None
        for state in client.futures.values():
            state.cancel(reason=SCHEDULER_LOST[0])
        await client._close(fast=True)

    base = distributed.Client

    def start(client: Any, **settings: object) -> None:
        try:
            base.start(client, **settings)
        except Exception:
            # The garbage collector would close it, and deadlock if it did so while another client starts.
            with contextlib.suppress(Exception):
                client.close()
            raise

    return type("ClosingClient", (base,), {"_reconnect": close, "start": start})


def subprocess_worker_class() -> Any:
    """Return the class of a worker that runs as a command of its own."""
    import distributed.deploy.subprocess

    return distributed.deploy.subprocess.SubprocessWorker


def is_adaptive(cluster: object) -> bool:
    """Whether `adapt` was called on a cluster object."""
    return getattr(cluster, "_adaptive", None) is not None


def result_of(future: Any) -> Awaitable[object]:
    """Wait for a future's result on its client's event loop."""
    result: Awaitable[object] = future._result()
    return result


def running_task() -> Any:
    """Return the worker's record of the task that this thread runs, which has a `state`; None outside such a task."""
    thread = getattr(sys.modules.get("distributed.worker"), "thread_state", None)
    if thread is None or (key := getattr(thread, "key", None)) is None:
        return None
    return thread.execution_state["worker"].state.tasks.get(key)
