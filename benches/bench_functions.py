"""Compares single functions and reductions with NumPy's, on one thread.

    python benches/bench_functions.py [WORD…]

Coterie's time includes building the expression.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from functools import partial
from statistics import geometric_mean, median
from timeit import timeit
from typing import Any

import figures
import numpy as np

import coterie.array as da

# Results of over 32 MiB are new memory for both libraries.
ELEMENTS = 9_600_000
ROUNDS = 5
UFUNCS = [
    np.exp, np.expm1, np.exp2, np.log, np.log1p, np.log2, np.log10, np.sin, np.cos, np.tan, np.arcsin, np.arccos,
    np.arctan, np.sinh, np.cosh, np.tanh, np.arcsinh, np.cbrt, np.sqrt, np.floor, np.rint, np.power, np.arctan2,
    np.hypot, np.remainder, np.floor_divide, np.logaddexp, np.maximum, np.divide,
]  # fmt: skip
REDUCTIONS = [np.sum, np.mean, np.var, np.max, np.argmin, np.nanmean, np.nanmax, np.cumsum]


def workloads(dtype: str) -> Iterator[tuple[str, Callable[..., Any], list[np.ndarray]]]:
    """Yield each workload's name, function and operands."""
    x, y = np.random.default_rng(0).uniform(0.05, 0.95, (2, ELEMENTS)).astype(dtype)
    for ufunc in UFUNCS:
        yield ufunc.__name__, ufunc, [x, y][: ufunc.nin]
    for exponent in (3, 2.2):
        yield f"x to the power of {exponent}", partial(pow, exp=exponent), [x]
    for reduction in REDUCTIONS:
        for length in (4, 32, 1000):
            yield (
                f"{reduction.__name__} of rows of {length}",
                partial(reduction, axis=1),
                [x.reshape(-1, length)],
            )


def compare(name: str, function: Callable[..., Any], operands: list[np.ndarray]) -> float:
    """Measure a workload, and return Coterie's speedup."""
    lazy = [da.from_array(operand, copy=False) for operand in operands]
    runs = [lambda: function(*lazy).compute(threads=1), lambda: function(*operands)]
    np.testing.assert_allclose(runs[0](), runs[1](), rtol=1e-4, err_msg=name)
    ours, theirs = np.transpose([[timeit(run, number=1) for run in runs] for _ in range(ROUNDS)])
    figures.record(name, "NumPy", "s", theirs=theirs, ours=ours)
    speedup = median(theirs / ours)
    print(f"{name:40}{median(ours) * 1000:7.1f} ms{speedup:7.2f}", flush=True)
    return speedup


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("words", nargs="*", default=[""], help="rows whose names have one of these words")
    words = parser.parse_args().words
    speedups = [
        compare(f"{name}, {dtype}", function, operands)
        for dtype in ("float64", "float32")
        for name, function, operands in workloads(dtype)
        if any(word in f"{name}, {dtype}" for word in words)
    ]
    print(f"times as fast as NumPy: geometric mean {geometric_mean(speedups):.2f}, worst {min(speedups):.2f}")


if __name__ == "__main__":
    main()
