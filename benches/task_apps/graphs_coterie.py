"""The graphs as Coterie's jobs."""

import graph_jobs

from coterie.tasks import Job, Tasks

tasks = Tasks("bench")
increment = tasks.task(graph_jobs.increment)
square = tasks.task(graph_jobs.square)
total = tasks.task(graph_jobs.total)


@tasks.task
def count_up(number: int, end: int) -> int | Job[int]:
    number = graph_jobs.increment(number)
    return number if number == end else count_up.enqueue(number, end)


@tasks.task
def fan_out(count: int) -> Job[int]:
    return total.enqueue(square.enqueue_many(zip(range(count))))


def chain(count: int) -> int:
    job = increment.enqueue(0)
    for _ in range(count - 1):
        job = increment.enqueue(job)
    return job.result()


def returned_chain(count: int) -> int:
    return count_up.enqueue(0, count).result()


def join(count: int) -> int:
    return fan_out(count).result()


def returned_join(count: int) -> int:
    return fan_out.enqueue(count).result()
