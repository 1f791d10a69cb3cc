"""Compares whole array programs with JAX's compiler, Dask, dask-array and NumPy, on all CPUs.

    python benches/bench_fused.py [WORD…]

JAX's time leaves out its compilation and the copy of its inputs. The other times include building the expression.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from functools import partial
from statistics import geometric_mean, median
from timeit import timeit
from typing import Any

import dask.array
import dask_array
import figures
import jax
import numpy as np

import coterie.array as da

ROUNDS = 5
CHUNK_BYTES = 16_000_000
MILLION = 1_000_000


def haversine(xp: Any, latitude: Any, longitude: Any) -> Any:
    north = xp.sin((latitude - 0.7) / 2) ** 2
    east = xp.cos(latitude) * np.cos(0.7) * xp.sin((longitude - 0.2) / 2) ** 2
    return 2 * 6371 * xp.arcsin(xp.sqrt(north + east))


def normal_cdf(xp: Any, x: Any) -> Any:
    return 0.5 * (1 + xp.tanh(0.7978845608 * (x + 0.044715 * x**3)))


def option_price(xp: Any, spot: Any, strike: Any, years: Any) -> Any:
    spread = 0.3 * xp.sqrt(years)
    distance = (xp.log(spot / strike) + 0.065 * years) / spread
    return spot * normal_cdf(xp, distance) - strike * xp.exp(-0.02 * years) * normal_cdf(
        xp, distance - spread
    )


def softmax(xp: Any, x: Any) -> Any:
    powers = xp.exp(x - x.max(1, keepdims=True))
    return powers / powers.sum(1, keepdims=True)


def layer_norm(xp: Any, x: Any, gain: Any) -> Any:
    centered = x - x.mean(1, keepdims=True)
    return gain * centered / xp.sqrt((centered**2).mean(1, keepdims=True) + 1e-5)


def laplacian(_: Any, u: Any) -> Any:
    return u[:-2, 1:-1] + u[2:, 1:-1] + u[1:-1, :-2] + u[1:-1, 2:] - 4 * u[1:-1, 1:-1]


def nearest_center(_: Any, points: Any, centers: Any) -> Any:
    return ((points[:, None] - centers[None]) ** 2).sum(2).argmin(1)


def gray_levels(_: Any, images: Any) -> Any:
    red, green, blue = np.float32([0.299, 0.587, 0.114])
    return (images[..., 0] * red + images[..., 1] * green + images[..., 2] * blue).mean((1, 2))


def gravity(xp: Any, positions: Any) -> Any:
    offsets = positions[:, None] - positions[None]
    squares = (offsets * offsets).sum(2, keepdims=True) + 0.01
    return (offsets / (squares * xp.sqrt(squares))).sum(1)


def density(xp: Any, points: Any, samples: Any) -> Any:
    return xp.exp(-50 * (points[:, None] - samples) ** 2).mean(1)


#: For each name, a function of a namespace and arrays, the dtype of these arrays, and their shapes.
PROGRAMS: dict[str, tuple[Callable[..., Any], str, list[Any]]] = {
    "weighted sum": (lambda _, x, w: (x * w).sum() / w.sum(), "float64", [20 * MILLION] * 2),
    "multiply and add": (lambda _, a, b, c: a * b + c, "float64", [20 * MILLION] * 3),
    "haversine": (haversine, "float64", [10 * MILLION] * 2),
    "option price": (option_price, "float64", [5 * MILLION] * 3),
    "standardize columns": (lambda _, x: (x - x.mean(0)) / x.std(0), "float64", [(400_000, 50)]),
    "softmax": (softmax, "float32", [(40_000, 1000)]),
    "laplacian": (laplacian, "float64", [(4500, 4500)]),
    "nearest center": (nearest_center, "float64", [(500_000, 3), (32, 3)]),
    "nanmean over time": (lambda xp, x: xp.nanmean(x, axis=0), "float32", [(365, 360, 360)]),
    "count in a band": (lambda _, x: ((x > 0.7) & (x < 1.2)).sum(), "float64", [40 * MILLION]),
    "gray levels": (gray_levels, "uint8", [(100, 512, 512, 3)]),
    "norms of rows": (lambda xp, x: xp.sqrt((x * x).sum(1)), "float64", [(2_500_000, 8)]),
    "layer norm": (layer_norm, "float32", [(30_000, 768), 768]),
    "GELU": (lambda xp, x: x * normal_cdf(xp, x), "float32", [20 * MILLION]),
    "softplus": (lambda xp, x: xp.logaddexp(x, 0), "float32", [10 * MILLION]),
    "logistic loss": (lambda xp, x, y: xp.log1p(xp.exp(-x * y)).mean(), "float64", [10 * MILLION] * 2),
    "gamma correction": (lambda _, x: 255 * (x / np.float32(255)) ** 2.2, "uint8", [(20, 512, 512, 3)]),
    "best of ten classes": (lambda _, x: x.argmax(1), "float32", [(2 * MILLION, 10)]),
    "gravity": (gravity, "float64", [(2000, 3)]),
    "kernel density": (density, "float64", [2000, 10_000]),
}


def chunks_of(x: np.ndarray) -> tuple[int, ...]:
    """Divide a large array into at least eight chunks of whole rows."""
    count = max(8, x.nbytes // CHUNK_BYTES) if x.nbytes > MILLION else 1
    return (max(1, len(x) // count), *x.shape[1:])


def contestants(program: Callable[..., Any], inputs: list[np.ndarray]) -> dict[str, Callable[[], Any]]:
    jax.config.update("jax_enable_x64", val=True)
    compiled = jax.jit(partial(program, jax.numpy))
    of_jax = [jax.device_put(x) for x in inputs]
    of_dask = [dask.array.from_array(x, chunks_of(x), name=False) for x in inputs]
    of_dask_array = [dask_array.from_array(x, chunks_of(x), name=False) for x in inputs]
    ours = [da.from_array(x, chunks_of(x)) for x in inputs]
    return {
        "Coterie": lambda: program(da, *ours).compute(),
        "JAX": lambda: compiled(*of_jax).block_until_ready(),
        "Dask": lambda: program(dask.array, *of_dask).compute(),
        "dask-array": lambda: program(dask_array, *of_dask_array).compute(),
        "NumPy": lambda: program(np, *inputs),
    }


def compare(name: str) -> float:
    """Measure a program, and return Coterie's speedup over the fastest peer."""
    program, dtype, shapes = PROGRAMS[name]
    random = np.random.default_rng(0)
    low, high = (0, 256) if dtype == "uint8" else (0.5, 1.5)
    runs = contestants(program, [random.uniform(low, high, shape).astype(dtype) for shape in shapes])
    wanted = runs["NumPy"]()
    for library, run in runs.items():
        np.testing.assert_allclose(run(), wanted, rtol=1e-3, atol=1e-5, err_msg=library)
    rounds = [[timeit(run, number=1) for run in runs.values()] for _ in range(ROUNDS)]
    times = dict(zip(runs, np.transpose(rounds), strict=True))
    ours = times.pop("Coterie")
    fastest = min(times.values(), key=median)
    peer = "the fastest of JAX, Dask, dask-array and NumPy"
    figures.record(f"{name}, {dtype}", peer, "s", theirs=fastest, ours=ours)
    speedups = "".join(f"{peer:>12}{median(theirs / ours):6.2f}" for peer, theirs in times.items())
    print(f"{name:24}{median(ours) * 1000:6.0f} ms{speedups}", flush=True)
    return median(fastest / ours)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("words", nargs="*", default=[""], help="rows whose names have one of these words")
    words = parser.parse_args().words
    speedups = [compare(name) for name in PROGRAMS if any(word in name for word in words)]
    print(
        f"times as fast as the fastest peer: geometric mean {geometric_mean(speedups):.2f}, worst {min(speedups):.2f}"
    )


if __name__ == "__main__":
    main()
