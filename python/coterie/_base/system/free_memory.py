"""How much memory is free."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    import ctypes
    from ctypes.wintypes import BOOL, DWORD, LPVOID

    from coterie._base.system import win32

    class _MemoryStatus(ctypes.Structure):
        _fields_ = (
            ("length", DWORD),
            ("load", DWORD),
            ("total_physical", ctypes.c_uint64),
            ("available_physical", ctypes.c_uint64),
            ("total_commit", ctypes.c_uint64),
            ("available_commit", ctypes.c_uint64),
            ("virtual", ctypes.c_uint64 * 3),
        )

    _GlobalMemoryStatusEx = win32.declare(win32.kernel32, "GlobalMemoryStatusEx", BOOL, LPVOID)

    def free_memory() -> int:
        """Return how many bytes this process may still take, within the limit of its container."""
        status = _MemoryStatus(length=ctypes.sizeof(_MemoryStatus))
        _GlobalMemoryStatusEx(ctypes.byref(status))
        # The second figure is what this process may still commit.
        return int(min(status.available_physical, status.available_commit))

elif sys.platform == "darwin":
    import ctypes
    import os

    # Unused pages, and those that the system can reclaim: purgeable memory and the file cache.
    _PAGE_COUNTS = (b"vm.page_free_count", b"vm.page_purgeable_count", b"vm.page_pageable_external_count")

    def free_memory() -> int:
        """Return how many bytes this process may still take."""
        return sum(map(_count_pages, _PAGE_COUNTS)) * os.sysconf("SC_PAGE_SIZE")

    def _count_pages(name: bytes) -> int:
        """Read a counter of the kernel. One that cannot be read, as in a sandbox, counts as zero."""
        count = ctypes.c_uint64()  # a counter of 32 bits fills the lower half
        size = ctypes.c_size_t(ctypes.sizeof(count))
        read = ctypes.CDLL(None).sysctlbyname
        status = read(name, ctypes.pointer(count), ctypes.pointer(size), None, ctypes.c_size_t(0))
        return count.value if status == 0 else 0

else:
    import os
    from contextlib import suppress
    from pathlib import Path

    from coterie._coterie import container_memory_limit

    def free_memory() -> int:
        """Return how many bytes this process may still take, within the limit of its container."""
        pages = "SC_AVPHYS_PAGES" if "SC_AVPHYS_PAGES" in os.sysconf_names else "SC_PHYS_PAGES"
        free = os.sysconf(pages) * os.sysconf("SC_PAGE_SIZE")
        with suppress(OSError, IndexError):  # `MemAvailable` includes the file cache, which can be reclaimed
            free = int(Path("/proc/meminfo").read_bytes().partition(b"MemAvailable:")[2].split()[0]) << 10
        limit = container_memory_limit()
        return free if limit is None else min(free, limit // 2)
