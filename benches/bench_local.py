"""Compares a cache in a ``local:`` directory with diskcache and Redis. All three sync every write.

    python benches/bench_local.py [--rounds 5] [cpu] [script] [memory]

The CPU time includes that of the process which serves the store. The targets are at most Redis's CPU time,
twice diskcache's time for a script, and 250 MB for a host of 50 MB of pages.
"""

from __future__ import annotations

import argparse
import contextlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

import figures
import psutil
from diskcache import DjangoCache
from django.conf import settings
from django.core.cache.backends.base import BaseCache
from django.core.cache.backends.redis import RedisCache
from server_programs import find_program

from coterie._cluster.connect.following import shared_client
from coterie.django import Cache

CALLS = 1600
# The number of threads, and the call.
WORKLOADS: dict[str, tuple[int, Callable[[BaseCache, int], object]]] = {
    "set": (1, lambda cache, number: cache.set(f"page{number % 200}", "x" * 1000)),
    "get": (1, lambda cache, number: cache.get(f"page{number % 200}")),
    "incr": (1, lambda cache, _: cache.incr("visits")),
    "incr, 32 threads": (32, lambda cache, _: cache.incr("visits")),
}
HOST = "import coterie, signal, sys; client = coterie.connect(sys.argv[1]); signal.pause()"
SCRIPTS = [
    "import coterie, sys; coterie.connect(f'local:{sys.argv[1]}/ours').kv['a'] = '1'",
    "import diskcache, sys; diskcache.Cache(f'{sys.argv[1]}/theirs')['a'] = '1'",
]
REWRITE = """
import coterie.django, os, resource, sys
cache = coterie.django.Cache(f"local:{sys.argv[1]}", {})
for number in range(int(sys.argv[2])):
    cache.set(f"page{number % 500}", os.urandom(100_000))
print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024))
"""


def compare_cpu(directory: Path, rounds: int) -> None:
    url = f"local:{directory / 'store'}"
    socket = directory / "redis"
    options = ["--port", "0", "--appendonly", "yes", "--appendfsync", "always"]
    options += ["--dir", str(directory), "--unixsocket", str(socket)]
    with (
        serving([sys.executable, "-c", HOST, url], directory / "store/wal") as host,
        serving([find_program("redis-server"), *options], socket) as redis,
    ):
        durable = {"DATABASE_TIMEOUT": 60, "OPTIONS": {"sqlite_synchronous": 2}}
        caches = [
            (Cache(url, {}), host),
            (RedisCache(f"unix://{socket}", {}), redis),
            (DjangoCache(str(directory / "disk"), durable), None),
        ]
        print(f"{'CPU µs for each':18}   Coterie     Redis diskcache")
        for name in WORKLOADS:
            samples = [[cpu_seconds(name, *each) for each in caches] for _ in range(rounds)]
            ours, theirs, disk = zip(*samples, strict=True)
            print(f"{name:18}" + "".join(f"{median(each) * 1e6:10.0f}" for each in (ours, theirs, disk)))
            figures.record(f"CPU for a cache's {name}", "Redis", "s", theirs=theirs, ours=ours)
        shared_client(
            url
        ).close()  # or this process would take over the directory that is about to be deleted


@contextlib.contextmanager
def serving(command: list[str | Path], ready: Path) -> Iterator[psutil.Process]:
    """Run a server, which creates the file `ready`."""
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            while not ready.exists() and server.poll() is None:
                time.sleep(0.01)
            yield psutil.Process(server.pid)
        finally:
            server.terminate()


def cpu_seconds(workload: str, cache: BaseCache, server: psutil.Process | None) -> float:
    threads, call = WORKLOADS[workload]

    def used() -> float:
        return time.process_time() + (sum(server.cpu_times()[:2]) if server else 0)

    def work(_thread: int) -> None:
        for number in range(CALLS // threads):
            call(cache, number)

    cache.set("visits", 0)
    before = used()
    with ThreadPoolExecutor(threads) as executor:
        list(executor.map(work, range(threads)))
    return (used() - before) / CALLS


def compare_scripts(directory: Path, rounds: int) -> None:
    def seconds(script: str) -> float:
        start = time.perf_counter()
        subprocess.run([sys.executable, "-c", script, directory], check=True)
        return time.perf_counter() - start

    _creation, *samples = [[*map(seconds, SCRIPTS)] for _ in range(rounds + 1)]
    ours, theirs = zip(*samples, strict=True)
    print(f"a script that writes: {median(ours) * 1e3:.0f} ms; diskcache {median(theirs) * 1e3:.0f} ms")
    figures.record("A script that opens a store and writes", "diskcache", "s", theirs=theirs, ours=ours)


def measure_memory(directory: Path, rounds: int) -> None:
    def peak(writes: int) -> float:
        return int(subprocess.check_output([sys.executable, "-c", REWRITE, directory, str(writes)])) / 1e6

    print(f"peak memory of a host with 50 MB of pages: {peak(4000):.0f} MB")
    # Each takeover finds a log of another length.
    print(f"at a takeover: up to {max(peak(130) for _ in range(rounds)):.0f} MB")


def main() -> None:
    parts = {"memory": measure_memory, "script": compare_scripts, "cpu": compare_cpu}
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("parts", nargs="*", help=f"some of {', '.join(parts)}; by default all")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    settings.configure()
    for name in options.parts or parts:
        # The system's temporary directory may be in memory, where a sync costs nothing.
        with tempfile.TemporaryDirectory(dir=".") as directory:
            parts[name](Path(directory).absolute(), options.rounds)


if __name__ == "__main__":
    main()
