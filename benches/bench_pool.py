"""Compares pools with multiprocessing and loky (and Ray, with --ray), and executors with concurrent.futures.

    python benches/bench_pool.py [--rounds 3] [--only "WORDS;WORDS"] [--workers 2] [--ray] [--quick]

Each measurement runs in a process of its own, and the contestants take turns, so that other load on the
machine affects all of them. The figures are medians over the rounds (slow workloads get fewer), and rates are
per second of wall time. A percentage compares the pool with the
machine's limit: two serial loops, one round trip between two processes, or a copy into cached or into new
memory.

Where many tasks use a large object, and for scikit-learn, the memory of all processes together is shown in MiB, too.

Needs: pip install numpy pandas scikit-learn
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import gc
import importlib.util
import json
import marshal
import mmap
import os
import resource
import signal
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import numpy as np
import pool_tasks as tasks
from figures import record

MIB = 1 << 20
# In seconds: the timeout of one measurement, and the time budget for the rounds of one workload.
TIMEOUT = 60
SPAN = 90


class Contestant:
    """One interface for all pools and executors."""

    def __init__(self, name: str, workers: int) -> None:
        self.name = name
        self.workers = workers
        self.is_executor = name in ("loky", "futures", "executor", "ThreadPoolExecutor")

    @functools.cached_property
    def pool(self) -> Any:
        return _open(self.name, self.workers)

    def map(self, function: Any, items: Any, chunk: int | None = None) -> list[Any]:
        if self.is_executor:
            return list(self.pool.map(function, items, chunksize=chunk or 1))
        return list(self.pool.map(function, items, chunk))

    def imap(self, function: Any, items: Iterable[Any], ordered: bool = True) -> Iterator[Any]:
        if not self.is_executor:
            return iter((self.pool.imap if ordered else self.pool.imap_unordered)(function, items, 1))
        if ordered:
            return iter(self.pool.map(function, items))
        from concurrent.futures import as_completed  # noqa: PLC0415

        return (
            future.result() for future in as_completed([self.pool.submit(function, item) for item in items])
        )

    def call(self, function: Any, item: Any) -> Any:
        if self.is_executor:
            return self.pool.submit(function, item).result()
        return self.pool.apply(function, (item,))

    def submit_all(self, function: Any, items: Iterable[Any]) -> int:
        if self.is_executor:
            return len([future.result() for future in [self.pool.submit(function, item) for item in items]])
        return len([result.get() for result in [self.pool.apply_async(function, (item,)) for item in items]])

    def starmap(self, function: Any, items: Any) -> list[Any]:
        if self.is_executor:
            return list(self.pool.map(function, *zip(*items, strict=True), chunksize=-(-len(items) // 8)))
        return list(self.pool.starmap(function, items))

    def close(self) -> None:
        if "pool" not in vars(self):
            return
        if self.is_executor:
            self.pool.shutdown()
        else:
            self.pool.close()
            self.pool.join()


def _open(name: str, workers: int) -> Any:  # noqa: PLR0911 - one for each library
    if name in ("coterie", "threads"):
        from coterie import Pool  # noqa: PLC0415

        return Pool(workers, backend="thread" if name == "threads" else "process")
    if name == "ThreadPoolExecutor":
        from concurrent.futures import ThreadPoolExecutor  # noqa: PLC0415

        return ThreadPoolExecutor(workers)
    if name == "executor":
        from coterie import Executor  # noqa: PLC0415

        return Executor(workers)
    if name == "multiprocessing":
        return get_context("fork").Pool(workers)
    if name == "futures":
        from concurrent.futures import ProcessPoolExecutor  # noqa: PLC0415

        return ProcessPoolExecutor(workers, mp_context=get_context("fork"))
    if name == "loky":
        from joblib.externals import loky  # noqa: PLC0415

        return loky.ProcessPoolExecutor(workers)
    import ray.util.multiprocessing  # noqa: PLC0415

    from coterie._distributed import local_ray  # noqa: PLC0415

    if not ray.is_initialized():
        local_ray.start(workers)
    return ray.util.multiprocessing.Pool(workers)


def timed(body: Callable[..., object], *arguments: object) -> float:
    gc.collect()
    start = time.perf_counter()
    body(*arguments)
    return time.perf_counter() - start


def rate(run: Callable[[int], object], most: int, budget: float = 1.0) -> float:
    """Return items per second: the best of three runs at a count that takes about `budget` seconds."""
    count = 300
    run(count)
    while count < most:
        spent = timed(run, count)
        if spent > budget / 3:
            break
        count = min(most, max(2 * count, int(count * budget / max(spent, 1e-6) / 4)))
    return max(count / timed(run, count) for _ in range(3))


def read(array: Any) -> None:
    assert float(array[::512].sum()) > 0  # reads from each page, so that all of the array has to arrive


# Workloads. Each returns the figure of one contestant.


def map_default(pool: Contestant) -> float:
    return rate(lambda count: pool.map(tasks.square, range(count)), 1_000_000)


def map_single(pool: Contestant) -> float:
    return rate(lambda count: pool.map(tasks.square, range(count), 1), 1_000_000)


def records(make: Callable[[int], Any]) -> Callable[[Contestant], float]:
    """Return a workload that maps up to a million items, which are created before the timed runs."""
    return lambda pool: rate(Prepared(pool, make), 1_000_000)


def objects(name: str) -> Callable[[Contestant], float]:
    """Return a workload that sends objects of one kind to the workers and back."""

    def run(pool: Contestant) -> float:
        make = importlib.import_module("pool_objects").OBJECTS[
            name
        ]  # not earlier: it would shorten a pool's import
        return rate(Prepared(pool, make), 100_000)

    return run


def with_common_table(pool: Contestant) -> float:
    """Each result holds the table that all items share. multiprocessing sends it once for each chunk."""
    common = {number: str(number) for number in range(1000)}
    return rate(Prepared(pool, lambda number: (common, number)), 1000)


class Prepared:
    """A map of items that are made once for each count."""

    def __init__(self, pool: Contestant, make: Callable[[int], Any]) -> None:
        self.pool = pool
        self.make = make
        self.items = list[Any]()

    def __call__(self, count: int) -> None:
        if len(self.items) != count:
            self.items = [self.make(number) for number in range(count)]
        self.pool.map(tasks.given, self.items)


def unordered(pool: Contestant) -> float:
    return rate(lambda count: sum(1 for _ in pool.imap(tasks.square, range(count), ordered=False)), 1_000_000)


def submitted(pool: Contestant) -> float:
    return rate(lambda count: pool.submit_all(tasks.square, range(count)), 200_000)


def call(pool: Contestant) -> float:
    """The median time of a call, in microseconds."""
    times = []
    for _ in range(50):
        pool.call(tasks.square, 3)
    end = time.perf_counter() + 3
    while len(times) < 3000 and time.perf_counter() < end:
        start = time.perf_counter()
        pool.call(tasks.square, 3)
        times.append(time.perf_counter() - start)
    return statistics.median(times) * 1e6


def arrays(function: Any, mebibytes: int, ways: int, sends: bool) -> Callable[[Contestant], float]:
    """Measure GB per second, for arguments and results together. Each result is dropped before the next."""

    def run(pool: Contestant) -> float:
        length = mebibytes * MIB
        items: list[Any] = [np.ones(length // 8) for _ in range(8)] if sends else [length] * 8

        def through(count: int) -> None:
            for result in pool.imap(function, (items[place % 8] for place in range(count))):
                if function is not tasks.first:
                    read(result)

        count = max(16, 256 // mebibytes)
        through(8)
        return max(ways * count * length / timed(lambda: through(count)) / 1e9 for _ in range(3))

    return run


def kept(pool: Contestant) -> float:
    length = 16 * MIB
    pool.map(tasks.fresh, [length] * 4, 1)

    def through() -> None:
        for result in pool.map(tasks.fresh, [length] * 16, 1):
            read(result)

    return max(16 * length / timed(through) / 1e9 for _ in range(3))


def skew(lengths: list[float]) -> Callable[[Contestant], float]:
    """Measure the ideal time of two workers as a share of their actual time."""

    def run(pool: Contestant) -> float:
        ideal = max(sum(lengths) / 2, *lengths)
        pool.map(tasks.square, range(4))
        return ideal / timed(lambda: pool.map(tasks.sleep, lengths))

    return run


def lazily(pool: Contestant) -> float:
    """How many MiB 300,000 items of a generator add to the peak memory of this process."""
    count = 300_000 if not pool.is_executor else 20_000  # executors are slow, and need as much for each item
    for _ in pool.imap(tasks.square, iter(range(count // 30))):
        pass
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    for _ in pool.imap(tasks.square, (number for number in range(count))):
        pass
    return max(0.1, (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024 * 300_000 / count)


def shared(
    share: Callable[[Contestant, Any], object], make: Callable[[], Any]
) -> Callable[[Contestant], float]:
    """Milliseconds for calls that use the same large object."""

    def run(pool: Contestant) -> float:
        thing = make()
        pool.map(tasks.square, range(4))
        return timed(share, pool, thing) * 1e3

    return run


def weights(megabytes: int = 100) -> Any:
    return np.ones(megabytes * 1_000_000 // 8)


def table() -> dict[int, str]:
    return {number: str(number) for number in range(20_000)}


def frame() -> Any:
    import pandas as pd  # noqa: PLC0415 - only this workload needs it

    columns: dict[str, Any] = {f"c{number}": np.ones(500_000) for number in range(20)}
    return pd.DataFrame({**columns, "text": ["some text"] * 500_000})


def proxy() -> Any:
    global _manager  # noqa: PLW0603 - it lives as long as this process
    _manager = get_context("fork").Manager()
    return _manager.list(range(10))


def wait_for_all(pool: Contestant, array: Any) -> None:
    """Submit 100 calls at once, each with the same array."""
    items = [(array, number) for number in range(100)]
    if pool.is_executor:
        assert [future.result() for future in [pool.pool.submit(tasks.look, *item) for item in items]]
    else:
        assert [result.get() for result in [pool.pool.apply_async(tasks.look, item) for item in items]]


# The default chunk size of multiprocessing for 100 items and two workers.
CHUNK = 13
SHARED: dict[str, Callable[[Contestant], float]] = {
    "100 calls of a partial with 100 MB": shared(
        lambda pool, array: pool.map(functools.partial(tasks.at, array), range(100), CHUNK), weights
    ),
    "100 calls of a method, object of 100 MB": shared(
        lambda pool, array: pool.map(tasks.Model(array).at, range(100), CHUNK), weights
    ),
    "starmap, 1000 items with a dict of 20,000": shared(
        lambda pool, found: pool.starmap(tasks.look, [(found, key) for key in range(1000)]), table
    ),
    "starmap, 100 items with a frame of 80 MB": shared(
        lambda pool, found: pool.starmap(tasks.column_sum, [(found, key) for key in range(100)]), frame
    ),
    "starmap, 1000 items with a manager's proxy": shared(
        lambda pool, found: pool.starmap(tasks.length, [(found, key) for key in range(1000)]), proxy
    ),
    "100 calls that wait, with 20 MB": shared(wait_for_all, lambda: weights(20)),
}


def learn(program: str) -> Callable[[Contestant], float]:
    """Measure the second run of a scikit-learn program in ms, with the contestant as joblib's backend."""

    def run(pool: Contestant) -> float:
        import joblib  # noqa: PLC0415 - only these workloads need them
        from sklearn import ensemble, inspection, linear_model, model_selection, svm  # noqa: PLC0415

        if pool.name == "coterie":
            import coterie.joblib  # noqa: PLC0415

            coterie.joblib.register()
        chance = np.random.default_rng(0)
        small = chance.normal(size=(200, 5))
        large = chance.normal(size=(100_000, 50))
        wide = chance.normal(size=(5000, 20))
        ridge = linear_model.Ridge()
        programs: dict[str, Callable[[], object]] = {
            "GridSearchCV": lambda: model_selection.GridSearchCV(
                svm.SVC(), {"C": [0.1, 1, 10, 100], "gamma": [0.01, 0.1, 1]}
            ).fit(small, small[:, 0] > 0),
            "cross_val_score": lambda: model_selection.cross_val_score(ridge, large, large[:, 0], cv=20),
            "learning_curve": lambda: model_selection.learning_curve(ridge, large, large[:, 0]),
            "RandomForestClassifier": lambda: ensemble.RandomForestClassifier(100).fit(wide, wide[:, 0] > 0),
            "BaggingRegressor": lambda: ensemble.BaggingRegressor(ridge, 20).fit(large, large[:, 0]),
            "permutation_importance": lambda: inspection.permutation_importance(
                linear_model.Ridge().fit(large, large[:, 0]), large, large[:, 0]
            ),
        }
        with joblib.parallel_config(backend=pool.name, n_jobs=pool.workers):
            programs[program]()
            return timed(programs[program]) * 1e3

    return run


