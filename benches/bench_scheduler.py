"""Measures what a large backlog of blocked jobs costs one member: the time of a take, and the memory for each job.

    python benches/bench_scheduler.py [--jobs 1000,1000000]

The jobs are in lines of ten. Half of the lines belong to a paused task. Each request finishes one job and takes the next.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from statistics import median

import psutil

import coterie
from coterie._cluster.recipes.queues.workers import BatchTaker
from coterie.tasks import Tasks

LINE_LENGTH = 10
TAKES = 400


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", default="1000,1000000", help="the sizes of the backlogs")
    for count in map(int, parser.parse_args().jobs.split(",")):
        with (
            coterie.Cluster(1, processes=True, quota=4 << 30) as cluster,
            cluster.connect(timeout=60) as client,
        ):
            measure(Tasks("bench", client), count, psutil.Process(cluster.pid(0)))


async def fill(tasks: Tasks, count: int) -> None:
    variants = [tasks.task(abs, name="paused"), tasks.task(abs, name="free")]
    variants[0].pause()
    lines = iter(range(count // LINE_LENGTH))

    async def produce() -> None:
        for line in lines:
            await variants[line % 2].options(line=f"customer/{line}").aenqueue_many(zip(range(LINE_LENGTH)))

    await asyncio.gather(*(produce() for _ in range(64)))


def measure(tasks: Tasks, count: int, member: psutil.Process) -> None:
    before = member.memory_info().rss
    asyncio.run(fill(tasks, count))
    times = []
    with tasks._store.worker_queue() as queue:  # noqa: SLF001 - the request that a worker sends
        taker = BatchTaker(queue)
        start = time.perf_counter()
        [item] = taker.take(1)
        first = time.perf_counter() - start
        size = (member.memory_info().rss - before) / count
        for _ in range(TAKES):
            start = time.perf_counter()
            _, [item] = taker.exchange([(item, [])], 1)
            times.append(time.perf_counter() - start)
        item.done()
    print(
        f"{count:>9,} jobs: a take {median(times) * 1e6:.0f} µs, the first {first:.2f} s; {size:,.0f} bytes for each job"
    )


if __name__ == "__main__":
    main()
