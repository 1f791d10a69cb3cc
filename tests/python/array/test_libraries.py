"""Libraries written for Dask's arrays take ours: they stay lazy, read each chunk once, and give Dask's results.

`make test-scientific` installs these packages. The rows of those that are missing are skipped.
"""

from __future__ import annotations

import importlib
import threading
from pathlib import Path
from typing import Any

import dask.array
import numpy as np
import pandas as pd
import pytest
import xarray as xr

import coterie.array as da
from support.arrays import xarray_samples  # noqa: F401 - it registers the chunk manager

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

# For each module `m`, calls on daily temperatures `t` and `u`, a raster `r`, and an image `x`.
CALLS = {
    "xclim.compute": [
        "m.tg_mean(t, freq='MS')",
        "m.frost_days(t)",
        "m.growing_degree_days(t)",
        "m.hot_spell_max_length(t, thresh='285 K', window=2)",
        "m.daily_temperature_range(t, u)",
    ],
    "xclim": ["m.atmos.tg_mean(t, freq='YS').tg_mean", "m.core.calendar.percentile_doy(t, per=90)"],
    "rioxarray": [
        "r.rio.write_crs(32633).rio.clip_box(302, 4990, 312, 4998)",
        "r.rio.write_crs(32633).rio.write_nodata(0).rio.pad_box(295, 4980, 330, 5005)",
    ],
    "xhistogram.xarray": [
        "m.histogram(t, bins=[edges])",
        "m.histogram(t, bins=[edges], dim=['time'], weights=u)",
        "m.histogram(t, u, bins=[edges, edges], density=True)",
    ],
    "flox.xarray": [
        "m.xarray_reduce(t, t.time.dt.month, func='mean')",
        "m.xarray_reduce(t, u, func='sum', expected_groups=edges, isbin=True)",
    ],
    "flox": ["m.groupby_reduce(x, np.arange(24) % 3, func='nanmax')[0]"],
    "xskillscore": [
        "m.rmse(t.chunk(time=-1), u.chunk(time=-1), 'time')",
        "m.pearson_r(t, u, 'y')",
        "m.mae(t, u, ['y', 'x'], skipna=True)",
        "m.crps_ensemble(t.isel(x=0, drop=True), u.rename(x='member'), dim='time')",
    ],
    "xrft": [
        "m.fft(t, dim=['y', 'x'])",
        "m.power_spectrum(t, dim=['x'], detrend='constant', window='hann')",
        "m.power_spectrum(t, dim=['y', 'x'], detrend='linear')",
        "m.cross_spectrum(t, u, dim=['x'])",
    ],
    "dask_image.ndfilters": ["m.gaussian_filter(x, 1)", "m.median_filter(x, 3)", "m.threshold_local(x, 3)"],
    "dask_image.ndmorph": ["m.binary_dilation(x > 285)", "m.binary_opening(x > 280)"],
    "dask_image.ndmeasure": [
        "m.label(x > 285)[0]",
        "m.mean(x, labels, [1, 2])",
        "m.center_of_mass(x, labels, [1, 2])",
    ],
    "dask_image.ndinterp": ["m.affine_transform(x, np.eye(2), offset=0.5)", "m.spline_filter(x, 2, depth=6)"],
    "dask_image.ndfourier": ["m.fourier_gaussian(x, 1)"],
}


class File:
    """Counts how often each element is read."""

    def __init__(self, seed: int, shape: tuple[int, ...], chunks: tuple[int, ...]) -> None:
        self.elements = np.random.default_rng(seed).normal(285, 8, shape)
        self.shape, self.dtype, self.ndim, self.chunks = shape, self.elements.dtype, len(shape), chunks
        self.reads, self._lock = np.zeros(shape, int), threading.Lock()

    def __getitem__(self, part: Any) -> Any:
        with self._lock:
            self.reads[part] += 1
        return self.elements[part].copy()


def inputs(xp: Any) -> tuple[list[File], dict[str, Any]]:
    files = [File(seed, (731, 4, 6), (200, 4, 6)) for seed in (0, 1)]
    files += [File(2, (1, 16, 24), (1, 8, 24)), File(3, (16, 24), (8, 12))]
    t, u, r, x = (xp.from_array(file, file.chunks) for file in files)
    grid = {"time": pd.date_range("2003-01-01", periods=731), "y": np.arange(4.0), "x": np.arange(6.0)}
    attrs = {"units": "K", "standard_name": "air_temperature"}
    return files, {
        "t": xr.DataArray(t, grid, name="t", attrs=attrs),
        "u": xr.DataArray(u, grid, name="u", attrs=attrs),
        "r": xr.DataArray(r, {"band": [1], "y": 5000 - np.arange(16.0), "x": 300 + np.arange(24.0)}),
        "x": x,
        "labels": xp.from_array(np.arange(16 * 24).reshape(16, 24) % 3, (8, 12)),
        "edges": np.linspace(260, 310, 6),
        "np": np,
    }


