"""The building blocks of distributed systems, inside your own Python processes.

Each name below has its own help, such as ``help(coterie.Pool)`` or ``help(coterie.array)``.

Coordinate
    - `Cluster`: runs the members of a cluster with a replicated store on this machine.
    - `connect`, `coterie.client`: a client for keys, watches, locks, elections, shards and queues, and its types.
    - `Fence`: checks fencing tokens in the resource that a lock guards.
    - `transaction`, `DatabaseTransaction`: change several databases atomically.
    - `recover`, `RecoveredPart`: finish the transactions of dead processes.
    - `two_phase_commit`, `three_phase_commit`: atomic commit for your own objects.
    - `coterie.tasks`: background tasks with results, which ``coterie worker`` runs.
    - `coterie.django`: a backend for Django's cache and sessions.
    - `coterie.limits`: a storage for the rate limits of Flask-Limiter and slowapi.

Compute
    - `Pool`, `AsyncResult`, `Outcome`: a drop-in replacement for `multiprocessing.Pool`.
    - `Executor`, `Future`: the same pool for `concurrent.futures`.
    - `mapreduce`, `coterie.bag`: process text, JSON lines and other objects on all CPUs.
    - `coterie.array`, `coterie.ml`: chunked arrays with the interface of dask.array, and estimators.
    - `coterie.joblib`: runs scikit-learn, and everything else that uses joblib, on the pool.
    - `use_engine`: computes arrays, bags and estimators on a Dask or Ray cluster.

Route
    - `ConsistentHash`, `coterie.ring`: assign keys to nodes.
    - `coterie.balance`: load balancers, which choose a backend for each request.

Test
    - `coterie.testing`: tests of applications and protocols under simulated faults, for pytest.
    - `coterie.sim`: deterministic simulations of protocols under failures.
    - `coterie.check`: consistency checkers, such as for linearizability.

Learn
    - `coterie.textbook`: small classes for teaching and first experiments, on real protocols.
    - `coterie.raft`, `coterie.protocol`: Raft as a state machine without I/O, and its interface.

Operate
    - `Member`, `embed`: run a member of a cluster inside your own process.
    - `coterie.metrics`: metrics of members, pools and balancers, for Prometheus.

For all parts
    - `coterie.aio`: the asyncio versions.
    - `coterie.exceptions`: `CoterieError` and its subclasses `AmbiguousClusterError`, `AuthError`, `CompactedError`,
      `ConfigError`, `EmptyRingError`, `InternalError`, `InvariantViolated`, `LockLostError`,
      `LockTimeoutError`, `NoBackendError`, `NotLeaderError`, `OverloadedError`, `QuotaError`,
      `RequestError`, `StoppedError`, `StorageError`, `TaskError`, `TaskTimeoutError`,
      `UnavailableError`, `UndeliveredDecisionError`, `UnknownNodeError`, `UnknownOutcomeError`
      and `WorkerDiedError`.
"""

# `scripts/api_pages.py` arranges the API reference by the map above.
#
# At its top, a module may import only from the rows below its own, and no module may import this file.
# `tests/python/test_imports.py` checks the imports at module level against both tables.
#
#   __main__
#   _cli  _xarray  ml                                             the commands; entry points; estimators on arrays
#   django
#   aio  array  bag  client  joblib  limits  metrics  tasks  testing  textbook
#   _distributed                                                  where work runs; graphs on Dask and Ray
#   _cluster  _pool  check  sim
#   _serialization                                                what a worker has of the program, and what it is sent
#   balance
#   raft  ring
#   _base                                                         `_base`: sizes, types, addresses, durable writes
#   _coterie  exceptions  protocol                                `_coterie`: the compiled module, see `src/bindings`
#
# A function may import from a higher row, as a pool with `engine=` imports `_distributed.pool_backend`.
#
# Inside `_cluster`:
#
#   local                              `Cluster`
#   operations                         backups, archive, doctor, logs, audit, certificates
#   member                             `Member`
#   connect                            `connect`, `Client`
#   backends  recipes                  etcd, Redis, ZooKeeper, files; objects, queues, services, caches
#   client                             keys, watches, leases, locks, elections

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING

from coterie import client as client
from coterie._base import exits, exports, former  # noqa: F401 - `exits` registers its handler early
from coterie.exceptions import (
    AmbiguousClusterError,
    AuthError,
    CompactedError,
    ConfigError,
    CoterieError,
    EmptyRingError,
    InternalError,
    InvariantViolated,
    LockLostError,
    LockTimeoutError,
    NoBackendError,
    NotLeaderError,
    OverloadedError,
    QuotaError,
    RequestError,
    StoppedError,
    StorageError,
    TaskError,
    UnavailableError,
    UndeliveredDecisionError,
    UnknownNodeError,
    UnknownOutcomeError,
    WorkerDiedError,
)

