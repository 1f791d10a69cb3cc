"""What the system reports about processes."""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from coterie._base.system.usage import files_of_lock_holders
from support.waiting import eventually


@pytest.mark.skipif(not Path("/proc/locks").exists() or sys.platform != "linux", reason="it reads /proc")
def test_lock_holders_are_found_while_somebody_waits_for_a_lock(tmp_path):
    fcntl = pytest.importorskip("fcntl")
    file = tmp_path / "lock"
    with file.open("w") as waiter, ThreadPoolExecutor() as threads, file.open() as holder:
        fcntl.flock(holder, fcntl.LOCK_EX)
        threads.submit(fcntl.flock, waiter, fcntl.LOCK_EX)
        eventually(lambda: "-> FLOCK" in Path("/proc/locks").read_text())
        assert file in {each.path for each in files_of_lock_holders()}
