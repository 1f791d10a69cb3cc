"""Compares chunked arrays with dask.array's threads and NumPy.

    python benches/bench_array.py [--rounds 3] [--only WORD ...] [--scale 1.0] [--threads 2] [--without-numpy]

Each measurement runs in a process of its own, which makes its input before the clock starts. The contestants
take turns, and the figures are medians over the rounds. Building the expression is part of the work. The
column `times` is Dask's time divided by ours, and `limit` is NumPy's time for the minimum work of any
program, such as the matrix products of a factorization, or one copy of the data.

    python benches/bench_array.py --beyond-memory 20

processes that many gigabytes of random numbers under a memory limit of 1 GB, and prints the peak memory.

Needs: pip install "dask[array]" numpy
"""

from __future__ import annotations

import argparse
import json
import math
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from typing import Any

from figures import record

CONTESTANTS = ("coterie.array", "dask.array", "numpy")


def side(scale: float, full: int = 10_000) -> int:
    return max(int(full * math.sqrt(scale)) // 100 * 100, 100)


def line(np: Any, scale: float) -> Any:
    return np.random.default_rng(0).random(max(int(1e8 * scale), 1000))


def square(np: Any, scale: float) -> Any:
    return np.random.default_rng(0).random((side(scale), side(scale)))


def tall(np: Any, scale: float) -> Any:
    return np.random.default_rng(0).random((max(int(1e6 * scale), 1000), 50))


def integers(np: Any, scale: float) -> Any:
    return np.random.default_rng(0).integers(0, 1000, max(int(1e8 * scale), 1000))


def sorted_rows(xp: Any, x: Any) -> Any:
    import numpy as np  # noqa: PLC0415 - in the process that measures

    return x.map_blocks(np.sort, axis=1) if xp.__name__ == "dask.array" else xp.sort(x, axis=1)


def stencil(block: Any) -> Any:
    import numpy as np  # noqa: PLC0415 - in the process that measures

    rows = block[:-2] + block[1:-1] + block[2:]
    return np.pad((rows[:, :-2] + rows[:, 1:-1] + rows[:, 2:]) / 9, 1)


def overlapped(xp: Any, x: Any) -> Any:
    if xp.__name__ == "numpy":
        return stencil(xp.pad(x, 1, "symmetric")).sum()
    return xp.map_overlap(stencil, x, depth=1, boundary="reflect", dtype="f8").sum()


def drawn(xp: Any, x: Any) -> Any:
    n = x[0]
    chunks = {} if xp.__name__ == "numpy" else {"chunks": (n // 10, n // 10)}
    numbers = xp.random.default_rng(0).standard_normal((n, n), **chunks)
    return numbers.mean(), numbers.std()


def ones(xp: Any, shape: tuple[int, int], chunks: tuple[int, int]) -> Any:
    return xp.ones(shape) if xp.__name__ == "numpy" else xp.ones(shape, chunks=chunks)


# Each workload: its input, the chunks of the input, and the work.
WORK: dict[str, tuple[Callable[..., Any], Any, Callable[[Any, Any], Any]]] = {
    "ones 1000² in 100 chunks, sum": (
        lambda np, _s: np.zeros(1),
        -1,
        lambda xp, _x: ones(xp, (1000, 1000), (100, 100)).sum(),
    ),
    "sum of 10⁸": (line, 1_000_000, lambda _xp, x: x.sum()),
    "polynomial of 10⁸, sum": (line, 1_000_000, lambda _xp, x: ((2 * x + 1) * x - 3).sum()),
    "sin² + cos² of 10⁸, mean": (line, 1_000_000, lambda xp, x: (xp.sin(x) ** 2 + xp.cos(x) ** 2).mean()),
    "x + x.T − column means, std": (square, 1000, lambda _xp, x: ((x + x.T) - x.mean(axis=0)).std()),
    "3 × 3 stencil, map_overlap": (square, 1000, overlapped),
    "normal 20000², mean and std": (lambda np, s: np.array([side(s, 20_000)]), -1, drawn),
    "10⁵ chunks of 10 × 10, + 1, sum": (
        lambda np, _s: np.zeros(1),
        -1,
        lambda xp, _x: (ones(xp, (1000, 10_000), (10, 10)) + 1).sum(),
    ),
    "matmul 4000²": (
        lambda np, s: np.random.default_rng(0).random((side(s, 4000),) * 2),
        1000,
        lambda _xp, x: x @ x,
    ),
    "x[x > ½], sum": (line, 1_000_000, lambda _xp, x: x[x > 0.5].sum()),
    "5000 rows by number, sum, max": (
        square,
        1000,
        lambda _xp, x: x[list(range(0, x.shape[0], 2))[::-1]].sum(axis=1).max(),
    ),
    "running sum of 10⁸, max": (line, 1_000_000, lambda _xp, x: x.cumsum(axis=0).max()),
    "running sums of columns, means": (square, 1000, lambda _xp, x: x.cumsum(axis=0).mean(axis=0)),
    "histogram of 10⁸": (line, 1_000_000, lambda xp, x: xp.histogram(x, bins=100, range=(0, 1))[0]),
    "argmax of columns": (square, 1000, lambda _xp, x: x.argmax(axis=0)),
    "rechunk rows to columns, sums by block": (
        square,
        1000,
        lambda xp, x: x.sum(axis=0) if xp.__name__ == "numpy" else columns(x),
    ),
    "qr, 10⁶ × 50": (tall, (50_000, -1), lambda xp, x: tuple(xp.linalg.qr(x))),
    "svd, singular values of a tall matrix": (
        tall,
        (50_000, -1),
        lambda xp, x: (
            xp.linalg.svd(x, full_matrices=False)[1] if xp.__name__ == "numpy" else xp.linalg.svd(x)[1]
        ),
    ),
    "fft of rows, greatest": (square, (1000, -1), lambda xp, x: abs(xp.fft.fft(x, axis=1)).max()),
    "sort 10⁴ rows": (square, (1000, -1), sorted_rows),
    "percentile of 10⁸": (line, 1_000_000, lambda xp, x: xp.percentile(x, [10, 50, 99])),
    "unique with counts of 10⁸": (
        integers,
        1_000_000,
        lambda xp, x: tuple(xp.unique(x, return_counts=True)),
    ),
}
# The minimum work of any program, for some workloads.
LEAST: dict[str, Callable[[Any], Any]] = {
    "qr, 10⁶ × 50": lambda x: (x.T @ x, x @ x[:50]),
    # A factorization that is as accurate as Dask's needs two symmetric products, and a triangular one between them.
    "svd, singular values of a tall matrix": lambda x: in_two_threads(three_products, x, 2500),
    **{name: lambda x: x.copy() for name in WORK if name.startswith(("sort", "percentile", "unique"))},
    # The data is read once for the means, once by rows and once by columns.
    "x + x.T − column means, std": lambda x: [in_two_threads(lambda rows: rows.sum(), x) for _ in range(3)],
    "fft of rows, greatest": lambda x: in_two_threads(half_spectrum, x),
}


def half_spectrum(rows: Any) -> Any:
    import numpy as np  # noqa: PLC0415 - in the process that measures

    return abs(np.fft.rfft(rows)).max()


def three_products(rows: Any) -> Any:
    q = rows @ (rows.T @ rows)
    return q.T @ q


def in_two_threads(function: Callable[[Any], Any], x: Any, rows: int = 32) -> None:
    """Call a function on all rows of a matrix, `rows` at a time."""

    def run(half: Any) -> None:
        for start in range(0, len(half), rows):
            function(half[start : start + rows])

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(run, (x[: len(x) // 2], x[len(x) // 2 :])))


def columns(x: Any) -> Any:
    n = x.shape[0]
    tall = x.rechunk((n // 50, n)).rechunk((n, n // 50))
    return tall.map_blocks(
        lambda block: block.sum(axis=0, keepdims=True), chunks=((1,), (n // 50,) * 50), dtype="f8"
    )


def measure(module: str, name: str, scale: float, threads: int) -> float:
    import importlib  # noqa: PLC0415 - the parent needs none of these

    import numpy as np  # noqa: PLC0415

    xp = importlib.import_module("numpy" if module == "limit" else module)
    make, chunks, work = WORK[name]
    if module == "limit":
        module = "numpy"
        work = lambda _xp, x: LEAST[name](x)  # noqa: E731 - like the workloads in the table
    data = make(np, scale)
    if module == "dask.array":
        import dask  # noqa: PLC0415

        dask.config.set(scheduler="threads", num_workers=threads)
    x = data if module == "numpy" or "normal" in name else xp.from_array(data, chunks=chunks)

    def run() -> None:
        found = work(xp, x)
        if module != "numpy":
            xp.compute(*(found if isinstance(found, tuple) else (found,)))

    times: list[float] = []
    while sum(times) < 1.5 and len(times) < 200:
        start = time.perf_counter()
        run()
        times.append(time.perf_counter() - start)
    # The first run also allocates memory and loads modules, so drop it unless it is the only one.
    times = times[1:] or times
    return statistics.median(times)


# Work on a tall array that does not fit into memory.
BEYOND: dict[str, Callable[[Any], Any]] = {
    "x.T @ x": lambda x: x.T @ x,
    "standard deviation of each column": lambda x: x.std(axis=0),
    "column products with a function's result": lambda x: (
        x.T @ x.map_blocks(lambda block: 1 / (1 + abs(block[:, :1])), chunks=(x.chunks[0], (1,)), dtype=float)
    ),
}


def beyond_memory(name: str, gigabytes: float) -> tuple[float, float]:
    """Return the seconds that the work takes, and this process's peak memory in gigabytes."""
    import resource  # noqa: PLC0415 - in the process that measures

    import coterie.array as da  # noqa: PLC0415

    shape = int(gigabytes * 1e9 / 800), 100
    x = da.random.default_rng(0).normal(size=shape, chunks=(100_000, 100))
    start = time.perf_counter()
    BEYOND[name](x).compute(memory_limit=10**9)
    unit = 1 if sys.platform == "darwin" else 1024
    return time.perf_counter() - start, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit / 1e9


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="+", default=[""], help="rows whose names have one of these words")
    parser.add_argument(
        "--scale", type=float, default=1.0, help="share of the elements; 1 is 800 MB for most rows"
    )
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--without-numpy", action="store_true", help="skip the column NumPy")
    parser.add_argument("--beyond-memory", type=float, metavar="GB")
    parser.add_argument("--measure", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.measure:
        print(json.dumps(measure(*options.measure, options.scale, options.threads)))
        return
    if options.beyond_memory:
        for name in BEYOND:
            with ProcessPoolExecutor(1) as process:
                seconds, peak = process.submit(beyond_memory, name, options.beyond_memory).result()
            print(f"{name:42} {seconds:7.1f} s {peak:6.2f} GB", flush=True)
        return
    print(f"{'milliseconds':40} {'ours':>9} {'dask':>9} {'NumPy':>9} {'times':>7} {'limit':>9}")
    for name in WORK:
        if not any(word in name for word in options.only):
            continue
        contestants = [*CONTESTANTS[: 2 if options.without_numpy else 3], *["limit"] * (name in LEAST)]
        seconds: dict[str, list[float]] = {module: [] for module in contestants}
        for _ in range(options.rounds):
            for module in contestants:
                command = [
                    sys.executable,
                    __file__,
                    "--scale",
                    str(options.scale),
                    "--threads",
                    str(options.threads),
                ]
                # The bare loop of `svd` starts its own threads.
                blas_threads = 1 if module == "limit" and name.startswith("svd") else options.threads
                environment = dict(os.environ, OMP_NUM_THREADS=str(blas_threads))
                done = subprocess.run(
                    [*command, "--measure", module, name],
                    capture_output=True,
                    text=True,
                    check=False,
                    env=environment,
                )
                if done.returncode:
                    sys.exit(f"{module}, {name}:\n{done.stderr}")
                seconds[module].append(json.loads(done.stdout.splitlines()[-1]))
        record(name, "dask.array", "s", theirs=seconds["dask.array"], ours=seconds["coterie.array"])
        medians = {module: statistics.median(times) * 1e3 for module, times in seconds.items()}
        ours = medians["coterie.array"]
        dask = medians["dask.array"]
        numpy, limit = (f"{medians[each]:.4g}" if each in medians else "-" for each in ("numpy", "limit"))
        print(f"{name:40} {ours:9.4g} {dask:9.4g} {numpy:>9} {dask / ours:7.1f} {limit:>9}", flush=True)


if __name__ == "__main__":
    main()
