"""The main function of worker processes, and how they encode results and errors."""

from __future__ import annotations

import os
import signal
import sys
import threading
import traceback
from collections.abc import Iterator
from types import FrameType
from typing import TYPE_CHECKING

from coterie._base import kernels
from coterie._base.borrowed import stdlib
from coterie._base.contexts import contextmanager
from coterie._base.system.workers import accept_ctrl_c
from coterie._coterie import PoolWorkerChannel, pool_follow
from coterie._pool import cpus, forks, limits, shared_copies
from coterie._pool.failures import dump_failure, unencodable
from coterie._pool.functions import Dumper, loads
from coterie._pool.options import PoolOptions
from coterie._pool.relay import Relay, WorkerRelay
from coterie._serialization import initialized
from coterie._serialization.namespaces import WorkerNamespace

if TYPE_CHECKING:
    from coterie._serialization.generators import Draws

# How many seconds a worker waits for multiprocessing queues to flush after its initializer has failed.
_TIMEOUT = 1.0

_READ_ONLY_NOTE = (
    "Memory maps and shared arrays reach a worker read-only. Change a copy, np.array(x), or open the file in the task "
    'with np.memmap(path, mode="r+", ...).'
)


class Codec:
    """Unpickles a worker's tasks, and pickles its results and errors."""

    def __init__(self) -> None:
        self.loads = loads
        self.dumps = Dumper(WorkerNamespace(is_pool=True))
        self.report_unfetched = self.dumps.descriptors.report_unfetched

    def failure(self, error: BaseException) -> bytes:
        """Pickle an exception, the text of its traceback, and a summary in case it cannot be rebuilt."""
        return dump_failure(error, self.dumps.descriptors)

    def encoding_failure(self, why: BaseException, result: object) -> bytes:
        """Pickle the error of a result that cannot be pickled."""
        return self.failure(unencodable(why, result))


class _WorkerCodec(Codec):
    """A `Codec` that also handles a child process forked by a task.

    Such a child has no channel to the pool, so it exits when an exception escapes from the task.
    """

    def __init__(self) -> None:
        super().__init__()
        self._process = os.getpid()

    def failure(self, error: BaseException) -> bytes:
        if os.getpid() == self._process:
            if type(error) is ValueError and any(
                type(each) is str and "read-only" in each for each in error.args
            ):
                error.add_note(_READ_ONLY_NOTE)
            return super().failure(error)
        code = error.code if isinstance(error, SystemExit) else "".join(traceback.format_exception(error))
        try:
            if not isinstance(code, int | None):
                sys.stderr.write(f"{code}\n")
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            os._exit(code or 0 if isinstance(code, int | None) else 1)


