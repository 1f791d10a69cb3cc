"""Measures what a large backlog of blocked jobs costs: the time of a take, the memory for each job, and delays of writes.

    python benches/bench_scheduler.py [--jobs 1000,1000000]

The jobs are in lines of ten. Half of the lines belong to a paused task. Each request finishes one job and takes the next.
Another client keeps writing while the first worker starts, while one of the three members restarts, and while as many
delayed jobs become due in another queue and get their first worker.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from statistics import median

import psutil

import coterie
from coterie._cluster.recipes.queues.messages import Consumed
from coterie.tasks import Tasks
from coterie.tasks._worker.taking import Taker

LINE_LENGTH = 10
TAKES = 200


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", default="1000,1000000", help="the sizes of the backlogs")
    for count in map(int, parser.parse_args().jobs.split(",")):
        with (
            coterie.Cluster(3, processes=True, quota=4 << 30) as cluster,
            cluster.connect(timeout=60) as client,
        ):
            measure(Tasks("bench", client), count, cluster)


async def fill(tasks: Tasks, count: int) -> None:
    variants = [tasks.task(abs, name="paused"), tasks.task(abs, name="free")]
    variants[0].pause()
    lines = iter(range(count // LINE_LENGTH))

    async def produce() -> None:
        for line in lines:
            await variants[line % 2].options(line=f"customer/{line}").aenqueue_many(zip(range(LINE_LENGTH)))

    await asyncio.gather(*(produce() for _ in range(64)))


@contextlib.contextmanager
def writing(client: coterie.Client, event: str) -> Iterator[None]:
    """Write a key again and again, and print the longest time that a write has taken."""
    is_over = threading.Event()

    def write() -> float:
        longest = 0.0
        while not is_over.wait(0.002):
            start = time.perf_counter()
            client.kv["probe"] = ""
            longest = max(longest, time.perf_counter() - start)
        return longest

    with ThreadPoolExecutor(1) as thread:
        longest = thread.submit(write)
        try:
            yield
        finally:
            is_over.set()
    print(f"  the longest write {event}: {longest.result() * 1e3:.0f} ms")


def measure(tasks: Tasks, count: int, cluster: coterie.Cluster) -> None:
    member = psutil.Process(cluster.pid(0))
    before = member.memory_info().rss
    asyncio.run(fill(tasks, count))
    print(f"{count:,} jobs: {(member.memory_info().rss - before) / count:,.0f} bytes for each")
    with writing(tasks.client, "while the first worker starts"):
        print(f"  a take: {median(time_takes(tasks)) * 1e6:.0f} µs")
    follower = (cluster.wait_for_leader(60) + 1) % 3
    with writing(tasks.client, "while a follower restarts"):
        cluster.kill(follower)
        cluster.restart(follower)
        time_takes(tasks)
        time.sleep(5)
    delayed = Tasks("delayed", tasks.client)
    due = datetime.now(UTC) + timedelta(seconds=1 + count / 20_000)
    delayed.task(abs).options(at=due).enqueue_many(zip(range(count)))
    with writing(tasks.client, "while delayed jobs become due"):
        time.sleep(max(due.timestamp() - time.time(), 0) + 2 + count / 50_000)
        time_takes(delayed)


def time_takes(tasks: Tasks) -> list[float]:
    times = []
    with tasks._store.worker_queue() as queue:  # noqa: SLF001 - the request that a worker sends
        taker = Taker(queue)
        _, [claim] = taker.exchange((), 1)
        for _ in range(TAKES):
            start = time.perf_counter()
            _, [claim] = taker.exchange([claim.end(Consumed(), 1)], 1)
            times.append(time.perf_counter() - start)
        taker.exchange([claim.end(Consumed(), 1)], 0)
    return times


if __name__ == "__main__":
    main()
