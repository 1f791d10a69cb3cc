"""Coterie for event loops: the same methods as in `coterie`, but those that wait are coroutines.

- `Pool`: a pool of worker processes.
- `connect`: a client of a cluster, for keys and values, watches, locks and elections.
- `transaction`: changes several databases, or none; `recover` ends what dead processes have left of that.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from coterie._base.exports import import_on_use as _import_on_use

if TYPE_CHECKING:
    from coterie._cluster.connect.asynchronous import (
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

# A program that needs the pool may not need the client, and the other way round.
__getattr__ = _import_on_use(
    __name__,
    dict.fromkeys(__all__, "coterie._cluster.connect.asynchronous")
    | {"Pool": f"coterie._pool.{'asynchronous' if sys.platform in ('linux', 'darwin') else 'unsupported'}"},
)


def __dir__() -> list[str]:
    return sorted(__all__)
