"""The types of the client that `coterie.connect` returns. `coterie.aio` has their asyncio versions.

- `Client`: the client, with `kv`, `watch`, `lock`, `rlock`, `election`, `members` and `status`.
- `KeyValue`, `Transaction`, `Steps`, `TransactionResult`, `Entry`, `Entries`: the key-value store.
- `Watch`, `Event`: changes of keys.
- `Lock`, `RLock`, `RWLock`, `Semaphore`, `Lost`: cluster-wide locks. `coterie.Fence` checks their fencing
  tokens. `LockInfo` says who holds one.
- `RateLimit`, `RateDecision`: rate limits.
- `Election`, `Leader`: leader elections.
- `Mirror`: a local copy of keys.
- `SharedObject`: an object that several processes share. `reads` marks its read-only methods.
- `KeyLease`: keys that are deleted when their process exits.
- `Service`: the addresses of the processes that offer a service.
- `Shards`, `Shard`: partitions, tenants or devices, each with one owner among the living processes.
- `WorkQueue`, `WorkItem`: work queues.
- `ClusterBarrier`: a barrier at which processes wait for each other.
- `Members`, `MemberInfo`, `Status`: the cluster's members and status.
- `Roles`, `Rights`: permissions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coterie._base.exports import import_on_use

if TYPE_CHECKING:
    from coterie._cluster.client.rules import Rights
    from coterie._cluster.client.steps import Steps
    from coterie._cluster.client.values import (
        Entries,
        Entry,
        Event,
        Leader,
        LockInfo,
        MemberInfo,
        Status,
        TransactionResult,
    )
    from coterie._cluster.connect.interface_sync import (
        Client,
        ClusterBarrier,
        Election,
        KeyLease,
        KeyValue,
        Lock,
        Lost,
        Members,
        Mirror,
        RateLimit,
        RLock,
        Roles,
        RWLock,
        Semaphore,
        Service,
        Shard,
        Shards,
        SharedObject,
        Transaction,
        Watch,
        WorkItem,
        WorkQueue,
    )
    from coterie._cluster.recipes.objects.methods import reads
    from coterie._cluster.recipes.rate_limits.rates import RateDecision

__all__ = [
    "Client",
    "ClusterBarrier",
    "Election",
    "Entries",
    "Entry",
    "Event",
    "KeyLease",
    "KeyValue",
    "Leader",
    "Lock",
    "LockInfo",
    "Lost",
    "MemberInfo",
    "Members",
    "Mirror",
    "RLock",
    "RWLock",
    "RateDecision",
    "RateLimit",
    "Rights",
    "Roles",
    "Semaphore",
    "Service",
    "Shard",
    "Shards",
    "SharedObject",
    "Status",
    "Steps",
    "Transaction",
    "TransactionResult",
    "Watch",
    "WorkItem",
    "WorkQueue",
    "reads",
]

# Pickles refer to these classes through this module, so `import coterie` always loads the module.
_VALUES = ("Entries", "Entry", "Event", "Leader", "LockInfo", "MemberInfo", "Status", "TransactionResult")
__getattr__ = import_on_use(
    __name__,
    dict.fromkeys(__all__, "coterie._cluster.connect.interface_sync")
    | dict.fromkeys(_VALUES, "coterie._cluster.client.values")
    | {
        "Client": "coterie._cluster.connect.client_sync",  # without the recipes
        "RateDecision": "coterie._cluster.recipes.rate_limits.rates",
        "Rights": "coterie._cluster.client.rules",
        "Steps": "coterie._cluster.client.steps",
        "reads": "coterie._cluster.recipes.objects.methods",
    },
)


def __dir__() -> list[str]:
    return sorted(__all__)
