"""Compares single array operations that are not elementwise with NumPy's, by layout and dtype, on one thread.

    python benches/bench_array_operations.py [WORD…]

Times are CPU times, and Coterie's include building the expression. NumPy's results are copied to C order if they are
views or have another order, because Coterie's are new arrays in C order.
"""

from __future__ import annotations

import argparse
import os
import time
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator
from statistics import geometric_mean
from typing import Any, NamedTuple

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # before NumPy is imported

import figures
import numpy as np

import coterie.array as da

SIDE = 2000
ROUNDS = 3
# Operations below this speedup are counted as cliffs.
CLIFF = 0.5
REDUCTIONS = {
    "float64": "sum max std argmax nanmean",
    "float32": "sum max std argmax nanmean",
    "int16": "mean min std",
    "uint8": "sum max argmax",
    "bool": "sum any",
}
DISTRIBUTIONS = {
    "integers": (0, 1000),
    "exponential": (2.0,),
    "poisson": (4.0,),
    "binomial": (10, 0.3),
    "gamma": (2.0,),
    "choice": (50,),
}
random = np.random.default_rng(0)

#: Takes the module, which is NumPy or coterie.array, and the operands.
Function = Callable[..., Any]


class Workload(NamedTuple):
    """An operation with its operands. By default, these have four chunks of rows."""

    kind: str
    name: str
    function: Function
    operands: tuple[np.ndarray, ...] = ()
    chunks: int | None = None


def numbers(dtype: str, *shape: int) -> np.ndarray:
    """Return random numbers between 0 and 100, or booleans."""
    if dtype == "bool":
        return random.random(shape, dtype=np.float32) < 0.5
    if np.dtype(dtype).kind in "iu":
        return random.integers(0, 100, shape, dtype=dtype)
    return (100 * random.random(shape, dtype=np.float32)).astype(dtype)


def call(name: str, *arguments: object, **options: object) -> Function:
    """Return the operation that calls the module's function of this name."""
    return lambda xp, x: getattr(xp, name)(x, *arguments, **options)


def draw(method: str, *arguments: object, **options: object) -> Function:
    """Return the operation that draws from a distribution."""

    def function(xp: Any) -> Any:
        chunks = {} if xp is np else {"chunks": 500_000}
        return getattr(xp.random.default_rng(0), method)(*arguments, size=2_000_000, **options, **chunks)

    return function


def zeroed(x: Any, key: object) -> Any:
    """Return a copy with zeros at an index."""
    x = x.copy()
    x[key] = 0
    return x


def windows(xp: Any, x: Any, length: int) -> Any:
    """Return the sliding windows along the first axis."""
    return xp.lib.stride_tricks.sliding_window_view(x, length, axis=0)


