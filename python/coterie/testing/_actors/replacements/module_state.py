"""Finds what the application has created before the test, and gives each process the locks and threads of its own."""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import functools
import queue
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from types import CellType, ModuleType
from typing import Any

from coterie._base import simulated
from coterie._base.borrowed import stdlib
from coterie._cluster.client.fence import Fence
from coterie.testing._actors.replacements import twins
from coterie.testing._actors.replacements.patches import replacing
from coterie.testing._actors.simulator.events import is_written_by_user
from coterie.testing._actors.simulator.objects import COLLECTIONS, attribute_of, contents_of, is_a, is_users
from coterie.testing._actors.simulator.scheduler import Process, Thread
from coterie.testing._actors.simulator.simulation import before_lock, current

#: An object, its holder, and its key there.
Found = tuple[Any, Any, Any]

_REAL_LOCKS = (_thread.LockType, _thread.RLock)
_ASYNCIO_LOCKS = asyncio.Lock, asyncio.Semaphore, asyncio.BoundedSemaphore
_OBJECTS_MAX = 100_000


def application_objects(roots: Iterable[object]) -> list[Found]:
    """Return what the roots and the application's modules lead to. The modules of other tests are left out."""
    modules = [it for name, it in [*sys.modules.items()] if is_users(it) and not _is_test_module(name)]
    pending = deque[Found]((None, None, root) for root in (*roots, *modules))
    seen: set[int] = set()
    objects: list[Found] = []
    while pending and len(objects) < _OBJECTS_MAX:
        holder, key, value = pending.popleft()
        if type(value) in (str, int, float, bytes, type(None)):
            continue
        objects.append((value, holder, key))
        if id(value) not in seen:
            seen.add(id(value))
            pending += contents_of(value)
            if is_a(value, Fence):  # it holds its lock during a request
                pending += ((value, name, item) for name, item in vars(value).items())
    return objects


def _is_test_module(name: str) -> bool:
    last = name.rpartition(".")[2]
    return last.startswith("test_") or last.endswith("_test")


@dataclass
class _Hold:
    thread: Thread
    #: The thread's number of requests when it took the lock.
    requests: int
    count: int = 1

    def excludes(self, process: Process) -> bool:
        is_local = self.thread.requests == self.requests
        return self.thread.process is process or is_local


class _ModuleLock:
    """Stands in for a lock from before the test.

    It excludes the threads of one actor. Actors share their modules' variables, so it excludes other actors too, but
    only until its holder uses the cluster or a database, which no such lock can protect in production.
    """

    def __init__(self, real: Any) -> None:
        self._real = real
        self._is_reentrant = type(real) is _thread.RLock
        self._holds: dict[Process, _Hold] = {}

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        __tracebackhide__ = True
        if (thread := current.thread) is None:
            return bool(self._real.acquire(blocking, timeout))
        if (own := self._holds.get(thread.process)) and own.thread is thread and self._is_reentrant:
            own.count += 1
            return True
        if not blocking and self._holds:
            return False
        before_lock()
        simulation = current.simulation
        end = threading.TIMEOUT_MAX if timeout < 0 else time.monotonic() + timeout
        is_free = functools.partial(self._is_free_for, thread.process)
        while not is_free():
            if time.monotonic() >= end:
                return False
            simulation.wait(thread, is_free, None if timeout < 0 else end - time.monotonic())
        # Real threads may use the lock, too.
        if not (self._holds or self._is_reentrant or self._real.acquire(blocking, timeout)):
            return False
        self._holds[thread.process] = _Hold(thread, thread.requests)
        thread.process.resources.callback(self._drop, thread.process)
        return True

    __enter__ = acquire

    def _is_free_for(self, process: Process) -> bool:
        return not any(hold.excludes(process) for hold in self._holds.values())

    def release(self) -> None:
        if (thread := current.thread) is None:
            self._real.release()
        elif not current.simulation.scheduler.is_over:
            # Any thread may release a plain lock.
            process = thread.process if thread.process in self._holds else next(iter(self._holds), None)
            if process is None:
                self._real.release()
                return
            self._holds[process].count -= 1
            if not self._holds[process].count:
                self._drop(process)

    def _drop(self, process: Process) -> None:
        if self._holds.pop(process, None) and not (self._holds or self._is_reentrant):
            self._real.release()

    def __exit__(self, *_: object) -> None:
        self.release()

    def locked(self) -> bool:
        return bool(self._holds or self._real.locked())

    def __getattr__(self, name: str) -> Any:
        if name in ("_release_save", "_acquire_restore", "_is_owned"):
            raise AttributeError(name)  # a new `Condition` must use `acquire` and `release`
        return getattr(self._real, name)


