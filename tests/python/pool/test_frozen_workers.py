"""`task_timeout` replaces a worker that has frozen while idle, and no item fails."""

import os
import signal
import sys
import time

import pytest

from coterie import Pool

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGSTOP")


@pytest.mark.parametrize("size", [1, 10_000_000])
def test_the_items_of_a_frozen_worker_run_on_its_replacement(size):
    with Pool(1, task_timeout=1, memory_limit=0) as pool:
        os.kill(pool.apply(os.getpid), signal.SIGSTOP)
        time.sleep(0.1)  # the signal arrives
        assert pool.map_async(len, [bytes(size)] * 3).get(30) == [size] * 3


def test_a_slow_initializer_is_not_frozen():
    with Pool(1, time.sleep, (1.5,), task_timeout=1) as pool:
        assert pool.apply_async(abs, (-1,)).get(30) == 1
