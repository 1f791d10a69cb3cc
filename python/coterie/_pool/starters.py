"""The ways to start workers.

- `ForkedTemplate`: workers are forked from a template process, which was itself forked from this process when
  the pool was made, so they see all objects as they were then. `forks` says when that is possible.
- `FreshTemplate`: workers are forked from a template that is a new interpreter and has only what it is sent.
- `ByContext`: multiprocessing starts the workers (spawn, forkserver).
- `Threads`: workers are threads of this process.
- `Late`: one of the others, chosen with the pool's first call.
"""

from __future__ import annotations

import abc
import contextlib
import gc
import os
import pickle
import select
import signal
import socket
import sys
import threading
import time
import warnings
from collections import deque
from collections.abc import Callable, Iterator
from multiprocessing import process as processes, reduction, util
from multiprocessing.context import BaseContext, set_spawning_popen
from typing import Any, Protocol

from coterie._coterie import PoolDesk, pool_await_end, pool_hold, pool_pin, pool_resume
from coterie._pool import forks, template
from coterie._pool.functions import ImportedMain, InheritedMain, Main, dump_by_value, loads
from coterie._pool.relay import READY
from coterie._pool.template import LEAVE, REAP, REPLY, REQUEST, START, UNKNOWN, Plan, Settings
from coterie._pool.worker import Place, work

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

    def members(self) -> list[Any]:
        """Return the workers, as objects like `multiprocessing.Process`."""

    def stop(self) -> None:
        """Release everything that belongs to the workers, once all of them have ended."""

    def leave(self) -> None:
        """Close the descriptors that a forked child has inherited from its parent."""


