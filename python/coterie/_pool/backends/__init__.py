"""Where a pool's tasks run. `Backend` is the interface, and `core.py` describes what each backend's core offers.

- `processes.ProcessBackend`: in processes on this machine.
- `threads.ThreadBackend`: in threads of this process.
- `coterie._distributed.pool_backend.ClusterBackend`: on Dask or Ray.
"""

from __future__ import annotations

import functools
import itertools
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from coterie._coterie import PoolCore, PoolMap
from coterie._pool import cpus
from coterie._pool.chunks import Chunks
from coterie._pool.functions import CALL, ONE, CallStyle, Function
from coterie._pool.host import Host
from coterie._pool.options import PoolOptions

if TYPE_CHECKING:
    from coterie._pool.backends.core import Cluster, Core, Defined, Job, Map
    from coterie._pool.notebook.cells import CellWorkers


class Backend(ABC):
    """Starts a pool's workers, and defines the functions that they call."""

    core: Core
    #: The number of workers.
    size: int
    #: Whether tasks get the caller's own objects instead of copies.
    shares_objects = False
    #: Whether the workers are processes that belong to the pool.
    owns_processes = False
    #: Set if the workers belong to a cluster.
    cluster: Cluster | None = None
    #: Set if the workers were started in a notebook.
    notebook: CellWorkers | None = None

    def __init__(self, host: Host, options: PoolOptions) -> None:
        self.host = host
        self.options = options
        # Gives each call a number, so that a seeded program draws the same random numbers on every run.
        self.call_numbers: Iterator[int] = itertools.count()
        #: Whether the workers start with the first call.
        self.starts_late = False

    # Workers

    def prepare_late_start(self) -> None:  # noqa: B027 - optional
        """Make the last choices before `start`, if the workers start with the first call."""

    @abstractmethod
    def start(self) -> None:
        """Start the first workers, and the core's threads. The threads must run even if this fails."""

    def grow(self) -> None:  # noqa: B027 - optional
        """Start the workers that an executor's waiting calls need."""

    def catch_up(self) -> None:  # noqa: B027 - optional
        """Pass on the text that tasks have printed, before their results are used."""

    @abstractmethod
    def ignores_ctrl_c(self, job: Job) -> bool:
        """Return whether a job goes on after Ctrl-C."""

    @property
    def expected_size(self) -> int:
        """The number of workers for which a map is split."""
        return self.size

    # Calls

    @abstractmethod
    def define_call(
        self, func: Function, args: tuple[object, ...], kwds: dict[str, object]
    ) -> tuple[Defined, object]:
        """Return a single call's function, and the call's item."""

    @abstractmethod
    def define_map(
        self, func: Function, style: CallStyle, items: object, size: int, /, *, fails_once: bool
    ) -> tuple[Defined, Chunks | None]:
        """Return the function for a map with chunk size `size`, and the map's `Chunks` if items may share objects.

        With `fails_once`, the map raises only its first failure.
        """

    @abstractmethod
    def new_map(
        self,
        job: Any,
        function: Defined,
        count: int,
        items: Iterable[object] | None,
        chunks: Chunks | None,
        /,
    ) -> Map:
        """Return what collects the results of a map of `count` items. It also submits `items`, if they are given."""

    @abstractmethod
    def shared_copy(self, view: memoryview) -> memoryview:
        """Return a read-only copy of bytes, which workers read in place."""

    def with_globals(self, func: Function, items: object) -> Function:  # noqa: ARG002 - processes need them
        """Wrap a map's function, if it must carry globals that have changed since the workers started."""
        return func

    def with_seeds(
        self, func: Function, style: CallStyle, items: Iterable[object]
    ) -> tuple[Function, CallStyle, Iterable[object]]:
        """With a seed, wrap `func` so that it seeds the random generators, and number the items."""
        if self.options.seed is None:
            return func, style, items
        from coterie._pool.seeds import call_seeded  # hashlib loads slowly

        call = f"{self.options.seed}/{next(self.call_numbers)}"
        return functools.partial(call_seeded, func, style, call), ONE, enumerate(items)


class LocalBackend(Backend):
    """Workers on this machine, which the compiled core schedules."""

    core: PoolCore

    def __init__(self, host: Host, options: PoolOptions) -> None:
        super().__init__(host, options)
        self.size = options.processes or cpus.available()
        # Web applications create their executor before they define their functions.
        self.starts_late = options.is_executor
        self.core = PoolCore(
            host,
            self.size,
            retries=options.retries,
            task_timeout=options.task_timeout,
            tasks_max=options.maxtasksperchild,
            threads=self.shares_objects,
            memory_limit=options.memory_limit,
        )

    def start(self) -> None:
        try:
            self._populate()
        except BaseException:
            # Some workers may have started. Only the core's threads can stop them.
            self.core.terminate()
            raise
        finally:
            self.core.watch()

    @abstractmethod
    def _populate(self) -> None:
        """Start the first workers."""

    def new_map(
        self,
        job: Any,
        function: Defined,
        count: int,
        items: Iterable[object] | None,
        chunks: Chunks | None,
        /,
    ) -> Map:
        return PoolMap(job, function, count, items, chunks)


def pack_arguments(args: tuple[object, ...], kwds: dict[str, object]) -> tuple[CallStyle, object]:
    """Return the item of a single call. One positional argument is sent by itself, which is cheaper than a pair."""
    if len(args) == 1 and not kwds:
        return ONE, args[0]
    return CALL, (args, kwds)
