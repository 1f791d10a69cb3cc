"""The settings of Dask's local schedulers, for the tasks that compute arrays. Dask does not pass them to its tasks."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, NamedTuple

from coterie._base.borrowed import dask as borrowed_dask
from coterie._base.sizes import parse_bytes
from coterie._pool.progress import Bar
from coterie.array._core.adapters import SharedWork
from coterie.array._core.base import Array
from coterie.array._core.context import ComputeContext, Progress
from coterie.array._runtime import running
from coterie.exceptions import StoppedError


class _Settings(NamedTuple):
    """What the program has asked of one of Dask's local schedulers."""

    #: The number of threads: 0 for the calling thread alone, and None for the default.
    threads: int | None
    #: Whether it runs its tasks in other processes. `threads` is then their number.
    has_processes: bool
    #: The argument `memory_limit`. Dask ignores it, so it may be anything.
    limit: object
    #: Set when the scheduler has returned or raised, as after Ctrl-C.
    ended: threading.Event
    #: What to call then.
    cleanups: list[Callable[[], None]]


#: The settings of the scheduler that runs this task; None on a worker of a cluster.
_current: ContextVar[_Settings | None] = ContextVar("scheduler_settings", default=None)
#: The work that the running task shares with other tasks of its computation.
shared_work: ContextVar[SharedWork | None] = ContextVar("shared_work", default=None)


def at_end(cleanup: Callable[[], None]) -> None:
    """Call a function when the local scheduler that runs this task has ended."""
    if (settings := _current.get()) is not None:
        settings.cleanups.append(cleanup)


def has_processes() -> bool:
    """Whether this thread runs a scheduler that sends its tasks to other processes."""
    return (settings := _current.get()) is not None and settings.has_processes


def install() -> None:
    """Wrap Dask's schedulers, unless that is done."""
    borrowed_dask.wrap_scheduling(_schedule)


def context_of_task(arrays: Sequence[Array], *, is_part: bool = False) -> ComputeContext:
    """Return the context in which a task computes arrays."""
    # An unknown scheduler that runs a task on the main thread is a single-threaded one.
    is_main = threading.current_thread() is threading.main_thread()
    default = _Settings(0 if is_main else None, False, None, threading.Event(), [])
    threads, has_processes, limit, ended, _ = _current.get() or default
    # The scheduler's other threads compute the other parts.
    is_alone = is_part or threads == 0
    context = running.context_for(arrays, scheduler="sync") if is_alone else running.context_for(arrays)
    if threads and not is_alone:
        context = replace(context, threads=threads, remote_threads=0)
    # Dask does not know `memory_limit`, so programs may rely on its having no effect.
    return replace(
        context.for_step(),
        limit=_parse_limit(limit),
        may_exceed_limit=True,
        needs_pool=has_processes and context.engine is None and not context.is_step,
        shared=shared_work.get(),
        progress=Progress(_Stopper(ended)),
    )


def _parse_limit(limit: Any) -> int | None:
    """Return a memory limit in bytes; None for no limit, and for the "auto" of Dask's clusters."""
    return None if limit is None or limit == "auto" else parse_bytes(limit)


class _Stopper(Bar):
    """Stops a long task once nobody waits for it. Dask would let it run on in the background."""

    def __init__(self, ended: threading.Event) -> None:
        self._ended = ended

    def to(self, done: int) -> None:  # noqa: ARG002 - nothing is drawn
        if self._ended.is_set():
            raise StoppedError("Dask has abandoned the computation")


def _schedule(
    original: Callable[..., object], /, submit: Any, num_workers: int, *args: object, **settings: Any
) -> object:
    """Run a local scheduler, whose tasks can see its settings."""
    executor = getattr(submit, "__self__", None)
    if borrowed_dask.is_synchronous(executor):
        threads: int | None = 0
    elif isinstance(executor, ThreadPoolExecutor):
        threads = settings.get("threads") or (
            None if borrowed_dask.is_default_pool(executor) else num_workers
        )
    else:
        threads = num_workers
    is_local = threads == 0 or isinstance(executor, ThreadPoolExecutor)
    chosen = _Settings(threads, not is_local, settings.get("memory_limit"), threading.Event(), [])

    def submit_with_settings(function: Callable[..., object], /, *args: object, **kwargs: object) -> object:
        return submit(_call_with, chosen, function, *args, **kwargs)

    try:
        if is_local:
            return original(submit_with_settings, num_workers, *args, **settings)
        # This thread pickles the tasks, and computes those that no other process can.
        return _call_with(chosen, original, submit, num_workers, *args, **settings)
    finally:
        chosen.ended.set()
        for cleanup in chosen.cleanups:
            cleanup()


def _call_with(
    chosen: _Settings, function: Callable[..., object], /, *args: object, **kwargs: object
) -> object:
    token = _current.set(chosen)
    try:
        return function(*args, **kwargs)
    finally:
        _current.reset(token)
