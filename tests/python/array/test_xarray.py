"""xarray with `chunked_array_type="coterie"`: programs stay lazy, and give what they give with Dask."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import xarray as xr

import coterie.array as da
from coterie.array._runtime import running
from support.arrays.xarray_samples import chunked, computed_too_early, holds, weather

# Each expression of the dataset `ds` and its variables `t` (warm), `r` (rain) and `h` (height).
PROGRAMS = """
t * 2 + r ; t - t.mean("time") ; (t > 10) & (r < 5) ; -t ; abs(t) ** 0.5 ; np.sin(t) ; t.round(1) ; t.astype("f4") ; t.clip(5, 10) ; h + t
t.where(t > 10) ; t.where(r > 3, 0) ; xr.where(t > 10, t, r) ; t.fillna(0) ; t.isnull() ; t.notnull() ; t.isin([1.0, 2.0]) ; r.isin([1, 2]) ; t.dot(r) ; xr.dot(t, h)
t.mean() ; t.sum("time") ; r.sum(["lat", "lon"]) ; t.min("lat") ; t.max() ; t.std("time") ; t.var("time", ddof=1) ; t.count("time") ; t.prod("lon") ; r.mean("time") ; r.argmax("time")
t.sum("time", min_count=55) ; t.mean("time", skipna=False) ; t.median("time") ; t.quantile(0.3, "time") ; t.quantile([0.1, 0.5], ["time"]) ; (t > 3).any("time") ; (t > 3).all() ; t.cumsum("time") ; r.cumprod("lon")
ds.mean() ; ds.sum("time") ; ds + 1 ; ds[["warm"]].max("lon") ; ds.isel(time=3) ; ds.sel(lat=20.0) ; ds.sel(time="2000-02") ; ds.sel(lat=[0.0, 30.0], lon=slice(5, 20)) ; ds.sel(lat=23, method="nearest")
t[3] ; t[::2, ::-1] ; t[:, [0, 3], [1, 2, 5]] ; t.isel(lat=xr.DataArray([0, 3], dims="p"), lon=xr.DataArray([1, 5], dims="p")) ; t.isel(time=[5, 1], lat=1) ; t.head(time=3) ; t.thin(time=7)
xr.concat([t, t + 1], "time") ; xr.concat([t, t * 2], "member") ; xr.concat([ds, ds], "time") ; t.stack(place=("lat", "lon")) ; t.stack(place=["lat", "lon"]).unstack("place") ; ds.to_array() ; ds[["warm", "rain"]].to_stacked_array("z", ["time"])
xr.merge([t, r]) ; xr.combine_by_coords([ds.isel(lat=slice(3)), ds.isel(lat=slice(3, 6))]) ; xr.align(t, t[5:])[0] ; t.transpose("lon", ...) ; t.expand_dims("new") ; t.squeeze() ; xr.broadcast(h, t)[0]
t.rolling(time=5).mean() ; t.rolling(time=4, center=True).max() ; t.rolling(time=3, min_periods=1).sum() ; t.rolling(lat=2, lon=3).mean() ; t.rolling(time=3).construct("window") ; t.rolling(time=5).std() ; r.rolling(time=3).min()
t.coarsen(time=6).mean() ; t.coarsen(time=7, boundary="trim").max() ; t.coarsen(lat=2, lon=4).sum() ; ds.coarsen(time=5).median() ; t.coarsen(lat=4, boundary="pad").mean()
t.groupby("time.month").mean() ; t.groupby("time.season").sum() ; t.groupby("time.month") - t.groupby("time.month").mean() ; ds.groupby("time.year").max() ; t.groupby_bins("lat", [0, 25, 60]).mean() ; t.groupby("time.month").std() ; t.groupby("time.month").first()
t.resample(time="ME").mean() ; t.resample(time="QS").sum() ; ds.resample(time="YS").max() ; t.resample(time="30D").count() ; t.resample(time="ME").median()
t.diff("time") ; t.shift(time=2) ; t.roll(lon=3) ; t.pad(time=2) ; t.pad(lat=1, mode="edge") ; t.differentiate("lon") ; t.integrate("lon") ; t.cumulative_integrate("lon") ; t.drop_vars("time").reset_coords(drop=True) ; t.sortby("lat", ascending=False)
t.weighted(np.cos(t.lat)).mean("lat") ; t.weighted(t.lon + t.lat).sum() ; xr.corr(t, r, "time") ; xr.cov(t, r, "time") ; t.interp(lat=[5.0, 12.0]) ; t.interp(lat=15.0, lon=[3.0, 7.0]) ; t.reindex(lat=[0.0, 5.0, 10.0]) ; t.interp_like(h[:2])
xr.apply_ufunc(lambda x: x * 2, t, dask="parallelized", output_dtypes=[float]) ; xr.apply_ufunc(np.ptp, r, input_core_dims=[["lon"]], kwargs={"axis": -1}, dask="parallelized", output_dtypes=[int])
xr.full_like(t, 3) ; xr.zeros_like(ds) ; xr.ones_like(t, dtype=int) ; t.chunk({"time": 7}, chunked_array_type=kind) ; ds.unify_chunks() ; xr.unify_chunks(t, h)[1] ; t.groupby("time.month").shuffle_to_chunks() ; t.copy(deep=True) ; t.real ; t.T
"""


def evaluate(program: str, kind: str) -> Any:
    ds = chunked(kind)
    return eval(
        program, {"xr": xr, "np": np, "ds": ds, "t": ds.warm, "r": ds.rain, "h": ds.height, "kind": kind}
    )


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "program", [one.strip() for one in PROGRAMS.replace("\n", ";").split(";") if one.strip()]
)
def test_a_program_is_lazy_and_gives_what_it_gives_with_dask(
    program: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(running, "array_compute", computed_too_early)
        ours = evaluate(program, "coterie")
    theirs = evaluate(program, "dask")
    assert all(isinstance(one, da.Array) for one in holds(ours))
    assert [one.dtype for one in holds(ours)] == [one.dtype for one in holds(theirs)]
    xr.testing.assert_allclose(ours.compute(), theirs.compute(scheduler="sync"), rtol=1e-12)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Consolidated metadata", "ignore:The specified chunks separate")
@pytest.mark.parametrize("engine", ["netcdf4", "scipy", "zarr"])
def test_files_are_read_and_written_piece_by_piece(engine: str, tmp_path: Path) -> None:
    ds = weather()
    write: Callable[..., Any] = xr.Dataset.to_zarr if engine == "zarr" else xr.Dataset.to_netcdf
    how = {} if engine == "zarr" else {"engine": engine}
    write(ds, tmp_path / "a", **how)
    with xr.open_dataset(
        tmp_path / "a", engine=engine, chunks={"time": 20}, chunked_array_type="coterie"
    ) as file:
        assert isinstance(file.warm.data, da.Array)
        assert file.warm.chunks is not None
        assert file.warm.chunks[0] == (20, 20, 20)
        changed = file * 2
        write(changed, tmp_path / "b", **how)
        later = write(changed, tmp_path / "c", compute=False, **how)
        later.compute()
    for name in "bc":
        xr.testing.assert_allclose(xr.open_dataset(tmp_path / name, engine=engine).load(), ds * 2)


def test_dask_stays_the_default() -> None:
    assert type(weather().chunk({"time": 5}).warm.data).__module__.startswith("dask.")


@pytest.mark.filterwarnings("ignore:variable .* dtype=object")
def test_objects_are_written_as_whole_text(tmp_path: Path) -> None:
    towns = ["Oslo", "Berlin", "x"]
    ds = xr.Dataset({"s": ("t", np.array(towns, object))}).chunk(t=2, chunked_array_type="coterie")
    ds.to_netcdf(tmp_path / "a.nc")
    ds.to_zarr(tmp_path / "a.zarr", consolidated=False)
    assert xr.load_dataset(tmp_path / "a.nc").s.to_numpy().tolist() == towns
    assert xr.open_zarr(tmp_path / "a.zarr", chunks=None, consolidated=False).s.to_numpy().tolist() == towns


@pytest.mark.parametrize("kind", [str, object])
@pytest.mark.parametrize(
    "program",
    ["replace('o', 'a')", "upper()", "len()", "contains('l')", "slice(1, 3)", "count('l')", "strip('x')"],
)
def test_methods_of_text_give_what_they_give_in_memory(program: str, kind: Any) -> None:
    plain = xr.DataArray(np.array(["Oslo", "Berlin", "x"], kind), dims="t")
    lazy = plain.chunk(t=2, chunked_array_type="coterie")
    wanted, actual = (eval(f"a.str.{program}", {"a": a}).to_numpy().tolist() for a in (plain, lazy))
    assert actual == wanted


@pytest.mark.parametrize("engine", ["netcdf4", "scipy"])
def test_unlimited_dimensions_are_written(engine: Any, tmp_path: Path) -> None:
    chunked("coterie").to_netcdf(tmp_path / "a.nc", engine=engine, unlimited_dims=["time"])
    xr.testing.assert_equal(xr.load_dataset(tmp_path / "a.nc", engine=engine), weather())
