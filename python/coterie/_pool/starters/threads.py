"""Starts workers that are threads of this process."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace

from coterie._coterie import PoolCore, PoolWorkerChannel
from coterie._pool.options import PoolOptions
from coterie._pool.starters import Starter

# Seconds to wait for idle threads to end.
_TIMEOUT = 0.2


class Threads(Starter):
    """Workers are threads of this process."""

    def __init__(self, core: PoolCore, options: PoolOptions) -> None:
        super().__init__()
        self.core = core
        self._initializer = options.initializer
        self._initargs = options.initargs
        # If the name is None, the thread keeps its default name, as in multiprocessing.
        self.names: Iterator[str | None] = (
            options.name and f"{options.name}-{each}" for each in itertools.count(1)
        )
        # A pool's threads are daemonic, because a task that never ends must not keep the interpreter from exiting.
        # Threads that tasks start inherit this setting.
        self._daemon = None if options.is_executor else True

    def start(self, worker: int) -> int:
        with self._lock:
            arguments = (worker, self.core.channel(worker))
            thread = threading.Thread(None, self.worker, next(self.names), arguments, daemon=self._daemon)
            self._workers[worker] = thread
            thread.start()
            return 0

    def worker(self, worker: int, channel: PoolWorkerChannel) -> None:
        """Run a worker. Do not rename this method: its name appears in a thread's default name."""
        try:
            if self._initializer is not None:
                self._initializer(*self._initargs)
        except BaseException as error:  # noqa: BLE001 - it is raised in the threads that wait for a result
            self.core.fail(error)
        else:
            channel.run(SimpleNamespace(loads=None, dumps=None))  # threads share objects, and pickle nothing
        finally:
            self.core.left(worker)

    def stop_now(self) -> None:
        """Wait for the idle threads to end. A thread that runs a task ends by itself after the task."""
        end = time.monotonic() + _TIMEOUT
        for thread in self.workers():
            if thread is not threading.current_thread():
                thread.join(max(0.0, end - time.monotonic()))

    def leave(self) -> None:
        self._workers.clear()
