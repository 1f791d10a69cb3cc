"""For event loops. `scripts/unasync.py` generates `synchronous` from this directory."""

from coterie._cluster.client.asynchronous.elections import Election
from coterie._cluster.client.asynchronous.keyvalue import KeyValue
from coterie._cluster.client.asynchronous.leases import KeyLease
from coterie._cluster.client.asynchronous.locks import Lock, Lost, RLock, RWLock, Semaphore
from coterie._cluster.client.asynchronous.members import Members
from coterie._cluster.client.asynchronous.roles import Roles
from coterie._cluster.client.asynchronous.transactions import Transaction
from coterie._cluster.client.asynchronous.watches import Watch
from coterie._cluster.connect.asynchronous.client import Client, connect
from coterie._cluster.recipes.asynchronous.barriers import ClusterBarrier
from coterie._cluster.recipes.asynchronous.databases import DatabaseTransaction, recover, transaction
from coterie._cluster.recipes.asynchronous.mirrors import Mirror
from coterie._cluster.recipes.asynchronous.objects import SharedObject
from coterie._cluster.recipes.asynchronous.queues import WorkItem, WorkQueue
from coterie._cluster.recipes.asynchronous.services import Service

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
