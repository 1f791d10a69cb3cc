"""Workers for joblib that behave like loky's: new interpreters that later calls reuse, and that exit when idle."""

from __future__ import annotations

import atexit
import contextlib
import functools
import multiprocessing
import pickle
import threading
import time
from collections.abc import Mapping
from typing import NamedTuple

from coterie._base.system import at_fork
from coterie._base.system.workers import IS_FORK_SAFE
from coterie._pool.functions import Function
from coterie._pool.options import LOKY
from coterie._pool.pool import Pool, runtime_of
from coterie._pool.starters.interpreters import Interpreter
from coterie._serialization.settings import calls
from coterie._serialization.settings.comparison import Policy
from coterie._serialization.settings.named import Selection

# Every worker needs these modules, so the template imports them once. On macOS it must not, because they load Apple's
# libraries, which do not survive a fork.
_MODULES = ("joblib", "coterie._serialization.settings.calls") if IS_FORK_SAFE else ()


class WorkerOptions(NamedTuple):
    """The settings of workers. Idle workers are reused only if all of them match."""

    size: int
    blas_threads: int | None
    initializer: Function | None
    initargs: tuple[object, ...]
    environment: Mapping[str, str]
    idle_timeout: float
    forks: bool
    selection: Selection


class _ReusablePool(Pool):
    """A pool whose workers have the program's settings, but none of its files and sockets unless they are forked."""

    _conventions = LOKY

    def __init__(self, settings: WorkerOptions, version: calls.Version) -> None:
        self._interpreter = None if settings.forks else Interpreter(settings.environment, _MODULES)
        # A notebook's cells can share the workers, because joblib's calls send their functions by value.
        super().__init__(
            settings.size,
            functools.partial(calls.initialize_worker, version, calls.PROCESS_TOKEN, settings.initializer),
            settings.initargs,
            context=multiprocessing.get_context("fork") if settings.forks else None,
            blas_threads=settings.blas_threads,
            keep_workers=True,
        )


class Workers:
    """A pool that starts when it is needed, and ends when it has been idle for too long."""

    def __init__(self, settings: WorkerOptions) -> None:
        self.settings = settings
        self._lock = threading.Lock()
        self._pool: Pool | None = None
        self.publisher = calls.Publisher(settings.selection, Policy(LOKY.call), forks=settings.forks)
        # The last version, as `share_settings` has returned it.
        self._shared: calls.Version | None = None
        # Set when `_pool` is ended, which also ends the thread that watches it.
        self._ended = threading.Event()
        # None while the pool is in use.
        self._idle_since: float | None = None

    def acquire(self) -> Pool:
        """Return the running pool, which stays until `release` is called."""
        with self._lock:
            self._idle_since = None
            is_stale = not self.is_busy() and self.publisher.detect_reload()
            if is_stale or self._pool is None or not runtime_of(self._pool).is_alive():
                return self._start(self.publisher.publish())
            return self._pool

    def _start(self, version: calls.Version) -> Pool:
        self._end()
        self._pool = _ReusablePool(self.settings, version)
        self.publisher.are_workers_bound = self.settings.forks or self.settings.selection is not True
        self.publisher.are_workers_stale = False
        self._ended = threading.Event()
        threading.Thread(target=self._watch, args=(self._ended,), name="coterie-idle", daemon=True).start()
        return self._pool

    def share_settings(self, pool: Pool) -> tuple[Pool, calls.Version]:
        """Return the program's current settings, after `pool`, or after a new pool if that one cannot take them over.

        The settings are in shared memory, so that calls do not copy them.
        """
        version = self.publisher.publish()
        number, pickled = version
        if not number:
            return pool, version
        with self._lock:
            if self.publisher.are_workers_stale and not self.is_busy():
                if not self.settings.forks:  # they take no settings=, which the warning would advise
                    self.publisher.note_restart()
                pool = self._start(version)
        shared = self._shared
        if shared is None or shared.number != number:
            with contextlib.suppress(MemoryError):
                pickled = pickle.PickleBuffer(runtime_of(pool).backend.shared_copy(memoryview(pickled)))
            shared = calls.Version(number, pickled)
            self._shared = shared
        return pool, shared

    def release(self) -> None:
        """Begin the pool's idle time."""
        self._idle_since = time.monotonic()
        if self._pool is not None and not runtime_of(self._pool).is_alive():
            self.end()

    def is_busy(self) -> bool:
        """Return whether tasks are unfinished. Calls that share one backend can still have some after `release`."""
        pool = self._pool
        return (
            pool is not None
            and runtime_of(pool).is_alive()
            and runtime_of(pool).core.statistics()["waiting"] > 0
        )

    def end(self) -> None:
        """End the pool now."""
        with self._lock:
            self._end()

    def _end(self) -> None:
        self._ended.set()
        self._shared = None
        if self._pool is not None:
            self._pool.terminate()
            self._pool = None

    def _watch(self, ended: threading.Event) -> None:
        # Calls do not wake this thread. It sleeps until the earliest time at which the timeout can expire.
        timeout = self.settings.idle_timeout
        remaining = timeout
        while not ended.wait(max(remaining, 0.05)):
            with self._lock:
                since = None if self.is_busy() else self._idle_since
                remaining = timeout if since is None else since + timeout - time.monotonic()
                if since is not None and remaining <= 0 and not ended.is_set():
                    self._end()


class _Idle:
    """The workers that no joblib call uses. There are several if calls have overlapped."""

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Start without workers, as a forked child must."""
        self._lock = threading.Lock()
        self._kept: list[Workers] = []

    def take(self, wanted: WorkerOptions) -> Workers:
        """Return workers that have these settings, and end the idle ones that have others."""
        with self._lock:
            matching = [each for each in self._kept if each.settings == wanted]
            unwanted = [each for each in self._kept if each not in matching and not each.is_busy()]
            taken = matching[-1] if matching else Workers(wanted)
            self._kept = [each for each in self._kept if each is not taken and each not in unwanted]
        for workers in unwanted:
            workers.end()
        return taken

    def keep(self, workers: Workers) -> None:
        """Keep workers for a later call."""
        workers.release()
        with self._lock:
            self._kept.append(workers)

    def end(self) -> None:
        """End all idle workers."""
        while self._kept:
            self._kept.pop().end()


idle = _Idle()
atexit.register(idle.end)
at_fork(after_in_child=idle.forget)