class WorkerSetup:
    """Everything that a pool's worker processes start with. They inherit this object, or receive it as a pickle."""

    def __init__(self, options: PoolOptions, files: list[tuple[int, ...]], relay: Relay) -> None:
        workers = len(files)
        threads = options.blas_threads
        # For each worker, the descriptors of the pool's shared memory.
        self.files = files
        self.relay = WorkerRelay(relay)
        self.initializer = options.initializer
        self.initargs = options.initargs
        # The pickle of both, in place of them, in a fresh template. Each worker unpickles it for itself, because the
        # initializer's module may open a connection when it is imported.
        self.pickled_call: bytes | None = None
        # The pickle of the program's settings and digests, for workers that import its modules again.
        self.settings: bytes | None = None
        self.inherits_seed = options.conventions.inherits_state
        # Whether the program has asked for "fork". Its workers then keep its connections and random streams.
        self.is_fork_chosen = False
        # In a forked template: the program's generators that get a new stream in each worker.
        self.unseeded: list[object] = []
        # Tracks which random generators a notebook's tasks have used.
        self.draws: Draws | None = None
        self.returns_by_value = options.conventions.returns_by_value
        # How deeply pools are nested: 1 in the main program's pool, 2 in a pool that one of its workers creates.
        self.depth = cpus.depth + 1
        # How many workers share the CPUs.
        self.sharers = cpus.sharers * workers
        if threads is None:
            # If there is only one worker, it may use as many threads as this process.
            is_unlimited = workers == 1 or limits.is_decided()
            threads = 0 if is_unlimited else max(1, cpus.available() // workers)
        # How many threads each numeric library may use. If 0, the libraries keep their own settings.
        self.threads = threads
        if threads:
            limits.loaded()  # forked workers inherit the result of this search
        # The program's signal handlers, which forked workers keep. marimo's SIGINT handler is left out, because it
        # belongs to marimo's kernel.
        self.sigterm = signal.getsignal(signal.SIGTERM)
        self.sigint = None if kernels.is_marimo() else signal.getsignal(signal.SIGINT)

    def __getstate__(self) -> dict[str, object]:
        """Return the state for a worker that is not forked. The program's signal handlers are replaced with None."""
        return vars(self) | {name: None for name in ("sigterm", "sigint") if callable(getattr(self, name))}

    def initializer_call(self) -> initialized.InitializerCall | None:
        """Return the initializer and its arguments; None if there is no initializer."""
        if self.pickled_call is not None:
            self.initializer, self.initargs = loads(self.pickled_call)
            self.pickled_call = None
        return None if self.initializer is None else (self.initializer, self.initargs)

    def without_initializer(self) -> WorkerSetup:
        """Return a copy that holds none of the program's objects, and so can be pickled by name."""
        setup = object.__new__(WorkerSetup)
        vars(setup).update(vars(self), initializer=None, initargs=())
        return setup

    def apply(self) -> None:
        """Apply the depth, the share of CPUs and the thread limit to this process."""
        cpus.depth = self.depth
        cpus.sharers = self.sharers
        limits.announce(self.threads)


def work(setup: WorkerSetup, worker: int, sentinel: int, is_forked: bool) -> None:
    """Run a worker process until the pool ends it.

    `sentinel` signals the end of the pool's process. `is_forked` says whether a template has forked the worker.
    """
    if not is_forked:
        setup.apply()  # For forked workers, the template has already made these two calls.
        limits.limit_openblas(setup.threads)
    channel = PoolWorkerChannel(list(setup.files[worker]), len(setup.files), worker)
    shared_copies.memory_file = setup.files[worker][0]
    if channel.is_superfluous() and setup.initializer is None and setup.pickled_call is None:
        return  # the pool was closed before this worker started, and there is no initializer to run
    limits.limit_others(setup.threads)
    # A native thread ends this process when the pool's process dies, even while a task holds the GIL.
    pool_follow(sentinel, False)

    interrupted = _handle_signals(channel, setup)
    forks.is_method_implied = is_forked and not setup.is_fork_chosen
    _reseed(setup)
    stdlib.forget_executors()
    codec = _WorkerCodec()
    try:
        _initialize(setup, worker)
    except BaseException as error:  # noqa: BLE001 - it is raised in the threads that wait for a result
        failure = codec.failure(error)
        # Flush first, because the pool may kill this worker as soon as it learns of the failure.
        _empty_queues()
        channel.give_up(failure)
        raise SystemExit(1) from None
    if signal.getsignal(signal.SIGINT) is not interrupted:
        setup.relay.report_ctrl_c_ignored()
    channel.run(codec)
    codec.dumps.descriptors.wait_until_fetched()
    if setup.draws is not None:
        setup.relay.report_streams(setup.draws.streams())
    # End the executors that tasks have left open, like joblib's. Python would shut them down at exit, but
    # multiprocessing first waits for their processes, and so would hang.
    stdlib.run_threading_atexits()


def _initialize(setup: WorkerSetup, worker: int) -> None:
    """Wait until the pool admits this worker, and run the initializer."""
    setup.relay.prepare()
    streams, is_complete = setup.relay.wait_for_admission(worker)
    if setup.draws is not None:
        setup.draws.begin(worker, streams, is_complete=is_complete)
    with _receiving_settings(setup):
        initialized.initialize(
            setup.initializer_call,
            returns_by_value=setup.returns_by_value,
            identity=None if setup.is_fork_chosen else stdlib.own_identity(),
        )
    if setup.draws is not None:
        initialized.watch_generators(setup.draws)


@contextmanager
def _receiving_settings(setup: WorkerSetup) -> Iterator[None]:
    """Apply or compare the program's globals, around the initializer."""
    if setup.settings is None:
        yield
        return
    from coterie._serialization.script import Mirror  # forked workers do not need it
    from coterie._serialization.settings.receiver import Receiver  # nor this

    script = Mirror()
    snapshot, expected = loads(setup.settings)
    receiver = Receiver(snapshot, "Set these in an initializer=.", expected)
    with receiver.importing():
        setup.initializer_call()  # imports the initializer's modules
    with receiver.initializing():
        script.update()
        yield
        script.update()
    script.update()
    for problem in receiver.take_problems():
        setup.relay.warn(problem, problem)


def _handle_signals(channel: PoolWorkerChannel, setup: WorkerSetup) -> object:
    """Install a worker's signal handlers. Return the SIGINT handler, through which the pool interrupts tasks."""

    def interrupted(number: int, frame: FrameType | None) -> None:
        if channel.is_interrupted():
            raise KeyboardInterrupt
        if callable(setup.sigint) and setup.sigint is not signal.default_int_handler:
            setup.sigint(number, frame)

    def terminated(*_: object) -> None:
        # Exit only if the pool no longer needs this worker. A SIGTERM that is sent to all processes, as when systemd
        # stops a service, is meant for the program, which may want to finish its tasks.
        if channel.is_superfluous():
            # Raise the signal again with the default action, so that the exit status shows it.
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)

    if setup.sigterm is not signal.SIG_DFL:
        signal.signal(signal.SIGTERM, setup.sigterm if callable(setup.sigterm) else terminated)
    # Keep ignoring SIGINT if the program does. Some programs ignore it while they create a pool, so that the workers
    # inherit that setting.
    signal.signal(signal.SIGINT, signal.SIG_IGN if setup.sigint is signal.SIG_IGN else interrupted)
    # SIGINT was ignored or blocked until now, because Ctrl-C in the terminal also reaches the workers.
    accept_ctrl_c()
    return interrupted


def _empty_queues() -> None:
    """Flush the multiprocessing queues that the initializer used, because a failing pool kills workers at once."""
    flushing = threading.Thread(target=stdlib.run_finalizers, daemon=True)
    flushing.start()
    flushing.join(_TIMEOUT)  # a time limit, because a full queue that is never read would block forever


def _reseed(setup: WorkerSetup) -> None:
    """Reseed NumPy's global generator and those in the program's globals, unless the program has seeded them.

    Python reseeds its own generator in the same way after a fork.
    """
    if setup.unseeded:
        from coterie._serialization.generators import branch  # only such programs need it

        for inherited in setup.unseeded:
            branch(inherited, stdlib.own_identity())
    if (random := sys.modules.get("numpy.random")) is None:
        return
    generator = random.mtrand._rand._bit_generator  # noqa: SLF001 - older NumPy has no public way
    if not setup.inherits_seed:
        random.seed()
    elif type(generator) is random.MT19937 and generator._seed_seq is not None:  # noqa: SLF001 - `seed` resets it to None
        random.set_state(random.MT19937().state)
