"""The jobs as arq's functions."""

import asyncio
import functools

import arq
import jobs


async def suspend(_context: object, seconds: float) -> int:
    return await jobs.suspend(seconds)


class Worker:
    functions = (suspend,)
    max_jobs = jobs.SLOTS
    poll_delay = 0.01  # instead of half a second
    redis_settings = arq.connections.RedisSettings("127.0.0.1", jobs.REDIS_PORT)


runner = asyncio.Runner()
open_pool = functools.cache(lambda: runner.run(arq.create_pool(Worker.redis_settings)))


def enqueue(seconds: float) -> None:
    pool = open_pool()
    runner.get_loop().run_until_complete(pool.enqueue_job("suspend", seconds))
