"""Tasks run in threads of this process, and nothing is pickled."""

from __future__ import annotations

import operator

from coterie._coterie import PoolFunction
from coterie._pool.backends import LocalBackend
from coterie._pool.functions import CALL, CallStyle, Function
from coterie._pool.host import Host
from coterie._pool.options import PoolOptions
from coterie._pool.starters.threads import Threads


class ThreadBackend(LocalBackend):
    """Workers are threads of this process."""

    shares_objects = True

    def __init__(self, host: Host, options: PoolOptions) -> None:
        super().__init__(host, options)
        host.starter = Threads(self.core, options)
        self._call = self.core.define(CALL, operator.call)

    def _populate(self) -> None:
        self.core.populate(1 if self.options.is_executor else self.size)

    def grow(self) -> None:
        self.core.grow()

    def ignores_ctrl_c(self, job: object) -> bool:  # noqa: ARG002 - only the main thread gets SIGINT
        return True

    def define_call(
        self, func: Function, args: tuple[object, ...], kwds: dict[str, object]
    ) -> tuple[PoolFunction, object]:
        # The function is an argument, so that nothing refers to it after the call.
        return self._call, ((func, *args), kwds)

    def define_map(
        self, func: Function, style: CallStyle, _items: object, _size: int, /, *, fails_once: bool
    ) -> tuple[PoolFunction, None]:
        return self.core.define(style, func, fails_once=fails_once), None

    def shared_copy(self, view: memoryview) -> memoryview:
        return memoryview(bytes(view))
