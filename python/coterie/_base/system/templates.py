"""A template: a new interpreter that imports some of our modules, and then only forks. The new processes share that work.

It forks twice, and the process in between exits, so that the template's owner can adopt the new one as its own child. Only
Linux allows that.
"""

from __future__ import annotations

import array
import contextlib
import os
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from math import inf

from coterie._base.system.processes import start_python
from coterie._base.system.workers import KILL, fork

# The reply to a request is the id of the new process if there is one, and then 0 when it has been adopted.
_REPLY = struct.Struct("=i")
_DESCRIPTORS_MAX = 16
# The most seconds between two looks whether a child has exited.
_POLL_MAX = 0.02
_SET_CHILD_SUBREAPER, _GET_CHILD_SUBREAPER = 36, 37
if sys.platform == "win32":
    _NO_HANG = 0
else:
    _NO_HANG = os.WNOHANG


class Child:
    """An adopted child, with some methods of `multiprocessing.Process`."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.exitcode: int | None = None

    def join(self, timeout: float | None) -> None:
        """Wait for the exit."""
        deadline = time.monotonic() + (inf if timeout is None else timeout)
        pause = 0.0002
        while self.exitcode is None:
            try:
                pid, status = os.waitpid(self.pid, _NO_HANG)
            except ChildProcessError:  # the program ignores SIGCHLD, or has reaped the child itself
                pid, status = self.pid, 0
            if pid:
                self.exitcode = os.waitstatus_to_exitcode(status)
            elif time.monotonic() >= deadline:
                return
            else:
                time.sleep(pause := min(2 * pause, _POLL_MAX))

    def kill(self) -> None:
        """Kill the child."""
        if self.exitcode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, KILL)


class Template:
    """It starts at its first use, and one thread may use it at a time.

    `arguments` returns those of an interpreter that passes a number to `serve`.
    """

    def __init__(self, arguments: Callable[[int], list[str]]) -> None:
        self._arguments = arguments
        self._channel: socket.socket | None = None
        self._resources = contextlib.ExitStack()

    def fork(self, descriptors: Sequence[int]) -> Child | None:
        """Start a child that gets these descriptors. Return None if the template cannot."""
        if sys.platform == "linux":
            with contextlib.suppress(OSError, struct.error):
                channel = self._channel = self._channel or self._start()
                with _adopting():
                    # The template may have exited, and the program need not ignore SIGPIPE. `send_fds` passes no flags on.
                    rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors)
                    channel.sendmsg([b"!"], [rights], socket.MSG_NOSIGNAL)
                    if pid := _REPLY.unpack(channel.recv(_REPLY.size))[0]:
                        channel.recv(_REPLY.size)
                        return Child(pid)
        return None

    def close(self) -> None:
        """End the template."""
        self._resources.close()

    def _start(self) -> socket.socket:
        channel, theirs = socket.socketpair()
        self._resources.enter_context(channel)
        for end in (channel, theirs):
            end.setblocking(True)  # whatever the program has passed to `socket.setdefaulttimeout`
        with theirs:
            number = theirs.fileno()
            process = start_python(
                self._arguments(number), ignores_terminal=True, stdin=subprocess.DEVNULL, pass_fds=[number]
            )
        self._resources.enter_context(process)
        self._resources.callback(process.kill)
        channel.recv(1)  # the imports take long, and no other orphan should be adopted meanwhile
        return channel


@contextlib.contextmanager
def _adopting() -> Iterator[None]:
    """Let this process become the parent of its descendants that lose theirs."""
    import ctypes  # the template does not need it

    prctl = ctypes.CDLL(None).prctl
    was_adopting = ctypes.c_int()
    if prctl(_GET_CHILD_SUBREAPER, ctypes.byref(was_adopting)) or prctl(
        _SET_CHILD_SUBREAPER, ctypes.c_ulong(1)
    ):
        raise OSError("this process cannot adopt others")
    try:
        yield
    finally:
        prctl(_SET_CHILD_SUBREAPER, ctypes.c_ulong(was_adopting.value))


def serve(number: int) -> list[int]:
    """In the template, fork on request. Only the new processes return, each with its descriptors."""
    if sys.platform == "linux":
        with socket.socket(fileno=number) as channel, contextlib.suppress(OSError):
            channel.sendall(b"!")
            # A thread that `sitecustomize` has started would be missing in the new processes.
            while len(os.listdir("/proc/self/task")) == 1:  # noqa: PTH208 - only their number counts
                request, descriptors, *_ = socket.recv_fds(channel, 1, _DESCRIPTORS_MAX)
                if not request:
                    break
                if not (between := fork()):
                    if not (pid := fork()):
                        return descriptors
                    channel.sendall(_REPLY.pack(pid))
                    break
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(between, 0)
                for descriptor in descriptors:
                    os.close(descriptor)
                channel.sendall(_REPLY.pack(0))
    os._exit(0)
