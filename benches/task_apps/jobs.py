"""The jobs of `bench_tasks.py`. Each module `with_NAME` gives them to one library, and has a function `enqueue`."""

import asyncio
import logging
import os
import time

REDIS_PORT = int(os.environ["BENCH_REDIS_PORT"])
SLOTS = int(os.environ.get("BENCH_SLOTS", "1"))
#: Each job appends the time of its end to the file `ends`, in a line of this length.
LINE_BYTES = 18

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
