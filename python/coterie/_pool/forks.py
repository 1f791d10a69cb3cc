"""Decides whether workers can be forked from this process.

A forked child has only the thread that forked; what the others were doing stays half done for ever. Python's own
threads are no obstacle, as multiprocessing has shown, except in the middle of an import. Native libraries may wait
for threads that the child lacks. So the pool forks unless a native thread is there that is not known to survive it.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable
from importlib import _bootstrap

from coterie._pool import limits

# How the names of native threads begin whose libraries start them again in a child, or do without: this package's,
# jemalloc's (in pyarrow) and ZeroMQ's (in Jupyter).
_SURVIVORS = ("coterie", "jemalloc_bg_thd", "ZMQbg/")
# A native thread that has just begun, or is about to end, cannot be told from others yet. One that has used so many
# ticks of processor time meanwhile does neither. This many seconds are the limit.
_BUSY, _TIMEOUT = 5, 10.0
# Threads that used no processor time in so many looks, with this many seconds between them, are stuck. Time alone
# proves nothing on a busy machine.
_LOOKS, _INTERVAL = 20, 0.05
# The bit of SIGSEGV in a signal mask. Only threads that block all signals block this one.
_SEGFAULT = signal.SIGSEGV - 1
# What `openblas_get_parallel` returns for a library that was built with OpenMP.
_BY_OPENMP = 2
# The obstacles that were logged: each is reported once.
_logged: set[str] = set()


class StuckError(RuntimeError):
    """A forked worker waits for a lock that no thread will release."""


class ImportStartedError(RuntimeError):
    """Another thread had begun to import a module when the process was forked."""


def obstacle() -> str | None:
    """Return why workers must not be forked from this process; None if they can be.

    Waits for threads that are importing modules.
    """
    deadline = time.monotonic() + _TIMEOUT
    first: dict[int, int] = {}
    asleep: set[int] = set()
    while True:
        names, native = _native_threads()
        if not names:
            break
        # A thread counts once it was asleep in two looks in a row, or has been busy for a while: see `_BUSY`.
        is_settled = all(
            task in asleep if state == "S" else ticks >= first.setdefault(task, ticks) + _BUSY
            for task, (state, ticks) in native.items()
        )
        if is_settled or time.monotonic() > deadline:
            return f"native threads ({', '.join(names)}) that a forked process would wait for"
        asleep = {task for task, (state, _) in native.items() if state == "S"}
        time.sleep(0.001)  # lets a thread go on that waits for the interpreter
    if not goes_on(_await_imports, _importing_threads):
        return "another thread that is in the middle of an import, and waits there"
    return None


def warn(reason: str) -> None:
    """Log, once for each reason, that workers start from a new interpreter, and what that means."""
    if reason in _logged:
        return
    _logged.add(reason)
    import logging  # noqa: PLC0415 - the import takes longer than starting a worker

    logging.getLogger("coterie.pool").warning(
        "Workers start from a new interpreter, because this process has %s. They do not see what the program has "
        "set at run time: changed globals, set-up libraries, locks and queues of multiprocessing. Pass these to "
        "initializer=, open the pool before those threads start, or choose "
        "context=multiprocessing.get_context('fork').",
        reason,
    )


def is_alone() -> bool:
    """Return whether this process can be forked without any reservation: it has no other threads of Python."""
    return sys.platform == "linux" and not has_python_threads() and obstacle() is None


def has_python_threads() -> bool:
    """Return whether other threads run Python code."""
    return len(sys._current_frames()) > 1


def importers() -> list[int]:
    """Return the identifiers of the other threads that are importing a module, in a child of those it lacks."""
    locks = (reference() for reference in list(_bootstrap._module_locks.values()))  # type: ignore[attr-defined]
    owners = {lock.owner for lock in locks if lock is not None}
    return list(owners - {None, threading.get_ident()})


def goes_on(is_done: Callable[[float], bool], tasks: Callable[[], Iterable[str]]) -> bool:
    """Wait until `is_done`, which is given the seconds that it may wait.

    Returns False if the threads behind `tasks`, folders in ``/proc``, are stuck.
    """
    before, looks = None, 0
    while not is_done(_INTERVAL):
        now = [_idle_since(task) for task in tasks()]
        looks = looks + 1 if now == before and None not in now else 0
        if looks == _LOOKS:
            return False
        before = now
    return True


def _await_imports(seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while importers():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.001)
    return True


def _importing_threads() -> list[str]:
    idents = importers()
    return [
        f"/proc/self/task/{thread.native_id}" for thread in threading.enumerate() if thread.ident in idents
    ]


def _stat(task: str) -> tuple[str, str, int] | None:
    """Return the name of a thread, its state and the processor time that it has used; None if it has ended."""
    try:
        with open(f"{task}/stat", encoding="utf-8", errors="replace") as file:  # noqa: PTH123 - pathlib loads slowly
            _, _, rest = file.read().partition("(")
    except OSError:
        return None
    # The name may contain spaces and parentheses. After it come the state and, as fields 14 and 15 of
    # proc(5), the user and system time.
    name, _, rest = rest.rpartition(")")
    fields = rest.split()
    return name, fields[0], int(fields[11]) + int(fields[12])


def _idle_since(task: str) -> int | None:
    """Return the processor time that a sleeping thread has used, in the system's ticks; None if it runs."""
    found = _stat(task)
    if found is None:
        return 0  # it has ended
    _, state, ticks = found
    return ticks if state in "SZ" else None


