"""The backend of a pool whose tasks run on a Dask or Ray cluster."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NoReturn

from coterie._distributed.pool_core import Job, RemoteCore, RemoteFunction
from coterie._pool.backends import Backend, pack_arguments
from coterie._pool.functions import CallStyle, Function
from coterie._pool.host import Host
from coterie._pool.options import PoolOptions
from coterie._pool.starters import Starter
from coterie.exceptions import ConfigError


class ClusterBackend(Backend):
    """Workers belong to a cluster."""

    core: RemoteCore

    def __init__(self, host: Host, options: PoolOptions) -> None:
        # Only the core refers to the user's client, so that an ended pool does not keep it open.
        super().__init__(host, options.without_engine())
        self.core = RemoteCore(host.notify, options)
        self.cluster = self.core
        self.size = self.core.size
        host.starter = _ClusterWorkers(self.core)

    def start(self) -> None:
        self.core.watch()

    def ignores_ctrl_c(self, job: object) -> bool:  # noqa: ARG002 - any job can be canceled
        return False

    @property
    def expected_size(self) -> int:
        return self.core.expected_size

    def define_call(
        self, func: Function, args: tuple[object, ...], kwds: dict[str, object]
    ) -> tuple[RemoteFunction, object]:
        style, item = pack_arguments(args, kwds)
        func, style, (item,) = self.with_seeds(func, style, [item])
        return self.core.define(style, func), item

    def define_map(
        self,
        func: Function,
        style: CallStyle,
        _items: object,
        _size: int,
        /,
        *,
        fails_once: bool,  # noqa: ARG002 - it only saves local workers some pickling
    ) -> tuple[RemoteFunction, None]:
        return self.core.define(style, func, is_map=True), None

    def new_map(
        self,
        job: Job,
        function: RemoteFunction,
        _count: int,
        items: Iterable[object] | None,
        _chunks: object,
        /,
    ) -> Job:
        if items is not None:
            job.offer(function, items, sealed=True)
        return job

    def shared_copy(self, view: memoryview) -> NoReturn:  # noqa: ARG002 - it is refused
        raise ConfigError(
            "workers on a cluster cannot share this machine's memory: pass the array to each call"
        )


class _ClusterWorkers(Starter):
    """The cluster starts its own workers, so the pool only has to release it."""

    def __init__(self, core: RemoteCore) -> None:
        super().__init__()
        self._core = core

    def stop(self) -> None:
        self._core.release_cluster()

    def leave(self) -> None:
        self._core.reset_after_fork()
