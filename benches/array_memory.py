"""Measures the memory and time of workloads on arrays of 12 GB, with a memory limit of 2 GiB.

    python benches/array_memory.py [--side 40000] [--limit "2 GiB"]

Each workload runs in a process of its own, whose anonymous memory (RssAnon) is sampled. Mapped files do not
count.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

import coterie.array as da


def anonymous() -> int:
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith("RssAnon"):
            return int(line.split()[1]) << 10
    return 0


class Nowhere:
    """A target for `da.store` that discards the data."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        self.shape = shape
        self.elements = 0

    def __setitem__(self, key: Any, block: Any) -> None:
        self.elements += block.size


def generated(side: int) -> da.Array:
    return da.random.default_rng(0).random((side, side), chunks=(side // 20, side // 20))


def mapped(side: int, folder: str) -> da.Array:
    """Return an array that is mapped from a sparse file."""
    return da.from_array(
        np.memmap(Path(folder) / "array", float, "w+", shape=(side, side)), chunks=side // 20
    )


def columns(x: da.Array) -> da.Array:
    side = x.shape[0]
    tall = x.rechunk((side // 100, side)).rechunk((side, side // 100))
    return tall.map_blocks(
        lambda block: block.sum(axis=0, keepdims=True), chunks=((1,), (side // 100,) * 100), dtype=float
    )


WORK: dict[str, Callable[[da.Array, str], Any]] = {
    "one pass: x.std()": lambda x, limit: x.std().compute(memory_limit=limit),
    "two passes: (x - x.mean(axis=0)).std()": lambda x, limit: (
        (x - x.mean(axis=0)).std().compute(memory_limit=limit)
    ),
    "x + x.T, sum": lambda x, limit: (x + x.T).sum().compute(memory_limit=limit),
    "rechunk from rows to columns": lambda x, limit: columns(x).compute(memory_limit=limit),
    "store": lambda x, limit: da.store(x * 2, Nowhere(x.shape), memory_limit=limit),
}


def measure(name: str, source: str, side: int, limit: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        x = generated(side) if source == "generated" else mapped(side, folder)
        before = anonymous()
        peak = before
        done = threading.Event()

        def sample() -> None:
            nonlocal peak
            while not done.wait(0.005):
                peak = max(peak, anonymous())

        sampler = threading.Thread(target=sample)
        sampler.start()
        started = time.perf_counter()
        WORK[name](x, limit)
        seconds = time.perf_counter() - started
        done.set()
        sampler.join()
    print(f"{name:40} {source:10} {(peak - before) / 2**20:8.0f} MiB {seconds:7.1f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--side", type=int, default=40_000)
    parser.add_argument("--limit", default="2 GiB")
    parser.add_argument("--measure", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.measure:
        measure(*options.measure, options.side, options.limit)
        return
    print(f"{options.side**2 * 8 / 1e9:.1f} GB, at most {options.limit}", flush=True)
    for name in WORK:
        for source in ("generated", "mapped"):
            command = [sys.executable, __file__, "--side", str(options.side), "--limit", options.limit]
            subprocess.run([*command, "--measure", name, source], check=True)


if __name__ == "__main__":
    main()
