"""Open an executor, and print its workers' ids. The test appends a line to the last block."""

import os
import pathlib
import time

import coterie


def nap(_):
    pathlib.Path(__file__).with_name(f"busy-{os.getpid()}").touch()
    time.sleep(120)


def stubborn(x):
    try:
        nap(x)
    except KeyboardInterrupt:
        nap(x)


if __name__ == "__main__":
    executor = coterie.Executor(2)
    print(*executor._processes, flush=True)
