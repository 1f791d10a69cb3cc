"""Pools that run their tasks on a Dask or Ray cluster.

Each thread of such a pool submits one task at a time, and waits for its result.
"""

from __future__ import annotations

import functools
import threading
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from concurrent.futures import CancelledError
from importlib import import_module
from typing import Any, Protocol

from coterie._base.address import Address, wrong_address
from coterie._coterie import PoolWorkerChannel
from coterie._pool.functions import CALL, CallStyle, Dumper, Main
from coterie._pool.remote.tasks import EncodedOutcome, opened, packed, run
from coterie._pool.starters.threads import Threads
from coterie._pool.worker import rebuild_error
from coterie.exceptions import ConfigError, CoterieError, TaskError, WorkerDiedError

# The module, the class, and the usual port of each kind of cluster.
_CLUSTERS = {
    "dask": ("coterie._pool.remote.dask", "DaskCluster", 8786),
    "ray": ("coterie._pool.remote.ray", "RayCluster", 10001),
}
# In bytes. Larger arguments are sent separately from the task; larger functions are sent only once.
_LARGE = 1 << 18


class Task(Protocol):
    """A function call that was submitted to a cluster."""

    def result(self) -> Any:
        """Wait for the return value.

        Raises `WorkerDiedError` if the worker's process ended, and `CancelledError` if the task was
        cancelled.
        """

    def cancel(self) -> None:
        """Cancel the task."""


class Cluster(ABC):
    """A cluster whose worker processes call functions."""

    #: The number of tasks that the cluster runs at a time.
    size: int

    @abstractmethod
    def submit(self, function: Callable[..., Any], *args: Any) -> Task:
        """Submit a function call."""

    @abstractmethod
    def place(self, thing: object) -> Any:
        """Send a large object to the cluster, and return a reference to use in the arguments of tasks."""

    @abstractmethod
    def close(self) -> None:
        """Close the connection, and stop the cluster if `open_cluster` has started it."""


def open_cluster(engine: object, processes: int | None) -> Cluster:
    """Return the cluster at an address.

    ``"dask"`` and ``"ray"`` use the cluster to which this program is connected, or start one on this machine.
    """
    scheme, colon, address = engine.partition("://") if isinstance(engine, str) else (None, "", "")
    if scheme not in _CLUSTERS or (colon and not address):
        raise ConfigError(
            f"engine is {engine!r}; it must be 'dask', 'dask://host:port', 'ray' or 'ray://host:port', or None for this machine"
        )
    module, name, port = _CLUSTERS[scheme]
    if colon:
        form = f"{scheme}://host:port"
        parts = Address.of(str(engine), form, port)
        if parts.user or parts.path or parts.more or len(parts.hosts) > 1:
            raise wrong_address(str(engine), form, "it names one server, and nothing else")
        engine = f"{scheme}://{parts.hosts[0]}"
    cluster: Cluster = getattr(import_module(module), name)(engine, processes)
    try:
        # A batch without items, so that workers that cannot run Coterie fail here and not at the first map.
        cluster.submit(run, "", None, b"", CALL, packed(Dumper(Main()), [])).result()
    except Exception as error:
        cluster.close()
        if isinstance(error, CoterieError):
            raise
        raise ConfigError(
            f"workers of {engine} cannot run tasks of this program: {error}. They need the same versions of Python and of coterie."
        ) from error
    return cluster


class _Argument:
    """An argument of tasks. A large one is sent to the cluster once, and again after the death of a worker."""

    def __init__(self, cluster: Cluster, thing: object, size: int) -> None:
        self._cluster, self._thing, self._is_large = cluster, thing, size > _LARGE
        self._reference: Any = None
        self._sending = threading.Lock()

    def there(self) -> Any:
        """Return what to give to a task: the argument, or a reference to it."""
        if not self._is_large:
            return self._thing
        # Threads that need the same argument wait for the first one's upload.
        with self._sending:
            if self._reference is None:
                self._reference = self._cluster.place(self._thing)
            return self._reference

    def send_again(self) -> None:
        """Send a large argument again before the next task."""
        with self._sending:
            self._reference = None


