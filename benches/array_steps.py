"""Measures long loops on a small array: time and memory should grow with the number of steps, not faster.

    python benches/array_steps.py [--steps 1000] [--dask 5]

Each loop runs in a process of its own, on 100 × 100 doubles (80 KB), with the given number of steps and with
half as many. Dask runs fewer steps, because its time grows quickly; the last column compares the time per
step.
"""

from __future__ import annotations

import argparse
import importlib
import json
import resource
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np

SIDE = 100
ORDER = np.random.default_rng(1).permutation(SIDE)


def elementwise(_xp: Any, x: Any, _k: int) -> Any:
    return x * 0.5 + 0.25 * (x > 0.5)


def rolled(xp: Any, x: Any, _k: int) -> Any:
    shifted = xp.roll(x, 1, 0) + xp.roll(x, -1, 0) + xp.roll(x, 1, 1) + xp.roll(x, -1, 1)
    return x * 0.6 + 0.1 * shifted


def selected(_xp: Any, x: Any, _k: int) -> Any:
    return x[ORDER] * 0.5 + x[::-1] * 0.4


def assigned(_xp: Any, x: Any, k: int) -> Any:
    x[:, k % SIDE] = x[:, (k + 1) % SIDE] * 0.5
    return x


def centred(_xp: Any, x: Any, _k: int) -> Any:
    x -= 0.1 * (x - x.mean())
    return x


def julia(xp: Any, x: Any, _k: int) -> Any:
    return xp.where(abs(x) < 2, x * x + 0.1, x)


STEPS: dict[str, Callable[[Any, Any, int], Any]] = {
    "element-wise": elementwise,
    "four rolls": rolled,
    "selections by index": selected,
    "assignments": assigned,
    "x -= 0.1 * (x - x.mean())": centred,
    "complex numbers": julia,
}


def measure(module: str, name: str, steps: int) -> tuple[float, float]:
    xp = importlib.import_module(module)
    values = np.random.default_rng(0).random((SIDE, SIDE)) + (0.1j if name == "complex numbers" else 0)
    x = xp.from_array(values)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    start = time.perf_counter()
    for k in range(steps):
        x = STEPS[name](xp, x, k)
    x.compute()
    seconds = time.perf_counter() - start
    return seconds, (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024


def measured(module: str, name: str, steps: int) -> tuple[float, float]:
    command = [sys.executable, __file__, "--measure", module, name, str(steps)]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    seconds, memory = json.loads(done.stdout)
    return seconds, memory


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--steps", type=int, default=1000)
    parser.add_argument("--dask", type=int, default=5, help="steps for dask")
    parser.add_argument("--measure", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.measure:
        module, name, steps = options.measure
        print(json.dumps(measure(module, name, int(steps))))
        return
    steps = options.steps
    print(f"{'loop':28} {steps // 2:>7} {steps:>7} steps {'memory':>10} {'times dask':>11}")
    for name in STEPS:
        (half, _), (whole, memory) = (measured("coterie.array", name, count) for count in (steps // 2, steps))
        theirs = measured("dask.array", name, options.dask)[0] / options.dask
        print(f"{name:28} {half:6.2f}s {whole:6.2f}s {memory:13.0f} MB {theirs / (whole / steps):11.1f}")


if __name__ == "__main__":
    main()
