"""Interrupt a map, and print how many items finish. The arguments are code."""

import os
import pathlib
import signal
import sys
import threading
import time

from coterie import Pool  # noqa: F401 - the first argument uses it

POOL, IN_TASK, CALL = sys.argv[1:]


def ignore(handler=signal.SIG_IGN):
    signal.signal(signal.SIGINT, handler)


def restore(pool):
    signal.signal(signal.SIGINT, signal.default_int_handler)
    return pool


def until(path):
    while not os.path.exists(path):
        time.sleep(0.005)


def work(number):
    exec(IN_TASK)
    pathlib.Path("begun").touch()
    until("interrupted")
    pathlib.Path(f"{number}.done").touch()


# If KeyboardInterrupt passes through `eval`, some Pythons exit with SIGINT although it is caught.
call = eval(f"lambda: {CALL}")
pool = restore(eval(POOL))
threading.Thread(target=lambda: until("begun") or os.killpg(0, signal.SIGINT)).start()
try:
    call()
except KeyboardInterrupt:
    pathlib.Path("interrupted").touch()
    pool.close()
    pool.join()
print(len(list(pathlib.Path().glob("*.done"))))
