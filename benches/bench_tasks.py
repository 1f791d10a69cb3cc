"""Compares background tasks with huey, dramatiq, arq and saq.

    python benches/bench_tasks.py [--jobs 1000] [--rounds 3]

`make set-up-bench` installs the peers. Each contestant has one worker and stores results. Coterie has one member, and
Redis runs with `appendfsync always`, so both sync every write. huey acknowledges nothing, so it alone loses the jobs of
a worker that dies. Memory is the proportional set size of a worker's processes.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import median

# The peers come first on the path, because they have their own version of the client for Redis.
DIRECTORIES = [str(Path(sys.prefix, "task-peers")), str(Path(__file__).resolve().with_name("task_apps"))]
sys.path[:0] = DIRECTORIES

import psutil  # noqa: E402
from bench_kit import redis_server  # noqa: E402
from figures import record  # noqa: E402

import coterie  # noqa: E402

#: For each contestant: its module in `task_apps`, and the arguments of `python -m` for its worker.
PEERS = {
    "huey": ("with_huey", "huey.bin.huey_consumer with_huey.huey --quiet --no-periodic --workers {slots}"),
    "dramatiq": ("with_dramatiq", "dramatiq with_dramatiq --processes 1 --threads {slots}"),
    "arq": ("with_arq", "arq with_arq.Worker"),
    "saq": ("with_saq", "saq with_saq.worker --quiet"),
}
OURS = {
    "in one process": ("with_coterie", "coterie worker with_coterie --concurrency {slots} --processes 1"),
    "in eight processes": ("with_coterie", "coterie worker with_coterie --concurrency {slots}"),
    "through Django": ("with_django", "coterie worker django_settings --concurrency {slots} --processes 1"),
}
CONTESTANTS = PEERS | OURS
BACKLOG_SLOTS = 8
WAITING_JOBS = 500
WAIT = 0.2
#: Each job appends the time of its end to the file `ends`, in a line of this length.
LINE_BYTES = 18


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=1000, help="in each backlog")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    rates: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    memory = {}
    with servers():
        for _ in range(options.rounds):
            for name in CONTESTANTS:
                rates["enqueue"][name].append(enqueue(name, options.jobs, 0))
                rates["backlog"][name].append(clear_backlog(name, options.jobs))
            for name in (*PEERS, "in one process"):
                rate, memory[name] = run_waiting_jobs(name)
                rates["waiting"][name].append(rate)
    compare("enqueue, one after the other", rates["enqueue"], "in one process")
    for ours in OURS:
        compare(f"a backlog, {ours}", rates["backlog"], ours)
    compare(f"{WAITING_JOBS} jobs of 200 ms at once", rates["waiting"], "in one process")
    print("\nMiB for those:", ", ".join(f"{name} {size / 2**20:.0f}" for name, size in memory.items()))


def compare(title: str, rates: dict[str, list[float]], ours: str) -> None:
    print(f"\n{title}: Coterie {median(rates[ours]):,.0f}/s")
    for peer in PEERS:
        print(
            f"  {peer:10} {median(rates[peer]):8,.0f}/s   {median(rates[ours]) / median(rates[peer]):5.2f} x"
        )
        record(title, peer, "/s", theirs=rates[peer], ours=rates[ours])


@contextlib.contextmanager
def servers() -> Iterator[None]:
    """Start Redis and a member, and work in a temporary directory."""
    with (
        redis_server("--appendonly", "yes", "--appendfsync", "always") as (_, port),
        coterie.Cluster(1, processes=True) as cluster,
        tempfile.TemporaryDirectory() as directory,
        contextlib.chdir(directory),
    ):
        os.environ.update(
            BENCH_REDIS_PORT=str(port),
            COTERIE_URL=cluster.url,
            COTERIE_SECRET=cluster.secret.decode(),
            DJANGO_SETTINGS_MODULE="django_settings",
            PYTHONPATH=os.pathsep.join(filter(None, [*DIRECTORIES, os.environ.get("PYTHONPATH")])),
        )
        importlib.import_module("with_django")
        del os.environ["DJANGO_SETTINGS_MODULE"]  # or Coterie's other workers would load Django too
        yield


def enqueue(name: str, count: int, seconds: float) -> float:
    """Enqueue jobs, and return how many in each second."""
    module = importlib.import_module(CONTESTANTS[name][0])
    start = time.perf_counter()
    for _ in range(count):
        module.enqueue(seconds)
    return count / (time.perf_counter() - start)


def clear_backlog(name: str, count: int) -> float:
    """Run the waiting jobs, and return how many in each second. The first third covers the worker's start."""
    with worker(CONTESTANTS[name][1], BACKLOG_SLOTS):
        ends = await_ends(count)[count // 3 :]
    return len(ends) / (ends[-1] - ends[0])


def run_waiting_jobs(name: str) -> tuple[float, int]:
    """Return the jobs in each second from the first enqueue to the last end, and the worker's bytes."""
    with worker(CONTESTANTS[name][1], WAITING_JOBS) as process:
        enqueue(name, 1, WAIT)
        await_ends(1)
        start = time.time()
        enqueue(name, WAITING_JOBS, WAIT)
        rate = WAITING_JOBS / (await_ends(WAITING_JOBS)[-1] - start)
        return rate, sum(each.memory_full_info().pss for each in [process, *process.children(recursive=True)])


def await_ends(count: int) -> list[float]:
    """Wait until so many jobs have ended, and return their times."""
    deadline = time.monotonic() + 300
    while Path("ends").stat().st_size < count * LINE_BYTES:
        assert time.monotonic() < deadline, Path("log").read_text()[-3000:]
        time.sleep(0.02)
    times = sorted(map(float, Path("ends").read_text().split()))
    os.truncate("ends", 0)
    return times


@contextlib.contextmanager
def worker(arguments: str, slots: int) -> Iterator[psutil.Process]:
    command = [sys.executable, "-m", *arguments.format(slots=slots).split()]
    environment = os.environ | {"BENCH_SLOTS": str(slots)}
    with Path("log").open("w") as log:
        process = psutil.Popen(command, env=environment, stdout=log, stderr=subprocess.STDOUT)
    try:
        yield process
    finally:
        time.sleep(0.5)  # for the last acknowledgments
        for each in [process, *process.children(recursive=True)]:
            with contextlib.suppress(psutil.NoSuchProcess):
                each.kill()
        process.wait()


if __name__ == "__main__":
    main()
