"""The ways to start workers. `choice.py` picks one for processes.

- `templates.ForkedTemplate`: workers are forked from a template process, which was itself forked from this process
  when the pool was made, so they see all objects as they were then. `forks` says when that is possible.
- `interpreters.FreshTemplate`: workers are forked from a template that is a new interpreter and inherits no objects.
- `interpreters.ByContext`: multiprocessing starts the workers (spawn, forkserver).
- `threads.Threads`: workers are threads of this process.
"""

from __future__ import annotations

import functools
import threading
from typing import Any

from coterie._base import fork_hooks  # noqa: F401 - the hooks are needed wherever a pool or its worker runs
from coterie._serialization.namespaces import WorkerNamespace

# The ways to start workers besides multiprocessing's methods: a fork only while it is safe, and a fresh template.
CHECKED_FORK = "checked fork"
FRESH = "fresh"


class Starter:
    """Starts and ends the workers of a pool. The base class is a placeholder until a start method is chosen."""

    # Whether the initial workers are launched right away, before `start` is called for them.
    starts_early = False
    # How worker processes start: one of multiprocessing's methods, `CHECKED_FORK` or `FRESH`.
    way: str | None = None
    # Why workers cannot start, if the starter knows more than their exit code.
    start_failure: str | None = None

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._workers: dict[int, Any] = {}

    @functools.cached_property
    def main(self) -> WorkerNamespace:
        """The script's definitions that the workers have: none, unless a subclass sets this."""
        return WorkerNamespace()

    def start(self, worker: int) -> int:
        """Start a worker, and return its process id; 0 for a thread."""
        raise NotImplementedError

    def reap(self, worker: int) -> int | None:  # noqa: ARG002 - a thread has no exit code
        """Collect a worker that has ended, and return its exit code; None if unknown."""
        return 0

    def dismiss(self) -> None:
        """Prepare for shutdown: all workers have been told to exit, and no more will be started."""

    def workers(self) -> list[Any]:
        """Return the workers, as objects like `multiprocessing.Process`."""
        with self._lock:
            return [self._workers[worker] for worker in sorted(self._workers)]

    def stop(self) -> None:
        """Release everything that belongs to the workers, once all of them have ended.

        Several threads may call this at the same time.
        """
        for worker in self.workers():
            worker.join()

    def stop_now(self) -> None:
        """Like `stop`, but do not wait for a task that cannot be ended."""
        self.stop()

    def leave(self) -> None:
        """Close the descriptors that a forked child has inherited from its parent."""
