"""Tasks run in worker processes on this machine."""

from __future__ import annotations

import functools
import operator
from typing import TYPE_CHECKING

from coterie._base import kernels
from coterie._base.system.threads import status as thread_status
from coterie._coterie import PoolCore, PoolFunction
from coterie._pool import forks
from coterie._pool.backends import Backend, LocalBackend, pack_arguments
from coterie._pool.chunks import Chunks, EncodedFunction, closure_generators, is_constant
from coterie._pool.functions import CallStyle, Function, dump_by_name
from coterie._pool.host import Host
from coterie._pool.options import PoolOptions
from coterie._pool.relay import Relay
from coterie._pool.starters import Starter
from coterie._pool.starters.choice import choose_starter, chosen_method
from coterie._pool.starters.templates import ReserveTemplate
from coterie._pool.worker import WorkerSetup
from coterie._serialization.namespaces import is_importable

if TYPE_CHECKING:
    from coterie._pool.backends.core import Job

# How many recently used functions stay defined in the workers, so that repeated calls need not resend them. One can be
# evicted at any time, because an unfinished call keeps its own definition alive.
_FUNCTIONS_MAX = 256


class ProcessBackend(LocalBackend):
    """Workers are processes on this machine. In a notebook, they replace those of `previous`."""

    owns_processes = True

    def __init__(self, host: Host, options: PoolOptions, previous: Backend | None) -> None:
        super().__init__(host, options)
        self._define_by_name = functools.lru_cache(_FUNCTIONS_MAX)(
            functools.partial(_define_by_name, self.core)
        )
        self._relay = Relay(forwards=options.logs)
        host.relay = self._relay
        if previous is not None:
            self.starts_late = False
            self.call_numbers = previous.call_numbers
        try:
            if not self.starts_late:
                self._choose_starter(previous)
            elif chosen_method(options.context) is None and forks.is_single_threaded():
                # By the first call, native threads may make forking unsafe. So fork a template now, in reserve.
                self._choose_starter(is_reserve=True)
        except BaseException:
            self._relay.leave()
            raise

    # Workers

    def _choose_starter(self, previous: Backend | None = None, *, is_reserve: bool = False) -> None:
        # The pools of joblib and of bags get all their globals with each call, or last for only one call.
        if self.options.conventions.inherits_state and kernels.cell() is not None:
            from coterie._pool.notebook.cells import CellWorkers  # only notebooks need it

            replaced = None if previous is None else previous.notebook
            self.notebook = CellWorkers(self.options, self._relay, replaced)
        files = [tuple(self.core.files(worker)) for worker in range(self.size)]
        setup = WorkerSetup(self.options, files, self._relay)
        setup.draws = None if self.notebook is None else self.notebook.draws
        way = None if previous is None else previous.host.starter.way
        self.host.starter = choose_starter(self.options, setup, self._relay, way, is_reserve=is_reserve)

    def prepare_late_start(self) -> None:
        reserve = self.host.starter
        if isinstance(reserve, ReserveTemplate) and forks.obstacle() is not None:
            return
        # Stop the reserve first, or the next forked process would hold its channel open.
        reserve.stop()
        self.host.starter = Starter()  # a placeholder, in case the choice fails
        self._choose_starter()

    def start(self) -> None:
        if self.notebook is not None:
            self.notebook.begin(self.host.starter)
        else:
            self.host.starter.main.checks_conflicts = self.options.conventions.inherits_state
        super().start()
        self._relay.listen()

    def _populate(self) -> None:
        if self.host.starter.starts_early:
            self.core.expect()  # the template is already starting them
        else:
            self.core.populate(self.size)

    def catch_up(self) -> None:
        self._relay.catch_up()

    def ignores_ctrl_c(self, job: Job) -> bool:
        """Return whether the initializer or a task has changed the handler of SIGINT."""
        workers = self.host.starter.workers()
        statuses = (thread_status(workers[each].pid) for each in job.runners(None))
        return self._relay.ignores_ctrl_c() or any(each and each.ignores_sigint for each in statuses)

    # Calls

    def with_globals(self, func: Function, items: object) -> Function:
        return func if self.notebook is None else self.notebook.snapshot.for_map(func, items)

    def define_call(
        self, func: Function, args: tuple[object, ...], kwds: dict[str, object]
    ) -> tuple[PoolFunction, object]:
        if self.notebook is not None:
            func = self.notebook.snapshot.for_call(func, (*args, *kwds.values()))
        is_named = is_importable(func, self.host.starter.main)
        encoded = None if is_named else EncodedFunction(func, self.host.dumps)
        definition = None if encoded is None else encoded.definition
        if encoded is not None and (definition is None or encoded.shares_objects([*args, *kwds.values()])):
            func = functools.partial(func, *args, **kwds)
            args = ()
            kwds = {}
            definition = None
            if self.host.dumps.descriptors.are_scarce:
                # Unlike a function, an argument is not pickled while the call has to wait.
                args = (func,)
                func = operator.call
        style, item = pack_arguments(args, kwds)
        if self.options.seed is not None:
            func, style, (item,) = self.with_seeds(func, style, [item])
        elif definition is not None:
            return self.core.define(style, *definition, calls=1), item
        return self._define(func, style, is_fresh=True), item

    def define_map(
        self, func: Function, style: CallStyle, items: object, size: int, /, *, fails_once: bool
    ) -> tuple[PoolFunction, Chunks | None]:
        dumper = self.host.dumps
        define = functools.partial(self.core.define, fails_once=fails_once)
        if is_importable(func, dumper.main):
            function = self._define(func, style, fails_once=fails_once)
        else:
            encoded = EncodedFunction(func, dumper)
            if encoded.definition is None or not is_constant(func, dumper.main):
                if generators := closure_generators(func, dumper.main):
                    from coterie._pool.repeated_draws import WatchedFunction  # seldom needed

                    func = WatchedFunction(func, generators)
                    encoded = EncodedFunction(func, dumper)
                # The function's state must not carry over from one chunk to the next. Without a definition, each chunk
                # brings its own, and the map's is never loaded.
                chunks = Chunks(dumper, define, func, style, max(size, 1), encoded)
                return define(style, *(encoded.definition or (b"", [])), calls=1), chunks
            function = define(style, *encoded.definition)
        # The integers in a range share no objects.
        if size <= 1 or type(items) is range:
            return function, None
        return function, Chunks(dumper, define, func, style, size, None)

    def _define(
        self, func: Function, style: CallStyle, *, is_fresh: bool = False, fails_once: bool = False
    ) -> PoolFunction:
        """Define a function. With `is_fresh`, it is unpickled again for each call, unless it is found by name."""
        if not is_importable(func, self.host.starter.main):
            definition = self.host.dumps.encode(func) or self.host.dumps.function(func)
            return self.core.define(style, *definition, calls=int(is_fresh), fails_once=fails_once)
        if fails_once:
            # Workers repeat this definition's first failure for every later item, so no other map may use it.
            return self.core.define(style, bytes(dump_by_name(func)), fails_once=True)
        return self._define_by_name(func, style)

    def shared_copy(self, view: memoryview) -> memoryview:
        placed = self.core.place(view)
        if placed is None:
            raise MemoryError(
                f"the pool's shared memory has no room for {view.nbytes} bytes: delete shared objects, or set a larger memory_limit"
            )
        return placed


def _define_by_name(core: PoolCore, func: Function, style: CallStyle) -> PoolFunction:
    return core.define(style, bytes(dump_by_name(func)))
