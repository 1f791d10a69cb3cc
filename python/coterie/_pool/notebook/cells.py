"""The first call of each cell gets fresh workers, while the earlier ones finish their calls."""

from __future__ import annotations

import os
import sys
import threading
import time
from types import ModuleType
from typing import TYPE_CHECKING

from coterie._base import kernels
from coterie._base.system.workers import is_background_thread
from coterie._base.warning import warn_caller
from coterie._pool.notebook.changes import Snapshot
from coterie._pool.options import PoolOptions
from coterie._pool.relay import Relay
from coterie._pool.starters import Starter
from coterie._pool.starters.templates import ForkedTemplate
from coterie._serialization.generators import Draws
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie._pool.runtime import Runtime

# How many seconds new workers wait for idle old workers to exit.
_EXIT_TIMEOUT = 1.0


class CellWorkers:
    """The state of a notebook from which workers start. They replace those of `previous`."""

    def __init__(self, options: PoolOptions, relay: Relay, previous: CellWorkers | None) -> None:
        self.relay = relay
        #: How many times the pool's workers have been replaced.
        self.generation: int = 0 if previous is None else previous.generation + 1
        self.snapshot = Snapshot(options.settings)
        self.draws = None if options.keep_workers else Draws(self.snapshot.generators(), self.generation)
        self._are_kept = options.keep_workers
        self._directory = _identify_directory()
        self._specs = _module_specs()
        # The cell whose calls the workers take. None until they start, or if they are never replaced.
        self._cell: object | None = None
        if previous is not None:
            relay.streams = previous.relay.streams
            relay.admit(0)

    def begin(self, starter: Starter) -> None:
        """Note that the workers start now."""
        self.snapshot.describe_workers(starter.main, starter if isinstance(starter, ForkedTemplate) else None)
        if not self._are_kept:
            self._cell = kernels.cell()

    def are_outdated(self) -> bool:
        """Return whether another cell has run since the workers were started."""
        cell = kernels.cell()
        if self._cell is None or cell is None or cell is self._cell:
            return False
        # Keep the current workers if the call comes from a callback. Such a call continues earlier work, and new
        # workers would inherit the callback thread's signal mask.
        return not is_background_thread()

    def keep(self, obstacle: str) -> None:
        """Let the running cell use these workers, because `obstacle` prevents a fork of new ones."""
        specs = _module_specs()
        missed = [
            f"the reload of {name}" for name, spec in self._specs.items() if specs.get(name, spec) is not spec
        ]
        if _identify_directory() != self._directory:
            missed.append("the new working directory")
        if missed:
            raise ConfigError(
                f"The pool's workers would miss {' and '.join(missed)}, and it cannot fork new ones, because this process "
                f"now has {obstacle}. Create a new pool"
            )
        warn_caller(
            f"The pool keeps the workers of an earlier cell, because this process now has {obstacle}. They see your "
            "current functions and globals, but not the settings that you have changed in libraries since. "
            "Create a new pool for those, or pass keep_workers=True to do without them."
        )
        self._cell = kernels.cell()

    @staticmethod
    def hand_over(replaced: Runtime, successor: Runtime) -> None:
        """Let `replaced` finish its calls in the background, while `successor` takes the new ones."""
        arguments = (replaced, successor.earlier, successor.host.relay)
        threading.Thread(target=_retire, args=arguments, name="coterie-retire", daemon=True).start()


def _identify_directory() -> tuple[int, int]:
    """Return the device and the inode of the working directory. Unlike its path, these exist after it is deleted."""
    status = os.stat(os.curdir)  # noqa: PTH116 - pathlib loads slowly
    return status.st_dev, status.st_ino


def _module_specs() -> dict[str, object]:
    """Return the spec of each module, which a reload replaces."""
    return {
        name: vars(each).get("__spec__")
        for name, each in sys.modules.copy().items()
        if type(each) is ModuleType
    }


def _retire(replaced: Runtime, earlier: list[Runtime], relay: Relay) -> None:
    replaced.core.close()
    is_finished = _admit_gradually(replaced, earlier, relay)
    # The old workers have reported which random generators they have drawn from.
    for old_relay in filter(None, (each.host.relay for each in earlier)):
        old_relay.catch_up(always=True)
    relay.admit(None, is_complete=is_finished)
    replaced.earlier = []
    replaced.release()


def _admit_gradually(replaced: Runtime, earlier: list[Runtime], relay: Relay) -> bool:
    """Let one new worker begin each time that an old one becomes idle. Return whether all old calls have ended."""
    admitted = 0
    deadline = time.monotonic() + _EXIT_TIMEOUT
    # Do not wait for a lazy map that still has input, because it may never end.
    while all(feed.is_sealed for each in earlier for feed in each.open_feeds()):
        busy = sum(each.core.statistics()["waiting"] for each in earlier if each.is_alive())
        # Give idle workers a moment to exit, because the new workers' initializer may need their resources, such as
        # a port or a GPU.
        if not busy and (replaced.core.is_stopped() or time.monotonic() > deadline):
            return True
        idle = replaced.backend.size - busy
        if busy and idle > admitted:
            admitted = idle
            relay.admit(admitted)
        time.sleep(0.02 if busy else 0.002)
    return False
