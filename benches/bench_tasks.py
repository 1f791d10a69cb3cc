"""Compares background tasks with RQ, from the first enqueue to the last result.

    python benches/bench_tasks.py [--jobs 100] [--rounds 5]

One task writes the receipt of an order in PostgreSQL, and the other does nothing. Each contestant has one worker, which
runs one job at a time. Coterie has one member, and Redis runs with `appendfsync always`, so both sync every write.

RQ's default `Worker` forks for each job, which must then connect to the database. Its `SimpleWorker` keeps its
connection, as Coterie's worker does, but cannot survive a crashing job.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import rq
import shop_tasks
from bench_kit import Contest, contest, postgres_server, publish, redis_server

import coterie
from coterie.tasks import Task

TASKS = {"write a receipt": shop_tasks.write_receipt, "do nothing": shop_tasks.nothing}
RQ_WORKERS = ["Worker", "SimpleWorker"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=100, help="for each measurement")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        postgres = stack.enter_context(postgres_server())
        redis, port = stack.enter_context(redis_server("--appendonly", "yes", "--appendfsync", "always"))
        cluster = stack.enter_context(coterie.Cluster(1, processes=True))
        os.environ["SHOP_DATABASE"] = postgres.address
        os.environ["COTERIE_URL"] = cluster.url
        os.environ["COTERIE_SECRET"] = cluster.secret.decode()
        create_orders(options.jobs)

        contestants = {}
        for kind in RQ_WORKERS:
            # With `--config`, RQ imports the tasks before it forks, and not for each job.
            settings = f"--quiet --config shop_tasks --url redis://127.0.0.1:{port} --worker-class rq.{kind}"
            stack.enter_context(running(f"rq.cli worker {settings} {kind}"))
            contestants[f"RQ's {kind}"] = functools.partial(run_on_rq, rq.Queue(kind, redis))
        stack.enter_context(running("coterie worker shop_tasks --concurrency 1"))
        contestants["Coterie"] = run_on_coterie

        for title, task in TASKS.items():
            runs: Contest = {
                name: functools.partial(rate, run, task, options.jobs) for name, run in contestants.items()
            }
            rates = contest(title, runs, options.rounds)
            for kind in RQ_WORKERS:
                publish(title, rates, f"RQ's {kind}", "Coterie")


def create_orders(count: int) -> None:
    """Create orders with ten items each."""
    shop_tasks.database().execute(f"""
        CREATE TABLE orders (id int PRIMARY KEY, email text, receipt text);
        CREATE TABLE items (order_id int, product text, price numeric);
        CREATE INDEX ON items (order_id);
        INSERT INTO orders SELECT n, n || '@example.com' FROM generate_series(0, {count - 1}) n;
        INSERT INTO items SELECT id, 'Product ' || n, n * 1.25 FROM orders, generate_series(1, 10) n;
    """)


@contextlib.contextmanager
def running(command: str) -> Iterator[None]:
    """Run a Python module with its arguments until the block ends."""
    with subprocess.Popen([sys.executable, "-m", *command.split()], cwd=Path(__file__).parent) as process:
        try:
            yield
        finally:
            process.terminate()


def run_on_rq(queue: rq.Queue, task: Task[Any, int], count: int) -> list[int]:
    jobs = [queue.enqueue(task.__wrapped__, order) for order in range(count)]
    return [job.latest_result(timeout=60).return_value for job in jobs]


def run_on_coterie(task: Task[Any, int], count: int) -> list[int]:
    jobs = [task.enqueue(order) for order in range(count)]
    return [job.result(timeout=60) for job in jobs]


def rate(run: Callable[[Task[Any, int], int], list[int]], task: Task[Any, int], count: int) -> float:
    """Return the jobs per second, once the worker has started."""
    run(task, 1)
    start = time.perf_counter()
    results = run(task, count)
    seconds = time.perf_counter() - start
    assert results == list(range(count)), "a job has failed"
    return count / seconds


if __name__ == "__main__":
    main()
