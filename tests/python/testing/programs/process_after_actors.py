"""Prints what differs in the process after tests with actors: hooks, the interpreter's events, and functions."""

import asyncio
import builtins
import contextlib
import gc
import importlib
import sqlite3
import sys
import threading
import time
from pathlib import Path
from types import ModuleType

from coterie.testing import actors

with contextlib.suppress(ImportError):
    import psycopg  # noqa: F401 - its functions are compared
with contextlib.suppress(ImportError):
    import sqlalchemy  # noqa: F401 - the same
with contextlib.suppress(ImportError):
    import starlette.testclient  # noqa: F401 - the same


def work(client):
    importlib.import_module("late").sleep(1)
    asyncio.run(asyncio.to_thread(time.sleep, 1))
    sqlite3.connect(":memory:").close()
    if fcntl := sys.modules.get("fcntl"):
        with Path("lock").open("wb") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
    client.counter("calls").add()


def refuse_to_end():
    while True:
        with contextlib.suppress(BaseException):
            time.sleep(1)


@actors(seeds=3)
def passing(world):
    world.start(work, world.client)
    world.start(work, world.client)
    world.run()


@actors(seeds=1, faults=[])
def failing(world):
    world.start(refuse_to_end, daemon=True)
    world.run(3)
    raise AssertionError


def functions():
    """Return the functions, classes and descriptors of all modules and of their classes."""
    result = {}
    for name, module in [*sys.modules.items()]:
        if type(module) is ModuleType and name != "__main__":
            classes = {f"{name}.{key}": it for key, it in vars(module).items() if issubclass(type(it), type)}
            for owner, holder in {name: module, **classes}.items():
                for key, it in vars(holder).items():
                    if callable(it) or hasattr(type(it), "__get__"):
                        result[f"{owner}.{key}"] = it
    return result


def settings():
    result = {
        "profile": (sys.getprofile(), threading.getprofile()),
        "trace": (sys.gettrace(), threading.gettrace()),
        "imports": ([*sys.meta_path], [*sys.path_hooks], builtins.__import__),
        "collector": gc.isenabled(),
        "audit hooks": len(added_hooks),
    }
    if monitoring := getattr(sys, "monitoring", None):
        result["tools"] = [monitoring.get_tool(tool) for tool in range(6)]
        # Only this function also shows the events behind `sys.setprofile`.
        result["events"] = monitoring._all_events()
        result["local events"] = [monitoring.get_local_events(tool, work.__code__) for tool in range(6)]
    return result


Path("late.py").write_text("from time import sleep\n", encoding="utf-8")
sys.path.insert(0, "")
added_hooks = []
sys.addaudithook(lambda event, _: event == "sys.addaudithook" and added_hooks.append(event))
before = functions() | settings()
for test in (passing, failing):
    with contextlib.suppress(*[AssertionError] * (test is failing)):
        test()
    after = functions() | settings()
    print(
        test.__name__,
        [key for key, it in before.items() if after.get(key) is not it and after.get(key) != it],
    )
print("late", sys.modules["late"].sleep is time.sleep)
