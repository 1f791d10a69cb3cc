"""Measures what it costs to start a job among few and among many groups, and how long a newcomer waits for a backlog.

    python benches/bench_groups.py [--groups 10,100000] [--jobs 200000]

Each request finishes one job and takes the next. The store is in memory, so that no disk hides the scheduler's time.
"""

from __future__ import annotations

import argparse
import itertools
import time
from collections.abc import Iterator
from statistics import median
from typing import Any

import coterie
from coterie._cluster.recipes.queues.messages import Consumed
from coterie.tasks import Tasks
from coterie.tasks._worker.taking import Taker

TAKES = 2000
LIMITS: dict[str, dict[str, Any]] = {
    "no limits": {},
    "limits for each group": {"rate": 10_000, "per": 60, "concurrency": 2, "per_group": True},
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--groups", default="10,100000", help="the numbers of groups")
    parser.add_argument("--jobs", type=int, default=200_000, help="the size of the backlog")
    args = parser.parse_args()
    for groups, (name, limits) in itertools.product(map(int, args.groups.split(",")), LIMITS.items()):
        with coterie.connect("memory:", timeout=60) as client:
            task = (tasks := Tasks("bench", client)).task(abs, **limits)
            for group in range(groups):
                task.options(group=group).enqueue_many(zip(range(args.jobs // groups)))
            times = [seconds for _, seconds in itertools.islice(takes(tasks), TAKES)]
            print(f"{groups:,} groups, {name}: a take needs {median(times) * 1e6:.0f} µs")
    with coterie.connect("memory:", timeout=60) as client:
        task = (tasks := Tasks("bench", client)).task(abs)
        task.options(group="large").enqueue_many(zip(range(args.jobs)))
        next(jobs := takes(tasks))
        newcomer = task.options(group="small").enqueue(0).id
        before = sum(1 for _ in itertools.takewhile(lambda taken: taken[0] != newcomer, jobs))
        print(f"{before} jobs of a backlog of {args.jobs:,} start before a newcomer's")


def takes(tasks: Tasks) -> Iterator[tuple[str, float]]:
    """Yield the id of each job that is taken, and the seconds of its request."""
    taker = Taker(tasks._store.worker_queue())  # noqa: SLF001 - the request that a worker sends
    ends = []
    while True:
        start = time.perf_counter()
        _, [claim] = taker.exchange(ends, 1)
        yield claim.job.id, time.perf_counter() - start
        ends = [claim.end(Consumed(), 1)]


if __name__ == "__main__":
    main()
