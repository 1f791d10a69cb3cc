"""Which system the tests run on, and why some of them are skipped on Windows."""

from __future__ import annotations

import asyncio
import ctypes
import re
import sys
from pathlib import Path

import pytest

IS_WINDOWS = sys.platform == "win32"

# The arguments of `@pytest.mark.unix`.
REASONS = {
    "fork": "Windows has no fork",
    "signals": "sends a signal that Windows lacks",
    "pause": "suspends a process",
    "refused": "uses a feature that docs/install.md lists as refused on Windows",
    "modes": "checks Unix permissions or links",
    "open files": "deletes, replaces or truncates an open file, which Windows forbids",
    "tools": "observes through /proc, resource limits, a terminal or a shell",
    "package": "needs a package that does not run on Windows",
    "wine": "needs a function that Wine lacks",
}


def is_wine() -> bool:
    return IS_WINDOWS and hasattr(ctypes.windll.ntdll, "wine_get_version")


def wake_event_loops_each_second() -> None:
    """Work around Wine, under which `call_soon_threadsafe` sometimes leaves asyncio's loop asleep."""
    select = asyncio.IocpProactor.select

    def select_briefly(proactor, timeout=None):
        return select(proactor, 1 if timeout is None else min(timeout, 1))

    asyncio.IocpProactor.select = select_briefly


def is_private(path: Path) -> bool:
    """Whether only one user, and the system, may open a file or a directory."""
    if not IS_WINDOWS:
        return path.stat().st_mode & 0o077 == 0
    advapi32 = ctypes.WinDLL("advapi32")
    access_list = 4  # DACL_SECURITY_INFORMATION
    descriptor = ctypes.create_string_buffer(4096)
    needed = ctypes.c_ulong()
    assert advapi32.GetFileSecurityW(
        str(path), access_list, descriptor, len(descriptor), ctypes.byref(needed)
    )
    text = ctypes.c_wchar_p()
    to_text = advapi32.ConvertSecurityDescriptorToStringSecurityDescriptorW
    assert to_text(descriptor, 1, access_list, ctypes.byref(text), None)
    admitted = set(re.findall(r"\(A;[^)]*;([^;)]+)\)", text.value)) - {"SY"}
    groups = {"AU", "BA", "BU", "WD"}
    return len(admitted) == 1 and admitted.isdisjoint(groups)


def skip_on_windows(reason: str) -> None:
    """Skip the running test, or the module that is being imported. Windows itself runs what only Wine cannot."""
    text = REASONS[reason]
    if is_wine() if reason == "wine" else IS_WINDOWS:
        pytest.skip(text, allow_module_level=True)


def start_methods(*names: str | None) -> list[object]:
    """Return start methods of multiprocessing as parameters of a test. Windows skips those that fork."""
    forking = ("fork", "forkserver")
    return [pytest.param(name, marks=pytest.mark.unix("fork")) if name in forking else name for name in names]
