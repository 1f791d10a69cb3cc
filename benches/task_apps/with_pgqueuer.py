"""The jobs as an entry point of pgqueuer. Run as a program, this module is the worker."""

import os

import asyncpg
import jobs
import pgqueuer
import uvloop


async def connect() -> pgqueuer.AsyncpgDriver:
    port = int(os.environ["BENCH_POSTGRES_PORT"])
    return pgqueuer.AsyncpgDriver(
        await asyncpg.connect(host="127.0.0.1", port=port, user="test", database="postgres")
    )


async def fill(count: int) -> None:
    queries = pgqueuer.Queries(await connect())
    await queries.install()
    await jobs.time_enqueues(
        count, lambda size: queries.enqueue(["suspend"] * size, [b"0"] * size, [0] * size)
    )


async def work() -> None:
    queue = pgqueuer.PgQueuer(await connect())

    @queue.entrypoint("suspend")
    async def suspend(job: pgqueuer.Job) -> None:
        await jobs.suspend(float(job.payload or 0))

    await queue.run(batch_size=jobs.SLOTS // 2, max_concurrent_tasks=jobs.SLOTS)


if __name__ == "__main__":
    uvloop.run(work())
