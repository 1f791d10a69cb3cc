"""The client for threads. `scripts/unasync.py` writes it from the one for event loops, in `asynchronous`."""

from coterie._client.mapping import KeyValue
from coterie._client.synchronous.barriers import ClusterBarrier
from coterie._client.synchronous.client import Client, connect
from coterie._client.synchronous.databases import DatabaseTransaction, recover, transaction
from coterie._client.synchronous.elections import Election
from coterie._client.synchronous.leases import KeyLease
from coterie._client.synchronous.locks import Lock, Lost, RLock, RWLock, Semaphore
from coterie._client.synchronous.members import Members
from coterie._client.synchronous.mirrors import Mirror
from coterie._client.synchronous.objects import SharedObject
from coterie._client.synchronous.queues import WorkItem, WorkQueue
from coterie._client.synchronous.roles import Roles
from coterie._client.synchronous.services import Service
from coterie._client.synchronous.transactions import Transaction
from coterie._client.synchronous.watches import Watch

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
