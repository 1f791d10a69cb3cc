"""The base class of Dask and Ray clusters."""

from __future__ import annotations

import atexit
import os
import threading
import time
import weakref
from abc import abstractmethod
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from typing import Any

from coterie._base.contexts import contextmanager
from coterie._base.system import at_fork
from coterie._distributed import modules, tasks
from coterie._distributed.graph import Handle, PickledTask, Polled, Source, Task, calls
from coterie._distributed.imports import Program
from coterie._distributed.program import Programs
from coterie._distributed.scope import selected_settings, task_options
from coterie._pool.progress import Watcher
from coterie.exceptions import CoterieError, UnavailableError

# How long the size of a cluster is cached, in seconds.
_SIZE_AGE = 1.0
# The number of tasks for slow work on a cluster that is known to grow, and on any other, which still might. A task
# costs a few milliseconds, which fast work pays too.
_ELASTIC_SPREAD = 1024
_SPREAD = 64
#: The end of each message that reports lost data.
PERSIST_AGAIN = "If the computation uses persisted data, they are lost: persist them again"

#: The clusters that are in use. One cluster may have several keys, such as its address and the id of its scheduler.
named: weakref.WeakValueDictionary[Hashable, Cluster] = weakref.WeakValueDictionary()
#: The connections that were opened by address. They stay open for the next use.
kept: dict[str, Cluster] = {}
#: Held while a cluster is opened.
lock = threading.RLock()


class Cluster(Polled):
    """A connection to a cluster. `close` is called when nothing refers to it any more, or at exit."""

    #: Whether this object started the cluster. If so, closing the object shuts the cluster down.
    is_ours = False
    #: Whether the cluster is known to start workers on demand.
    adapts = False

    def __init__(self, close: Callable[..., None], *args: object) -> None:
        self._owner = os.getpid()
        tasks.client_process = self._owner
        self.close = weakref.finalize(self, _in_process, self._owner, close, *args)
        self._size = 0
        self._counted_at = -_SIZE_AGE
        self._sizes: set[int] = set()
        self.programs = Programs()
        # Exit handlers run in reverse order. Register `close_all` again, so that it runs before those of Dask and Ray.
        atexit.unregister(close_all)
        atexit.register(close_all)

    @property
    def is_open(self) -> bool:
        return self.close.alive and self._owner == os.getpid()

    def require_open(self) -> None:
        """Raise unless this process can use the connection."""
        if not self.is_open:
            raise UnavailableError(
                f"the connection to the cluster was lost or closed, or belongs to the parent process. {PERSIST_AGAIN}"
            )

    @property
    def size(self) -> int:
        if time.monotonic() - self._counted_at > _SIZE_AGE:
            self.require_open()
            with self._translating():
                self._size = self._count()
            self._counted_at = time.monotonic()
            self._sizes.add(self._size)
        return max(1, self._size)

    @property
    def is_elastic(self) -> bool:
        """Whether the cluster adapts, was ever seen with no workers, or has changed its size."""
        return self.adapts or 0 in self._sizes or len(self._sizes) > 1

    @property
    def spread(self) -> int:
        if self.is_ours:
            return 0
        return _ELASTIC_SPREAD if self.is_elastic else _SPREAD

    def own(self, handle: Handle) -> Any:
        if handle.engine is not self and isinstance(handle.engine, Cluster):
            handle.engine.require_open()
        return super().own(handle)

    def start(self, sources: Sequence[Source]) -> list[Handle]:
        steps = list(calls(sources))
        inputs = (one for *_, dependencies in steps for one in dependencies if isinstance(one, Handle))
        needed = modules.find_referenced(body for _, (body, _), _ in steps).union(
            *{one.modules for one in inputs}
        )
        check = self.programs.describe(needed, selected_settings.get(), "compute({})")
        options = task_options.get()
        while check.is_due:
            # This task gets the options too, because workers with other resources may have other modules.
            report = [Task("compare", int)]
            handles = self._start(report, calls(report), check.program, options)
            self.wait(handles)
            check.compare(*self.fetch(handles))
        handles = self._start(sources, steps, check.program, options)
        for handle in set(handles).difference(sources):
            handle.modules = needed
        return handles

    def store(self, name: str, data: bytes) -> Handle:
        """Keep bytes on the workers as the result of a task, which, unlike scattered data, survives their death."""
        task = [Task(name, bytes, data)]
        return self._start(task, calls(task), None, {})[0]

    def wait(self, handles: Sequence[Handle], progress: bool | Watcher = False) -> None:
        with self._translating():
            super().wait(handles, progress)

    def fetch(self, handles: Sequence[Handle]) -> list[Any]:
        references = [self.own(handle) for handle in handles]
        self.require_open()
        with self._translating():
            return self._gather(references)

    @contextmanager
    def _translating(self) -> Iterator[None]:
        try:
            yield
        except CoterieError:
            raise
        except Exception as error:
            translated = self.translated(error)
            if translated is error:
                raise
            raise translated from translated.__cause__ or error

    def prepare_calls(self) -> None:
        """Prepare for `submit`, and raise if it is known already that workers cannot run tasks."""

    def on_workers(self, function: Callable[..., None], *args: object) -> None:
        """Call a function on every worker. This does nothing on a cluster that cannot address all its workers."""

    @abstractmethod
    def ask_for(self, pool: str, tasks: int) -> int:
        """Tell an autoscaling cluster how many tasks a pool could run concurrently.

        Return how many tasks beyond its current size the cluster must receive in order to grow.
        """

    @abstractmethod
    def submit(self, task: Task, program: Program | None, resources: Mapping[str, float]) -> Future[Any]:
        """Start a pool's task, without a retry if its worker dies. Callers pass its exception to `translated`."""

    @abstractmethod
    def translated(self, error: BaseException) -> BaseException:
        """Convert a Dask or Ray exception into the exception to raise."""

    @abstractmethod
    def _start(
        self,
        sources: Sequence[Source],
        steps: Iterable[PickledTask],
        program: Program | None,
        options: Mapping[str, Any],
    ) -> list[Handle]:
        """Submit a graph, whose tasks `calls` has pickled, with the options `retries` and `resources`."""

    @abstractmethod
    def _count(self) -> int:
        """Ask how many tasks can run at a time."""

    @abstractmethod
    def _gather(self, references: list[object]) -> list[object]:
        """Bring values to this process."""


def _in_process(owner: int, close: Callable[..., None], *args: object) -> None:
    if owner == os.getpid():
        close(*args)


def close_all() -> None:
    """Close all connections, and stop the clusters that were started here."""
    for cluster in list(named.values()):
        cluster.close()
    kept.clear()


def _reset_lock() -> None:
    """Release the lock in a forked child, as `logging` does. Systems without fork lack the method."""
    lock._at_fork_reinit()  # type: ignore[attr-defined]  # noqa: SLF001 - it has no public name


at_fork(after_in_child=_reset_lock)