class _Attempt:
    """The tasks of a thread's present batch, one after the other. They can be cancelled before they exist."""

    def __init__(self) -> None:
        self._task: Task | None = None
        self._is_cancelled = False
        self._changing = threading.Lock()

    def submitted(self, task: Task) -> None:
        """Record the task for which the thread waits from now on."""
        with self._changing:
            self._task = task
            # The cancellation may have come while the task was submitted.
            if self._is_cancelled:
                task.cancel()

    def cancel(self) -> None:
        """Cancel the present task, or else the next."""
        with self._changing:
            self._is_cancelled = True
            if self._task is not None:
                self._task.cancel()


class RemoteWorkers(Threads):
    """Starts the threads of a pool that runs its tasks on a cluster."""

    def __init__(
        self,
        engine: str,
        processes: int | None,
        retries: int,
        initializer: Callable[..., object] | None,
        initargs: tuple[Any, ...],
        name: str | None,
    ) -> None:
        super().__init__(None, (), name or "CoteriePoolThread")
        self._retries, self._id = retries, uuid.uuid4().hex
        self._dump = Dumper(Main())
        self._initializer_there = (
            self._dump.function(functools.partial(initializer, *initargs))[0] if initializer else None
        )
        self._cluster = open_cluster(engine, processes)
        #: The number of tasks that run at a time.
        self.size = processes or self._cluster.size
        self._here = threading.local()
        self._attempts: dict[int, _Attempt] = {}

    def _work(self, worker: int, channel: PoolWorkerChannel) -> None:
        # `_run` is called with nothing but the items, and must know its thread for `cancel`.
        self._here.worker = worker
        super()._work(worker, channel)

    def batches(
        self, function: Callable[..., Any], style: CallStyle
    ) -> Callable[[list[Any]], list[tuple[bool, Any]]]:
        """Return the function that the pool's threads call with a batch of items.

        For each item it returns whether the item failed, and its value or exception.
        """
        definition = self._dump.function(function)[0]
        return functools.partial(self._run, _Argument(self._cluster, definition, len(definition)), style)

    def call(self, function: Callable[..., Any], args: tuple[Any, ...], kwds: dict[str, Any]) -> Any:
        """Call a function once on the cluster, and return its result."""
        ((failed, value),) = self.batches(function, CALL)([(args, kwds)])
        if failed:
            raise value
        return value

    def cancel(self, workers: Iterable[int]) -> int:
        """Cancel the tasks for which these threads wait, and return how many there were."""
        attempts = [attempt for attempt in map(self._attempts.get, workers) if attempt is not None]
        for attempt in attempts:
            attempt.cancel()
        return len(attempts)

    def _run(self, definition: _Argument, style: CallStyle, items: list[Any]) -> list[tuple[bool, Any]]:
        attempt = self._attempts[self._here.worker] = _Attempt()
        try:
            parcel = packed(self._dump, items)
            argument = _Argument(self._cluster, parcel, len(parcel[0]) + sum(map(len, parcel[1])))
            return [_read(*outcome) for outcome in self._submit(attempt, definition, style, argument)]
        except (Exception, CancelledError) as error:  # noqa: BLE001 - it belongs to the items
            return [(True, error)] * len(items)
        finally:
            del self._attempts[self._here.worker]

    def _submit(
        self, attempt: _Attempt, definition: _Argument, style: CallStyle, parcel: _Argument
    ) -> list[EncodedOutcome]:
        for left in reversed(range(self._retries + 1)):
            task = self._cluster.submit(
                run, self._id, self._initializer_there, definition.there(), style, parcel.there()
            )
            attempt.submitted(task)
            try:
                outcomes: list[EncodedOutcome] = task.result()
            except WorkerDiedError:
                # The worker may have had the large arguments.
                definition.send_again()
                parcel.send_again()
                if not left:
                    raise
            else:
                return outcomes
        raise AssertionError("the last attempt returns or raises")

    def stop(self) -> None:
        """Wait until all tasks are done, and close the cluster."""
        super().stop()
        self._cluster.close()

    def dismiss_idle(self) -> None:
        """Cancel all running tasks, and close the cluster."""
        self.cancel(list(self._attempts))
        super().dismiss_idle()
        self._cluster.close()


def _read(failed: bool, encoded: Any) -> tuple[bool, Any]:
    """Return whether an item failed, and its value or its exception."""
    if failed:
        return True, rebuild_error(encoded, "an item")
    try:
        return False, opened(encoded)
    except Exception as why:  # noqa: BLE001 - whatever a user's class raises
        error = TaskError(f"a result cannot be unpickled: {why!r}")
        error.__cause__ = why
        return True, error
