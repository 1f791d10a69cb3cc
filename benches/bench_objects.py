"""Compares the calls to a shared object of your own class with those of the last release, which stored the calls.

    python benches/bench_objects.py [--seconds 2] [--rounds 3] [--sizes 1000,100000,10000000] [--before PYTHON]

The state is a dict of orders, and each call adds one order and removes the oldest. The callers are 1 or 8 processes, and
the store is one member of this build. A shared dict and a counter are measured, too. `--before` names a Python that has
the last release; by default that is built as in `bench_release.py`.

The last columns are for this build: the slowest call, and the bytes that a call writes, snapshots included.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import logging
import os
import subprocess
import sys
import time
from collections.abc import Callable
from statistics import median
from typing import NamedTuple

import coterie

# The size of an order in a pickle, in bytes.
ORDER_BYTES = 100


class Shop:
    def __init__(self, size: int = 0) -> None:
        self.orders: dict[int, dict[str, object]] = {}
        self.count = 0
        for _ in range(size // ORDER_BYTES):
            self._add(os.urandom(40).hex())

    def _add(self, text: str) -> None:
        self.count += 1
        self.orders[self.count] = {"number": self.count, "text": text}

    def order(self, text: str) -> int:
        self._add(text)
        del self.orders[next(iter(self.orders))]
        return self.count


class Result(NamedTuple):
    rate: float
    slowest: float
    bytes_per_call: float


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=2.0, help="for each measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--sizes", default="1000,100000,10000000", help="of the state, in bytes")
    parser.add_argument("--before", help="a Python that has the last release")
    chosen = parser.parse_args()
    # The callers run this file, too, and the last release's Python may lack these modules' packages.
    from bench_release import build, newest_release  # noqa: PLC0415
    from figures import record  # noqa: PLC0415

    before = [chosen.before] if chosen.before else [sys.executable]
    site = {} if chosen.before else {"PYTHONPATH": str(build(newest_release()) / "site")}
    for workload, callers in itertools.product([*chosen.sizes.split(","), "dict", "counter"], (1, 8)):
        theirs, ours = list[Result](), list[Result]()
        for _ in range(chosen.rounds):
            theirs.append(measure(before, site, workload, callers, chosen.seconds))
            ours.append(measure([sys.executable], {}, workload, callers, chosen.seconds))
        title = f"{title_of(workload)}, {callers} {'process' if callers == 1 else 'processes'}"
        ratio = median(new.rate / old.rate for new, old in zip(ours, theirs, strict=True))
        rate, slowest, written = map(median, zip(*ours, strict=True))
        print(
            f"{title:32} {rate:8,.1f}/s {ratio:7.3f} x the last release {slowest * 1e3:7.0f} ms {written:9,.0f} B"
        )
        rates = {"theirs": [each.rate for each in theirs], "ours": [each.rate for each in ours]}
        record(title, "the last release", "/s", **rates)


def title_of(workload: str) -> str:
    if not workload.isdigit():
        return f"a shared {workload}"
    size = int(workload)
    return f"a state of {size / 1e6:g} MB" if size >= 10**6 else f"a state of {size / 1e3:g} kB"


def measure(
    python: list[str], variables: dict[str, str], workload: str, callers: int, seconds: float
) -> Result:
    with coterie.Cluster(1, processes=True) as cluster, contextlib.ExitStack() as stack:
        command = [*python, __file__, "call", cluster.url, cluster.secret.hex(), workload, str(seconds)]
        processes = []
        for _ in range(callers):
            process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=os.environ | variables
            )
            processes.append(stack.enter_context(process))
            assert process.stdout is not None
            process.stdout.readline()  # it has made its first call
        client = stack.enter_context(cluster.connect())
        first = client.status().revision
        for process in processes:
            print(file=process.stdin, flush=True)
        reports = [
            [*map(float, process.stdout.readline().split())] for process in processes if process.stdout
        ]
        calls = sum(count for count, _, _ in reports)
        written = bytes_since(client, first)
        for process in processes:
            process.kill()  # the last release would store a snapshot first
    return Result(calls / max(each[1] for each in reports), max(each[2] for each in reports), written / calls)


def bytes_since(client: coterie.client.Client, revision: int) -> int:
    """Return the size of all keys and values that were written after a revision."""
    last = client.kv.put("end", "")
    with client.watch(prefix="coterie/", start_revision=revision + 1) as watch:
        client.kv.put("coterie/end", "")
        events = itertools.takewhile(lambda event: event.revision < last, watch)
        return sum(len(event.key) + len(event.entry.value) for event in events)


def call_repeatedly(url: str, secret: str, workload: str, seconds: str) -> None:
    """Be one caller, and print the number of calls, the time of all, and that of the slowest."""
    logging.disable()  # a large state logs its cost
    client = coterie.connect(url, secret=bytes.fromhex(secret), timeout=120)
    call: Callable[[str], object]
    if workload == "counter":
        counter = client.counter("hits")
        call = lambda _: counter.add()  # noqa: E731 - one of three
    elif workload == "dict":
        prices = client.object("prices", dict)
        call = lambda text: prices.update(key=text)  # noqa: E731 - one of three
    else:
        call = client.object("shop", lambda: Shop(int(workload))).order
    call("first")
    print(flush=True)
    input()
    times = [time.perf_counter()]
    while times[-1] < times[0] + float(seconds):
        call(os.urandom(40).hex())
        times.append(time.perf_counter())
    slowest = max(end - start for start, end in itertools.pairwise(times))
    print(len(times) - 1, times[-1] - times[0], slowest, flush=True)
    input()


if __name__ == "__main__":
    if sys.argv[1:2] == ["call"]:
        call_repeatedly(*sys.argv[2:])
    else:
        main()
