"""The jobs as saq's functions."""

import asyncio

import jobs
import saq


async def suspend(_context: object, seconds: float) -> int:
    return await jobs.suspend(seconds)


queue = saq.Queue.from_url(f"redis://127.0.0.1:{jobs.REDIS_PORT}")
worker = {"queue": queue, "functions": [suspend], "concurrency": jobs.SLOTS}
runner = asyncio.Runner()


def enqueue(seconds: float) -> None:
    runner.get_loop().run_until_complete(queue.enqueue("suspend", seconds=seconds, timeout=0))
