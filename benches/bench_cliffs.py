"""Looks for workloads on which the pool is far worse than multiprocessing. Each row varies one thing of a plain map.

    python benches/bench_cliffs.py [--rounds 5] [--only "WORDS;WORDS"] [--list]

Each measurement is a new process, and the libraries take turns. It has three figures:

- The time of one map on a pool whose workers have started. Short maps are repeated.
- The CPU time of the pool's own process for each item, with all its threads.
- The memory while the results are kept: that of all processes, with each page counted once, and all shared memory.
  Mapped files such as libraries are left out, because their share depends on what else runs on the machine.

The peer is loky for classes that are sent by value, which multiprocessing cannot send.

Needs Linux, and: pip install loky numpy
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import json
import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from cliff_workloads import WORKLOADS, Workload, report_process
from figures import record

# A map is repeated until this many seconds have passed.
SECONDS_MIN = 0.2


class Measurement(NamedTuple):
    seconds: float
    parent_seconds_per_item: float
    memory: int


class LokyPool:
    """Gives loky's executor the interface and the chunks of multiprocessing's pool."""

    def __init__(self, workers: int) -> None:
        self._workers = workers
        self._executor = importlib.import_module("loky").ProcessPoolExecutor(workers)

    def map(self, function: Any, items: Any, chunksize: int | None = None) -> list[object]:
        chunksize = chunksize or -(-len(items) // (4 * self._workers))
        return list(self._executor.map(function, items, chunksize=chunksize))

    def close(self) -> None:
        self._executor.shutdown()


def open_pool(library: str, workload: Workload) -> contextlib.AbstractContextManager[Any]:
    context = multiprocessing.get_context(workload.start_method)
    if library == "loky":
        return contextlib.closing(LokyPool(workload.workers))
    if library == "multiprocessing":
        return context.Pool(workload.workers)
    options = {"whole_chunks": True} if workload.whole_chunks else {}
    return importlib.import_module("coterie").Pool(workload.workers, context=context, **options)


def wait_for_workers(pool: Any, workload: Workload) -> None:
    started: set[int] = set()
    while len(started) < workload.workers:
        started.update(pool.map(report_process, [workload.workers / 2000] * workload.workers, 1))


def list_family() -> list[str]:
    """Return the ids of this process and of its descendants."""
    parents = {}
    for status in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # the process has ended
            parents[status.parent.name] = status.read_text().rpartition(")")[2].split()[1]
    family = [str(os.getpid())]
    for process in family:
        family += [child for child, parent in parents.items() if parent == process]
    return family


def measure_memory() -> int:
    """Return the bytes of all processes. Shared memory is counted by its files, since it need not be mapped."""
    total = 0
    for process in list_family():
        with contextlib.suppress(OSError):  # the process has ended
            lines = Path(f"/proc/{process}/smaps_rollup").read_text().splitlines()
            total += sum(int(line.split()[1]) << 10 for line in lines if line.startswith("Pss_Anon"))
    files = [
        each for each in Path("/proc/self/fd").iterdir() if each.exists() and "memfd" in str(each.readlink())
    ]
    return total + sum({each.stat().st_ino: each.stat().st_blocks * 512 for each in files}.values())


def measure_here(library: str, workload: Workload) -> Measurement:
    function, items = workload.make_map()
    seconds = parent_seconds = 0.0
    maps = memory = 0
    kept = []
    for number in range(1, workload.pools + 1):
        with open_pool(library, workload) as pool:
            wait_for_workers(pool, workload)
            while maps < number or (workload.pools == 1 and seconds < SECONDS_MIN):
                results = []
                began = time.perf_counter()
                parent_began = time.process_time()
                results = pool.map(function, items)
                parent_seconds += time.process_time() - parent_began
                seconds += time.perf_counter() - began
                maps += 1
            kept.append(results[-1])
            if number == workload.pools:
                memory = measure_memory()
    if len(results) != len(items) or repr(kept[-1]) != repr(function(items[-1])):
        sys.exit(f"{library} has returned wrong results")
    return Measurement(seconds / maps, parent_seconds / maps / len(items), memory)


def measure_apart(library: str, title: str) -> Measurement:
    environment = os.environ | {"OPENBLAS_NUM_THREADS": "1"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    printed = subprocess.check_output(
        [sys.executable, __file__, "--run", library, title], env=environment, timeout=600
    )
    return Measurement(*json.loads(printed))


@contextlib.contextmanager
def occupy_cpus() -> Iterator[None]:
    """Run two endless loops for each CPU."""
    with contextlib.ExitStack() as stack:
        for _ in range(2 * len(os.sched_getaffinity(0))):
            loop = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(loop.kill)
        yield


def compare_libraries(title: str, rounds: int) -> tuple[float, float]:
    """Print a row. Return Coterie's speedup, and its memory as a multiple of the peer's."""
    workload = WORKLOADS[title]
    with occupy_cpus() if workload.is_busy else contextlib.nullcontext():
        pairs = [
            (measure_apart(workload.peer, title), measure_apart("coterie", title)) for _ in range(rounds)
        ]
    their_rounds, our_rounds = zip(*pairs, strict=True)
    theirs = Measurement(*map(median, zip(*their_rounds, strict=True)))
    ours = Measurement(*map(median, zip(*our_rounds, strict=True)))
    speedup = median(their.seconds / our.seconds for their, our in pairs)
    memory = ours.memory / theirs.memory
    their_seconds = [each.seconds for each in their_rounds]
    record(
        title,
        workload.peer,
        "s",
        theirs=their_seconds,
        ours=[each.seconds for each in our_rounds],
        memory=memory,
    )
    print(
        f"{title:44}{theirs.seconds * 1e3:9.2f}{ours.seconds * 1e3:9.2f}{speedup:8.2f}",
        f"{theirs.memory / 2**20:9.0f}{ours.memory / 2**20:8.0f}{memory:7.2f}",
        f"{theirs.parent_seconds_per_item * 1e6:10.2f}{ours.parent_seconds_per_item * 1e6:9.2f}",
        flush=True,
    )
    return speedup, memory


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", default="", help="parts of the titles of rows, with semicolons")
    parser.add_argument("--list", action="store_true", help="print the titles, and measure nothing")
    parser.add_argument("--run", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.run:
        library, title = options.run
        print(json.dumps(measure_here(library, WORKLOADS[title])))
        return
    titles = [title for title in WORKLOADS if any(part in title for part in options.only.split(";"))]
    if not titles:
        parser.error(f"no title contains {options.only!r}: see --list")
    if options.list:
        print(*titles, sep="\n")
        return
    print(f"{'':44}{'ms for a map':>26}{'MiB':>25}{'parent µs/item':>20}")
    print(f"{'':44}     peer  Coterie speedup      peer Coterie  ratio       peer  Coterie")
    rows = {title: compare_libraries(title, options.rounds) for title in titles}
    slowest = min(rows, key=lambda title: rows[title][0])
    largest = max(rows, key=lambda title: rows[title][1])
    print(
        f"worst speedup: {rows[slowest][0]:.2f} ({slowest}); most memory: {rows[largest][1]:.2f}× ({largest})"
    )


if __name__ == "__main__":
    main()
