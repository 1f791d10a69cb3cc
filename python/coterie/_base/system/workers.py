"""The worker processes of pools: how they start, what they are given, their signals and their exit codes."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from multiprocessing import context, reduction
from typing import Any, Protocol

#: Whether processes can fork at all.
CAN_FORK = sys.platform != "win32"
#: Whether a process that has loaded the system's libraries survives a fork. On macOS it does not.
IS_FORK_SAFE = sys.platform not in ("win32", "darwin")
#: Whether a worker can map a part of the pool's shared memory as a private copy.
CAN_COPY_ON_WRITE = sys.platform == "linux"
#: Whether Ctrl-C ends a wait for a lock, an event or a condition. Free-threaded Python spins before it sleeps, and
#: handles a signal from that time only after the wait.
ARE_WAITS_INTERRUPTIBLE = sys.platform != "win32" and "t" not in sys.abiflags

# Seconds between two checks for Ctrl-C, where it does not end a wait.
_SLICE = 0.1


def wait_in_slices(wait: Callable[[float | None], bool], timeout: float | None) -> None:
    """Call a function like `Event.wait` in such a way that Ctrl-C can end the wait."""
    if ARE_WAITS_INTERRUPTIBLE:
        wait(timeout)
        return
    deadline = time.monotonic() + (float("inf") if timeout is None else timeout)
    while (left := deadline - time.monotonic()) > 0 and not wait(min(left, _SLICE)):
        pass


class Shared(Protocol):
    """A descriptor on its way to a spawned child."""

    def detach(self) -> int:
        """Return the child's descriptor."""
        ...


if sys.platform == "win32":
    import _winapi
    import threading

    KILL = signal.SIGTERM
    DONT_WAIT = 0

    # The exit codes with which Windows ends a process, and the signals that stand for them elsewhere.
    _SIGNALS = {
        0xC000_0005: signal.SIGSEGV,  # an access violation
        0xC000_001D: signal.SIGILL,
        0xC000_00FD: signal.SIGSEGV,  # a stack overflow
        0xC000_013A: signal.SIGINT,
        0xC000_0409: signal.SIGABRT,
    }

    class _SharedHandle:
        def __init__(self, handle: int) -> None:
            self._handle = handle

        def detach(self) -> int:
            return self._handle

    def share(descriptor: int) -> Shared:
        """Give a handle to the child whose process object is being pickled."""
        launch: Any = context.get_spawning_popen()
        return _SharedHandle(launch.duplicate_for_child(descriptor))

    class Lifeline:
        """Tells children that this process has ended: a child waits for `sentinel`."""

        def __init__(self) -> None:
            self.sentinel = _winapi.GetCurrentProcess()

        def close(self) -> None:
            """Do nothing, because a process's handle to itself is never closed."""

    def prepare_start(process: Any, *, environment: Mapping[str, str], imports_script: bool) -> None:
        """Have a process of multiprocessing start with more variables, and perhaps without the program's script."""
        from coterie._base.system import win32_spawn  # workers do not need it

        win32_spawn.prepare_start(process, environment, imports_script=imports_script)

    def exit_status(code: int | None) -> int | None:
        """Return an exit code of multiprocessing in 32 bits with a sign. A negative status stands for a signal."""
        if code is None or code < 0:
            return code
        return -_SIGNALS[code] if code in _SIGNALS else code & 0x7FFF_FFFF

    def fork() -> int:
        """Fail, because Windows has no fork."""
        raise OSError("Windows has no fork")

    def block_signals(numbers: Iterable[int]) -> set[int]:  # noqa: ARG001 - as on Unix
        """Return an empty mask, because Windows cannot block signals."""
        return set()

    def unblock_signals(numbers: Iterable[int]) -> None:
        """Do nothing, because no signal is blocked."""

    def set_signal_mask(numbers: Iterable[int]) -> set[int]:  # noqa: ARG001 - as on Unix
        """Return an empty mask, because Windows cannot block signals."""
        return set()

    def accept_ctrl_c() -> None:
        """Let Ctrl-C reach this worker, which has started without it, and the programs that it starts."""
        import ctypes  # only workers need it

        ctypes.WinDLL("kernel32").SetConsoleCtrlHandler(None, False)

    def is_background_thread() -> bool:
        """Return whether this is a native thread, such as the one that runs a pool's callbacks."""
        return isinstance(threading.current_thread(), threading._DummyThread)  # noqa: SLF001 - no public way

else:
    import socket

    #: The signal that no process survives.
    KILL = signal.SIGKILL
    #: The flag for a call of a socket that must not block.
    DONT_WAIT = socket.MSG_DONTWAIT

    def share(descriptor: int) -> Shared:
        """Give a descriptor to the child whose process object is being pickled."""
        shared: Shared = reduction.DupFd(descriptor)
        return shared

    class Lifeline:
        """Tells children that this process has ended: a child waits for the end of file on `sentinel`."""

        def __init__(self) -> None:
            self._pipe = list(os.pipe())
            self.sentinel = self._pipe[0]

        def close(self) -> None:
            """Close the pipe, unless it is closed."""
            while self._pipe:
                os.close(self._pipe.pop())

    def prepare_start(process: Any, *, environment: Mapping[str, str], imports_script: bool) -> None:
        """Do nothing. Here, workers that need their own variables are forked from a fresh template."""

    def exit_status(code: int | None) -> int | None:
        """Return an exit code of multiprocessing. A negative status stands for a signal."""
        return code

    def fork() -> int:
        """Like `os.fork`."""
        return os.fork()

    def block_signals(numbers: Iterable[int]) -> set[int]:
        """Block signals in this thread. Return the mask that it had before."""
        return set(signal.pthread_sigmask(signal.SIG_BLOCK, numbers))

    def unblock_signals(numbers: Iterable[int]) -> None:
        """Unblock signals in this thread."""
        signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)

    def set_signal_mask(numbers: Iterable[int]) -> set[int]:
        """Block exactly these signals in this thread. Return the mask that it had before."""
        return set(signal.pthread_sigmask(signal.SIG_SETMASK, numbers))

    def accept_ctrl_c() -> None:
        """Let Ctrl-C reach this worker, which has started with SIGINT blocked."""
        unblock_signals({signal.SIGINT})

    def is_background_thread() -> bool:
        """Return whether this thread blocks SIGINT, as the one that runs a pool's callbacks does."""
        return signal.SIGINT in block_signals([])
