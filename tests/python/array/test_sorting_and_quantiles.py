"""Quantiles and distinct elements that are found in pieces equal NumPy's."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import coterie.array as da
from coterie.array._core import calls
from coterie.array._routines import ranking

RANDOM = np.random.default_rng(0)
COUNT = 20_001
ARRAYS: dict[str, Any] = {
    "normal": RANDOM.normal(size=COUNT),
    "float32 with axes": RANDOM.normal(size=(4, 50, 101)).astype("f4")[:, ::-1],
    "few integers": RANDOM.integers(0, 5, COUNT),
    "great integers": RANDOM.integers(-(2**62), 2**62, COUNT),
    "bytes": RANDOM.integers(0, 200, COUNT).astype("u1"),
    "constant": np.zeros(COUNT),
    "half of them equal": np.r_[np.full(COUNT, 5.0), RANDOM.normal(size=COUNT)],
    "falling": np.arange(COUNT)[::-1],
    "with nan": np.where(RANDOM.random(COUNT) < 0.1, np.nan, RANDOM.normal(size=COUNT).round(1)),
}


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Divide even small arrays, and narrow the values around a rank in several steps."""
    monkeypatch.setattr(calls, "PIECE", 1 << 12)
    monkeypatch.setattr(ranking, "_SAMPLE", 1 << 10)
    monkeypatch.setattr(ranking, "_SORTED", 1 << 10)


@pytest.mark.slow
@pytest.mark.parametrize("name", ARRAYS)
def test_quantiles_of_large_arrays_have_the_bits_of_numpy(name: str) -> None:
    array = ARRAYS[name]
    x = da.from_array(array, 1000)
    for method in ranking.METHODS:
        for q in (50, [0, 1, 99.9, 100], np.linspace(0, 100, 12).reshape(3, 4)):
            known = np.percentile(array, q, method=method)
            np.testing.assert_array_equal(da.percentile(x, q, method=method), known, method)
    for function in ("median", "nanmedian"):
        np.testing.assert_array_equal(getattr(da, function)(x), getattr(np, function)(array))
    skipped = da.nanquantile(x, [0.1, 0.7], keepdims=True)
    np.testing.assert_array_equal(skipped, np.nanquantile(array, [0.1, 0.7], keepdims=True))


@pytest.mark.slow
@pytest.mark.parametrize("name", ARRAYS)
def test_distinct_elements_of_large_arrays_are_those_of_numpy(name: str) -> None:
    array = ARRAYS[name]
    actual = da.unique(da.from_array(array, 1000), True, True, True)
    for mine, known in zip(actual, np.unique(array, True, True, True), strict=True):
        np.testing.assert_array_equal(mine, known, strict=True)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in ARRAYS if ARRAYS[name].ndim == 1])
def test_large_arrays_are_sorted_in_pieces_and_equal_elements_keep_their_order(name: str) -> None:
    array = ARRAYS[name]
    x = da.from_array(array, 1000)
    np.testing.assert_array_equal(da.sort(x), np.sort(array), strict=True)
    np.testing.assert_array_equal(da.argsort(x), np.argsort(array, stable=True))
    falling = len(array) - 1 - np.argsort(array[::-1], stable=True)[::-1]
    falling = falling[np.argsort(np.isnan(array[falling]), stable=True)]  # nan comes last
    np.testing.assert_array_equal(da.argsort(x, descending=True), falling)
    np.testing.assert_array_equal(da.sort(x, descending=True), array[falling])


@pytest.mark.parametrize("is_slow", [False, True])
@pytest.mark.parametrize("dtype", ["f8", "i8", "u8", ">f8"])
def test_long_lines_are_sorted_alike_by_the_engine_and_by_numpy(
    dtype: str, is_slow: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ranking, "_is_numpy_slow", lambda: is_slow)
    # Random bits give numbers of all signs and sizes, and nan with both signs.
    array = np.frombuffer(np.random.default_rng(1).bytes(8 * 9000), dtype).reshape(2, 1500, 3).copy()
    if array.dtype.kind == "f":
        array[0, :6, 0] = np.inf, -np.inf, 0.0, -0.0, np.nan, -np.nan
    x = da.from_array(array.copy(), 700)
    np.testing.assert_array_equal(da.sort(x, axis=1), np.sort(array, axis=1))
    np.testing.assert_array_equal(da.sort(x, axis=None), np.sort(array, axis=None))
    np.testing.assert_array_equal(x, array)


