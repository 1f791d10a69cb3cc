"""Signals and process groups: the parts of a worker that need POSIX."""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from math import inf
from typing import IO, cast

from coterie._coterie import pool_follow

# A launcher such as `uv run` forwards a signal that the worker may have received directly, too. So the same signal
# within this many seconds is the same request.
_REPEAT_WINDOW = 1.0
_STOPS = signal.SIGINT, signal.SIGTERM
# A shell script that kills its own process group when its stdin closes, which happens whenever the job's process exits.
_WATCHDOG = "trap '' TERM; exec 3<&0 >/dev/null 2>&1; (read _ <&3; kill -9 0) &"


class StopSignals:
    """A signal handler that raises `KeyboardInterrupt` once for each request to stop."""

    def __init__(self) -> None:
        self._received: dict[int, float] = {}

    def __call__(self, number: int, _frame: object) -> None:
        if time.monotonic() > self._received.get(number, -inf) + _REPEAT_WINDOW:
            self._received[number] = time.monotonic()
            raise KeyboardInterrupt


@contextlib.contextmanager
def stopped_by_signals() -> Iterator[None]:
    """Treat SIGTERM as Ctrl-C, in a program that exits after the block."""
    # Install the SIGINT handler explicitly, because a shell starts background jobs with SIGINT ignored.
    signal.signal(signal.SIGINT, handler := StopSignals())

    def terminated(number: int, frame: object) -> None:
        # Go through the current handler of SIGINT, which `Uninterrupted` may have replaced.
        cast("StopSignals", signal.getsignal(signal.SIGINT))(number, frame)

    signal.signal(signal.SIGTERM, terminated)
    try:
        yield
    finally:
        if handler._received:  # noqa: SLF001 - a class of this module
            for number in _STOPS:
                signal.signal(number, signal.SIG_IGN)  # a late copy must not change the exit status


@contextlib.contextmanager
def single_ctrl_c() -> Iterator[None]:
    """Ignore the copies of a Ctrl-C, unless the program handles SIGINT itself."""
    with contextlib.ExitStack() as stack:
        if _is_main_thread() and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            stack.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, StopSignals()))
        yield


@contextlib.contextmanager
def stops_blocked() -> Iterator[None]:
    """Let a process that this thread starts inherit blocked stop signals, until it calls `detach`."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOPS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def detach(sentinel: int) -> None:
    """Make this process deaf to the signals that stop its worker. It dies when the pipe `sentinel` is closed."""
    # Start a new session, so that Ctrl-C does not reach jobs or their subprocesses. The worker decides when jobs end.
    os.setsid()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # discards a Ctrl-C that arrived before
    signal.signal(signal.SIGINT, signal.default_int_handler)
    ignore_sigterm()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOPS)
    # Restore the default handler in a forked child. Block SIGTERM during the fork, so that the empty handler
    # cannot swallow a signal meant for the child.
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    unblock = functools.partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, [signal.SIGTERM])
    block = functools.partial(signal.pthread_sigmask, signal.SIG_BLOCK, [signal.SIGTERM])
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=unblock)
    with contextlib.suppress(FileNotFoundError):  # a container without a shell
        watchdog = subprocess.Popen(["/bin/sh", "-c", _WATCHDOG], stdin=subprocess.PIPE)  # noqa: S603 - a constant
        watchdog.wait()
        # Keep a bare descriptor, because the interpreter would close a file object before it has finished exiting.
        with cast("IO[bytes]", watchdog.stdin) as pipe:
            close_in_forks(os.dup(pipe.fileno()))
    # A native thread ends this process when the worker dies, even while a task holds the GIL.
    pool_follow(sentinel, False)


def ignore_sigterm() -> None:
    """Ignore the SIGTERM that systemd sends to all processes. A job's subprocesses would inherit `SIG_IGN`."""
    signal.signal(signal.SIGTERM, lambda *_: None)


def close_in_forks(descriptor: int) -> None:
    """Keep a descriptor from all children of this process, so that the other end notices this process's death."""
    os.set_inheritable(descriptor, False)
    remaining = [descriptor]
    os.register_at_fork(after_in_child=lambda: remaining and os.close(remaining.pop()))


def kill_group(pid: int) -> None:
    """Kill the programs that a job's process has started."""
    with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies
        os.killpg(pid, signal.SIGKILL)


def cancel_alarm() -> None:
    """Cancel an alarm that a job has left, and that would kill the next job."""
    signal.alarm(0)


@contextlib.contextmanager
def alarm(seconds: float, error: Exception) -> Iterator[None]:
    """Raise `error` in the block after some seconds. Only the main thread can be interrupted at all."""

    def ring(*_: object) -> None:
        raise error

    # An earlier alarm, such as pytest's timeout, stays in charge.
    if not _is_main_thread() or 0 < signal.getitimer(signal.ITIMER_REAL)[0] <= seconds:
        yield
        return
    began = time.monotonic()
    handler = signal.signal(signal.SIGALRM, ring)
    left, interval = signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, handler)
        if left:
            signal.setitimer(signal.ITIMER_REAL, max(left - (time.monotonic() - began), 0.001), interval)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
