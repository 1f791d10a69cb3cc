"""Coterie for event loops: the same methods as in `coterie`, but those that wait are coroutines.

- `Pool`: a pool of worker processes.
- `connect`: a client of a cluster, for keys and values, watches, locks and elections.
- `transaction`: changes several databases, or none; `recover` ends what dead processes have left of that.
"""

# ruff: noqa: F403, F405 - all names of the client for event loops are public here
from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from coterie._base.exports import import_on_use as _import_on_use

if TYPE_CHECKING:
    from coterie._cluster.connect.asynchronous import *
    from coterie._pool.asynchronous import Pool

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
