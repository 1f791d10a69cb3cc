"""For threads. `scripts/unasync.py` generates this directory from `asynchronous`."""

from coterie._cluster.client.mapping import KeyValue
from coterie._cluster.client.synchronous.elections import Election
from coterie._cluster.client.synchronous.leases import KeyLease
from coterie._cluster.client.synchronous.locks import Lock, Lost, RLock, RWLock, Semaphore
from coterie._cluster.client.synchronous.members import Members
from coterie._cluster.client.synchronous.roles import Roles
from coterie._cluster.client.synchronous.transactions import Transaction
from coterie._cluster.client.synchronous.watches import Watch
from coterie._cluster.connect.synchronous.client import Client, connect
from coterie._cluster.recipes.synchronous.barriers import ClusterBarrier
from coterie._cluster.recipes.synchronous.databases import DatabaseTransaction, recover, transaction
from coterie._cluster.recipes.synchronous.mirrors import Mirror
from coterie._cluster.recipes.synchronous.objects import SharedObject
from coterie._cluster.recipes.synchronous.queues import WorkItem, WorkQueue
from coterie._cluster.recipes.synchronous.services import Service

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