if TYPE_CHECKING:
    from coterie import (
        aio as aio,
        array as array,
        bag as bag,
        balance as balance,
        check as check,
        django as django,
        exceptions as exceptions,
        joblib as joblib,
        metrics as metrics,
        protocol as protocol,
        raft as raft,
        ring as ring,
        sim as sim,
        tasks as tasks,
        testing as testing,
        textbook as textbook,
    )
    from coterie._cluster.client.fence import Fence
    from coterie._cluster.connect.client_sync import connect
    from coterie._cluster.connect.interface_sync import DatabaseTransaction, recover, transaction
    from coterie._cluster.local.cluster import Cluster
    from coterie._cluster.member.embedded import embed
    from coterie._cluster.member.member import Member
    from coterie._cluster.recipes.transactions.commit import three_phase_commit, two_phase_commit
    from coterie._cluster.recipes.transactions.databases import RecoveredPart
    from coterie._distributed.choice import use_engine
    from coterie._pool.executor import Executor, Future
    from coterie._pool.outcome import Outcome
    from coterie._pool.pool import Pool
    from coterie._pool.results import AsyncResult
    from coterie.bag._mapreduce import mapreduce
    from coterie.exceptions import TaskTimeoutError
    from coterie.ring import ConsistentHash

    __version__: str

__all__ = [
    "AmbiguousClusterError",
    "AsyncResult",
    "AuthError",
    "Cluster",
    "CompactedError",
    "ConfigError",
    "ConsistentHash",
    "CoterieError",
    "DatabaseTransaction",
    "EmptyRingError",
    "Executor",
    "Fence",
    "Future",
    "InternalError",
    "InvariantViolated",
    "LockLostError",
    "LockTimeoutError",
    "Member",
    "NoBackendError",
    "NotLeaderError",
    "Outcome",
    "OverloadedError",
    "Pool",
    "QuotaError",
    "RecoveredPart",
    "RequestError",
    "StoppedError",
    "StorageError",
    "TaskError",
    "TaskTimeoutError",
    "UnavailableError",
    "UndeliveredDecisionError",
    "UnknownNodeError",
    "UnknownOutcomeError",
    "WorkerDiedError",
    "connect",
    "embed",
    "mapreduce",
    "recover",
    "three_phase_commit",
    "transaction",
    "two_phase_commit",
    "use_engine",
]

# Names that are imported on first use, and their modules.
_LAZY_NAMES = {
    "AsyncResult": "coterie._pool.results",
    "Cluster": "coterie._cluster.local.cluster",
    "ConsistentHash": "coterie.ring",
    "DatabaseTransaction": "coterie._cluster.connect.interface_sync",
    "Executor": "coterie._pool.executor",
    "Fence": "coterie._cluster.client.fence",
    "Future": "coterie._pool.executor",
    "Member": "coterie._cluster.member.member",
    "Outcome": "coterie._pool.outcome",
    "Pool": "coterie._pool.pool",
    "RecoveredPart": "coterie._cluster.recipes.transactions.databases",
    "TaskTimeoutError": "coterie.exceptions",
    "connect": "coterie._cluster.connect.client_sync",
    "embed": "coterie._cluster.member.embedded",
    "mapreduce": "coterie.bag._mapreduce",
    "recover": "coterie._cluster.connect.interface_sync",
    "three_phase_commit": "coterie._cluster.recipes.transactions.commit",
    "transaction": "coterie._cluster.connect.interface_sync",
    "two_phase_commit": "coterie._cluster.recipes.transactions.commit",
    "use_engine": "coterie._distributed.choice",
}
# Modules with optional dependencies. `dir()` omits them, because some tools import every name in `dir()`.
_OPTIONAL_MODULES = ("array", "django", "joblib", "limits")
_MODULES = (
    "aio",
    "bag",
    "balance",
    "check",
    "client",
    "metrics",
    "protocol",
    "raft",
    "ring",
    "sim",
    "tasks",
    "testing",
    "textbook",
)

sys.meta_path.append(former.FormerModules())
_load_name = exports.import_on_use(__name__, _LAZY_NAMES)


def _load(name: str) -> object:
    # Load the compiled module on first use, so that `import coterie` stays fast. This matters because pytest
    # imports every installed plugin at startup, including Coterie's, even if no test uses it.
    if name in _MODULES or name in _OPTIONAL_MODULES:
        return import_module(f"coterie.{name}")
    if name == "__version__":
        # The version comes from the compiled module, because reading the package's metadata would take milliseconds.
        from coterie._coterie import version

        return version()
    if remedy := former.remedy_for(name):
        raise AttributeError(f"module 'coterie' has no attribute {name!r}; {remedy}")
    return _load_name(name)


# `__getattr__` is hidden from type checkers, because it would make them accept any misspelled name.
if not TYPE_CHECKING:
    __getattr__ = _load


def __dir__() -> list[str]:
    return sorted({*__all__, *_MODULES, "__version__", "exceptions"})
