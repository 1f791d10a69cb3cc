"""The prelude of an `Interpreter`: a client that enqueues jobs and collects their results, until `finish` is called."""

import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import coterie  # noqa: F401 - for the expressions of the test

stopping = threading.Event()
results = []


def work():
    import shop

    while not stopping.is_set():
        results.append(shop.double.enqueue(len(results)).result(timeout=60))


def begin(url):
    os.environ["COTERIE_URL"] = url
    sys.path.insert(0, "")
    return ThreadPoolExecutor(1).submit(work)


def finish(load):
    stopping.set()
    load.result()
    return results
