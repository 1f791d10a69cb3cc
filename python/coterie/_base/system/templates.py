"""A template: a new interpreter that imports some of our modules, and then only forks. Its children share that work.

Only Linux has templates. Elsewhere, the libraries of the system may not survive a fork.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from math import inf

from coterie._base.system.processes import start_python
from coterie._base.system.workers import KILL, fork

# A request names the child to reap, or is 0 and has the descriptors for a new one. A reply is a status or an id.
_NUMBER = struct.Struct("=i")
# The reply about a child that still runs.
_RUNNING = 1 << 30
_DESCRIPTORS_MAX = 16
# The most seconds between two questions whether a child has exited.
_POLL_MAX = 0.02


class Child:
    """A child of a template. Its id stays valid until `join` has found its exit code."""

    def __init__(self, pid: int, ask: Callable[[int], int | None]) -> None:
        self.pid = pid
        #: As in `multiprocessing`.
        self.exitcode: int | None = None
        self._ask = ask

    def join(self, timeout: float | None) -> None:
        """Wait for the exit."""
        deadline = time.monotonic() + (inf if timeout is None else timeout)
        pause = 0.0005
        while self.exitcode is None:
            if (status := self._ask(self.pid)) is None:  # the template is gone, and with it the status
                self.kill()
                self.exitcode = -KILL
            elif status != _RUNNING:
                self.exitcode = status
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
    """It starts at its first use. `arguments` returns those of an interpreter that passes a number to `serve`."""

    def __init__(self, arguments: Callable[[int], list[str]]) -> None:
        self._arguments = arguments
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._channel: socket.socket | None = None

    def fork(self, descriptors: Sequence[int]) -> Child | None:
        """Start a child that gets these descriptors. Return None if the template cannot."""
        if sys.platform != "linux":
            return None
        with self._lock:
            if self._process is None:
                self._channel, theirs = socket.socketpair()
                with theirs:
                    self._process = start_python(
                        self._arguments(theirs.fileno()),
                        ignores_terminal=True,
                        stdin=subprocess.DEVNULL,
                        pass_fds=[theirs.fileno()],
                    )
        pid = self._ask(0, descriptors)
        return Child(pid, self._ask) if pid else None

    def close(self) -> None:
        """End the template."""
        with self._lock:
            if self._process is not None and self._channel is not None:
                self._channel.close()
                self._process.kill()
                self._process.wait()

    def _ask(self, request: int, descriptors: Sequence[int] = ()) -> int | None:
        with self._lock, contextlib.suppress(OSError, struct.error):
            if self._channel is not None and sys.platform == "linux":
                socket.send_fds(self._channel, [_NUMBER.pack(request)], descriptors)
                reply: int = _NUMBER.unpack(self._channel.recv(_NUMBER.size))[0]
                return reply
        return None


def serve(number: int) -> list[int]:
    """In the template, fork on request. Only the children return, each with its descriptors."""
    with socket.socket(fileno=number) as channel, contextlib.suppress(OSError):
        # A thread that `sitecustomize` has started would be missing in the children.
        while sys.platform == "linux" and len(os.listdir("/proc/self/task")) == 1:  # noqa: PTH208 - pathlib is slower
            request, descriptors, *_ = socket.recv_fds(channel, _NUMBER.size, _DESCRIPTORS_MAX)
            if not request:
                break
            if child := _NUMBER.unpack(request)[0]:
                pid, status = os.waitpid(child, os.WNOHANG)
                reply = os.waitstatus_to_exitcode(status) if pid else _RUNNING
            elif (reply := _fork()) is None:
                return descriptors
            for descriptor in descriptors:
                os.close(descriptor)
            channel.sendall(_NUMBER.pack(reply))
    os._exit(0)


def _fork() -> int | None:
    """Return None in the child, and otherwise its id, or 0 if there is none."""
    with contextlib.suppress(OSError):
        return fork() or None
    return 0