def rechunked(xp: Any, x: Any) -> Any:
    """Rechunk the blocks of a function from rows to columns. NumPy only copies."""
    if xp is np:
        return x
    return x.map_blocks(lambda block: block[...], dtype=x.dtype).rechunk((-1, len(x) // 8))


def reductions(square: np.ndarray) -> Iterator[Workload]:
    """Yield the reductions of a square in both orders, and of a narrow table."""
    kind = "reductions of floats" if square.dtype.kind == "f" else "reductions of integers"
    layouts = [
        ("square", square, [None, 0, 1]),
        ("Fortran", square.T, [0, 1]),
        ("4 columns", square.reshape(-1, 4), [0]),
    ]
    for name in REDUCTIONS[square.dtype.name].split():
        for layout, x, axes in layouts:
            for axis in axes:
                yield Workload(kind, f"{name} axis={axis}, {layout}", call(name, axis=axis), (x,))


def of_square(square: np.ndarray) -> Iterator[Workload]:
    """Yield the operations whose results are about as large as their operand."""
    side = len(square)
    picks = np.sort(random.choice(side, side * 2 // 5, replace=False))
    shuffled = random.permutation(side)
    targets = [to for to in ("float32", "int32", "uint8", "float16") if to != square.dtype]
    kinds: dict[str, dict[str, Function]] = {
        "running sums": {f"cumsum axis={axis}": call("cumsum", axis=axis) for axis in (0, 1)},
        "stencils": {
            "diff axis=1": call("diff", axis=1),
            "5-point": lambda _, u: (
                u[:-2, 1:-1] + u[2:, 1:-1] + u[1:-1, :-2] + u[1:-1, 2:] - 4 * u[1:-1, 1:-1]
            ),
            "x + roll axis=1": lambda xp, x: x + xp.roll(x, 1, axis=1),
            "gradient axis=0": call("gradient", axis=0),
            "pad edge": call("pad", 2, mode="edge"),
            "window max of 7 axis=0": lambda xp, x: windows(xp, x, 7).max(axis=-1),
        },
        "masks": {
            "where": lambda xp, x: xp.where(x > 50, x, 0),
            "x[x > 50]": lambda _, x: x[x > 50],
            "x[x > 95] = 0": lambda _, x: zeroed(x, x > 95),
            "rows by mask": lambda _, x: x[x[:, 0] > 50],
            "clip": call("clip", 10, 90),
        },
        "indexing": {
            "shuffled rows": lambda _, x: x[shuffled],
            "sorted columns": lambda _, x: x[:, picks],
            "every other": lambda _, x: x[::2, ::2],
            "flipped": lambda _, x: x[:, ::-1],
            "x[:, picks] = 0": lambda _, x: zeroed(x, (slice(None), picks)),
        },
        "transposes and joins": {
            "transpose": lambda _, x: x.T,
            "x + x.T": lambda _, x: x + x.T,
            "2 * x.T": lambda _, x: 2 * x.T,
            "concatenate axis=0": lambda xp, x: xp.concatenate([x, x]),
            "concatenate axis=1": lambda xp, x: xp.concatenate([x, x], axis=1),
            "stack axis=-1": lambda xp, x: xp.stack([x, x, x], axis=-1),
            "repeat axis=1": call("repeat", 2, axis=1),
            "rechunk": rechunked,
            "times 4 weights": lambda _, x: x.reshape(-1, 4) * np.array([1, 2, 1, 2], x.dtype),
        },
        "casts": {f"astype {to}": lambda _, x, to=to: x.astype(to) for to in targets},
    }
    for kind, functions in kinds.items():
        for name, function in functions.items():
            yield Workload(kind, name, function, (square,))
    kind = "small chunks"
    yield Workload(kind, "2500 chunks: (x + 1).max(0)", lambda _, x: (x + 1).max(0), (square,), side // 50)
    yield Workload(kind, "2500 chunks: cumsum", call("cumsum", axis=0), (square,), side // 50)
    rows = square.reshape(500, -1)
    yield Workload(kind, "stack of 500 rows, mean", lambda xp, x: xp.stack(list(x)).mean(axis=0), (rows,))


def of_parts(square: np.ndarray) -> Iterator[Workload]:
    """Yield the operations that take longer for each element, and so get smaller operands."""
    vector = square.ravel()[: SIDE**2]
    part = square[:500, :SIDE].copy()
    short = vector[:1_000_000]
    yield Workload("running sums", "cumsum of a vector", call("cumsum", axis=0), (vector,))
    for name in ("sort", "median"):
        for axis in (0, 1):
            yield Workload("sorting", f"{name} axis={axis}", call(name, axis=axis), (part,))
    yield Workload("sorting", "sort of a vector", call("sort"), (short,))
    yield Workload("sorting", "percentiles of a vector", call("percentile", [5, 50, 95]), (short,))
    yield Workload("sorting", "unique", call("unique"), (short.round(),))
    yield Workload("counting", "histogram", lambda xp, x: xp.histogram(x, 50, (0, 100))[0], (short,))
    yield Workload("counting", "digitize", call("digitize", np.arange(0, 100, 10)), (short,))
    yield Workload("counting", "isin", call("isin", [3, 5, 8]), (short,))
    lags = np.hanning(25).astype("float32")

    def filtered(xp: Any, x: Any) -> Any:
        return xp.einsum("tyxw,w->tyx", windows(xp, xp.pad(x, ((12, 12), (0, 0), (0, 0))), 25), lags)

    cube = vector[:200_000].reshape(125, 40, 40)
    frames = vector[:2_160_000].reshape(24, 300, 300)
    yield Workload(
        "windows", "nanmean of 25 steps", lambda xp, x: xp.nanmean(windows(xp, x, 25), -1), (cube,)
    )
    yield Workload(
        "windows", "std of 24 in a vector", lambda xp, x: windows(xp, x, 24).std(-1), (cube.ravel(),)
    )
    yield Workload("windows", "padded filter of 25 steps", filtered, (cube,))
    yield Workload(
        "windows", "mean of 24 stacked last", lambda xp, x: xp.stack(list(x), -1).mean(-1), (frames,)
    )


def of_floats(square: np.ndarray) -> Iterator[Workload]:
    """Yield products, transforms and random floats."""
    dtype = square.dtype.name
    vector = square.ravel()
    tall = square.reshape(-1, 20)
    weights = numbers(dtype, 20)
    matrix = numbers(dtype, 20, 8)
    products: dict[str, tuple[Function, tuple[np.ndarray, ...]]] = {
        "tall @ vector": (lambda _, x: x @ weights, (tall,)),
        "tall.T @ tall": (lambda _, x: x.T @ x, (tall,)),
        "tall.T @ long vector": (lambda _, x, y: x.T @ y, (tall, tall[:, 0].copy())),
        "tall @ 20 x 8": (lambda _, x: x @ matrix, (tall,)),
        "square @ square": (lambda _, x: x @ x, (square[:700, :700].copy(),)),
        "dot of vectors": (lambda xp, x: xp.dot(x, x), (vector,)),
        "norm": (lambda xp, x: xp.linalg.norm(x), (vector,)),
        "einsum ij,ij->i": (lambda xp, x: xp.einsum("ij,ij->i", x, x), (tall,)),
        "stacked 4 x 4 matmul": (lambda _, x: x @ x, (vector[:1_000_000].reshape(-1, 4, 4),)),
        "corrcoef": (lambda xp, x: xp.corrcoef(x.T), (tall,)),
    }
    for name, (function, operands) in products.items():
        yield Workload("products", name, function, operands)
    yield Workload("transforms", "rfft axis=0", lambda xp, x: xp.fft.rfft(x, axis=0), (square[:500],))
    yield Workload("transforms", "rfft axis=1", lambda xp, x: xp.fft.rfft(x, axis=1), (square[:500],))
    for method in ("random", "standard_normal"):
        yield Workload("random numbers", method, draw(method, dtype=dtype))


def of_dtype(dtype: str) -> Iterator[Workload]:
    """Yield the workloads for one dtype. Its square has at least 16 MB, so that the fixed cost of a call matters little."""
    side = SIDE * (2 if np.dtype(dtype).itemsize <= 2 else 1)
    square = numbers(dtype, side, side)
    yield from reductions(square)
    if dtype == "bool":
        yield Workload("masks", "count_nonzero", call("count_nonzero"), (square,))
        yield Workload("masks", "nonzero", call("flatnonzero"), (square,))
        yield Workload("masks", "a & ~b, shifted", lambda _, x: x[1:] & ~x[:-1], (square,))
    elif dtype != "int16":
        yield from of_square(square)
        yield from of_parts(square)
    if dtype == "uint8":
        vector = square.ravel()[: SIDE**2]
        table = numbers("float32", 256)
        yield Workload("counting", "bincount", call("bincount", minlength=100), (vector,))
        yield Workload("indexing", "lookup table", lambda xp, x: xp.take(xp.asarray(table), x), (vector,))
    elif square.dtype.kind == "f":
        yield from of_floats(square)


def workloads() -> Iterator[Workload]:
    """Yield all workloads."""
    for dtype in REDUCTIONS:
        yield from (one._replace(name=f"{one.name}, {dtype}") for one in of_dtype(dtype))
    for method, arguments in DISTRIBUTIONS.items():
        yield Workload("random numbers", method, draw(method, *arguments))
    stamps = (np.datetime64("2024-01-01", "ns") + random.integers(0, 10**16, 2_000_000).astype("m8[ns]"),)
    yield Workload("dates", "max", call("max"), stamps)
    yield Workload("dates", "diff", call("diff"), stamps)
    yield Workload("dates", "count after a day", lambda _, t: (t > np.datetime64("2024-02-01")).sum(), stamps)
    yield Workload("dates", "astype days", lambda _, t: t.astype("datetime64[D]"), stamps)
    kind = "complex numbers"
    waves = ((numbers("float32", 1000, 2000) + 1j).astype(np.complex64),)
    yield Workload(kind, "mean axis=0, complex64", call("mean", axis=0), waves)
    yield Workload(kind, "cross spectrum, complex64", lambda _, z: (z[1:] * z[:-1].conj()).sum(1), waves)
    yield Workload(kind, "power, complex64", lambda _, z: (z.real**2 + z.imag**2).sum(0), waves)
    yield Workload(
        "small chunks",
        "100 computations of 2500 elements",
        lambda xp, x: xp.asarray([float((x + i).sum()) for i in range(100)]),
        (numbers("float64", 50, 50),),
    )


def seconds(run: Callable[[], object]) -> float:
    """Return the CPU time of a call."""
    start = time.process_time()
    run()
    return time.process_time() - start


def measure(workload: Workload) -> np.ndarray:
    """Check a workload's result, and return Coterie's and NumPy's least times."""
    kind, name, function, operands, chunks = workload
    lazy = [da.from_array(one, chunks or (len(one) // 4, *one.shape[1:]), copy=False) for one in operands]

    def ours() -> np.ndarray:
        return np.asarray(function(da, *lazy).compute(threads=1))

    def theirs() -> np.ndarray:
        result = function(np, *operands)
        is_view = any(np.may_share_memory(result, one) for one in operands)
        return np.array(result, order="C") if is_view else np.asarray(result, order="C")

    if kind != "random numbers" and not np.array_equal(ours(), theirs()):
        tolerance = 2e-2 if "float32" in name else 1e-4  # NumPy sums float32 in single precision
        np.testing.assert_allclose(ours(), theirs(), tolerance, 1e-3, err_msg=name, strict=True)
    return np.min([[seconds(ours), seconds(theirs)] for _ in range(ROUNDS)], axis=0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("words", nargs="*", default=[""], help="rows whose names have one of these words")
    words = parser.parse_args().words
    warnings.simplefilter("ignore", RuntimeWarning)
    kinds = defaultdict(list)
    for workload in workloads():
        title = f"{workload.kind}: {workload.name}"
        if any(word in title for word in words):
            ours, theirs = measure(workload)
            kinds[workload.kind].append((ours, theirs))
            print(f"{title:64}{ours * 1000:7.1f} ms{theirs / ours:7.2f}", flush=True)
    for kind, times in kinds.items():
        ours, theirs = map(geometric_mean, np.transpose(times))
        figures.record(f"{kind} ({len(times)})", "NumPy", "s", theirs=[theirs], ours=[ours])
    speedups = [theirs / ours for times in kinds.values() for ours, theirs in times]
    cliffs = sum(speedup < CLIFF for speedup in speedups)
    mean = geometric_mean(speedups)
    print(f"times as fast as NumPy: geometric mean {mean:.2f}; {cliffs} of {len(speedups)} are below {CLIFF}")


if __name__ == "__main__":
    main()