LEARNING = (
    "GridSearchCV",
    "cross_val_score",
    "learning_curve",
    "RandomForestClassifier",
    "BaggingRegressor",
    "permutation_importance",
)


def with_threads(pool: Contestant) -> float:
    """Milliseconds to open a pool, get a first result and close it in a process that has another thread."""
    threading.Thread(target=threading.Event().wait, daemon=True).start()

    def once() -> None:
        another = Contestant(pool.name, pool.workers)
        another.map(tasks.square, range(2), 1)
        another.close()

    return statistics.median(timed(once) for _ in range(7)) * 1e3


START = """
import time; start = time.perf_counter()
import sys; sys.path.insert(0, {directory!r})
import pool_tasks, bench_pool
began = time.perf_counter()
if __name__ == "__main__":
    if {workers}:
        pool = bench_pool.Contestant({name!r}, {workers})
        assert pool.map(pool_tasks.square, range(2), 1) == [0, 1]
        pool.close()
    else:
        bench_pool.bare_start()
    print((time.perf_counter() - began) * 1e3)
"""


def start_and_stop(name: str, workers: int) -> float:
    """Milliseconds to import and start a pool, get a first result and stop, when NumPy is loaded already.

    With no workers, `bare_start` is measured instead.
    """
    directory = str(Path(__file__).resolve().parent)
    code = START.format(directory=directory, name=name, workers=workers)
    # Unset PYTHONDONTWRITEBYTECODE, so that a source checkout is compiled to bytecode once, like an installed
    # package, and not at each start.
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}

    def once() -> float:
        command = [sys.executable, "-c", code]
        done = subprocess.run(command, capture_output=True, text=True, check=True, env=environment)
        return float(done.stdout)

    once()
    return statistics.median(once() for _ in range(7))


