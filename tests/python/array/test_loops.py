"""The faster loops for large arrays give NumPy's results."""

from __future__ import annotations

from operator import attrgetter
from typing import Any

import numpy as np
import pytest

import coterie.array as da


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(40, 9001), (3000, 3), (3000, 9), (70, 5, 33), (5, 70, 1), (1, 2000)])
@pytest.mark.parametrize("dtype", ["f8", "i8"])
def test_running_sums_and_products_go_along_each_axis(shape: tuple[int, ...], dtype: str) -> None:
    a = np.random.default_rng(0).choice([-1, 1, 1], shape).astype(dtype)
    x = da.from_array(a, 1000)
    for lazy, values in [(x, a), (x.T, a.T), (x.map_blocks(np.copy), a)]:
        for axis in range(a.ndim):
            np.testing.assert_array_equal(lazy.cumsum(axis), values.cumsum(axis), strict=True)
            np.testing.assert_array_equal(lazy.cumprod(axis), values.cumprod(axis), strict=True)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["f8", "f4", "i2", "u8", "?"])
@pytest.mark.parametrize("name", ["argmax", "argmin"])
def test_the_first_extreme_of_each_column_is_found(name: str, dtype: str) -> None:
    random = np.random.default_rng(0)
    a = random.integers(0, 40, (300, 1001)).astype(dtype)
    if a.dtype.kind == "f":
        a[random.random(a.shape) < 0.003] = np.nan
        a[:, :3] = -np.inf, np.inf, np.nan
    np.testing.assert_array_equal(getattr(da.from_array(a), name)(axis=0), getattr(a, name)(axis=0))


@pytest.mark.parametrize(
    ("low", "high"), [(0, 1), (-3e7, 0.1), (1e9, 1e9 + 1e-4), (0, 1e-308), (-1e307, 1e307)]
)
def test_single_elements_at_edges_or_outside_are_counted_as_in_numpy(low: float, high: float) -> None:
    edges = np.histogram_bin_edges([], 7, (low, high))
    rare = [*edges, *np.nextafter(edges, np.inf), *np.nextafter(edges, -np.inf), np.nan, np.inf, -np.inf]
    a = low + np.random.default_rng(0).uniform(-0.2, 1.2, (len(rare), 600)) * (high - low)
    a[:, 0] = rare
    np.testing.assert_array_equal(da.histogram(a, 7, (low, high))[0], np.histogram(a, edges)[0])


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["f2", "f4", "f8", "g"])
@pytest.mark.parametrize(
    "settings", [{}, {"axis": 0}, {"n": 65, "norm": "ortho"}, {"n": 200, "norm": "forward"}]
)
def test_the_transform_of_real_lines_has_both_halves(dtype: str, settings: dict[str, Any]) -> None:
    a = np.random.default_rng(0).normal(size=(71, 96)).astype(dtype)
    wanted = np.fft.fft(a, **settings)
    error = 10 * np.finfo(wanted.dtype).eps * abs(wanted).max()
    np.testing.assert_allclose(da.fft.fft(a, **settings).compute(), wanted, 0, error, strict=True)
    a[3, 4], a[9, 0] = np.inf, np.nan
    with np.errstate(all="ignore"):
        actual, wanted = da.fft.fft(a, **settings).compute(), np.fft.fft(a, **settings)
    for part in (np.real, np.imag):
        np.testing.assert_allclose(part(actual), part(wanted), 0, error)


def test_absolute_values_of_complex_numbers_neither_overflow_nor_underflow() -> None:
    parts = [0.0, -0.0, 5e-324, 1e-300, 1e-160, 1e-145, -3, 4, 1e154, -1e200, 1e308, np.inf, -np.inf, np.nan]
    rare = np.array([complex(real, imaginary) for real in parts for imaginary in parts])
    usual = np.random.default_rng(0).normal(size=(50, 70, 2)) @ [1, 1j]
    for a in (rare, usual, usual.T, usual[0, 0], usual.astype("c8"), usual.astype(">c16")):
        wanted = abs(a)
        error = 2 * np.finfo(wanted.dtype).eps
        np.testing.assert_allclose(abs(da.asarray(a)).compute(), wanted, error, strict=True)
    assert "NumPy" not in abs(da.asarray(usual)).explain()


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_a_small_operand_is_computed_before_it_is_broadcast(dtype: str) -> None:
    a = np.random.default_rng(0).random((1100, 1000)).astype(dtype)
    x = da.from_array(a, 500)
    for source in (x, x.map_blocks(np.copy)):
        centered = source - source.mean(axis=0)
        assert "applies 1 operation, computes the maximum" in centered.max().explain()
        wanted = a - a.mean(axis=0, dtype=float)
        np.testing.assert_allclose(centered, wanted, atol=1e-6)
        np.testing.assert_allclose(centered[5:, 700:], wanted[5:, 700:], atol=1e-6)


@pytest.mark.parametrize("dtype", ["f2", "f4", "f8", "c16"])
@pytest.mark.parametrize("axis", [None, 0, 1])
@pytest.mark.parametrize("name", ["sum", "nansum", "prod", "linalg.norm"])
def test_a_total_of_no_elements_has_the_sign_that_numpy_gives(name, axis, dtype):
    lazy, eager = map(attrgetter(name), (da, np))
    a = np.zeros((0, 3), dtype)
    x = da.ones((2, 3), dtype=dtype)
    for empty in (da.from_array(a), x[x[:, 0] == 0]):
        assert repr(lazy(empty, axis=axis).compute()) == repr(eager(a, axis=axis))
