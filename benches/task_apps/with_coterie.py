"""The jobs as Coterie's tasks."""

import jobs

from coterie.tasks import Tasks

tasks = Tasks("bench")
block = tasks.task(jobs.block)
suspend = tasks.task(jobs.suspend)


def enqueue(seconds: float) -> None:
    (suspend if seconds else block).enqueue(seconds)


async def fill(count: int) -> None:
    await jobs.time_enqueues(count, lambda size: suspend.aenqueue_many([(0,)] * size))
