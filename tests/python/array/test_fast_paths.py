"""The fast paths, as for QR, histograms, sorting and FFT, give NumPy's results and dtypes, for each dtype."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

import coterie.array as da
from coterie.array import linalg
from coterie.array._core import calls
from coterie.array._routines import ranking

REALS = ["?", "i1", "u1", "i2", "u2", "i4", "u4", "i8", "u8", "f2", "f4", "f8", "g", ">i4", ">f4", ">f8"]
NUMBERS = [*REALS, "c8", "c16"]

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")  # NumPy's, about overflows and booleans


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "PIECE", 512)
    monkeypatch.setattr(linalg, "_PIECE", 512)
    monkeypatch.setattr(ranking, "_SAMPLE", 1 << 10)
    monkeypatch.setattr(ranking, "_SORTED", 1 << 10)
    monkeypatch.setattr(ranking, "_is_numpy_slow", lambda: True)


def drawn(dtype: str, shape: Any, seed: int = 0, is_wide: bool = False) -> Any:
    """Return random elements. Wide ones cover all integers of the dtype, or include infinity and nan."""
    random, kind = np.random.default_rng(seed), np.dtype(dtype).kind
    if kind == "b":
        return random.random(shape) < 0.5
    if kind in "iu" and is_wide:
        return np.frombuffer(random.bytes(np.prod(shape) * np.dtype(dtype).itemsize), dtype).reshape(shape)
    values = random.uniform(0 if kind == "u" else -100, 100, shape)
    if is_wide and kind in "fc":
        values.flat[random.integers(values.size, size=3)] = np.inf, -np.inf, np.nan
    return (values + 1j * random.normal(size=shape) if kind == "c" else values).astype(dtype)


def assert_same(function: Callable[[Any, Any], Any], values: Any, is_exact: bool = True) -> None:
    """Compare ``function(da, x)`` with NumPy's result, for an array in memory and for one that comes in chunks."""
    try:
        wanted = np.asarray(function(np, values))
    except (TypeError, ValueError, IndexError):
        return  # NumPy has no result
    x = da.from_array(values, (len(values) // 3 + 1, *values.shape[1:]))
    for lazy in (function(da, x), function(da, x.map_blocks(np.ascontiguousarray, dtype=x.dtype))):
        actual = np.asarray(lazy)
        assert actual.dtype == lazy.dtype
        assert (actual.dtype.newbyteorder("="), actual.shape) == (
            wanted.dtype.newbyteorder("="),
            wanted.shape,
        )
        if is_exact or wanted.dtype.kind not in "fc":
            np.testing.assert_array_equal(actual, wanted)
        else:
            error = max(20 * np.finfo(wanted.dtype).eps, 1e-12)
            scale = abs(wanted[np.isfinite(wanted)]).max(initial=0)
            np.testing.assert_allclose(actual, wanted, rtol=0, atol=error * scale)


@pytest.mark.parametrize("dtype", ["f4", "c8"])
def test_least_squares_in_single_precision_keep_all_columns(dtype: str) -> None:
    random = np.random.default_rng(0)
    a = np.c_[np.ones(3000), random.normal(288, 5, 3000), random.normal(0, 3, 3000)].astype(dtype)
    b = (a @ [100, 2, 3]).astype(dtype)
    for solve in (da.linalg.lstsq, np.linalg.lstsq):
        x, squares, rank, values = da.compute(*solve(da.from_array(a, 700), da.from_array(b, 700)))
        assert rank == 3
        known = np.linalg.lstsq(a, b)
        for actual, wanted in [(x, known[0]), (squares, known[1]), (values, known[3])]:
            np.testing.assert_allclose(actual, wanted, rtol=1e-5, strict=True)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", NUMBERS)
def test_factorizations_match_numpy(dtype: str) -> None:
    values = drawn(dtype, (300, 5))
    assert_same(lambda xp, x: abs(xp.linalg.qr(x)[0]), values, is_exact=False)
    assert_same(lambda xp, x: abs(xp.linalg.qr(x)[1]), values, is_exact=False)
    assert_same(lambda xp, x: xp.linalg.svdvals(x), values, is_exact=False)
    assert_same(lambda xp, x: xp.linalg.lstsq(x[:, :4], x[:, 4])[0], values, is_exact=False)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", REALS)
def test_histograms_match_numpy(dtype: str) -> None:
    limits = [
        None,
        (3, 3),
        *((kind(0.1), kind(90.7)) for kind in (int, float, np.uint8, np.float16, np.float32, np.longdouble)),
    ]
    for seed, limit in enumerate(limits):
        values = drawn(dtype, 1200, seed, is_wide=seed % 2 == 0)
        for part in (0, 1):
            assert_same(lambda xp, x: xp.histogram(x, 7 + 13 * seed, limit)[part], values)  # noqa: B023
    values = drawn(dtype, 1200)
    for bins in ("auto", [0, 1, 50.5], 10):
        assert_same(lambda xp, x: xp.histogram(x, bins)[0], values)  # noqa: B023
    assert_same(lambda xp, x: xp.histogram(x, 5, density=True)[0], values, is_exact=False)
    assert_same(lambda xp, x: xp.histogram(x, 5, weights=x)[0], values, is_exact=False)


@pytest.mark.parametrize("dtype", [*NUMBERS, "M8[s]", "m8[s]", "U4"])
def test_sorting_matches_numpy(dtype: str) -> None:
    values = drawn(dtype, (1100, 2), is_wide=True)
    assert_same(lambda xp, x: xp.sort(x, axis=0), values)
    assert_same(lambda xp, x: xp.sort(x.ravel()), values)
    assert_same(lambda xp, x: xp.argsort(x.ravel(), stable=True), values)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [*REALS, "m8[s]"])
def test_quantiles_match_numpy(dtype: str) -> None:
    methods = itertools.cycle(ranking.METHODS)
    for is_wide, axis in itertools.product((False, True), (None, 0)):
        values = drawn(dtype, (400, 3), is_wide=is_wide)
        for name in ("median", "nanmedian"):
            assert_same(lambda xp, x: getattr(xp, name)(x, axis), values)  # noqa: B023
        for name, q in [
            ("quantile", 0.3),
            ("nanquantile", [0, 0.37, 1]),
            ("percentile", np.float32(33.3)),
            ("quantile", 1),
        ]:
            if dtype == "f2" and is_wide and name == "percentile":
                continue  # here NumPy's dtype depends on whether there is a nan
            method = next(methods)
            assert_same(lambda xp, x: getattr(xp, name)(x, q, axis, method=method), values, is_exact=False)  # noqa: B023


@pytest.mark.slow
@pytest.mark.parametrize("dtype", NUMBERS)
def test_fourier_transforms_match_numpy(dtype: str) -> None:
    values = drawn(dtype, (70, 9))
    for name, n, norm in [
        ("fft", None, None),
        ("fft", 65, "ortho"),
        ("fft", 128, "forward"),
        ("rfft", None, None),
        ("ifft", 64, None),
    ]:
        assert_same(lambda xp, x: getattr(xp.fft, name)(x, n, 0, norm), values, is_exact=False)  # noqa: B023
    assert_same(lambda xp, x: xp.fft.fft2(x), values, is_exact=False)


@pytest.mark.parametrize("dtype", REALS)
@pytest.mark.slow
@pytest.mark.ci
def test_isin_with_few_values_matches_numpy(dtype: str) -> None:
    values = drawn(dtype, (30, 7), is_wide=True)
    own = values.ravel()
    for tests in ([], 1, [np.nan, np.inf, -0.0], [[True], [False]], own[:8], own[:9], [-1, 2**40], [0.5, 2]):
        for invert in (False, True):
            assert_same(lambda xp, x: xp.isin(x, tests, invert=invert), values)  # noqa: B023


def test_isin_tells_large_signed_and_unsigned_integers_apart() -> None:
    values = np.array([2**63 - 1, 2**63, 2**64 - 1], np.uint64)
    assert da.isin(values, [2**63 - 1, -1]).compute().tolist() == [True, False, False]


@pytest.mark.parametrize("dtype", ["M8[ns]", "M8[D]", "m8[s]", ">M8[s]"])
@pytest.mark.parametrize("name", ["min", "max", "nanmin", "nanmax"])
def test_extremes_of_times_treat_nat_as_numpy_does(dtype: str, name: str) -> None:
    ticks = np.random.default_rng(0).integers(-1000, 1000, (40, 6))
    least, greatest = np.iinfo(np.int64).min, np.iinfo(np.int64).max
    ticks[3, 1] = ticks[:, 2] = least  # NaT
    ticks[5, 3], ticks[6, 3] = least + 1, greatest
    times = ticks.astype(dtype)
    for axis in (None, 0, 1):
        got = getattr(da, name)(da.from_array(times, chunks=(7, 4)), axis=axis).compute()
        np.testing.assert_array_equal(got, getattr(np, name)(times, axis=axis), strict=True)


@pytest.mark.parametrize(
    ("old", "new"), [("M8[s]", "i8"), ("i8", "m8[D]"), (">M8[s]", "i8"), ("m8[s]", ">i8")]
)
def test_a_view_between_times_and_integers_keeps_the_bytes(old: str, new: str) -> None:
    values = drawn("i8", 3000, is_wide=True).view(old)
    got = da.from_array(values, chunks=700).view(new).compute()
    assert (got.dtype, got.tobytes()) == (new, values.tobytes())


@pytest.mark.parametrize("dtype", ["u1", "f4", "f8", "c16"])
@pytest.mark.parametrize("axis", [0, 1, 2])
def test_many_small_parts_of_any_layout_are_joined(dtype: str, axis: int) -> None:
    def joined(xp: Any, x: Any) -> Any:
        picked = x[[4, 0, 3, 3, 1]]
        forms = [
            x,
            x.T,
            x[::-1, ::-1],
            x + x,
            picked,
            picked * 2,
            xp.broadcast_to(x[1], x.shape),
            x * 0 + x[0, 0],
        ]
        return xp.stack(forms * 12, axis=axis)

    values = drawn(dtype, (5, 5))
    assert_same(joined, values)
    assert_same(lambda xp, x: joined(xp, x)[1:, ::2] * 2, values)


@pytest.mark.parametrize("length", [1, 2, 600, 1024, 1025, 2049])
def test_selected_rows_are_read_in_place_at_any_length(length: int) -> None:
    values = drawn("f8", (6, length))
    rows = [5, 0, 0, 3]
    assert_same(lambda xp, x: x[rows], values)
    assert_same(lambda xp, x: x[rows] - x[rows][:, :1], values)
    assert_same(lambda xp, x: x[:, np.arange(length) * 7 % length].max(axis=1), values)


@pytest.mark.parametrize("dtype", ["u1", "f4", "f8", "c16"])
@pytest.mark.parametrize(
    "shape", [(8191,), (8193,), (65537,), (70, 1001), (9, 8193), (25000, 3), (3, 40, 601)]
)
@pytest.mark.slow
@pytest.mark.ci
def test_large_tiles_cover_each_element_once(dtype: str, shape: tuple[int, ...]) -> None:
    values = drawn(dtype, shape)
    for function in [
        lambda xp, x: -x,
        lambda xp, x: x[..., ::2],
        lambda xp, x: x[::-1][[2, 0, 0, 1]],
        lambda xp, x: xp.broadcast_to(x[0], shape),
        lambda xp, x: xp.broadcast_to(x[..., :1], shape),
        lambda xp, x: xp.full_like(x, 3) + 1,
        lambda xp, x: xp.concatenate([x + 1, x[..., 1:]], axis=-1),
        lambda xp, x: x.real.max(),
        lambda xp, x: x.real.argmin(),
        lambda xp, x: x.real.T.argmax(),
    ]:
        assert_same(function, values)
