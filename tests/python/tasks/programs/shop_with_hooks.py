import asyncio
import atexit
import os

from shop_notes import note

from coterie.tasks import Tasks, current_job

tasks = Tasks("shop", retry_delays=[0])
IMPORTER = os.getpid()
loops = []


@tasks.around_process
async def lifespan():
    loops.append(asyncio.get_running_loop())
    atexit.register(note, "atexit")
    async with asyncio.TaskGroup():
        note("start")
        yield
    note("end")


@tasks.around_job
def traced():
    note("before", current_job().task)
    yield
    note("after")


@tasks.task
async def check():
    return os.getpid() == IMPORTER and loops == [asyncio.get_running_loop()]


@tasks.task
def own_loop():
    return asyncio.run(asyncio.sleep(0, True))
