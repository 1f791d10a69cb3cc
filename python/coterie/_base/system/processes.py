"""Child processes: starting Python, suspending a child, and waiting for its output."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Any

# Seconds between two looks at a child, where the system offers no wait with a timeout.
_POLL_INTERVAL = 0.001

if sys.platform == "win32":
    import ctypes
    from ctypes.wintypes import DWORD

    from coterie._base.system import win32

    def start_python(
        arguments: Sequence[str], *, ignores_terminal: bool = False, **options: Any
    ) -> subprocess.Popen[bytes]:
        """Start this interpreter. With `ignores_terminal`, Ctrl-C does not reach it. `options` go to `Popen`."""
        if ignores_terminal:
            options["creationflags"] = options.get("creationflags", 0) | subprocess.CREATE_NEW_PROCESS_GROUP
        # Under pythonw.exe, `Popen` would fill the missing streams with pipes that fail each write.
        for name, stream in (("stdout", sys.__stdout__), ("stderr", sys.__stderr__)):
            if stream is None:
                options.setdefault(name, subprocess.DEVNULL)
        # The python.exe of a virtual environment only starts the real one as its child. Skip it, as multiprocessing
        # does, so that the process has the id that we know, and the handles that we give it.
        executable = getattr(sys, "_base_executable", sys.executable)
        if os.path.normcase(executable) != os.path.normcase(sys.executable):
            options["env"] = {**(options.get("env") or os.environ), "__PYVENV_LAUNCHER__": sys.executable}
        return subprocess.Popen([executable, *arguments], **options)  # noqa: S603 - our own code

    def suspend(child: subprocess.Popen[bytes], timeout: float) -> None:  # noqa: ARG001 - as on Unix
        """Fail, because Windows has no documented call that suspends a process."""
        raise OSError("Windows cannot suspend a process")

    def resume(child: subprocess.Popen[bytes]) -> None:
        """Do nothing, because no child is suspended."""

    def wait_for_pipe(descriptor: int, timeout: float) -> bool:
        """Wait until a pipe has data or is closed. Return False after `timeout` seconds."""
        deadline = time.monotonic() + timeout
        available = DWORD()
        with contextlib.suppress(BrokenPipeError):
            while True:
                win32.PeekNamedPipe(win32.handle_of(descriptor), None, 0, None, ctypes.byref(available), None)
                if available.value:
                    break
                if time.monotonic() >= deadline:
                    return False
                time.sleep(_POLL_INTERVAL)
        return True

else:
    from multiprocessing import connection

    def start_python(
        arguments: Sequence[str], *, ignores_terminal: bool = False, **options: Any
    ) -> subprocess.Popen[bytes]:
        """Start this interpreter. With `ignores_terminal`, Ctrl-C does not reach it. `options` go to `Popen`."""
        command = [sys.executable, *arguments]
        return subprocess.Popen(command, start_new_session=ignores_terminal, **options)  # noqa: S603 - our own code

    def suspend(child: subprocess.Popen[bytes], timeout: float) -> None:
        """Suspend a running child, and wait at most `timeout` seconds until all its threads have stopped."""
        child.send_signal(signal.SIGSTOP)
        # The signal reaches one thread. The others run on until that thread gets a CPU, which takes long under load.
        deadline = time.monotonic() + timeout
        with contextlib.suppress(ChildProcessError):  # it has ended, and was reaped
            while time.monotonic() < deadline:
                pid, status = os.waitpid(child.pid, os.WNOHANG | os.WUNTRACED)
                if pid and not os.WIFSTOPPED(status):
                    child.returncode = os.waitstatus_to_exitcode(status)
                if pid:
                    return
                time.sleep(_POLL_INTERVAL)

    def resume(child: subprocess.Popen[bytes]) -> None:
        """Let a child continue, if it is suspended."""
        child.send_signal(signal.SIGCONT)

    def wait_for_pipe(descriptor: int, timeout: float) -> bool:
        """Wait until a pipe has data or is closed. Return False after `timeout` seconds."""
        # `select` would refuse descriptors above 1,023.
        return bool(connection.wait([descriptor], timeout))