class Member:
    """A worker process that a template forked."""

    def __init__(self, pid: int, name: str) -> None:
        self.pid = self.ident = pid
        self.name = name
        self.daemon = False
        self.exitcode: int | None = None
        # `multiprocessing.active_children` calls `_popen.poll()` of each child.
        self._popen = self

    def poll(self) -> int | None:
        """Return None while the process runs."""
        return None if self.is_alive() else self.exitcode or 0

    def is_alive(self) -> bool:
        """Return whether the process runs."""
        return self.exitcode is None and not self._has_ended(0)

    def join(self, timeout: float | None = None) -> None:
        """Wait until the process has ended, at most `timeout` seconds."""
        if self.exitcode is None:
            self._has_ended(timeout)

    def terminate(self) -> None:
        """Send SIGTERM to the process."""
        self._signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL to the process."""
        self._signal(signal.SIGKILL)

    def _signal(self, number: int) -> None:
        if self.exitcode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def _has_ended(self, timeout: float | None) -> bool:
        return pool_await_end(self.pid, None if timeout is None else max(0.0, timeout))

    def __repr__(self) -> str:
        state = "started" if self.exitcode is None else f"stopped exitcode={self.exitcode}"
        return f"<{type(self).__name__} name={self.name!r} pid={self.pid} {state}>"


# What a child reports in place of `READY`: another thread was importing a module, so it has half of it.
_IMPORT = b"I"


class _FirstWorkers:
    """Stands for a template's first workers among multiprocessing's children until their process ids are asked for.

    Nobody would otherwise wait for these when a pool is opened.
    """

    def __init__(self, template: _Template) -> None:
        self._popen, self._template = self, template

    def poll(self) -> int:
        """Replace this entry by the workers: a child that returns a number is removed."""
        self._template.members()
        return 0


def _children() -> set[Any]:
    """Return the processes that `multiprocessing.active_children` looks through."""
    found: set[Any] = processes._children  # type: ignore[attr-defined]
    return found


def _next_number() -> int:
    """Return the number that multiprocessing would give to the next child of this process."""
    return int(next(processes._process_counter))  # type: ignore[attr-defined]


# Seconds to wait for the threads of pools to stop running Python code. A callback or a task of the user may
# keep them busy for longer.
_TIMEOUT = 0.2


class _Template(abc.ABC):
    """The pool's side of a template, the process from which workers are forked."""

    starts_early = True

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        # Workers watch the read ends of these pipes. They report the end of file when this process ends, however
        # it ends.
        self._alive: list[int] = []
        self._connect()
        # Requests and replies carry no identifier, so only one thread at a time may use the channel.
        self._lock = threading.RLock()
        self._members: dict[int, Member] = {}
        self._pid = 0
        # The template starts the first workers without a request. Their process ids arrive on the channel in
        # this order; each entry is the worker's index and its process number.
        self._numbers: deque[tuple[int, int]] = deque()
        # Process ids of first workers that were read from the channel before `start` asked for them.
        self._begun: dict[int, int] = {}
        # This pool's entries in multiprocessing's set of children.
        self._listed: set[Any] = set()

    def _connect(self) -> None:
        self._channel, self._theirs = socket.socketpair()
        self._sentinel, alive = os.pipe()
        # The pipes of earlier templates stay open, because their workers would end otherwise.
        self._alive.append(alive)

    @abc.abstractmethod
    def _launch(self) -> None:
        """Start the template's process."""

    def renew(self) -> None:
        """Start another template in place of one that has died, as when memory was short. Its workers go on."""
        with self._lock:
            self._channel.close()
            with contextlib.suppress(OSError):
                os.waitpid(self._pid, 0)
            self._numbers.clear()
            # The workers that are still running keep their places, so the new template starts none by itself.
            self.starts_early = False
            self._connect()
            self._launch()

    def _plan(self) -> Plan:
        current: Any = processes.current_process()
        numbers = tuple(_next_number() for _ in self._settings.files) if self.starts_early else ()
        if numbers:
            self._list(_FirstWorkers(self))
        self._numbers.extend(enumerate(numbers))
        return Plan(
            self._settings, numbers, self._sentinel, tuple(current._identity), os.getpid(), current.name
        )

    def start(self, worker: int) -> int:
        with self._lock:
            while self._numbers and worker not in self._begun:
                self._read_first_pid()
            pid = self._begun.pop(worker, None)
            if pid is None:
                number = _next_number()
                pid = self._register_member(worker, number, self._ask(START, worker, number))
        # The template answers a failed fork with the negated errno.
        if pid < 0:
            raise OSError(-pid, f"a worker could not be forked: {os.strerror(-pid)}")
        return pid

    def _read_first_pid(self) -> None:
        """Read the process id of the next of the first workers."""
        worker, number = self._numbers.popleft()
        self._begun[worker] = self._register_member(worker, number, self._hear())

    def _register_member(self, worker: int, number: int, pid: int) -> int:
        if pid > 0:
            identity = (*processes.current_process()._identity, number)
            self._members[worker] = Member(pid, self._settings.names.format(":".join(map(str, identity))))
            self._list(self._members[worker])
        return pid

    def _list(self, child: Any) -> None:
        self._listed.add(child)
        _children().add(child)

    def reap(self, worker: int) -> int | None:
        with self._lock:
            member = self._members[worker]
            try:
                status = self._ask(REAP, 0, member.pid)
            except OSError:
                status = UNKNOWN
            # The status is lost if the worker's template has died. multiprocessing's forkserver reports 255
            # then, too.
            member.exitcode = 255 if status == UNKNOWN else status
            self._listed.discard(member)
            _children().discard(member)
            return None if status == UNKNOWN else status

    def dismiss(self) -> None:
        # From now on the template waits for all workers by itself, and ends as soon as the last one has
        # ended.
        with self._lock, contextlib.suppress(OSError):
            while self._numbers:
                self._read_first_pid()
            self._channel.sendall(REQUEST.pack(LEAVE, 0, 0))

    def _ask(self, verb: bytes, worker: int, number: int) -> int:
        # The process ids of the first workers come before the reply to this request.
        while self._numbers:
            self._read_first_pid()
        # If the template has died, `_hear` says so.
        with contextlib.suppress(OSError):
            self._channel.sendall(REQUEST.pack(verb, worker, number))
        return self._hear()

    def _hear(self) -> int:
        try:
            answer = self._channel.recv(REPLY.size, socket.MSG_WAITALL)
        except OSError:
            answer = b""
        if len(answer) != REPLY.size:
            raise ChildProcessError("the process from which workers are forked has ended")
        return int(REPLY.unpack(answer)[0])

    def members(self) -> list[Any]:
        with self._lock:
            with contextlib.suppress(OSError):
                while self._numbers:
                    self._read_first_pid()
            return [self._members[worker] for worker in sorted(self._members)]

    def stop(self) -> None:
        with self._lock:
            if self._pid == 0:
                return
            # Closing the channel is what ends a template that was not dismissed.
            self.leave()
            with contextlib.suppress(OSError):
                os.waitpid(self._pid, 0)
            self._pid = 0

    def leave(self) -> None:
        _children().difference_update(self._listed)
        self._listed.clear()
        self._channel.close()
        while self._alive:
            os.close(self._alive.pop())


