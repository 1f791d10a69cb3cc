"""Runs the jobs of a queue for each line of its input. Under pytest, a drain would leave those jobs alone.

A line has `worker` or `drain`, a space, and the name of the queue. The program answers it when no job can start.
"""

import os
import sys

import coterie
from support.tasks.recorded import define

url, secret = sys.argv[1:]
with coterie.connect(url, secret=bytes.fromhex(secret), timeout=60) as client:
    for line in sys.stdin:
        runner, queue = line.rstrip("\n").split(" ", 1)
        tasks = define(queue, client).tasks
        if runner == "drain":
            tasks.drain()
        else:
            tasks.work(concurrency=1, burst=True, fork=os.name == "posix")
        print("done", flush=True)
