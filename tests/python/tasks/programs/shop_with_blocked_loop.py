import asyncio
import os
import time

from coterie.tasks import Tasks, current_job

tasks = Tasks("shop", retry_delays=[0])
SECONDS = float(os.environ["BLOCKED_SECONDS"])
arrived = []


@tasks.task(tries=1, time_limit=2 if SECONDS > 2 else 60)
async def block():
    while len(arrived) < 3:
        await asyncio.sleep(0.01)
    time.sleep(SECONDS)  # noqa: ASYNC251 - it has to block the loop


@tasks.task(tries=2, time_limit=1.3)
async def neighbor():
    arrived.append(1)
    for _ in range(10):
        await asyncio.sleep(0.02)
    return current_job().try_number
