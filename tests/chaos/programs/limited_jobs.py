"""Tasks with each kind of limit, whose jobs note when they have run. The variables `CONCURRENCY` and `RATE` set the limits."""

import asyncio
import os
import time

from coterie.tasks import Tasks

tasks = Tasks("shop", ttl=5, tries=100)
log = os.open("runs", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def register(name, **limits):
    @tasks.task(name=name, **limits)
    async def run(line, number):
        start = time.monotonic()
        await asyncio.sleep(0.001)
        os.write(log, f"{name} {line} {number} {start} {time.monotonic()}\n".encode())


register("free")
register("paused")
register("narrow", concurrency=int(os.environ["CONCURRENCY"]))
register("limited", rate=int(os.environ["RATE"]), per=1)
