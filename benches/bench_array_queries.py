"""Compares queries of a Zarr store, whose cost depends on their plan, with dask-array's optimizer and with Dask.

    python benches/bench_array_queries.py [WORD…]

A time includes opening the store and building the expression. Each result is compared with Dask's.
"""

from __future__ import annotations

import argparse
import tempfile
import time
import warnings
from collections.abc import Callable
from statistics import geometric_mean, median
from typing import Any

import dask.array
import dask_array
import figures
import numpy as np
import zarr

import coterie.array

ROUNDS = 3
# A library that takes longer than this many seconds runs only once.
SLOW = 3
LIBRARIES = {"Coterie": coterie.array, "dask-array": dask_array, "Dask": dask.array}


def diffusion(da: Any, x: Any) -> Any:
    heat = x[0]
    for _ in range(6):
        neighbors = sum(da.roll(heat, shift, axis) for shift in (1, -1) for axis in (0, 1))
        heat = heat + 0.1 * (neighbors - 4 * heat)
    return heat.sum()


def smoothed_day(_: Any, x: Any) -> Any:
    def smooth(block: np.ndarray) -> np.ndarray:
        return (block + np.roll(block, 1, 1) + np.roll(block, -1, 1)) / 3

    return x.map_overlap(smooth, depth={1: 1}, boundary="reflect", dtype=x.dtype)[7]


def rolling_mean(da: Any, x: Any) -> Any:
    module = da if da is dask_array else da.lib.stride_tricks
    return module.sliding_window_view(x, 7, axis=0).mean(axis=-1)[:, :40, :40]


def huge_array(da: Any, _: Any) -> Any:
    return (da.ones((200_000, 200_000), chunks=1000) * 2 + 1)[:500, :500].sum()


def huge_noise(da: Any, _: Any) -> Any:
    noise = da.random.default_rng(0).random((100_000, 100_000), chunks=1000)
    return (noise[:500, :500] < 2).sum()  # the libraries draw different numbers


#: Each query gets the library, and an array of 360 days with 360 × 360 cells.
QUERIES: dict[str, Callable[[Any, Any], Any]] = {
    "one cell's anomaly": lambda _, x: (x - x.mean(axis=0))[:, 100, 100],
    "a corner of a standardized day": lambda _, x: ((x - x.mean(axis=0)) / x.std(axis=0))[5, :50, :50],
    "a corner of a running sum": lambda da, x: da.cumsum(x, axis=0)[-1, :50, :50],
    "a corner of a median": lambda da, x: da.median(x, axis=0)[:50, :50],
    "a row after a rechunk": lambda _, x: x.rechunk((-1, 30, 30)).max(axis=0)[10],
    "a day after map_overlap": smoothed_day,
    "monthly means of a region": lambda _, x: x.reshape(12, 30, 360, 360).mean(axis=1)[:, :80, :80],
    "a corner of a rolling mean": rolling_mean,
    "a part of a product": lambda _, x: (x[:, 0] @ x[:, 1].T)[:10, :10],
    "360 days, stacked again": lambda da, x: da.stack([x[day, :90].mean() for day in range(360)]),
    "200 scattered cells": lambda _, x: (x * 2)[:, np.arange(200) % 90, 5].sum(axis=0),
    "6 steps of diffusion": diffusion,
    "a sum of 100 terms": lambda _, x: sum(x[day] * (day + 1) for day in range(100)).max(),
    "a corner of a huge array": huge_array,
    "a corner of huge noise": huge_noise,
}


def compare(name: str, store: str) -> float:
    """Measure a query, and return Coterie's speedup over the faster peer."""
    times: dict[str, list[float]] = {library: [] for library in LIBRARIES}
    results = {}
    for _ in range(ROUNDS):
        for library, da in LIBRARIES.items():
            if max(times[library], default=0) < SLOW:
                start = time.perf_counter()
                results[library] = QUERIES[name](da, da.from_zarr(store)).compute()
                times[library].append(time.perf_counter() - start)
    for library, result in results.items():
        np.testing.assert_allclose(result, results["Dask"], rtol=1e-3, atol=1e-3, err_msg=library)
    ours = times.pop("Coterie")
    fastest = min(times.values(), key=median)
    figures.record(name, "the faster of dask-array and Dask", "s", theirs=fastest, ours=ours)
    speedups = "".join(f"{peer:>12}{median(theirs) / median(ours):8.2f}" for peer, theirs in times.items())
    print(f"{name:32}{median(ours) * 1000:6.0f} ms{speedups}", flush=True)
    return median(fastest) / median(ours)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("words", nargs="*", default=[""], help="rows whose names have one of these words")
    words = parser.parse_args().words
    warnings.filterwarnings("ignore", "Increasing number of chunks")
    with tempfile.TemporaryDirectory() as store:
        data = np.random.default_rng(0).random((360, 360, 360), dtype=np.float32).round(2)
        zarr.create_array(store, data=data, chunks=(10, 90, 90))
        speedups = [compare(name, store) for name in QUERIES if any(word in name for word in words)]
    print(
        f"times as fast as the faster peer: geometric mean {geometric_mean(speedups):.2f}, worst {min(speedups):.2f}"
    )


if __name__ == "__main__":
    main()
