"""The context of one request, such as a call of `compute`: its engine, threads, memory limit and progress.

A request may take many runs of the engine. Its settings are resolved once, and every run takes them from here.
"""

from __future__ import annotations

import collections
import functools
import math
from collections.abc import Callable, Generator, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, TypeVar

from coterie._base.system import at_fork
from coterie._base.versions import Version
from coterie._distributed import choice
from coterie._pool import cpus
from coterie._pool.progress import Bar, Watcher
from coterie.array._core import adapters
from coterie.array._core.threads import this_thread
from coterie.array._core.types import NDArray

if TYPE_CHECKING:
    from concurrent.futures import Future

    from coterie._distributed.graph import Engine

#: The number of threads that read from an object store. It may exceed the CPU count, because they mostly wait.
REMOTE_THREADS = 16

_T = TypeVar("_T")
_R = TypeVar("_R")
_SCHEDULERS = (*choice.LOCAL, "distributed")


class Progress:
    """One bar for all runs of a request."""

    def __init__(self, bar: Bar) -> None:
        self._bar = bar
        self._done = 0.0

    def begin_run(self, is_last: bool) -> Callable[[float], None]:
        """Return the function to which a run reports the share of its work that is done."""
        start = self._done
        # The number of runs is not known in advance, so each but the last gets a third of what is left.
        span = (1 - start) / (1 if is_last else 3)
        self._done += span
        return lambda share: self._bar.to(int((start + share * span) * 100))


@dataclass(frozen=True)
class ComputeContext:
    """The settings of a request."""

    #: The cluster or pool that computes; None for this process.
    engine: Engine | None = None
    #: Whether the request has asked for this process. Otherwise a step follows its inputs to their cluster.
    is_pinned: bool = False
    #: Whether the request has asked for processes, and has not started them yet. `threads` is then their number.
    needs_pool: bool = False
    #: The number of threads; 0 stands for the calling thread alone.
    threads: int = 0
    #: The number of threads for remote reads, if that is more.
    remote_threads: int = 0
    #: The number of bytes that a run may add to the memory of the process.
    limit: int | None = None
    #: Whether a run goes on, on one thread, if even that exceeds the limit. Otherwise it raises `MemoryError`.
    may_exceed_limit: bool = False
    #: Whether the results are inputs of later steps. Large ones may then be stored in files.
    is_step: bool = False
    #: The bar for runs in this process.
    progress: Progress | None = None
    #: The `progress` setting for the last run on a cluster, which draws its own bar.
    cluster_progress: bool | Watcher = False
    #: The options `retries`, `resources` and `settings`, which apply to each task on a cluster.
    task_options: Mapping[str, object] = field(default_factory=dict)
    #: The elements that the request has computed for each `nested.Nested` function.
    nested: dict[object, NDArray] = field(default_factory=dict)
    #: The work that this request shares with Dask's tasks, if there is any.
    shared: adapters.SharedWork | None = None
    #: For each source with remote shards, the version of each shard from which the request has read a range.
    versions: dict[object, dict[str, Version]] = field(default_factory=dict)

    @property
    def room(self) -> float:
        """The memory limit; infinite if there is none."""
        return math.inf if self.limit is None else self.limit

    @property
    def cluster(self) -> Engine | None:
        """The engine, unless it is a pool on this machine."""
        return None if self.engine is None or self.engine.is_local else self.engine

    @property
    def settings_for_dask(self) -> dict[str, object]:
        """The request's choice of threads, as Dask's local schedulers take it."""
        if self.needs_pool:
            return {"scheduler": "processes", "num_workers": self.threads}
        if self.engine is not None or self.remote_threads:
            return {}
        return {"num_workers": self.threads} if self.threads else {"scheduler": "sync"}

    def for_step(self) -> ComputeContext:
        """Return the context for computing the inputs of a later step."""
        return replace(self, is_step=True, cluster_progress=False)

    def map(self, function: Callable[[_T], _R], items: Iterable[_T]) -> Generator[_R]:
        """Call a function on the request's threads, and yield the results in order. At most two for each thread wait."""
        if self.threads <= 1:
            yield from map(function, items)
            return
        from concurrent.futures import ThreadPoolExecutor  # few requests need it

        pending: collections.deque[Future[_R]] = collections.deque()
        with ThreadPoolExecutor(self.threads) as threads:
            for item in items:
                pending.append(threads.submit(function, item))
                if len(pending) == 2 * self.threads:
                    yield pending.popleft().result()
            while pending:
                yield pending.popleft().result()


def active_context() -> ComputeContext | None:
    """Return the context of the request for which this thread works. A user's function makes requests of its own."""
    context = this_thread.context
    return context if isinstance(context, ComputeContext) and not this_thread.deep else None


def current_context() -> ComputeContext:
    """Return the active context, or else one with the default threads."""
    return active_context() or local_context()


def local_context(
    scheduler: object = None, threads: int | None = None, num_workers: int | None = None
) -> ComputeContext:
    """Return a context with the threads that these settings of `compute`, or else those of Dask, ask for."""
    if isinstance(scheduler, str) and scheduler not in _SCHEDULERS:
        raise ValueError(f"scheduler={scheduler!r} is not one of {', '.join(_SCHEDULERS)}")
    for name, count in (("threads", threads), ("num_workers", num_workers)):
        if count is not None and count < 1:
            raise ValueError(f"{name}= must be at least 1, not {count}")
    if scheduler is None:
        scheduler = adapters.setting("scheduler")
    name = scheduler.lower() if isinstance(scheduler, str) else getattr(scheduler, "__name__", "")
    if name in (*choice.ALONE, "get_sync") or this_thread.deep:
        return ComputeContext(threads=0)
    chosen = threads or num_workers or adapters.num_workers()
    if name in choice.PROCESSES:
        return ComputeContext(threads=chosen or _cpu_count(cpus.sharers), needs_pool=True)
    if chosen:
        return ComputeContext(threads=chosen)
    return ComputeContext(threads=_cpu_count(cpus.sharers), remote_threads=REMOTE_THREADS)


@functools.cache
def _cpu_count(_sharers: int) -> int:
    """Return the number of CPUs. The result is cached until the process forks or `cpus.sharers` changes."""
    return cpus.available()


def _leave_request() -> None:
    """Forget the parent's request in a forked child, such as a pool's worker that starts in the course of it."""
    this_thread.context = None
    _cpu_count.cache_clear()


at_fork(after_in_child=_leave_request)