@pytest.mark.parametrize("piece", [2, 1 << 20])
def test_nan_comes_last_in_descending_order(piece: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "PIECE", piece)
    x = da.from_array(np.array([1, np.nan, 3, np.nan, 3, -2]), chunks=2)
    np.testing.assert_array_equal(da.sort(x, descending=True), [3, 3, 1, -2, np.nan, np.nan])
    np.testing.assert_array_equal(da.argsort(x, descending=True), [2, 4, 0, 5, 1, 3])


def test_complex_numbers_with_nan_descend_in_numpys_order():
    parts = [(1, 1), (np.nan, 1), (1, np.nan), (2, 0), (np.nan, np.nan), (np.nan, 3), (5, np.nan)]
    x = da.from_array(np.array([complex(*pair) for pair in parts]), chunks=3)
    assert da.argsort(x, descending=True).compute().tolist() == [3, 0, 6, 2, 5, 1, 4]


@pytest.mark.parametrize("dtype", [np.dtypes.StringDType(), object])
def test_text_of_any_length_is_sorted(dtype):
    x = da.from_array(np.array(["b", "a" * 50, "c", "b"], dtype), chunks=3)
    assert da.sort(x).compute().tolist() == ["a" * 50, "b", "b", "c"]
    assert da.argsort(x, descending=True).compute().tolist() == [2, 0, 3, 1]


@pytest.mark.parametrize("dtype", ["M8[D]", "m8[s]", "c16"])
def test_the_extremes_of_selected_dates_and_complex_numbers(dtype: str) -> None:
    values = np.array([5, 9, 1, 7, 3, 0]).astype(dtype)
    x, mask = da.from_array(values, chunks=4), da.from_array(np.array([1, 0, 0, 1, 1, 0], bool), chunks=4)
    assert (x[mask].min().compute(), x[mask].max().compute()) == (values[4], values[3])
    with pytest.raises(ValueError, match="no identity"):
        x[mask & ~mask].max().compute()


@pytest.mark.parametrize("threads", [1, 2, 5, 32])
@pytest.mark.parametrize("kind", ["random", "ordered", "few", "equal", "nan"])
def test_a_vector_is_sorted_with_any_number_of_threads(kind, threads, monkeypatch):
    monkeypatch.setattr(calls, "PIECE", 200)
    drawn = np.random.default_rng(0).normal(size=5003)
    elements = {
        "random": drawn,
        "ordered": np.arange(5003)[::-1],
        "few": drawn.astype("i1"),
        "equal": np.ones(5003, "f4"),
        "nan": np.where(drawn > -0.5, np.nan, drawn),
    }[kind]
    np.testing.assert_array_equal(da.sort(da.asarray(elements)).compute(threads=threads), np.sort(elements))


@pytest.mark.parametrize("dtype", ["u1", "i2", ">i2"])
@pytest.mark.parametrize("length", [63, 64, 3000])
def test_small_integers_are_sorted_in_lines_of_any_length(dtype, length):
    data = np.random.default_rng(0).integers(-999, 999, (length, 3)).astype(dtype)
    np.testing.assert_array_equal(da.sort(da.asarray(data), axis=0).compute(), np.sort(data, axis=0))


@pytest.mark.parametrize("dtype", ["u1", "i8", "u8", "f2", "f4", "f8"])
@pytest.mark.parametrize(
    "values", [[0.1, 3.0, np.inf], [-1, 3, 2**53 + 1], [np.nan], [5, 3], range(32)], ids=str
)
@pytest.mark.parametrize("flag", [False, True])
def test_comparing_with_a_few_numbers_is_like_searching_among_them(dtype, values, flag):
    with np.errstate(all="ignore"):
        data = np.array([0, 0.1, 3, 4, 255, 2**53, -1, np.inf, np.nan]).astype(dtype)
    for name, options in {"isin": {"invert": flag}, "digitize": {"right": flag}}.items():
        lazy = getattr(da, name)(da.from_array(data, 4), list(values), **options)
        expected = getattr(np, name)(data, list(values), **options)
        np.testing.assert_array_equal(lazy.compute(), expected, strict=True)
        assert lazy.chunks == ((4, 4, 1),)


@pytest.mark.parametrize(
    "limits", [(0.1, 0.7), (-1e6, 1e6), (1000, 1000.01), (np.float64(0.1), np.float64(0.7))]
)
def test_a_histogram_of_float32_counts_the_neighbors_of_its_edges_as_numpy_does(limits):
    edges = np.linspace(*limits, 51).astype("f4")
    data = np.concatenate([edges, np.nextafter(edges, np.inf), np.nextafter(edges, -np.inf)])
    counts, _ = da.histogram(da.asarray(data), 50, limits)
    np.testing.assert_array_equal(counts.compute(), np.histogram(data, 50, limits)[0])
