"""The functions of all generated programs. `test_generated_programs.py` appends the code that calls them."""

# ruff: noqa: F401 - the appended code uses the imports
import atexit
import contextlib
import functools
import itertools
import logging
import multiprocessing.util
import os
import queue
import threading
import time

received, called, later = [], [], []


def note(text):
    with open("notes", "a") as file:
        file.write(text + "\n")


def begin(configures_logging, says_goodbye, *shared):
    global rows, barrier, main
    rows, barrier, main = shared
    if configures_logging:
        logging.basicConfig(filename="worker.log", level=logging.INFO)
    if says_goodbye and os.getpid() != main:
        multiprocessing.util.Finalize(None, note, ("finalizer",), exitpriority=1)
        atexit.register(note, "atexit")


def counted(function):
    @functools.wraps(function)
    def wrapper(item):
        with counting:
            return function(item)

    return wrapper


counting = threading.Lock()


@counted
def task(item):
    rows.put(item)
    logging.getLogger("task").info({"item": item})
    logging.getLogger("task").warning("item %s", item)
    note(f"item {item}")
    if item < 0:
        raise ValueError(item)
    return item * item


def meet():
    barrier.wait()


def outcome(get):
    try:
        return get()
    except ValueError as error:
        return repr(error)


def throttled(items, room):
    for item in items:
        room.acquire()
        yield item


def until(condition):
    while not condition():
        time.sleep(0.002)
