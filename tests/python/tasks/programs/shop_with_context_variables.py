import asyncio
import contextvars
import os
import threading
import time

from shop_notes import note

from coterie.tasks import Tasks, current_job

tasks = Tasks("shop", retry_delays=[0])
arrived, user = [], contextvars.ContextVar("user")


@tasks.around_process
async def lifespan():
    global loop
    loop = asyncio.get_running_loop()
    user.set("nobody")
    yield
    note("end")


@tasks.around_job
async def count():
    arrived.append(current_job().id)
    yield


@tasks.task
async def coroutine(name):
    before = user.set(name).old_value
    while len(arrived) < 110:
        await asyncio.sleep(0.05)
    assert (loop, threading.active_count() < 20) == (asyncio.get_running_loop(), True)
    return os.getpid(), before, user.get(), current_job().id


@tasks.task
def function(name):
    before = user.set(name).old_value
    while len(arrived) < 110:
        time.sleep(0.05)
    return os.getpid(), before, user.get(), current_job().id
