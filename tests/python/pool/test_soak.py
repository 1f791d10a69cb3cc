"""Pools are opened, killed, nested and dropped in a process with threads, and nothing of them is left behind.

By default this takes some seconds. ``COTERIE_SOAK_SECONDS=1800`` (``make soak-pool``) lets it run for half an hour.
"""

from __future__ import annotations

import contextlib
import gc
import os
import random
import signal
import subprocess
import sys
import threading
import time
import warnings
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import coterie
from coterie import Pool

SECONDS = float(os.environ.get("COTERIE_SOAK_SECONDS", "2"))
# The allowed growth of each count since the start, such as for the descriptors of a thread that is about to end.
SLACK = 2


def work(x: int) -> int:
    time.sleep(0.001 * (x % 3))
    return x


def nest(x: int) -> int:
    with Pool(1) as pool:
        return pool.apply(work, (x,))


def die(x: int) -> int:
    if x == 3:
        os.kill(os.getpid(), signal.SIGKILL)
    return x


def size(array: Any) -> int:
    array[0] = 1
    return len(array)


class Service:
    """Refers to itself, so that only the garbage collector ends its pool."""

    def __init__(self) -> None:
        self.pool, self.itself = Pool(2), self


def ends_well(chance: random.Random) -> None:
    pool = Pool(2, maxtasksperchild=chance.choice([None, 5]))
    assert pool.map(work, range(20)) == list(range(20))
    pool.close()
    pool.join()


def is_terminated_at_work(chance: random.Random) -> None:
    with Pool(2) as pool:
        pool.map_async(work, range(10_000))
        time.sleep(chance.uniform(0, 0.02))


def loses_all_workers(_: random.Random) -> None:
    with Pool(2) as pool:
        result = pool.map_async(work, range(200))
        for worker in pool._pool:
            worker.kill()
        with contextlib.suppress(coterie.WorkerDiedError):
            result.get(60)


def loses_items(_: random.Random) -> None:
    with Pool(2, retries=1) as pool, contextlib.suppress(coterie.WorkerDiedError):
        pool.map(die, range(6))


def is_nested(_: random.Random) -> None:
    with Pool(2) as pool:
        assert pool.map(nest, range(3)) == [0, 1, 2]


def is_nested_and_killed(_: random.Random) -> None:
    with Pool(2) as pool:
        pool.map_async(nest, range(8))
        time.sleep(0.01)
        pool._pool[0].kill()


def is_dropped(_: random.Random) -> None:
    Service().pool.map(work, range(4))


def is_dropped_at_work(_: random.Random) -> None:
    Service().pool.map_async(work, range(100))


def shares_memory(_: random.Random) -> None:
    array = np.zeros(1 << 18)
    with Pool(2) as pool:
        assert pool.starmap(size, [(array,)] * 8) == [len(array)] * 8
        assert float(pool.share(array)[0]) == 0


def is_an_executor(chance: random.Random) -> None:
    executor = coterie.Executor(2)
    futures = [executor.submit(work, x) for x in range(chance.choice([0, 20]))]
    if chance.random() < 0.5:
        executor.shutdown(cancel_futures=True)
    del futures, executor


def fails_to_start(_: random.Random) -> None:
    with Pool(2, work, ("x",)) as pool, contextlib.suppress(TypeError):
        pool.map(work, range(3))


LIVES: list[Callable[[random.Random], None]] = [
    ends_well,
    is_terminated_at_work,
    loses_all_workers,
    loses_items,
    is_nested,
    is_nested_and_killed,
    is_dropped,
    is_dropped_at_work,
    shares_memory,
    is_an_executor,
    fails_to_start,
]


def processes() -> set[int]:
    """Return the other processes of this session, which this process leads."""
    pids = set()
    for entry in Path("/proc").iterdir():
        with contextlib.suppress(ValueError, OSError):
            if os.getsid(int(entry.name)) == os.getsid(0):
                pids.add(int(entry.name))
    return pids - {os.getpid()}


def belongings() -> Counter[str]:
    """Count the descriptors, threads and shared mappings of this process, and the other processes of its session."""
    maps = Path("/proc/self/maps").read_text()
    return Counter(
        descriptors=sum(1 for _ in Path("/proc/self/fd").iterdir()),
        threads=sum(1 for _ in Path("/proc/self/task").iterdir()),
        mappings=maps.count("memfd:") + maps.count("/dev/shm"),
        processes=len(processes()),
    )


def live(seconds: float, seed: int) -> None:
    """Open pools for a while, then check that nothing of them is left."""
    warnings.simplefilter("ignore", ResourceWarning)
    chance = random.Random(seed)
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    for each in LIVES:  # loads the modules that stay loaded
        each(chance)
    before, lives = settled(Counter()), Counter[str]()
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        for _ in range(30):
            each = chance.choice(LIVES)
            each(chance)
            lives[each.__name__] += 1
        after = settled(before)
        left = leaked(before, after)
        assert not left, f"left behind after {dict(lives)} with seed {seed}: {left}"
        assert after["processes"] <= before["processes"], [*processes()]
    print(f"{lives.total():,} pools, left {dict(after - before)}")  # noqa: T201 - pytest -s shows it


def leaked(before: Counter[str], after: Counter[str]) -> dict[str, int]:
    return {name: count for name, count in (after - before).items() if count > SLACK}


def settled(before: Counter[str]) -> Counter[str]:
    """Collect the garbage, and count the remaining resources once their number stops falling."""
    end = time.monotonic() + 60
    while True:
        gc.collect()
        now = belongings()
        if (not leaked(before, now) and now["processes"] <= before["processes"]) or time.monotonic() > end:
            return now
        time.sleep(0.1 if before else 1)
        if not before and now == belongings():
            return now


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="/proc tells what is left")
@pytest.mark.timeout(180 + 2 * SECONDS)
def test_pools_in_a_process_with_threads_leave_nothing_behind() -> None:
    seed = random.randrange(1 << 32)
    done = subprocess.run(
        [sys.executable, __file__, str(SECONDS), str(seed)],
        capture_output=True,
        text=True,
        check=False,
        start_new_session=True,
    )
    print(done.stdout)  # noqa: T201 - as above
    assert done.returncode == 0, done.stderr[-3000:]


if __name__ == "__main__":
    live(float(sys.argv[1]), int(sys.argv[2]))
