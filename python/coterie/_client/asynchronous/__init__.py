"""The client for event loops. `scripts/unasync.py` writes the one for threads from it, into `synchronous`."""

from coterie._client.asynchronous.barriers import ClusterBarrier
from coterie._client.asynchronous.client import Client, connect
from coterie._client.asynchronous.databases import DatabaseTransaction, recover, transaction
from coterie._client.asynchronous.elections import Election
from coterie._client.asynchronous.keyvalue import KeyValue
from coterie._client.asynchronous.leases import KeyLease
from coterie._client.asynchronous.locks import Lock, Lost, RLock, RWLock, Semaphore
from coterie._client.asynchronous.members import Members
from coterie._client.asynchronous.mirrors import Mirror
from coterie._client.asynchronous.objects import SharedObject
from coterie._client.asynchronous.queues import WorkItem, WorkQueue
from coterie._client.asynchronous.roles import Roles
from coterie._client.asynchronous.services import Service
from coterie._client.asynchronous.transactions import Transaction
from coterie._client.asynchronous.watches import Watch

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
