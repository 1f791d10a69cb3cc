"""The jobs of `bench_tasks.py` and `bench_backlogs.py`.

Each module `with_NAME` gives them to one library. It has a function `enqueue` for the first, or `fill` for the second.
"""

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable

REDIS_PORT = int(os.environ["BENCH_REDIS_PORT"])
SLOTS = int(os.environ.get("BENCH_SLOTS", "1"))

logging.disable(logging.INFO)  # some libraries would log each job
_ends = os.open("ends", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def block(seconds: float) -> int:
    """Wait in a thread, and note the end."""
    if seconds:
        time.sleep(seconds)
    return os.write(_ends, f"{time.time():.6f}\n".encode())


async def suspend(seconds: float) -> int:
    """Wait on the event loop, and note the end."""
    if seconds:
        await asyncio.sleep(seconds)
    return block(0)


async def time_enqueues(count: int, enqueue: Callable[[int], Awaitable[object]]) -> None:
    """Enqueue jobs in calls of up to 1,000, and print the seconds that all but the first, which connects, have taken."""
    await enqueue(1)
    start = time.perf_counter()
    for done in range(1, count, 1000):
        await enqueue(min(1000, count - done))
    print(time.perf_counter() - start)