@pytest.mark.parametrize(
    ("module", "call"),
    [
        pytest.param(module, call, marks=pytest.mark.requires(package=module.partition(".")[0]))
        for module, calls in CALLS.items()
        for call in calls
    ],
)
def test_a_call_is_lazy_reads_each_chunk_once_and_gives_what_it_gives_with_dask(
    module: str, call: str
) -> None:
    results = []
    for xp in (dask.array, da):
        files, names = inputs(xp)
        lazy = eval(call, {"m": importlib.import_module(module), **names})
        assert not any(file.reads.any() for file in files)
        results.append(lazy.compute())
    # The graphs of `ndmeasure` repeat the tasks of their input, also for Dask's own arrays.
    assert max(file.reads.max() for file in files) == 1 or module == "dask_image.ndmeasure"
    np.testing.assert_allclose(results[1], results[0], atol=1e-8, strict=True)


@pytest.mark.requires(package="rioxarray")
@pytest.mark.parametrize("compute", [True, False])
def test_a_raster_is_written_chunk_by_chunk(compute: bool, tmp_path: Path) -> None:
    rioxarray = importlib.import_module("rioxarray")
    files, names = inputs(da)
    later = (
        names["r"]
        .rio.write_crs(32633)
        .rio.to_raster(tmp_path / "a.tif", lock=threading.Lock(), compute=compute)
    )
    if not compute:
        assert not files[2].reads.any()
        later.compute()
    assert (files[2].reads == 1).all()
    with xr.open_dataarray(
        tmp_path / "a.tif", engine="rasterio", chunks={}, chunked_array_type="coterie"
    ) as read:
        assert type(read.data) is da.Array
        np.testing.assert_array_equal(read, files[2].elements)
    with (
        xr.set_options(chunk_manager="coterie"),
        rioxarray.open_rasterio(tmp_path / "a.tif", chunks=True) as read,
    ):
        assert type(read.data) is da.Array
        np.testing.assert_array_equal(read, files[2].elements)


@pytest.mark.requires(package="icechunk")
def test_icechunk_writes_appends_and_replaces_a_region(tmp_path) -> None:
    icechunk = pytest.importorskip("icechunk")
    to_icechunk = pytest.importorskip("icechunk.xarray").to_icechunk
    plain = xr.Dataset(
        {"rain": (("time", "x"), np.arange(32.0).reshape(8, 4)), "sun": ("time", np.arange(8))}
    )
    lazy = plain.chunk(time=2, chunked_array_type="coterie")
    repository = icechunk.Repository.create(icechunk.local_filesystem_storage(str(tmp_path)))
    for data, settings in [
        (lazy.head(time=4) * 0, {}),
        (lazy.tail(time=4), {"append_dim": "time"}),
        (lazy.head(time=4), {"region": {"time": slice(4)}}),
    ]:
        session = repository.writable_session("main")
        to_icechunk(data, session, **settings)
        session.commit("write")
    store = repository.readonly_session("main").store
    xr.testing.assert_equal(xr.open_zarr(store, consolidated=False, chunked_array_type="coterie"), plain)


@pytest.mark.requires(package="icechunk")
def test_a_source_in_an_icechunk_session_is_not_overwritten_in_silence() -> None:
    icechunk = pytest.importorskip("icechunk")
    to_icechunk = pytest.importorskip("icechunk.xarray").to_icechunk

    def read(session):
        return xr.open_zarr(session.store, consolidated=False, chunked_array_type="coterie")

    repository = icechunk.Repository.create(icechunk.in_memory_storage())
    session = repository.writable_session("main")
    to_icechunk(xr.Dataset({"rain": ("time", np.ones(4))}), session)
    to_icechunk(read(session) + 1, session, mode="r+")
    session.commit("first")
    session = repository.writable_session("main")
    with pytest.raises(ValueError, match="cannot be replaced"):
        read(session).to_zarr(session.store, mode="w")
    with pytest.raises(ValueError, match="has just emptied"):
        to_icechunk(read(session), session, mode="w")
    session.discard_changes()
    committed = read(repository.readonly_session("main"))
    committed.to_zarr(session.store, mode="w", consolidated=False)
    to_icechunk(committed + 1, session, mode="w")
    assert read(session).rain.values.tolist() == [3] * 4
