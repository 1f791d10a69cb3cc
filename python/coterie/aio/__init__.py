"""Coterie for event loops: the same methods as in `coterie`, but those that wait are coroutines.

- `Pool`: a pool of worker processes.
- `connect`: a client of a cluster, for keys and values, watches, locks and elections.
- `transaction`: changes several databases, or none; `recover` ends what dead processes have left of that.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from coterie._client.asynchronous import (
        Client as Client,
        ClusterBarrier as ClusterBarrier,
        DatabaseTransaction as DatabaseTransaction,
        Election as Election,
        KeyLease as KeyLease,
        KeyValue as KeyValue,
        Lock as Lock,
        Lost as Lost,
        Members as Members,
        Mirror as Mirror,
        RLock as RLock,
        Roles as Roles,
        RWLock as RWLock,
        Semaphore as Semaphore,
        Service as Service,
        SharedObject as SharedObject,
        Transaction as Transaction,
        Watch as Watch,
        WorkItem as WorkItem,
        WorkQueue as WorkQueue,
        connect as connect,
        recover as recover,
        transaction as transaction,
    )
    from coterie._pool.asynchronous import Pool as Pool

__all__ = [
    "Client",
    "ClusterBarrier",
    "DatabaseTransaction",
    "Election",
    "KeyLease",
    "KeyValue",
    "Lock",
    "Lost",
    "Members",
    "Mirror",
    "Pool",
    "RLock",
    "RWLock",
    "Roles",
    "Semaphore",
    "Service",
    "SharedObject",
    "Transaction",
    "Watch",
    "WorkItem",
    "WorkQueue",
    "connect",
    "recover",
    "transaction",
]


def __getattr__(name: str) -> Any:
    # Imported on first use: a program that needs the pool may not need the client, and the other way round.
    if name not in __all__:
        raise AttributeError(f"module 'coterie.aio' has no attribute {name!r}")
    if name == "Pool" and sys.platform not in ("linux", "darwin"):
        from coterie._pool import elsewhere as home  # noqa: PLC0415
    elif name == "Pool":
        from coterie._pool import asynchronous as home  # noqa: PLC0415
    else:
        from coterie._client import asynchronous as home  # type: ignore[no-redef]  # noqa: PLC0415
    globals()[name] = found = getattr(home, name)
    return found


def __dir__() -> list[str]:
    return sorted(__all__)
