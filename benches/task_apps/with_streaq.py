"""The jobs as streaq's tasks."""

import jobs
from streaq import Worker

worker = Worker(redis_url=f"redis://127.0.0.1:{jobs.REDIS_PORT}", concurrency=jobs.SLOTS)
suspend = worker.task(jobs.suspend)


async def fill(count: int) -> None:
    async with worker:
        await jobs.time_enqueues(
            count, lambda size: worker.enqueue_many([suspend.enqueue(0) for _ in range(size)])
        )