class ForkedTemplate(_Template):
    """Workers are forked from a copy of this process, as it was when the pool was made.

    With `is_checked` the first worker must report that it can work, which takes a moment, if this process has other
    threads; otherwise `forks.StuckError` or `forks.ImportStartedError` is raised, and nothing is left of the workers.
    """

    def __init__(self, settings: Settings, *, is_checked: bool = False, starts_early: bool = True) -> None:
        super().__init__(settings)
        self.starts_early = starts_early
        self.main: Main = InheritedMain(
            settings.initializer.function, is_notebook=hasattr(sys, "ps1") and forks.has_python_threads()
        )
        self._launch(is_checked=is_checked and forks.has_python_threads())

    def _launch(self, *, is_checked: bool = False) -> None:
        plan, initializer = self._plan(), self._settings.initializer
        reports = -1
        if is_checked:
            reports, initializer.report = os.pipe()
        # Text that is still buffered would be written again by each worker.
        util._flush_std_streams()  # type: ignore[attr-defined]
        with warnings.catch_warnings():
            # Python 3.12 and later warn of forks with threads, also of those that survive it.
            warnings.simplefilter("ignore", DeprecationWarning)
            self._pid = os.fork()
        if self._pid == 0:
            try:
                signal.signal(signal.SIGINT, signal.SIG_IGN)
                # Checked again in the child: a thread may have begun an import between the parent's check and
                # the fork.
                if reports >= 0 and forks.importers():
                    os.write(initializer.report, _IMPORT)
                    os._exit(0)
                # With the parent's ends open here, neither the template nor its workers would see the end of
                # file.
                self.leave()
                template.serve(self._theirs, plan)
            except Exception as error:  # noqa: BLE001 - the pool only sees that the template has ended
                template.report(error)
            finally:
                # The child must never return into the user's program, or run its exit handlers.
                os._exit(1)
        self._theirs.close()
        os.close(self._sentinel)
        if reports >= 0:
            # This copy of the write end would keep the pipe from reporting the end of file if all children
            # die.
            os.close(initializer.report)
            initializer.report = -1
            self._check(reports)

    def _check(self, reports: int) -> None:
        """Wait for the first worker's report. If it cannot come, end all workers and raise an error."""
        heard = b""

        def is_heard(seconds: float) -> bool:
            return bool(select.select([reports], [], [], seconds)[0])

        def tasks() -> list[str]:
            # The template has sent the first worker's process id, unless it is stuck itself.
            with contextlib.suppress(BlockingIOError):
                answer = self._channel.recv(REPLY.size, socket.MSG_PEEK | socket.MSG_DONTWAIT)
                if len(answer) == REPLY.size:
                    return [f"/proc/{self._pid}", f"/proc/{REPLY.unpack(answer)[0]}"]
            return [f"/proc/{self._pid}"]

        try:
            if forks.goes_on(is_heard, tasks):
                heard = os.read(reports, 1)
        finally:
            os.close(reports)
            if heard != READY:
                self._abandon()
        if heard == _IMPORT:
            raise forks.ImportStartedError
        if heard != READY:
            raise forks.StuckError

    def _abandon(self) -> None:
        """Kill the template, and all workers that it has started."""
        # The template first, so that it forks no more workers while their process ids are read.
        os.kill(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)
        self._pid = 0
        with contextlib.suppress(OSError):
            while len(answer := self._channel.recv(REPLY.size, socket.MSG_DONTWAIT)) == REPLY.size:
                worker = REPLY.unpack(answer)[0]
                if worker > 0:
                    os.kill(worker, signal.SIGKILL)
        self.leave()


