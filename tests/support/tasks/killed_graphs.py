"""Runs many graphs of jobs on workers that keep being killed, and checks how each has ended."""

import collections
import contextlib
import os
import shutil
import subprocess
import sys
import time

from coterie._cluster.client.cores import OUTAGES
from coterie.tasks import Tasks
from support.tasks import order_tasks
from support.tasks.graphs import keys_left

JOBS_OF_AN_ORDER = 10


def persist(call):
    while True:
        with contextlib.suppress(*OUTAGES):
            return call()


def check_graphs_under_kills(client, jobs, directory, variables, disturb_store):
    """Kill a worker every two seconds, until so many jobs have ended.

    Only every fifth kill is followed by `disturb_store`, because a new leader renews the leases of the killed workers.
    """
    shutil.copy(order_tasks.__file__, directory)
    tasks = Tasks("orders", client, result_ttl=3600)
    split, ship, close = (tasks.task(lambda *_: None, name=name) for name in ("split", "ship", "close"))
    orders = range(jobs // JOBS_OF_AN_ORDER)
    shipments = ship.enqueue_many(zip(orders, split.enqueue_many(zip(orders)), strict=True))
    closings = close.enqueue_many(zip(orders, shipments, strict=True))
    kills = 0
    with contextlib.ExitStack() as stack:

        def start_worker():
            words = "-m", "coterie", "worker", "order_tasks", "--concurrency=16", "--processes=1"
            worker = subprocess.Popen(
                [sys.executable, *words], cwd=directory, env=os.environ | variables, stderr=subprocess.DEVNULL
            )
            stack.callback(stack.enter_context(worker).kill)
            return worker

        workers = [start_worker(), start_worker()]
        while persist(tasks.queue.qsize):
            time.sleep(2)
            workers.pop(0).kill()
            workers.append(start_worker())
            kills += 1
            if kills % 5 == 2:
                disturb_store()
    print(f"{jobs:,} jobs have ended, with {kills} kills of a worker")  # noqa: T201 - shown with -s

    declined = {order for order in orders if order % 10 == 0}
    ends = [
        job.status() if order in declined else job.result(timeout=0) for order, job in enumerate(closings)
    ]
    assert ends == ["failed" if order in declined else (order, 3 * order + 1) for order in orders]
    # A job may run twice, but no second job stands in its place.
    ids = collections.defaultdict(set)
    for what, order, id in map(str.split, (directory / "runs").read_text().splitlines()):
        ids[what, int(order)].add(id)
    expected = {(f"part{number}", order) for number in range(3) for order in orders}
    expected |= {("refund" if order in declined else "ship", order) for order in orders}
    assert (ids.keys(), {len(each) for each in ids.values()}) == (expected, {1})
    assert tasks.queue.discard_failures() == 4 * len(declined)
    assert keys_left(tasks) == []