# The limits of the machine.


def two_loops() -> float:
    return max(2 * 1_000_000 / timed(lambda: list(map(tasks.square, range(1_000_000)))) for _ in range(3))


def bare_map(make: Callable[[int], Any]) -> Callable[[], float]:
    """Return the rate of a map without any transport.

    The caller alone must create and free the results, here with `marshal`. Two CPUs share that work and the calls.
    """

    def run() -> float:
        items = [make(number) for number in range(1_000_000)]
        encoded = marshal.dumps(items, 2)
        results = min(timed(marshal.loads, encoded) for _ in range(3))
        calls = min(timed(lambda: list(map(tasks.given, items))) for _ in range(3))
        return len(items) / max(results, (results + calls) / 2)

    return run


def bare_ints() -> float:
    """Return the rate of a map whose two processes write their results to shared memory, 4,096 numbers at a time.

    Meanwhile the caller creates the results of the previous round. It frees them afterwards, as the caller of a map must.
    No item is sent, claimed or awaited.
    """
    count = 1 << 20
    context = get_context("fork")
    shared = mmap.mmap(-1, 8 * count)
    barrier = context.Barrier(3)

    def work(worker: int) -> None:
        while True:
            barrier.wait()
            for first in range(4096 * worker, count, 2 * 4096):
                struct.pack_into("4096q", shared, 8 * first, *map(tasks.square, range(first, first + 4096)))
            barrier.wait()

    def once() -> None:
        barrier.wait()
        results = memoryview(shared).cast("q").tolist()
        barrier.wait()
        del results

    for worker in range(2):
        context.Process(target=work, args=(worker,), daemon=True).start()
    once()
    return max(count / timed(once) for _ in range(3))