def _store(holder: Any, key: Any, value: object) -> None:
    if is_a(holder, (dict, list)) and not (isinstance(key, str) and is_a(holder, list)):
        holder[key] = value
    elif is_a(holder, (type, ModuleType, CellType)):
        setattr(holder, key, value)
    else:
        object.__setattr__(holder, key, value)


@contextlib.contextmanager
def _replacing_locks(objects: list[Found]) -> Iterator[None]:
    stand_ins: dict[int, _ModuleLock] = {}
    with contextlib.ExitStack() as originals:
        for lock, holder, key in objects:
            is_replaceable = holder is not None and (is_a(holder, list) or not is_a(holder, COLLECTIONS))
            if type(lock) in _REAL_LOCKS and is_replaceable:
                _store(holder, key, stand_ins.setdefault(id(lock), _ModuleLock(lock)))
                originals.callback(_store, holder, key, lock)
        yield


def _stand_in_for_asyncio(each: Any, owner: Process | None = None) -> None:
    """Give each process its own twin of a lock of asyncio, which belongs to one event loop."""
    if type(each) is asyncio.Lock:
        twins.stand_in(each, asyncio.Lock, owner)
    elif type(each) in _ASYNCIO_LOCKS:
        twins.stand_in(each, functools.partial(each.__class__, attribute_of(each, "_value")), owner)


def _creating_in_lifespan(real: Callable[..., None]) -> Callable[..., None]:
    """Treat a lock like a module's if the user's code creates it in an event loop. A lifespan may store it for all."""

    @functools.wraps(real)
    def init(lock: object, /, *args: object, **named: object) -> None:
        real(lock, *args, **named)
        thread = current.thread
        caller = sys._getframe(1)  # noqa: SLF001 - documented, despite its name
        if thread is not None and thread.loop is not None and is_written_by_user(caller):
            _stand_in_for_asyncio(lock, thread.process)

    return init


def _adopt_asyncio(objects: list[Found], candidates: Sequence[object]) -> None:
    for each in twins.instances_of(set(map(id, _ASYNCIO_LOCKS)), candidates):
        _stand_in_for_asyncio(each)
    for each, _, _ in objects:
        if type(each) is asyncio.Queue and each.empty():
            twins.stand_in(each, functools.partial(asyncio.Queue, each.maxsize))


def _returning_permits(kind: Any) -> type:
    """Return the class for one semaphore. A permit of a ``with`` block comes back when its holder crashes."""

    class Semaphore(kind):  # type: ignore[misc]
        def __enter__(self) -> bool:
            __tracebackhide__ = True
            self.acquire()
            if current.thread is not None:
                process = current.thread.process
                holders.append(process)
                process.resources.callback(self._take_back, process)
            return True

        def __exit__(self, *_: object) -> None:
            if current.thread is None:
                self.release()
            else:
                self._take_back(current.thread.process)

        def _take_back(self, process: Process) -> None:
            if process in holders:
                holders.remove(process)
                self.release()

    holders: list[Process] = []
    return Semaphore


