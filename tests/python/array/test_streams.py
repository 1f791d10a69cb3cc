"""Operations that go through a file block by block give NumPy's results, on this machine and on a cluster."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import xarray as xr

import coterie.array as da
from coterie.array._core import calls
from coterie.array._distributed import plan, running, steps
from coterie.array._routines import ranking, scans
from support.in_process_engine import InProcess

RANDOM = np.random.default_rng(0)
VALUES = RANDOM.normal(size=(70, 3, 4))
HOLES = np.where(RANDOM.random(VALUES.shape) < 0.7, np.nan, VALUES)
HOLES[5:60, 0, 0] = HOLES[:, 1, 1] = np.nan


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "PIECE", 16)
    monkeypatch.setattr(scans, "_LENGTH", 2)
    monkeypatch.setattr(ranking, "_SAMPLED", 1)
    for module, name, value in (
        (steps, "PIECE", 2048),
        (steps, "LEAST", 8),
        (plan, "SMALL", 0),
        (running, "FEW", 0),
    ):
        monkeypatch.setattr(module, name, value)


def stored(values: Any, chunks: Any) -> da.Array:
    return da.from_array(values, chunks).map_blocks(np.ascontiguousarray, dtype=values.dtype)


def assert_close(lazy: da.Array, wanted: Any, step: str) -> None:
    assert step in lazy.explain()
    for engine in (None, InProcess()):
        np.testing.assert_allclose(lazy.compute(engine=engine), wanted, rtol=1e-9, atol=1e-12, strict=True)


@pytest.mark.slow
@pytest.mark.parametrize("chunks", [(3, 3, 4), (1, 2, 4), ((0, 17, 0, 1, 52), 3, 2)])
def test_cumulative_sums_and_products_continue_from_block_to_block(chunks: Any) -> None:
    for name, values, axis in [
        ("cumsum", VALUES, 0),
        ("cumsum", VALUES > 0, None),
        ("nancumprod", HOLES, 0),
        ("cumprod", (VALUES * 9).astype("i1") | 1, -1),
    ]:
        lazy, wanted = getattr(da, name)(stored(values, chunks), axis), getattr(np, name)(values, axis)
        assert_close(lazy, wanted, f"{name}: computes")
        np.testing.assert_allclose(lazy[::-9], wanted[::-9])


@pytest.mark.slow
@pytest.mark.parametrize("limit", [None, 0, 2, 9, 69, 70])
def test_gaps_are_filled_across_blocks(limit: int | None) -> None:
    wanted = HOLES.copy()
    for shift in range(1, min(69, 69 if limit is None else limit) + 1):
        wanted[shift:] = np.where(np.isnan(wanted[shift:]), HOLES[:-shift], wanted[shift:])
    assert_close(da.push(stored(HOLES, (3, 2, 4)), limit, 0), wanted, "push")


@pytest.mark.requires(package="bottleneck")
@pytest.mark.parametrize(("name", "limit"), [("ffill", None), ("bfill", None), ("ffill", 9)])
def test_xarray_fills_gaps_across_blocks(name: str, limit: int | None) -> None:
    pytest.importorskip("xarray", "2026.7")
    with xr.set_options(use_bottleneck=True):
        lazy, wanted = (getattr(xr.DataArray(one), name)("dim_0", limit) for one in (stored(HOLES, 4), HOLES))
        assert_close(lazy.data, wanted.data, "totals of scan")


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["f8", "f4", "u1", ">i8"])
def test_quantiles_of_all_elements_take_two_passes(dtype: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "PIECE", 512)
    monkeypatch.setattr(steps, "PIECE", 1 << 15)
    values = np.sort(np.random.default_rng(1).uniform(0, 200, 20_000)).astype(dtype).reshape(200, 100)
    x = stored(values, (30, 50))
    assert_close(da.percentile(x.ravel(), [0, 98]), np.percentile(values, [0, 98]), "percentile count")
    assert_close(da.median(x, keepdims=True), np.median(values, keepdims=True), "median count")
    holes, wanted = da.where(x < 70, np.nan, x), np.where(values < 70, np.nan, values)
    assert_close(da.nanmedian(holes), np.nanmedian(wanted), "nanmedian count")
    assert np.isnan(da.compute(da.median(holes), da.nanmedian(x * np.nan))).all()


@pytest.mark.parametrize("shape", [(70, 12), (210, 4), (840,), (1, 840)])
def test_chunks_are_reshaped_one_by_one(shape: tuple[int, ...]) -> None:
    wanted = da.reshape_blockwise(da.from_array(VALUES, (30, 2, 3)), shape)
    lazy = da.reshape_blockwise(stored(VALUES, (30, 2, 3)), shape)
    assert lazy.chunks == wanted.chunks
    assert_close(lazy, wanted.compute(), "reshape on blocks")


def test_least_squares_for_many_columns_follow_the_chunks_of_the_rows() -> None:
    a, b = RANDOM.normal(size=(12, 1)), RANDOM.normal(size=(12, 14))
    lazy = da.linalg.lstsq(a, stored(b, (1, 14)))[0]
    assert_close(lazy, np.linalg.lstsq(a, b)[0], "tensordot: computes 12 blocks")


def test_xarray_fits_polynomials_to_a_file() -> None:
    pytest.importorskip("xarray", "2026.7")
    lazy, wanted = (
        xr.DataArray(one, {"dim_0": np.arange(70.0)}, ("dim_0", "y", "x")).polyfit("dim_0", 2, skipna=False)
        for one in (stored(VALUES, (9, 2, 3)), VALUES)
    )
    assert_close(lazy.polyfit_coefficients.data, wanted.polyfit_coefficients.data, "reshape: computes")


@pytest.mark.parametrize("name", ["nansum", "max", "nanvar", "count"])
def test_groups_that_follow_each_other_are_reduced_in_their_own_blocks(name: str) -> None:
    labels = np.r_[np.nan, np.arange(68) // 3 * 2 + 1, np.nan]
    labels[20:31] = np.nan
    settings = {"by": labels, "func": name, "expected_groups": np.arange(50)}
    lazy, _ = da.groupby_reduce(stored(HOLES.T, (4, 3, 5)), **settings)
    assert "the sum" not in lazy.explain()
    order = RANDOM.permutation(70)
    wanted, _ = da.groupby_reduce(HOLES.T[..., order], **{**settings, "by": labels[order]})
    assert_close(lazy, wanted.compute(), "of groups")
