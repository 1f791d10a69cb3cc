"""xarray reads a Zarr store, analyzes it and writes another, with Coterie's chunk manager in the place of Dask's."""

import numpy as np
import pandas as pd
import pytest
import xarray as xr

import coterie.array

pytestmark = pytest.mark.ci


def compute_anomaly(weather):
    months = weather.groupby("time.month")
    return (months - months.mean()).chunk(time=200)


def sort_days(weather):
    time = [["time"]]
    series = weather.chunk(time=-1)
    return xr.apply_ufunc(np.sort, series, input_core_dims=time, output_core_dims=time, dask="parallelized")


WORKFLOWS = {
    "copy": lambda weather: weather,
    "anomaly": compute_anomaly,
    "seasons": lambda weather: weather.groupby("time.season").std().drop_vars("season"),
    "resample": lambda weather: weather.resample(time="MS").max().chunk(time=-1),
    "rolling": lambda weather: weather.rolling(time=7, center=True, min_periods=3).mean().chunk(time=200),
    "weighted": lambda weather: weather.weighted(np.cos(np.deg2rad(weather.lat))).mean(["lat", "lon"]),
    "coarsen": lambda weather: weather.coarsen(lat=2, lon=2).mean().drop_encoding(),
    "interpolate": lambda weather: weather.interp(lat=[-10.0, 25.0]),
    "quantile": lambda weather: weather.chunk(time=-1).quantile([0.1, 0.9], "time"),
    "correlation": lambda weather: xr.corr(weather.temperature, weather.rain, "time").to_dataset(name="r"),
    "wet days": lambda weather: weather.where(weather.rain > 2).count("time"),
    "roll": lambda weather: weather.roll(lon=3, roll_coords=True),
    "trend": lambda weather: weather.assign_coords(time=np.arange(731)).polyfit("time", 1),
    "ufunc": sort_days,
}


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """Two years of weather. The temperatures have gaps, and are packed into integers."""
    coordinates = {
        "time": pd.date_range("2003-01-01", periods=731),
        "lat": np.linspace(-60, 60, 6),
        "lon": np.arange(0.0, 360, 45),
    }
    random = np.random.default_rng(0)
    temperature = xr.DataArray(random.normal(12, 8, (731, 6, 8)), coordinates, attrs={"units": "degC"})
    rain = xr.DataArray(random.exponential(2, temperature.shape), coordinates, attrs={"units": "mm"})
    weather = xr.Dataset({"temperature": temperature.where(temperature > 0), "rain": rain})
    encoding = {"temperature": {"dtype": "int16", "scale_factor": 0.01, "_FillValue": -9999}}
    path = tmp_path_factory.mktemp("source") / "weather.zarr"
    weather.chunk(time=200, lon=4).to_zarr(path, encoding=encoding, consolidated=False)
    return path


def run_workflow(name, source, manager, target):
    """Return the lazy result, and what was stored."""
    with xr.set_options(chunk_manager=manager):
        result = WORKFLOWS[name](xr.open_zarr(source, consolidated=False))
        result.to_zarr(target, consolidated=False)
    return result, xr.load_dataset(target, engine="zarr", consolidated=False)


@pytest.mark.parametrize("name", WORKFLOWS)
def test_a_workflow_stores_the_same_dataset(name, source, forbid_dask, tmp_path):
    _, expected = run_workflow(name, source, "dask", tmp_path / "expected.zarr")
    with forbid_dask():
        lazy, actual = run_workflow(name, source, "coterie", tmp_path / "actual.zarr")
    assert {type(variable.data) for variable in lazy.values()} == {coterie.array.Array}
    xr.testing.assert_allclose(actual, expected, rtol=1e-9, atol=1e-12)
    assert actual.to_dict(data=False) == expected.to_dict(data=False)  # dtypes and attributes
