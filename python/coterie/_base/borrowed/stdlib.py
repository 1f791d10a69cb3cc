"""The private interfaces of multiprocessing, `concurrent.futures`, `threading` and `atexit`.

Any release of Python may change them. `tests/python/base/test_private_interfaces.py` names each one that has changed. It also
covers the private attributes that `Pool`, `Executor`, `Future` and the results supply to their base classes, and
those that `_base/system` needs only on Windows.

Every worker imports this module, so the functions import what only they need.
"""

# ruff: noqa: SLF001 - see above
from __future__ import annotations

import atexit
import contextlib
import multiprocessing.pool
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from multiprocessing import context, process, reduction, util
from types import SimpleNamespace
from typing import Any, cast

# Type checkers know only the public names of these modules.
_contexts: Any = context
_pools: Any = multiprocessing.pool
_processes: Any = process
_reduction: Any = reduction
_threading: Any = threading
_util: Any = util

# The states of a pool.
INIT: str = _pools.INIT
RUN: str = _pools.RUN
CLOSE: str = _pools.CLOSE
TERMINATE: str = _pools.TERMINATE
# The states of a future. They are spelled out, because `concurrent.futures` loads slowly.
PENDING = "PENDING"
CANCELLED = "CANCELLED"
FINISHED = "FINISHED"

#: The method in which a pool starts its workers. It runs after what `Pool.__del__` needs.
POOL_START = "_repopulate_pool"

Finalize = util.Finalize
MaybeEncodingError: Any = _pools.MaybeEncodingError
RemoteTraceback: Any = _pools.RemoteTraceback
#: The reducers of multiprocessing, for objects such as connections.
REDUCERS: dict[type, Callable[[Any], Any]] = _reduction.ForkingPickler._extra_reducers


class StartMethod:
    """Tells a start method that the user has chosen from one that multiprocessing has set by itself.

    Creating a lock or a queue (as tqdm does) sets the default method, just as `set_start_method` does. So this installs
    a new object as the default context, by which the two cases can be told apart from here on.
    """

    def __init__(self) -> None:
        self._state = _contexts._default_context
        self._default = type(self._state._default_context)()
        self._state._default_context = self._default
        # A lock can have set the context only if the module that defines locks is loaded.
        has_locks = "multiprocessing.synchronize" in sys.modules
        self._before = self._state._actual_context if has_locks else None

    def chosen(self) -> str | None:
        """Return the start method that the user has chosen, if any."""
        actual = self._state._actual_context
        if actual is None or actual is self._default:
            return None
        method: str = actual.get_start_method()
        is_default = method == multiprocessing.get_all_start_methods()[0]
        return None if is_default and actual is self._before else method


# Processes


def children() -> set[object]:
    """Return the set that `multiprocessing.active_children` looks through. A forked child has a new one."""
    processes: set[object] = _processes._children
    return processes


def next_process_number() -> int:
    """Return the next number for a child of this process."""
    return int(next(_processes._process_counter))


def own_identity() -> tuple[int, ...]:
    """Return the numbers of this process and its ancestors."""
    return tuple(_processes.current_process()._identity)


def set_ancestry(child: Any, identity: tuple[int, ...], parent_id: int, parent_name: str) -> None:
    """Make a process object describe a child of another process."""
    child._identity = identity
    child._parent_pid = parent_id
    child._parent_name = parent_name


@contextlib.contextmanager
def allowing_children() -> Iterator[None]:
    """Let this process start children in the block, even if it is daemonic."""
    config = _processes.current_process()._config
    is_daemon = config.get("daemon")
    config["daemon"] = False
    try:
        yield
    finally:
        config["daemon"] = is_daemon


def run_finalizers() -> None:
    """Run multiprocessing's finalizers, which flush its queues."""
    _util._run_finalizers()


def run_exit_functions() -> None:
    """Run the functions of `atexit`, which `os._exit` skips."""
    atexit._run_exitfuncs()


def is_importing_script() -> bool:
    """Return whether multiprocessing has just started this process, which now imports its parent's script."""
    return getattr(process.current_process(), "_inheriting", False)


# Forks


def flush_streams() -> None:
    """Flush the standard streams, as multiprocessing does before a fork."""
    _util._flush_std_streams()


@contextlib.contextmanager
def keeping_resource_tracker() -> Iterator[None]:
    """Let a child that is forked in the block share the resource tracker. Recent versions do so only on request."""
    intent = getattr(sys.modules.get("multiprocessing.resource_tracker"), "_fork_intent", SimpleNamespace())
    intent.preserve_fd = True
    try:
        yield
    finally:
        intent.preserve_fd = False


def forks_run_atexit() -> bool:
    """Return whether multiprocessing's forked children run `atexit` functions, as they do since Python 3.13."""
    from multiprocessing import popen_fork

    return hasattr(popen_fork, "atexit")


def run_forked(child: Any, parent_sentinel: int, *, runs_atexit: bool) -> int:
    """Run a process object in a forked child, as multiprocessing does. Return the exit code."""
    if runs_atexit:
        # The finalizers, which flush queues, then run from `atexit` instead of from `_bootstrap`.
        atexit._clear()
        atexit.register(_util._exit_function)
    try:
        # This sets `current_process`, runs hooks, and joins threads.
        return int(child._bootstrap(parent_sentinel=parent_sentinel))
    finally:
        if runs_atexit:
            atexit._run_exitfuncs()


