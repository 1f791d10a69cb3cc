"""With flox, xarray's `groupby` and `resample` stay on Coterie, and give what they give for NumPy's arrays."""

import numpy as np
import pandas as pd
import pytest
import xarray as xr

import coterie.array as da
from coterie.array._core import calls
from coterie.array._interop import flox
from coterie.array._runtime import running
from support.arrays.xarray_samples import computed_too_early, holds, weather

pytest.importorskip("flox")
pytest.importorskip("xarray", minversion="2026.7")
pytestmark = pytest.mark.filterwarnings("ignore")

GROUPS = [
    "groupby('time.month')",
    "groupby(['time.season', 'time.year'])",
    "groupby('region')",
    "groupby_bins('lon', [-9, -5, 10, 30])",  # an empty group, and elements without a group
    "resample(time='QS')",
    "resample(time='9D')",  # some are empty
]
REDUCTIONS = [
    "sum()",
    "sum(min_count=4)",
    "mean(skipna=False)",
    "mean(...)",
    "std(ddof=1)",
    "prod(min_count=1)",
    "max()",
    "count()",
    "any()",
    "median()",
    "quantile([0.2, 0.5])",
    "first()",
]


def sample():
    ds = weather().assign_coords(region=(("lat", "lon"), np.arange(48).reshape(6, 8) % 5))
    ds["warm"][:30, 0, 0] = np.nan
    return ds.assign(single=ds.warm.astype("f4"), is_wet=ds.rain > 3)


@pytest.mark.slow
@pytest.mark.parametrize("groups", GROUPS)
@pytest.mark.parametrize("few", [400, 0], ids=["in the engine", "in blocks"])
def test_groups_are_lazy_and_have_the_results_of_flox(groups, few, monkeypatch):
    monkeypatch.setattr(flox, "FEW_GROUPS", few)
    monkeypatch.setattr(calls, "PIECE", 1000)
    lazy = sample().chunk(time=25, lat=4, chunked_array_type="coterie").assign_coords(region=sample().region)
    for reduction in REDUCTIONS:
        # With all dimensions, flox refuses a variable that lacks one. For an empty group of integers or booleans, its
        # maximum and its first element are not nan; the last test here has those.
        unfit = {"mean(...)": ["height"], "max()": ["is_wet"], "first()": ["is_wet", "rain"]}
        program = f"ds.drop_vars({unfit.get(reduction, [])}).{groups}.{reduction}"
        try:
            expected = eval(program, {"ds": sample()})
        except (NotImplementedError, TypeError, ValueError):
            assert reduction.startswith(("any", "first", "quantile")), program  # limits of xarray and flox
            continue
        with monkeypatch.context() as patch:
            patch.setattr(running, "array_compute", computed_too_early)
            ours = eval(program, {"ds": lazy})
        assert all(isinstance(one, da.Array) for one in holds(ours)), program
        assert [one.dtype for one in holds(ours)] == [one.dtype for one in holds(expected)], program
        try:
            xr.testing.assert_allclose(ours.compute(), expected, rtol=1e-4)
        except AssertionError as error:
            error.add_note(program)
            raise


def test_many_groups_are_one_operation_with_chunks_that_zarr_accepts(tmp_path):
    hours = pd.date_range("2001", "2006", freq="h", inclusive="left")
    rain = xr.DataArray(np.random.default_rng(0).random((len(hours), 20)), {"time": hours}, ("time", "gauge"))
    daily = rain.chunk(time=8760, chunked_array_type="coterie").resample(time="D").sum(min_count=20)
    assert len(daily.data.explain().splitlines()) < 20
    daily.to_zarr(tmp_path)
    np.testing.assert_allclose(
        xr.load_dataarray(tmp_path, engine="zarr"), rain.values.reshape(-1, 24, 20).sum(1)
    )


@pytest.mark.slow
@pytest.mark.parametrize("few", [400, 0], ids=["few", "many"])
@pytest.mark.parametrize("rule", ["YS", "9D"])  # some groups of the second are empty
def test_missing_dates_complex_numbers_and_empty_groups_follow_the_rules_of_xarray(rule, few, monkeypatch):
    monkeypatch.setattr(flox, "FEW_GROUPS", few)
    t = weather().warm[:40, 0, :2]
    t[::3, 0] = np.nan
    dates = (t.time + 0 * t.fillna(0).astype("m8[s]")).where(t.notnull())
    cases = [
        (dates, "max() max(skipna=False) mean() first()"),
        (dates - dates.time[5], "median()"),
        (t + 1j * t**2, "std() mean()"),
        (t.fillna(1).astype(int), "prod() last()"),
        (t.fillna(0).astype("U3"), "last()"),
    ]
    for values, reductions in cases:
        for reduction in reductions.split():
            program = f"t.resample(time=rule).{reduction}"
            ours = eval(program, {"t": values.chunk(time=7, chunked_array_type="coterie"), "rule": rule})
            assert isinstance(ours.data, da.Array), program
            with xr.set_options(use_flox=False):
                xr.testing.assert_allclose(ours.compute(), eval(program, {"t": values, "rule": rule}))
