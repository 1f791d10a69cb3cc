import asyncio
import time

from coterie.tasks import Tasks

tasks = Tasks("shop", retry_delays=[0])


def stuck():
    time.sleep(600)


async def suspended():
    await asyncio.sleep(600)


@tasks.task(tries=1)
def plain():
    stuck()


@tasks.task(tries=1)
async def blocking():
    stuck()


@tasks.task(tries=1)
async def awaiting():
    await suspended()


@tasks.task(tries=1)
def native():
    sum(range(10**15))  # never releases the GIL