def _native_threads() -> tuple[list[str], dict[int, tuple[str, int]]]:
    """Return the names of the native threads that a forked child would miss.

    The second value has the state and the processor time of each thread that may be one of them.

    Such threads belong, for instance, to OpenMP after its first parallel loop, or to polars. OpenBLAS's threads
    do not count, because it restarts them in a child.
    """
    try:
        tasks = os.listdir("/proc/self/task")  # noqa: PTH208 - pathlib loads slowly
    except OSError:  # not on Linux
        return [], {}
    if len(tasks) == 1:
        return [], {}
    found = {int(task): stat for task in tasks if (stat := _stat(f"/proc/self/task/{task}")) is not None}
    others = {task: stat for task, stat in found.items() if not stat[0].startswith(_SURVIVORS)}
    blas = sum(_openblas_threads(path) for path in limits.loaded() if "openblas" in path.rsplit("/", 1)[1])
    # The threads of Python and of OpenBLAS may have any name, so they are subtracted by their number.
    missed = len(others) - len(sys._current_frames()) - blas
    if missed > 0 and "faulthandler" in sys.modules and _has_watchdog(tasks):
        missed -= 1
    if missed <= 0:
        return [], {}
    ours = {thread.native_id for thread in threading.enumerate()}
    native = {task: stat for task, stat in others.items() if task not in ours}
    # A thread without a name of its own has the program's: then the libraries say more.
    program = found[os.getpid()][0]
    libraries = (path.rsplit("/", 1)[1] for path in limits.loaded())
    openmp = {library for library in libraries if library.startswith(limits.OPENMP)}
    names = {name for name, _, _ in native.values() if name != program} or openmp or {program}
    return sorted(names), {task: (state, ticks) for task, (_, state, ticks) in native.items()}


def _has_watchdog(tasks: Iterable[str]) -> bool:
    """Return whether one of the threads is the watchdog of `faulthandler.dump_traceback_later`.

    pytest starts it for each test if `faulthandler_timeout` is set. A child does not need this thread. It is
    recognized by its name, which is the program's, and by blocking all signals, which no other thread of that
    name does.
    """
    names = {}
    for task in tasks:
        try:
            with open(f"/proc/self/task/{task}/status", encoding="utf-8", errors="replace") as file:  # noqa: PTH123 - the same
                fields = dict(line.split(":", 1) for line in file if ":" in line)
        except OSError:
            continue
        names[task] = fields.get("Name"), int(fields.get("SigBlk", "0"), 16) >> _SEGFAULT & 1
    program = names.get(str(os.getpid()), ("", 0))[0]
    return any(name == program and blocks for name, blocks in names.values())


def _openblas_threads(path: str) -> int:
    """Return how many threads an OpenBLAS library has started itself: none if it was built with OpenMP."""
    import ctypes  # noqa: PLC0415 - who has loaded such a library has loaded this

    for name in ("openblas_get_parallel", "openblas_get_parallel64_", "scipy_openblas_get_parallel64_"):
        with contextlib.suppress(OSError, AttributeError):
            if getattr(ctypes.CDLL(path), name)() == _BY_OPENMP:
                return 0
    for name in ("blas_num_threads", "blas_cpu_number"):
        try:
            count = ctypes.c_int.in_dll(ctypes.CDLL(path), name).value
        except (OSError, ValueError):
            continue
        if 0 < count <= limits.SANE:
            # OpenBLAS counts the calling thread as one of its threads.
            return count - 1
    return 0
