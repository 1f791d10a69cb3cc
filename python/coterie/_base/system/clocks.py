"""The clock by which leases expire, and the boot from which monotonic clocks count."""

from __future__ import annotations

import sys
import time
from pathlib import Path

#: Only Linux has this file. All processes and containers of a machine read the same id, until it boots again.
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")

if sys.platform == "win32":

    def now() -> float:
        """Return the time in seconds, by a clock that also counts while the machine is suspended."""
        # Before Python 3.13, `time.monotonic` advances only every 15 ms.
        return time.perf_counter()

else:
    _CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

    def now() -> float:
        """Return the time in seconds, by a clock that also counts while the machine is suspended."""
        return time.clock_gettime(_CLOCK)
