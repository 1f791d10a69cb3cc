import contextlib
import os
import sys

from shop_notes import note

from coterie.tasks import Postpone, Tasks, current_job

tasks = Tasks("shop", retry_delays=[0])


@contextlib.contextmanager
def session():
    if current_job().task == "blocked":
        raise ConnectionError("before")
    with contextlib.suppress(LookupError):
        yield
    if current_job().task == "uncommitted":
        raise ConnectionError("after")


def hook():
    with session():
        yield


async def async_hook():
    with session():
        yield


tasks.around_job({"def": hook, "async def": async_hook}[os.environ["HOOK_KIND"]])


async def act(way):
    note(way, current_job().try_number)
    if way == "postponed":
        raise Postpone(600)
    return {"stubborn": {}.popitem, "exit": sys.exit}.get(way, int)()


for name in ("blocked", "uncommitted", "stubborn", "exit", "postponed"):
    tasks.task(act, name=name, tries=2)
