"""The ways to start workers. `choice.py` picks one for processes.

- `templates.ForkedTemplate`: workers are forked from a template process, which was itself forked from this process
  when the pool was made, so they see all objects as they were then. `forks` says when that is possible.
- `templates.FreshTemplate`: workers are forked from a template that is a new interpreter and has only what it is sent.
- `contexts.ByContext`: multiprocessing starts the workers (spawn, forkserver).
- `threads.Threads`: workers are threads of this process.
- `Late`: one of the others, chosen with the pool's first call.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from coterie._base import fork_hooks  # noqa: F401 - the hooks are needed wherever a pool or its worker runs
from coterie._pool import forks
from coterie._pool.functions import Main

Initializer = Callable[..., object] | None


class Starter(Protocol):
    """The interface through which a pool starts and ends workers."""

    main: Main
    # Whether the starter begins to start the first workers by itself, before `start` is called.
    starts_early: bool

    def start(self, worker: int) -> int:
        """Start a worker, and return its process id; 0 for a thread."""

    def reap(self, worker: int) -> int | None:
        """Collect a worker that has ended, and return its exit code; None if unknown."""

    def dismiss(self) -> None:
        """Prepare for the end: all workers were told to end, and no more will be started."""

    def workers(self) -> list[Any]:
        """Return the workers, as objects like `multiprocessing.Process`."""

    def stop(self) -> None:
        """Release everything that belongs to the workers, once all of them have ended."""

    def leave(self) -> None:
        """Close the descriptors that a forked child has inherited from its parent."""


class Late:
    """Workers start with the pool's first call, so that they have the functions that were defined until then.

    The `reserve` is a template that was forked when the pool was made, for the case that this process cannot be forked
    any more when the first call comes.
    """

    def __init__(self, choose: Callable[[], Starter], reserve: Starter | None) -> None:
        self._choose, self._reserve = choose, reserve
        # The starter that is used since the first call.
        self.chosen: Starter | None = None

    @property
    def has_begun(self) -> bool:
        """Whether the first call has come."""
        return self.chosen is not None

    @property
    def main(self) -> Main:
        """Which functions and classes of this process's ``__main__`` workers can find by name."""
        return Main() if self.chosen is None else self.chosen.main

    def begin(self) -> Starter:
        """Return the starter to use from now on."""
        if self._reserve is not None and forks.obstacle() is None:
            # First of all: the process that is forked next would keep the reserve from noticing its end.
            self._reserve.stop()
            self._reserve = None
        self.chosen = self._reserve or self._choose()
        return self.chosen

    def workers(self) -> list[Any]:
        """Return the workers."""
        return [] if self.chosen is None else self.chosen.workers()

    def stop(self) -> None:
        """Release everything that belongs to the workers, once all of them have ended."""
        starter = self.chosen or self._reserve
        if starter is not None:
            starter.stop()

    def leave(self) -> None:
        """Close the descriptors that a forked child has inherited from its parent."""
        starter = self.chosen or self._reserve
        if starter is not None:
            starter.leave()
