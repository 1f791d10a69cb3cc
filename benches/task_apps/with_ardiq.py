"""The jobs as ardiq's tasks."""

import jobs
from ardiq import Ardiq

app = Ardiq(redis_url=f"redis://127.0.0.1:{jobs.REDIS_PORT}", concurrency=jobs.SLOTS)
suspend = app.task()(jobs.suspend)


async def fill(count: int) -> None:
    await jobs.time_enqueues(count, lambda size: app.enqueue_many([suspend.prepare(0) for _ in range(size)]))
