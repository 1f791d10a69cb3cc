"""Tasks on a Ray cluster."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import CancelledError
from typing import Any

from coterie._pool import cpus
from coterie._pool.remote import local_ray
from coterie._pool.remote.clusters import Cluster
from coterie.exceptions import ConfigError, UnavailableError, WorkerDiedError

# A process has only one connection to Ray, which all its pools share. The last pool to close also closes the
# connection, if a pool has opened it.
_lock = threading.Lock()
_pools = 0
_opened: str | None = None


class RayCluster(Cluster):
    """A Ray cluster.

    Without an address, it is the cluster to which this program is connected, or else a new one on this
    machine.
    """

    def __init__(self, engine: str, processes: int | None) -> None:
        try:
            import ray  # noqa: PLC0415 - an extra
        except ImportError:
            raise ConfigError(f"engine={engine!r} needs Ray: pip install 'coterie[ray]'") from None
        self._ray, self._is_open = ray, False
        # What Ray needs to call a function. Making this uploads the function to the cluster.
        self._remotes: dict[Callable[..., Any], Any] = {}
        self._open(engine, processes)
        self.size = max(1, int(ray.cluster_resources().get("CPU", 1)))

    def _open(self, engine: str, processes: int | None) -> None:
        global _opened, _pools  # noqa: PLW0603 - as Ray's own connection
        with _lock:
            if not self._ray.is_initialized():
                try:
                    if "://" in engine:
                        self._ray.init(engine)
                    else:
                        local_ray.start(processes or cpus.available())
                except (ConnectionError, TimeoutError) as error:
                    raise UnavailableError(f"no cluster answers at {engine}: {error}") from error
                _opened = engine
            elif "://" in engine and engine != _opened:
                raise ConfigError(
                    f"this program is already connected to another Ray cluster than {engine}; engine='ray' uses that cluster"
                )
            _pools += 1
            self._is_open = True

    def submit(self, function: Callable[..., Any], *args: Any) -> _RayTask:
        if function not in self._remotes:
            # No retries by Ray, because the pool retries tasks itself.
            self._remotes[function] = self._ray.remote(max_retries=0)(function)
        return _RayTask(self._ray, self._remotes[function].remote(*args))

    def place(self, thing: object) -> Any:
        return self._ray.put(thing)

    def close(self) -> None:
        global _opened, _pools  # noqa: PLW0603 - as above
        with _lock:
            if self._is_open:
                self._is_open = False
                _pools -= 1
                # A connection that the program has opened itself stays open.
                if _pools == 0 and _opened is not None:
                    _opened = None
                    self._ray.shutdown()


class _RayTask:
    """A task on a Ray cluster."""

    def __init__(self, ray: Any, reference: Any) -> None:
        self._ray, self._reference = ray, reference

    def result(self) -> Any:
        errors = self._ray.exceptions
        try:
            return self._ray.get(self._reference)
        except errors.TaskCancelledError as error:
            raise CancelledError from error
        except (errors.WorkerCrashedError, errors.NodeDiedError, errors.OutOfMemoryError) as error:
            raise WorkerDiedError(f"a worker of the cluster ended while it ran this: {error}") from error
        except errors.ObjectLostError as error:
            raise WorkerDiedError(f"the node that had the arguments of this ended: {error}") from error

    def cancel(self) -> None:
        # With force, Ray kills the worker, and so also ends a task that is in compiled code.
        self._ray.cancel(self._reference, force=True)