class FreshTemplate(_Template):
    """Workers are forked from a new interpreter, which has only what this process sends to it."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings._replace(place=settings.place.afar()))
        self.main = Main()
        self._lent: list[int] = []
        self._launch()

    def _launch(self) -> None:
        from multiprocessing import spawn  # noqa: PLC0415 - who forks does without

        data, pipe = os.pipe()
        plan = self._plan()
        preparation = spawn.get_preparation_data("template")
        # The template must not run the user's script again: what it needs of ``__main__`` is sent by value.
        for key in ("init_main_from_name", "init_main_from_path"):
            preparation.pop(key, None)
        preparation["start_method"] = "fork"
        # multiprocessing pickles its locks, queues and descriptors only while it believes that a child is
        # spawned.
        set_spawning_popen(self)  # type: ignore[arg-type]
        try:
            sent = pickle.dumps(preparation) + dump_by_value(plan, self.main)
        except BaseException:
            for descriptor in (data, pipe, self._sentinel):
                os.close(descriptor)
            self._theirs.close()
            self.leave()
            raise
        finally:
            set_spawning_popen(None)
        command = os.fsencode(spawn.get_executable())
        flags: list[str] = util._args_from_interpreter_flags()  # type: ignore[attr-defined]
        code = f"from coterie._pool.template import main; main({self._theirs.fileno()}, {data})"
        arguments = [command, *map(os.fsencode, flags), b"-c", code.encode()]
        # Sockets and files in the plan are inherited under the same descriptor numbers.
        own = (data, self._sentinel, self._theirs.fileno())
        kept = {*own, *self._lent, *(file for each in self._settings.files for file in each)}
        # The interpreter inherits the mask: a Ctrl-C in the terminal must not end it before it can ignore that.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            self._pid = util.spawnv_passfds(command, arguments, sorted(kept))
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        self._theirs.close()
        os.close(self._sentinel)
        os.close(data)
        # Written after the start, because the plan may be larger than the pipe's buffer.
        with open(pipe, "wb") as out:  # noqa: PTH123 - a descriptor
            out.write(sent)

    @staticmethod
    def DupFd(descriptor: int) -> Any:  # noqa: N802 - multiprocessing's name
        """Return the pickled form of a descriptor; multiprocessing's reducers call this."""
        from multiprocessing import popen_spawn_posix  # noqa: PLC0415 - who forks does without

        return popen_spawn_posix._DupFd(descriptor)

    def duplicate_for_child(self, descriptor: int) -> int:
        """Have the child inherit a descriptor under the same number; multiprocessing's reducers call this."""
        self._lent.append(descriptor)
        return descriptor


