"""A report whose process dies once, after all its parts have run."""

import os
import time
from pathlib import Path

from shop_notes import note

from coterie.tasks import Tasks

tasks = Tasks("shop", retry_delays=[0])


@tasks.task(tries=1)
async def part(number):
    note(number)
    return number


@tasks.task
def total(parts):
    return count.enqueue(20, sum(parts))


@tasks.task
def count(left, value):
    return count.enqueue(left - 1, value + 1) if left else value


@tasks.task
def report():
    parts = part.enqueue_many(zip(range(200)))
    while any(job.status() != "done" for job in parts):
        time.sleep(0.05)
    if not Path("killed").exists():
        Path("killed").touch()
        os._exit(1)
    return total.enqueue(parts)
