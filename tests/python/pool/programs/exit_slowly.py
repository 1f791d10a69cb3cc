"""Exit slowly while a thread is busy. The test appends the code that starts the thread."""

# ruff: noqa: F401 - the appended code uses the imports
import asyncio
import itertools
import sys
import threading
import time
import types

import coterie


class Slow:
    def __del__(self, sleep=time.sleep):
        sleep(0.2)


sys.modules["slow"] = types.ModuleType("slow")
sys.modules["slow"].slow = Slow()
inside = threading.Event()


def forever(*_):
    inside.set()
    while True:
        time.sleep(0.001)


def briefly(value):
    inside.set()
    print("x" * 10_000)
    return value


def daemon(function, *args):
    threading.Thread(target=function, args=args, daemon=True).start()


def repeat(function):
    while True:
        function()
        inside.set()


class Endless:
    __reduce__ = forever
