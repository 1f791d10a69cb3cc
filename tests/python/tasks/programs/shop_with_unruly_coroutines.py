import asyncio
import contextvars
import os
import sys

from coterie.tasks import Tasks

tasks = Tasks("shop")
variable = contextvars.ContextVar("variable", default=None)


@tasks.task(tries=2)
async def work(way):
    seen = variable.get()
    variable.set(way)
    if way == "cancel others":
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        await asyncio.sleep(0)
    elif way == "cancel itself":
        asyncio.current_task().cancel()
    elif way == "stop":
        asyncio.get_running_loop().stop()
        await asyncio.sleep(0.01)
    elif way == "exit":
        await asyncio.gather(leave(), asyncio.sleep(0.05))
    return [seen, os.getpid()]


async def leave():
    sys.exit(3)
