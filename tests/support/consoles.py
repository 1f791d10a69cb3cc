"""Stops programs as a user or a supervisor does. On Windows, Ctrl-Break stands for SIGTERM."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

from support.systems import IS_WINDOWS, skip_on_windows

#: The options of `Popen` for a program that gets signals: a process group, or a console, of its own.
OWN_GROUP = {"creationflags": subprocess.CREATE_NO_WINDOW} if IS_WINDOWS else {"process_group": 0}

# A process can send an event only to its own console, so this one joins the program's console first.
_PRESS = """
import ctypes, signal, sys
for number in (signal.SIGINT, signal.SIGBREAK):
    signal.signal(number, signal.SIG_IGN)
kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
kernel32.FreeConsole()
if not kernel32.AttachConsole(int(sys.argv[1])):
    raise ctypes.WinError(ctypes.get_last_error())
if not kernel32.GenerateConsoleCtrlEvent(int(sys.argv[2]), 0):
    raise ctypes.WinError(ctypes.get_last_error())
"""


def signal_group(process, number=signal.SIGTERM):
    """Send SIGINT or SIGTERM to a program that was started with `OWN_GROUP`, and to the rest of its group."""
    if not IS_WINDOWS:
        os.killpg(process.pid, number)
        return
    if number != signal.SIGINT:
        skip_on_windows("wine")
    event = signal.CTRL_C_EVENT if number == signal.SIGINT else signal.CTRL_BREAK_EVENT
    subprocess.run([sys.executable, "-Sc", _PRESS, str(process.pid), str(int(event))], check=True)


def pytest_configure() -> None:
    """Make Ctrl-C work even if a shell has started pytest in the background, where SIGINT is ignored."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