class _Inherited:
    """A descriptor that multiprocessing passes to a child, where it is unpickled as its number."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    def __reduce__(self) -> tuple[Any, ...]:
        return _detached, (reduction.DupFd(self.descriptor),)


def _detached(duplicate: Any) -> int:
    return int(duplicate.detach())


class _Begun:
    """The initializer and its arguments, pickled by value where a new interpreter could not import them."""

    def __init__(self, initializer: Initializer, initargs: tuple[Any, ...], main: Main) -> None:
        self.initializer, self.initargs, self.main = initializer, initargs, main

    def __reduce__(self) -> tuple[Any, ...]:
        return loads, (dump_by_value((self.initializer, self.initargs), self.main),)


def _work(
    files: tuple[int, ...],
    workers: int,
    worker: int,
    sentinel: int,
    place: Place,
    begun: tuple[Initializer, tuple[Any, ...]],
) -> None:
    work(files, workers, worker, sentinel, False, place, *begun)


@contextlib.contextmanager
def _importable_main() -> Iterator[None]:
    """Hide a ``__main__.__file__`` that does not exist on disk, because a child would fail to import it.

    A program that is read from the standard input has such a path.
    """
    main = sys.modules["__main__"]
    file = getattr(main, "__file__", None)
    if file is None or getattr(main, "__spec__", None) is not None or os.path.exists(file):  # noqa: PTH110 - a str
        yield
        return
    del main.__file__
    try:
        yield
    finally:
        main.__file__ = file


@contextlib.contextmanager
def _allowed_children() -> Iterator[None]:
    """Let a daemonic process have children.

    multiprocessing forbids it, because they would outlive a process that is killed. Workers do not.
    """
    config: dict[str, Any] = processes.current_process()._config  # type: ignore[attr-defined]
    daemon = config.get("daemon")
    config["daemon"] = False
    try:
        yield
    finally:
        config["daemon"] = daemon


class ByContext:
    """Workers are processes that multiprocessing starts."""

    starts_early = False

    def __init__(
        self,
        context: BaseContext,
        files: list[tuple[int, ...]],
        place: Place,
        initializer: Initializer,
        initargs: tuple[Any, ...],
    ) -> None:
        self.main: Main = ImportedMain()
        self._context: Any = context
        self._files, self._place = files, place.afar()
        # Blocking no signal only reads this thread's mask, which workers are to inherit.
        self._mask = signal.pthread_sigmask(signal.SIG_BLOCK, [])
        self._begun = _Begun(initializer, initargs, self.main)
        self._sentinel, self._alive = os.pipe()
        self._lock = threading.RLock()
        self._members: dict[int, Any] = {}

    def start(self, worker: int) -> int:
        with self._lock:
            arguments = (
                tuple(map(_Inherited, self._files[worker])),
                len(self._files),
                worker,
                _Inherited(self._sentinel),
                self._place,
                self._begun,
            )
            # A child inherits the signal mask of the thread that starts it. The pool's own thread, which may
            # run this, blocks all signals.
            # A Ctrl-C in the terminal must not end a worker that is about to begin.
            mask = signal.pthread_sigmask(signal.SIG_SETMASK, {*self._mask, signal.SIGINT})
            try:
                with _importable_main(), _allowed_children():
                    process = self._context.Process(target=_work, args=arguments)
                    process.name = process.name.replace("Process", "PoolWorker")
                    process.start()
            except (ConnectionError, EOFError) as error:
                # Recent Pythons import the script in the fork server already.
                error.add_note(
                    "a worker ended before it could work: is the pool opened under `if __name__ == '__main__':`?"
                )
                raise
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            self._members[worker] = process
            return int(process.pid)

    def reap(self, worker: int) -> int | None:
        with self._lock:
            process = self._members[worker]
            process.join()
            return None if process.exitcode is None else int(process.exitcode)

    def dismiss(self) -> None:
        pass

    def members(self) -> list[Any]:
        with self._lock:
            return [self._members[worker] for worker in sorted(self._members)]

    def stop(self) -> None:
        for process in self.members():
            process.join()
        self.leave()

    def leave(self) -> None:
        if self._alive >= 0:
            os.close(self._alive)
            os.close(self._sentinel)
            self._alive = -1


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

    def members(self) -> list[Any]:
        """Return the workers."""
        return [] if self.chosen is None else self.chosen.members()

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


class Threads:
    """Workers are threads of this process."""

    main = Main()
    starts_early = False

    def __init__(self, initializer: Initializer, initargs: tuple[Any, ...], name: str) -> None:
        self._initializer, self._initargs, self._name = initializer, initargs, name
        self._members: dict[int, threading.Thread] = {}
        self._count = 0
        self._lock = threading.RLock()
        self.core: Any = None

    def start(self, worker: int) -> int:
        with self._lock:
            self._count += 1
            desk = self.core.desk(worker)
            name = f"{self._name}-{self._count}"
            # A daemon, so that a task that never ends cannot keep the interpreter from exiting.
            thread = threading.Thread(target=self._work, args=(worker, desk), name=name, daemon=True)
            self._members[worker] = thread
            thread.start()
            return 0

    def _work(self, worker: int, desk: PoolDesk) -> None:
        try:
            if self._initializer is not None:
                self._initializer(*self._initargs)
        except BaseException as error:  # noqa: BLE001 - it is told to whoever waits for a result
            self.core.fail(error)
        else:
            desk.run(_NoCodec)
        finally:
            self.core.left(worker)

    def reap(self, worker: int) -> int | None:  # noqa: ARG002 - a thread ends in one way
        return 0

    def dismiss(self) -> None:
        pass

    def members(self) -> list[Any]:
        with self._lock:
            return [self._members[worker] for worker in sorted(self._members)]

    def stop(self) -> None:
        for thread in self.members():
            thread.join()

    def dismiss_idle(self) -> None:
        """Wait for the idle threads to end. A thread that runs a task ends by itself after the task."""
        end = time.monotonic() + _TIMEOUT
        for thread in self.members():
            if thread is not threading.current_thread():
                thread.join(max(0.0, end - time.monotonic()))

    def leave(self) -> None:
        self._members.clear()


class _NoCodec:
    """The codec of worker threads, which share objects with the pool instead of pickling them."""

    loads = dumps = None


# Whether the garbage collector was on, for each fork that is under way.
_collected: list[bool] = []


def _before_fork() -> None:
    # The garbage collector might find an old pool, whose end waits for the threads that are held here.
    _collected.append(gc.isenabled())
    gc.disable()
    pool_hold(_TIMEOUT)
    # After the hold, so that the pools' threads make no further views of shared memory before the fork.
    pool_pin()


def _after_fork(*, child: bool = False) -> None:
    pool_resume(child)
    if _collected.pop():
        gc.enable()


# At every fork, by this package or by the user's program: no thread of a pool may hold one of Python's locks
# at that moment, because the lock would stay taken in the child.
os.register_at_fork(
    before=_before_fork,
    after_in_parent=_after_fork,
    after_in_child=lambda: _after_fork(child=True),
)