# New interpreters


def preparation_without_script(name: str) -> dict[str, Any]:
    """Return what `prepare` needs to make a new interpreter resemble this one, without running the script again."""
    from multiprocessing import spawn

    preparation = spawn.get_preparation_data(name)
    preparation.pop("init_main_from_name", None)
    preparation.pop("init_main_from_path", None)
    return preparation


def tracker_descriptor() -> int:
    """Return the descriptor of the resource tracker, which is started if necessary."""
    import multiprocessing.resource_tracker

    return cast("int", multiprocessing.resource_tracker.getfd())


def prepare(preparation: dict[str, Any], tracker: int | None = None) -> None:
    """Make this new interpreter resemble its parent, and share the parent's resource `tracker` if given."""
    from multiprocessing import resource_tracker, spawn

    spawn.prepare(preparation)
    if tracker is not None:
        resource_tracker._resource_tracker._fd = tracker  # type: ignore[attr-defined]


def interpreter_flags() -> list[str]:
    """Return the flags that this interpreter was started with, such as ``-O``."""
    return list(_util._args_from_interpreter_flags())


def start_interpreter(code: str, kept: Iterable[int]) -> int:
    """Run code in an interpreter that has this one's flags, and inherits only the `kept` descriptors. Return its id."""
    from multiprocessing import spawn

    command = os.fsencode(spawn.get_executable())
    flags = map(os.fsencode, interpreter_flags())
    return int(_util.spawnv_passfds(command, [command, *flags, b"-c", code.encode()], sorted(kept)))


@contextlib.contextmanager
def lending_descriptors() -> Iterator[list[int]]:
    """Let multiprocessing's locks, queues and sockets be pickled in the block, as for a child that is being spawned.

    Yields the list of the descriptors that the child must inherit under the same numbers.
    """
    from multiprocessing import popen_spawn_posix

    launches: Any = popen_spawn_posix
    lent: list[int] = []

    def lend(descriptor: int) -> int:
        lent.append(descriptor)
        return descriptor

    _contexts.set_spawning_popen(SimpleNamespace(DupFd=launches._DupFd, duplicate_for_child=lend))
    try:
        yield lent
    finally:
        _contexts.set_spawning_popen(None)


# Threads and executors


def before_joining_threads(function: Callable[[], None]) -> None:
    """Call a function when the interpreter ends, before it waits for other threads. `atexit` would be too late."""
    _threading._register_atexit(function)


def run_threading_atexits() -> None:
    """Call the functions of `before_joining_threads` now."""
    while _threading._threading_atexits:
        _threading._threading_atexits.pop()()


def forget_current_thread() -> None:
    """Unlist a thread that `threading` has not started. Before Python 3.13, it would be listed forever."""
    _threading._active.pop(threading.get_ident(), None)


def forget_executors() -> None:
    """Forget the threads of the parent's executors. They do not exist after a fork, and must not be joined."""
    getattr(sys.modules.get("concurrent.futures.thread"), "_threads_queues", {}).clear()
    getattr(sys.modules.get("concurrent.futures.process"), "_threads_wakeups", {}).clear()


def is_executor_thread(thread: threading.Thread) -> bool:
    """Return whether a running thread belongs to a `ThreadPoolExecutor`."""
    target = getattr(thread, "_target", None)
    return getattr(target, "__module__", "") == "concurrent.futures.thread"


def drop_queued_work(threads: Iterable[threading.Thread]) -> None:
    """Drop the work that executors have queued for threads that were ended by force. It would never be freed."""
    queues = getattr(sys.modules.get("concurrent.futures.thread"), "_threads_queues", {})
    for thread in threads:
        queues.pop(thread, None)


def next_executor_number(executor_class: Any) -> int:
    """Return the next number for the names of a `ThreadPoolExecutor`'s threads.

    The caller passes the class, because the program may since have replaced it in `concurrent.futures`.
    """
    return int(executor_class._counter())


def executor_traceback(text: str) -> BaseException:
    """Return a worker's traceback in the form that `ProcessPoolExecutor` gives it."""
    from concurrent.futures.process import _RemoteTraceback

    return _RemoteTraceback(text)  # type: ignore[arg-type]


def executor_like(executor: Any) -> Any:
    """Return a new `ThreadPoolExecutor` with the settings of another one."""
    from concurrent.futures.thread import ThreadPoolExecutor

    new: Any = ThreadPoolExecutor(executor._max_workers, executor._thread_name_prefix)
    # From Python 3.14 on, the initializer is part of a context.
    for name in ("_initializer", "_initargs", "_create_worker_context"):
        if hasattr(executor, name):
            setattr(new, name, getattr(executor, name))
    return new


@contextlib.contextmanager
def ignoring_unawaited_coroutines(is_ignored: Callable[[], bool]) -> Iterator[None]:
    """Drop the warning that a coroutine was never awaited, whenever a function says so in the block."""
    import warnings

    module: Any = warnings
    warn = module._warn_unawaited_coroutine
    module._warn_unawaited_coroutine = lambda coroutine: is_ignored() or warn(coroutine)
    try:
        yield
    finally:
        module._warn_unawaited_coroutine = warn


def is_unittest_running() -> bool:
    """Return whether unittest's runner has begun a run. It registers its result for the handling of Ctrl-C."""
    return bool(getattr(sys.modules.get("unittest.signals"), "_results", None))
