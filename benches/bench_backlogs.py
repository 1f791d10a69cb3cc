"""Compares how fast a backlog of jobs is enqueued and run with cauli, gylo, ardiq, streaq and pgqueuer.

    python benches/bench_backlogs.py [--jobs 30000] [--rounds 3] [NAME…]

`make set-up-bench` installs the peers. Each backlog gets a new server that syncs every write: one member, Redis with
`appendfsync always`, or PostgreSQL. A job is a coroutine that notes the time. All but pgqueuer store its result. All
take jobs ahead, which is their default. CPU time is that of the worker and the server.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import median

import psutil
from bench_kit import postgres_server, redis_server
from bench_tasks import DIRECTORIES, LINE_BYTES, await_ends, worker
from figures import record

import coterie

#: For each contestant: its module in `task_apps`, and the arguments of `python -m` for its worker.
PEERS = {
    "cauli": ("with_cauli", "with_cauli"),
    "gylo": ("with_gylo", "with_gylo"),
    "ardiq": ("with_ardiq", "ardiq run with_ardiq:app --quiet"),
    "streaq": ("with_streaq", "streaq run with_streaq:worker"),
    "pgqueuer": ("with_pgqueuer", "with_pgqueuer"),
}
OURS = {
    "one process": ("with_coterie", "coterie worker with_coterie --concurrency {slots} --processes 1"),
    "eight processes": ("with_coterie", "coterie worker with_coterie --concurrency {slots}"),
}
CONTESTANTS = PEERS | OURS
#: A peer that would take long with so many slots gets only this part of the jobs.
SHARES = {("gylo", 8): 20, ("streaq", 8): 10, ("streaq", 256): 10, ("pgqueuer", 8): 3, ("ardiq", 8): 3}
#: The title of each row, its measurement, and our contestant.
ROWS = [
    ("enqueue, 1,000 jobs in a call", "enqueue", "one process"),
    ("8 at a time, in one process", "few", "one process"),
    ("8 at a time, in eight processes", "few", "eight processes"),
    ("256 at a time, in one process", "many", "one process"),
    ("the same, for each second of CPU time", "cpu", "one process"),
]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=30_000, help="in each backlog")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("peers", nargs="*", default=[*PEERS], metavar="NAME", help="by default all peers")
    options = parser.parse_args()
    peers = [name for name in PEERS if name in options.peers]
    rates: dict[tuple[str, str], list[float]] = defaultdict(list)
    for _ in range(options.rounds):
        for name in [*peers, *OURS]:
            enqueued, few, _ = run_backlog(name, options.jobs // SHARES.get((name, 8), 1), 8)
            measured = {"enqueue": enqueued, "few": few}
            if name != "eight processes":
                measured["enqueue"], measured["many"], measured["cpu"] = run_backlog(
                    name, options.jobs // SHARES.get((name, 256), 1), 256
                )
            for kind, rate in measured.items():
                rates[kind, name].append(rate)
    for title, kind, ours in ROWS:
        print(f"\n{title}: Coterie {median(rates[kind, ours]):,.0f}/s")
        for peer in peers:
            theirs = median(rates[kind, peer])
            print(f"  {peer:10} {theirs:8,.0f}/s   {median(rates[kind, ours]) / theirs:5.2f} x")
            record(title, peer, "/s", theirs=rates[kind, peer], ours=rates[kind, ours])


def run_backlog(name: str, count: int, slots: int) -> tuple[float, float, float]:
    """Return the jobs that are enqueued in a second, run in a second, and run in a second of CPU time."""
    module, arguments = CONTESTANTS[name]
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory), server_for(name):
        program = f"import asyncio, {module}; asyncio.run({module}.fill({count}))"
        seconds = float(subprocess.check_output([sys.executable, "-c", program]).split()[-1])
        with worker(arguments, slots):
            deadline = time.monotonic() + 60
            # The first tenth covers the worker's start.
            while (skipped := Path("ends").stat().st_size // LINE_BYTES) < count // 10:
                assert time.monotonic() < deadline, Path("log").read_text()[-3000:]
                time.sleep(0.005)
            before = cpu_of_children()
            ends = await_ends(count)[skipped:]
            used = cpu_of_children() - before
    return count / seconds, len(ends) / (ends[-1] - ends[0]), len(ends) / used


def cpu_of_children() -> float:
    total = 0.0
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:2])
    return total


@contextlib.contextmanager
def server_for(name: str) -> Iterator[None]:
    os.environ.update(PYTHONPATH=os.pathsep.join(DIRECTORIES), BENCH_REDIS_PORT="0")
    if name in OURS:
        with coterie.Cluster(1, processes=True) as cluster:
            os.environ.update(COTERIE_URL=cluster.url, COTERIE_SECRET=cluster.secret.decode())
            yield
    elif name in ("gylo", "pgqueuer"):
        with postgres_server() as server:
            os.environ["BENCH_POSTGRES_PORT"] = str(server.port)
            yield
    else:
        with redis_server("--appendonly", "yes", "--appendfsync", "always") as (_, port):
            os.environ["BENCH_REDIS_PORT"] = str(port)
            yield


if __name__ == "__main__":
    main()
