"""The public names of the client for event loops."""

from coterie._cluster.client.elections_async import Election
from coterie._cluster.client.keyvalue_async import KeyValue
from coterie._cluster.client.leases_async import KeyLease
from coterie._cluster.client.locks_async import (
    Lock,
    Lost,
    RLock,
    RWLock,
    Semaphore,
)
from coterie._cluster.client.members_async import Members
from coterie._cluster.client.roles_async import Roles
from coterie._cluster.client.transactions_async import Transaction
from coterie._cluster.client.watches_async import Watch
from coterie._cluster.connect.client_async import Client, connect
from coterie._cluster.recipes.barriers_async import ClusterBarrier
from coterie._cluster.recipes.mirrors_async import Mirror
from coterie._cluster.recipes.objects.objects_async import SharedObject
from coterie._cluster.recipes.queues.queues_async import WorkItem, WorkQueue
from coterie._cluster.recipes.rate_limits.limits_async import RateLimit
from coterie._cluster.recipes.services_async import Service
from coterie._cluster.recipes.shards.calls_async import Shard
from coterie._cluster.recipes.shards.shards_async import Shards
from coterie._cluster.recipes.transactions.databases_async import (
    DatabaseTransaction,
    recover,
    transaction,
)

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
    "RLock",
    "RWLock",
    "RateLimit",
    "Roles",
    "Semaphore",
    "Service",
    "Shard",
    "Shards",
    "SharedObject",
    "Transaction",
    "Watch",
    "WorkItem",
    "WorkQueue",
    "connect",
    "recover",
    "transaction",
]
