"""Tasks on a Dask cluster."""

from __future__ import annotations

import logging
import os
import sys
import uuid
from collections.abc import Callable
from concurrent.futures import CancelledError
from typing import Any

from coterie._pool import cpus
from coterie._pool.remote.clusters import Cluster
from coterie._pool.remote.tasks import PREFIX
from coterie.exceptions import ConfigError, UnavailableError, WorkerDiedError

# Seconds that a cluster may take to answer, and to have a worker.
_TIMEOUT = 20.0
# Seconds that the workers of a new cluster on this machine may take to start.
_STARTING = 60.0


class DaskCluster(Cluster):
    """A Dask cluster.

    Without an address, it is the cluster of this program's default client, or else a new one on this machine.
    """

    def __init__(self, engine: str, processes: int | None) -> None:
        try:
            import distributed  # noqa: PLC0415 - an extra
        except ImportError:
            raise ConfigError(f"engine={engine!r} needs Dask: pip install 'coterie[dask]'") from None
        self._distributed = distributed
        # The clients and clusters that were created here, and are closed with the pool.
        self._ours: list[Any] = []
        address = engine.partition("://")[2]
        try:
            self._client = self._reached(address) if address else self._present() or self._local(processes)
            self._client.wait_for_workers(1, timeout=_TIMEOUT)
        except (OSError, TimeoutError) as error:
            self.close()
            raise UnavailableError(f"no cluster with a worker answers at {engine}: {error}") from error
        self.size = sum(self._client.nthreads().values())
        self._limit_attempts()

    def _limit_attempts(self) -> None:
        from coterie._pool.remote.dask_plugin import RunsOnce  # noqa: PLC0415 - it needs Dask

        try:
            self._client.register_plugin(RunsOnce())
        except Exception as error:  # noqa: BLE001 - whatever the scheduler answers
            logging.getLogger("coterie.pool").warning(
                "Dask's scheduler cannot import coterie, so it runs a call again when its worker dies: %r",
                error,
            )

    def _reached(self, address: str) -> Any:
        client = self._distributed.Client(f"tcp://{address}", set_as_default=False, timeout=_TIMEOUT)
        self._ours.append(client)
        return client

    def _present(self) -> Any:
        try:
            return self._distributed.default_client()
        except ValueError:
            return None

    def _local(self, processes: int | None) -> Any:
        """Start a cluster on this machine, and return its client.

        The workers are separate commands. Dask's `LocalCluster` would run the program's main script in each
        worker.
        """
        from distributed.deploy.subprocess import SubprocessWorker  # noqa: PLC0415

        # Give the workers this program's import path.
        paths = os.pathsep.join(path or os.getcwd() for path in sys.path)  # noqa: PTH109 - a str
        settings = {"host": "127.0.0.1", "nthreads": 1, "memory_limit": 0, "silence_logs": logging.CRITICAL}
        worker = {
            "cls": SubprocessWorker,
            "options": {"worker_kwargs": {**settings, "env": {"PYTHONPATH": paths}}},
        }
        scheduler = {
            "cls": self._distributed.Scheduler,
            # No retries by Dask, because the pool retries tasks itself.
            "options": {"host": "127.0.0.1", "port": 0, "dashboard": False, "allowed_failures": 0},
        }
        cluster = self._distributed.SpecCluster(
            dict.fromkeys(range(processes or cpus.available()), worker),
            scheduler,
            silence_logs=logging.CRITICAL,
        )
        self._ours.append(cluster)
        client = self._distributed.Client(cluster, set_as_default=False)
        self._ours.append(client)
        client.wait_for_workers(len(cluster.worker_spec), timeout=_STARTING)
        return client

    def submit(self, function: Callable[..., Any], *args: Any) -> _DaskTask:
        key = f"{PREFIX}-{uuid.uuid4().hex}"
        return _DaskTask(self._client.submit(function, *args, key=key, pure=False))

    def place(self, thing: object) -> Any:
        # Inside a list, because Dask would send the elements of a tuple one by one.
        return self._client.scatter([thing], hash=False)[0]

    def close(self) -> None:
        while self._ours:
            # In reverse order: a client is closed before its cluster.
            self._ours.pop().close()


class _DaskTask:
    """A task on a Dask cluster."""

    def __init__(self, future: Any) -> None:
        self._future = future

    def result(self) -> Any:
        from distributed.scheduler import KilledWorker  # noqa: PLC0415 - loaded since the cluster was reached

        try:
            return self._future.result()
        except KilledWorker as error:
            where = getattr(error.last_worker, "address", "a worker")
            raise WorkerDiedError(f"{where} ended while it ran this, or had this to run next") from error
        except CancelledError as error:
            if "lost dependencies" in str(error):
                raise WorkerDiedError("the worker that had the arguments of this ended") from error
            if getattr(error, "reason", None) in ("scheduler-connection-lost", "scheduler-restart"):
                raise UnavailableError(
                    f"the connection to the Dask scheduler was lost, or the scheduler was restarted: {error}"
                ) from error
            raise

    def cancel(self) -> None:
        self._future.cancel()