def bare_start() -> None:
    """Import the pool's base class and the compiled module, fork three processes, get two results, and stop.

    One process keeps the program's present state, from which later workers must start. The two workers are processes
    of multiprocessing, because tasks use `current_process`, queues and finalizers.
    """
    importlib.import_module("multiprocessing.pool")
    importlib.import_module("coterie._coterie")
    ended, end = os.pipe()
    replies, reply = os.pipe()
    if (template := os.fork()) == 0:
        os.read(ended, 1)
        os._exit(0)

    def work(item: int) -> None:
        os.write(reply, bytes([tasks.square(item)]))
        os.read(ended, 1)

    workers = [get_context("fork").Process(target=work, args=(item,)) for item in range(2)]
    for worker in workers:
        worker.start()
    assert {os.read(replies, 1) for _ in workers} == {b"\0", b"\1"}
    os.write(end, bytes(3))
    for worker in workers:
        worker.join()
    os.waitpid(template, 0)


def pair(number: int) -> tuple[int, str]:
    return number, str(number)


def mapping(number: int) -> dict[str, int]:
    return {"id": number}


def round_trip() -> float:
    """Microseconds for a round trip between two processes that sleep on pipes: the cost of two wake-ups."""
    there = os.pipe()
    back = os.pipe()
    child = os.fork()
    if child == 0:
        while os.read(there[0], 1) != b"x":
            os.write(back[1], b"y")
        os._exit(0)
    times = []
    for _ in range(3000):
        start = time.perf_counter()
        os.write(there[1], b"y")
        os.read(back[0], 1)
        times.append(time.perf_counter() - start)
    os.write(there[1], b"x")
    os.waitpid(child, 0)
    return statistics.median(times) * 1e6