@contextlib.contextmanager
def _replacing_semaphores(objects: list[Found]) -> Iterator[None]:
    with contextlib.ExitStack() as originals:
        for each, _, _ in objects:
            if (kind := type(each)) in (threading.Semaphore, threading.BoundedSemaphore):
                each.__class__ = _returning_permits(kind)
                originals.callback(setattr, each, "__class__", kind)
        yield


class Queues:
    """Lets each run begin with the same items in the queues from before the test that its threads read."""

    def __init__(self) -> None:
        self._contents: dict[queue.Queue[Any], tuple[list[object], int]] = {}
        self._read: set[queue.Queue[Any]] = set()

    def adopting(self, objects: list[Found]) -> contextlib.AbstractContextManager[None]:
        """Note the items of the queues among some objects, and which queues are read during a ``with`` block."""
        queues = [
            each
            for each, _, _ in objects
            if type(each) in (queue.Queue, queue.LifoQueue, queue.PriorityQueue)
        ]
        contents = {it: ([*it.queue], it.unfinished_tasks) for it in queues if it not in self._contents}
        self._contents |= contents
        return replacing((each, "get", functools.partial(self._get, each)) for each in contents)

    def _get(self, source: queue.Queue[Any], block: bool = True, timeout: float | None = None) -> object:
        __tracebackhide__ = True
        if current.thread is not None:
            self._read.add(source)
        return type(source).get(source, block, timeout)

    def restore(self) -> None:
        """Undo what a run has left."""
        for each in self._read:
            with each.mutex:
                each.queue.clear()
                each.queue.extend(self._contents[each][0])
                each.unfinished_tasks = self._contents[each][1]


class _Executors:
    """Gives each process its own twin of an executor from before the run, whose threads are real or gone."""

    def __init__(self) -> None:
        self._runs = weakref.WeakKeyDictionary[ThreadPoolExecutor, weakref.ref[Any]]()
        self._init = ThreadPoolExecutor.__init__
        self._submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit
        self._shutdown = ThreadPoolExecutor.shutdown

    def installed(self) -> contextlib.AbstractContextManager[None]:
        @functools.wraps(self._init)
        def init(executor: ThreadPoolExecutor, /, *args: Any, **named: Any) -> None:
            self._init(executor, *args, **named)
            if current.thread is not None:
                self._runs[executor] = weakref.ref(current.simulation)

        @functools.wraps(self._submit)
        def submit(
            executor: ThreadPoolExecutor, function: Callable[..., Any], /, *args: Any, **named: Any
        ) -> Future[Any]:
            return self._submit(self._own(executor), function, *args, **named)

        @functools.wraps(self._shutdown)
        def shutdown(executor: ThreadPoolExecutor, /, *args: Any, **named: Any) -> None:
            self._shutdown(self._own(executor), *args, **named)

        methods = {"__init__": init, "submit": submit, "shutdown": shutdown}
        return replacing((ThreadPoolExecutor, name, method) for name, method in methods.items())

    def _own(self, executor: ThreadPoolExecutor) -> ThreadPoolExecutor:
        process = simulated.current.process
        if process is None or (executor in self._runs and self._runs[executor]() is current.simulation):
            return executor
        if executor not in process.values:
            process.values[executor] = stdlib.executor_like(executor)
        twin: ThreadPoolExecutor = process.values[executor]
        return twin


@contextlib.contextmanager
def installed() -> Iterator[None]:
    """Give each process its own executors, and its own locks of a lifespan, during a ``with`` block."""
    inits = ((kind, "__init__", _creating_in_lifespan(vars(kind)["__init__"])) for kind in _ASYNCIO_LOCKS)
    with replacing(inits), _Executors().installed():
        yield


@contextlib.contextmanager
def adopting(objects: list[Found], candidates: Sequence[object]) -> Iterator[None]:
    """Replace the locks among some objects during a ``with`` block, which lies within that of `twins.installed`."""
    _adopt_asyncio(objects, candidates)
    with _replacing_locks(objects), _replacing_semaphores(objects):
        yield
