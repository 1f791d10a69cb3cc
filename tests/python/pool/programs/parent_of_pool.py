"""Open a pool, and print its workers' ids. Tests append code to the last block."""

# ruff: noqa: F401 - the appended code uses the imports
import os
import pathlib
import sys
import time

import coterie

here = pathlib.Path(__file__).parent


def wait_for(pattern):
    while not any(here.glob(pattern)):
        time.sleep(0.01)


def work(seconds):
    (here / f"busy-{os.getpid()}").touch()
    time.sleep(seconds)
    return os.getpid()


if __name__ == "__main__":
    pool = coterie.Pool(2)
    print(*[worker.pid for worker in pool._pool], flush=True)