def warm_copy(mebibytes: int) -> Callable[[], float]:
    def run() -> float:
        source = np.ones(mebibytes * MIB // 8)
        target = np.ones(mebibytes * MIB // 8)
        return max(mebibytes * MIB / timed(lambda: np.copyto(target, source)) / 1e9 for _ in range(30))

    return run


def new_copy() -> float:
    source = np.ones(16 * MIB // 8)
    return max(16 * 16 * MIB / timed(lambda: [source.copy() for _ in range(16)]) / 1e9 for _ in range(5))


LIMITS: dict[str, Callable[[], float]] = {
    "two serial loops": two_loops,
    "a bare map of ints": bare_ints,
    "a bare map of tuples": bare_map(pair),
    "a bare map of dicts": bare_map(mapping),
    "a bare start": lambda: start_and_stop("coterie", 0),
    "a round trip": round_trip,
    "warm copy 1 MB": warm_copy(1),
    "warm copy 16 MB": warm_copy(16),
    "new memory": new_copy,
}

OBJECTS = ("dataclasses", "named tuples", "array rows", "NumPy scalars", "paths", "nested records")
POOLS = ("coterie", "multiprocessing", "loky", "ray")
EXECUTORS = ("executor", "futures", "loky")
THREADS = ("threads", "ThreadPoolExecutor")
BACKENDS = ("coterie", "multiprocessing", "loky")
# For each workload: its function, its unit, whether less is better, its limit, and the contestants.
WORK: dict[str, tuple[Callable[[Contestant], float] | None, str, bool, str | None, tuple[str, ...]]] = {
    "map of small ints": (map_default, "/s", False, "a bare map of ints", POOLS),
    "map of small tuples": (records(pair), "/s", False, "a bare map of tuples", POOLS),
    "map of small dicts": (records(mapping), "/s", False, "a bare map of dicts", POOLS),
    **{f"map of {name}": (objects(name), "/s", False, None, POOLS) for name in OBJECTS},
    "map of items that share a dict and are returned": (with_common_table, "/s", False, None, POOLS),
    "map of small ints, in threads": (map_default, "/s", False, None, THREADS),
    "map of small tuples, in threads": (records(pair), "/s", False, None, THREADS),
    "map of small dicts, in threads": (records(mapping), "/s", False, None, THREADS),
    "map, chunksize=1": (map_single, "/s", False, "two serial loops", POOLS),
    "imap_unordered": (unordered, "/s", False, "two serial loops", POOLS),
    "apply, latency": (call, "µs", True, "a round trip", POOLS),
    "1 MB in": (arrays(tasks.first, 1, 1, True), "GB/s", False, "warm copy 1 MB", POOLS),
    "1 MB in and out": (arrays(tasks.plus_one, 1, 2, True), "GB/s", False, "warm copy 1 MB", POOLS),
    "1 MB out": (arrays(tasks.same, 1, 1, False), "GB/s", False, "warm copy 1 MB", POOLS),
    "16 MB in": (arrays(tasks.first, 16, 1, True), "GB/s", False, "warm copy 16 MB", POOLS),
    "16 MB in and out": (arrays(tasks.plus_one, 16, 2, True), "GB/s", False, "warm copy 16 MB", POOLS),
    "16 MB out, new each time": (arrays(tasks.fresh, 16, 1, False), "GB/s", False, "warm copy 16 MB", POOLS),
    "16 MB out, all kept": (kept, "GB/s", False, "new memory", POOLS),
    "skew_block": (skew([0.04] * 40 + [0.002] * 360), "", False, None, POOLS),
    "skew_tail": (skew([0.002] * 360 + [0.04] * 40), "", False, None, POOLS),
    "skew_one": (skew([0.001] * 999 + [0.5]), "", False, None, POOLS),
    "import, start, first result, stop": (None, "ms", True, "a bare start", POOLS),
    "the same with another thread": (with_threads, "ms", True, None, POOLS),
    **{name: (run, "ms", True, None, POOLS) for name, run in SHARED.items()},
    **{f"scikit-learn: {name}": (learn(name), "ms", True, None, BACKENDS) for name in LEARNING},
    "lazy input of 300,000 items": (lazily, "MiB", True, None, POOLS),
    "Executor: submit and result, latency": (call, "µs", True, "a round trip", EXECUTORS),
    "Executor: submit all, then all results": (submitted, "/s", False, "two serial loops", EXECUTORS),
    "Executor: map": (map_single, "/s", False, "two serial loops", EXECUTORS),
}


def measure(work: str, name: str, workers: int) -> float:
    body = WORK[work][0]
    if body is None:
        return start_and_stop(name, workers)
    pool = Contestant(name, workers)
    figure = body(pool)
    pool.close()
    return figure


def apart(*words: str, peaks: list[float] | None = None) -> float | None:
    """Run one measurement in a separate process, and append its process tree's peak memory to `peaks`."""
    command = [sys.executable, __file__, *words]
    end = time.perf_counter() + TIMEOUT
    peak = 0.0
    with (
        tempfile.TemporaryFile("w+") as said,
        subprocess.Popen(command, stdout=said, stderr=said, process_group=0) as run,
    ):
        while run.poll() is None and time.perf_counter() < end:
            began = time.perf_counter()
            if peaks is not None:
                peak = max(peak, memory(run.pid))
            time.sleep(0.02 + 9 * (time.perf_counter() - began))  # reading the memory stalls the processes
        if run.poll() is None:
            with contextlib.suppress(subprocess.TimeoutExpired, ProcessLookupError):
                os.killpg(run.pid, signal.SIGINT)  # lets it remove its files
                run.wait(5)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(run.pid, signal.SIGKILL)
            said.seek(0, os.SEEK_END)
            said.write(f"\nstopped after {TIMEOUT} s")
        code = run.wait()
        said.seek(0)
        lines = said.read().splitlines()
    if code != 0:
        print(f"  {' '.join(words)}: {lines[-1:]}", file=sys.stderr)
        return None
    if peaks is not None:
        peaks.append(peak)
    return float(json.loads(next(line for line in reversed(lines) if line[:1].isdigit())))


def memory(process: int) -> float:
    """Return the memory of a process and its descendants in MiB. Shared pages count once."""
    total = 0
    try:
        lines = Path(f"/proc/{process}/smaps_rollup").read_text().splitlines()
        total = sum(int(line.split()[1]) for line in lines if line.startswith("Pss:"))
        for thread in Path(f"/proc/{process}/task").iterdir():
            total += sum(
                int(memory(int(child)) * 1024) for child in (thread / "children").read_text().split()
            )
    except OSError:
        pass  # the process has exited
    return total / 1024


def is_there(name: str) -> bool:
    return name not in ("loky", "ray") or bool(importlib.util.find_spec("joblib" if name == "loky" else name))


LONGER = {"µs": "ms", "ms": "s"}


def show(figure: float, unit: str) -> str:
    if unit in LONGER and figure >= 1000:
        return show(figure / 1000, LONGER[unit])
    if figure >= 1e5:
        return f"{figure / 1e6:.2f} M{unit}"
    if figure >= 1000:
        return f"{figure / 1e3:.1f} k{unit}"
    return f"{figure:.3g} {unit}".strip()


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    arguments.add_argument("--rounds", type=int, default=3)
    arguments.add_argument("--only", default="", help="parts of the names of workloads, with semicolons")
    arguments.add_argument("--workers", type=int, default=2)
    arguments.add_argument(
        "--ray", action="store_true", help="measure Ray, too, which takes three times as long"
    )
    arguments.add_argument("--quick", action="store_true", help="compare with the standard library only")
    arguments.add_argument("--measure", nargs=2, help=argparse.SUPPRESS)
    arguments.add_argument("--limit", help=argparse.SUPPRESS)
    options = arguments.parse_args()
    if options.measure:
        print(json.dumps(measure(*options.measure, options.workers)))
        return
    if options.limit:
        print(json.dumps(LIMITS[options.limit]()))
        return
    print(f"{options.workers} workers, Python {sys.version.split()[0]}, load {os.getloadavg()[0]:.1f}")
    left_out = ({"loky"} if options.quick else set()) | (set() if options.ray else {"ray"})
    for work in WORK:
        if any(part in work for part in options.only.split(";")):
            print(line(work, contest(work, options.rounds, options.workers, left_out)), flush=True)
    print(f"load {os.getloadavg()[0]:.1f}")


def contest(work: str, rounds: int, workers: int, left_out: set[str]) -> dict[str, float]:
    """Medians of the contestants, which take turns, and of the machine's limit."""
    figures: dict[str, list[float]] = {}
    *_, limit, names = WORK[work]
    names = tuple(name for name in names if name not in left_out)
    has_memory = work in SHARED or work.startswith("scikit-learn")
    began = time.perf_counter()
    for done in range(rounds):
        if done and (time.perf_counter() - began) * (done + 1) / done > SPAN:
            break  # another round would exceed the time budget
        for name in filter(is_there, names):
            peaks = figures.setdefault(f"{name}, memory", []) if has_memory else None
            found = apart("--measure", work, name, "--workers", str(workers), peaks=peaks)
            figures.setdefault(name, []).extend([] if found is None else [found])
        if limit:
            found = apart("--limit", limit)
            figures.setdefault("limit", []).extend([] if found is None else [found])
    publish(work, figures)
    return {name: statistics.median(found) for name, found in figures.items() if found}


def publish(work: str, figures: dict[str, list[float]]) -> None:
    """Record our figure beside that of the standard library."""
    _, unit, _, _, (name, peer, *_) = WORK[work]
    scale = {"µs": 1e-6, "ms": 1e-3}.get(unit, 1)
    theirs, ours = ([figure * scale for figure in figures[each]] for each in (peer, name))
    peer = "ProcessPoolExecutor" if peer == "futures" else peer
    record(work, peer, "s" if scale < 1 else unit, theirs=theirs, ours=ours)


def line(work: str, medians: dict[str, float]) -> str:
    _, unit, less, limit, names = WORK[work]
    if names[0] not in medians:
        return f"{work:40} has failed"
    ours = medians[names[0]]
    parts = [f"{work:40} {show(ours, unit):>12}"]
    if f"{names[0]}, memory" in medians:
        parts[0] += f" {medians[f'{names[0]}, memory']:6.0f} MiB"
    for name, figure in medians.items():
        ratio = figure / ours if less else ours / figure
        if name.endswith(", memory"):
            continue
        if name == "limit":
            parts.append(f"{ratio:.0%} of {limit} ({show(figure, unit)})")
        elif name != names[0]:
            peak = medians.get(f"{name}, memory")
            parts.append(f"{ratio:.2f}× {name} ({show(figure, unit)}{f', {peak:.0f} MiB' if peak else ''})")
    return " · ".join(parts)


if __name__ == "__main__":
    main()
