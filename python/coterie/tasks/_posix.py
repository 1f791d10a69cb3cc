"""Signals and process groups: the parts of a worker that need POSIX."""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import threading
import time
from collections.abc import Iterator
from math import inf
from types import FrameType

from coterie._coterie import pool_follow

# A launcher such as `uv run` forwards a signal that the worker may have received directly, too. So the same signal
# within this many seconds is the same request.
_REPEAT_WINDOW = 1.0
_STOPS = signal.SIGINT, signal.SIGTERM


class _StopHandler:
    """A signal handler that raises `KeyboardInterrupt` once for each request to stop."""

    def __init__(self) -> None:
        #: When each signal was last taken for a request.
        self.received: dict[int, float] = {}

    def __call__(self, number: int, _frame: object) -> None:
        if time.monotonic() > self.received.get(number, -inf) + _REPEAT_WINDOW:
            self.received[number] = time.monotonic()
            raise KeyboardInterrupt


@contextlib.contextmanager
def stopped_by_signals() -> Iterator[None]:
    """Treat SIGTERM as Ctrl-C, in a program that exits after the block."""

    def terminated(number: int, frame: FrameType | None) -> None:
        # Go through the current handler of SIGINT, which `Uninterrupted` may have replaced.
        if callable(current := signal.getsignal(signal.SIGINT)):
            current(number, frame)

    # Install the SIGINT handler explicitly, because a shell starts background jobs with SIGINT ignored.
    signal.signal(signal.SIGINT, handler := _StopHandler())
    signal.signal(signal.SIGTERM, terminated)
    try:
        yield
    finally:
        for number in _STOPS if handler.received else ():
            signal.signal(number, signal.SIG_IGN)  # a late copy must not change the exit status


@contextlib.contextmanager
def single_ctrl_c() -> Iterator[None]:
    """Ignore the copies of a Ctrl-C, unless the program handles SIGINT itself."""
    with contextlib.ExitStack() as stack:
        if _is_main_thread() and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            stack.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, _StopHandler()))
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
    ignore_stops()
    unblock = functools.partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, _STOPS)
    unblock()
    # Restore the default handlers in a forked child. Block the signals during the fork, so that the empty handler
    # cannot swallow one that is meant for the child.
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGINT, signal.default_int_handler))
    block = functools.partial(signal.pthread_sigmask, signal.SIG_BLOCK, _STOPS)
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=unblock)
    # A native thread kills this process group when the worker dies, even while a task holds the GIL.
    os.set_inheritable(sentinel, False)
    pool_follow(sentinel, True)


def ignore_stops() -> None:
    """Ignore the signal that systemd sends to all processes. A job's subprocesses would inherit `SIG_IGN`."""
    for number in _STOPS:
        signal.signal(number, lambda *_: None)


def close_in_forks(descriptor: int) -> None:
    """Keep a descriptor from all children of this process, so that the other end notices this process's death."""
    os.set_inheritable(descriptor, False)
    remaining = [descriptor]
    os.register_at_fork(after_in_child=lambda: os.close(remaining.pop()) if remaining else None)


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
