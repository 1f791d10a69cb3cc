"""For threads. `scripts/unasync.py` generates this directory from `asynchronous`."""

from coterie._cluster.client.mapping import KeyValue as KeyValue
from coterie._cluster.client.synchronous.elections import Election as Election
from coterie._cluster.client.synchronous.leases import KeyLease as KeyLease
from coterie._cluster.client.synchronous.locks import (
    Lock as Lock,
    Lost as Lost,
    RLock as RLock,
    RWLock as RWLock,
    Semaphore as Semaphore,
)
from coterie._cluster.client.synchronous.members import Members as Members
from coterie._cluster.client.synchronous.roles import Roles as Roles
from coterie._cluster.client.synchronous.transactions import Transaction as Transaction
from coterie._cluster.client.synchronous.watches import Watch as Watch
from coterie._cluster.connect.synchronous.client import Client as Client, connect as connect
from coterie._cluster.recipes.synchronous.barriers import ClusterBarrier as ClusterBarrier
from coterie._cluster.recipes.synchronous.databases import (
    DatabaseTransaction as DatabaseTransaction,
    recover as recover,
    transaction as transaction,
)
from coterie._cluster.recipes.synchronous.mirrors import Mirror as Mirror
from coterie._cluster.recipes.synchronous.objects import SharedObject as SharedObject
from coterie._cluster.recipes.synchronous.queues import WorkItem as WorkItem, WorkQueue as WorkQueue
from coterie._cluster.recipes.synchronous.services import Service as Service
