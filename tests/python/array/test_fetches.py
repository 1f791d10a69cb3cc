"""Each stored chunk is fetched once, each block of a function is computed once, and neither if nobody needs it."""

from __future__ import annotations

import asyncio
import collections
import sys
import threading
import time

import netCDF4
import numpy as np
import pandas as pd
import pytest
import xarray as xr
import zarr

import coterie
import coterie.array as da
from coterie._base.borrowed import netcdf_chunks
from coterie.array._sources import stored
from support.programs import output_of, read_program
from support.waiting import TIMEOUT

pytestmark = pytest.mark.filterwarnings("ignore:Consolidated metadata")


class CountingStore(zarr.storage.WrapperStore):
    fetches: collections.Counter = collections.Counter()  # noqa: RUF012 - zarr copies stores

    async def get(self, key, prototype, byte_range=None):
        if key.startswith(("t/c/", "u/c/")):
            self.fetches[key] += 1
        return await super().get(key, prototype, byte_range)


@pytest.fixture(scope="module")
def weather(tmp_path_factory):
    """The data in memory, and the directory with a Zarr store and a netCDF file for each quarter."""
    directory, rng = tmp_path_factory.mktemp("weather"), np.random.default_rng(0)
    t, u = rng.normal(size=(2, 730, 24, 64)).round(1)
    t[:, 3, 5:9] = t[100:110, 7] = np.nan
    coordinates = {
        "time": pd.date_range("2001", periods=730),
        "lat": np.linspace(-80, 80, 24),
        "lon": np.arange(64.0),
    }
    data = xr.Dataset({"t": (tuple(coordinates), t), "u": (tuple(coordinates), u)}, coordinates)
    data.to_zarr(directory / "zarr", encoding={name: {"chunks": (100, 24, 32)} for name in data})
    for quarter, part in data.resample(time="QS"):
        part.to_netcdf(
            directory / f"{str(quarter)[:7]}.nc", encoding={"t": {"zlib": True, "chunksizes": (10, 24, 64)}}
        )
    return data, directory


def anomaly(x):
    return x.groupby("time.month") - x.groupby("time.month").mean()


WORKFLOWS = {
    "groupby": lambda d: d.t.groupby("time.month").mean(),
    "anomaly": lambda d: anomaly(d.t).std("time"),
    "resample": lambda d: d.t.resample(time="MS").max(),
    "weighted": lambda d: d.t.weighted(np.cos(np.deg2rad(d.lat))).mean(("lat", "lon")),
    "rolling": lambda d: d.t.rolling(time=7, center=True).mean().max("time"),
    "rolling deviation": lambda d: d.t.rolling(time=5).std().sum("time"),
    "shift": lambda d: (d.t - d.t.shift(time=3)).max("lon"),
    "difference": lambda d: d.t.diff("time").diff("lon"),
    "derivative": lambda d: d.t.differentiate("lon").std("time"),
    "coarsen": lambda d: d.t.coarsen(lat=4, lon=4).mean(),
    "correlation": lambda d: xr.corr(d.t, d.u, "time"),
    "quantile": lambda d: (
        d.t.chunk(time=-1, lat=5).quantile([0.1, 0.9], "time")
        if d.t.chunks
        else d.t.quantile([0.1, 0.9], "time")
    ),
    "shuffled": lambda d: d.u.isel(time=np.random.default_rng(0).permutation(730)).cumsum("time"),
    "several results": lambda d: xr.Dataset(
        {"a": d.t.mean("time"), "b": d.t[::2].max("lat").rename(time="day"), "c": d.u.std()}
    ),
}


@pytest.fixture(autouse=True)
def chunks_are_read_one_by_one(monkeypatch):
    monkeypatch.setattr(stored, "_SHORT_READ", 1)
    with xr.set_options(chunk_manager="coterie", use_bottleneck=False, use_numbagg=False, use_flox=False):
        yield


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::RuntimeWarning")  # of NumPy's, for lines without numbers
@pytest.mark.parametrize("name", WORKFLOWS)
def test_a_workflow_fetches_each_stored_chunk_once(weather, name, monkeypatch):
    data, directory = weather
    wanted = WORKFLOWS[name](data)
    store = CountingStore(zarr.storage.LocalStore(directory / "zarr", read_only=True))
    lazy = WORKFLOWS[name](xr.open_dataset(store, engine="zarr", chunks={}))
    store.fetches.clear()
    xr.testing.assert_allclose(lazy.compute(), wanted)
    assert set(store.fetches.values()) == {1}

    reads = collections.Counter()
    with xr.open_mfdataset(f"{directory}/*.nc") as files:
        lazy, read = WORKFLOWS[name](files), netcdf_chunks.read  # each read is offered to it first

        def counted(backend, key, lock):
            days = range(backend.shape[0])[key[0]]
            reads.update({(id(backend.datastore), backend.variable_name, day // 10) for day in days})
            return read(backend, key, lock)

        monkeypatch.setattr(netcdf_chunks, "read", counted)
        xr.testing.assert_allclose(lazy.compute(), wanted)
    assert set(reads.values()) == {1}


@pytest.mark.slow
def test_chunks_smaller_than_the_stored_ones_do_not_repeat_a_fetch(weather):
    data, directory = weather
    store = CountingStore(zarr.storage.LocalStore(directory / "zarr", read_only=True))
    store.fetches.clear()
    lazy = xr.open_dataset(store, engine="zarr").u.chunk(time=7, lat=5)
    assert lazy.data.map_blocks(np.sort, axis=2).max().compute() == data.u.max()
    assert set(store.fetches.values()) == {1}


class Images:
    """A stack whose images a function loads."""

    def __init__(self, count=40, seconds=0.0):
        self.loaded, self.seconds = [], seconds
        self.stack = da.map_blocks(
            self.load, chunks=((1,) * count, (200,), (300,)), dtype=float, meta=np.empty(0)
        )

    def load(self, block_id):
        self.loaded.append(block_id[0])
        time.sleep(self.seconds)
        return np.full((1, 200, 300), float(block_id[0]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("select", "needed"),
    [
        (lambda x: x[7], [7]),
        (lambda x: x[7] - x[9, ::-1], [7, 9]),
        (lambda x: x[::13].mean(axis=0), [0, 13, 26, 39]),
        (lambda x: x[[30, 2, 30, 5], 0], [2, 5, 30]),
        (lambda x: np.concatenate([x[:3], x[20:]])[[4, 0]], [0, 21]),
        (lambda x: (x[1:6] - x[:5]).std(), range(6)),
        (lambda x: (x - x.mean(axis=0))[3], range(40)),
        (lambda x: x.mean(axis=(1, 2))[8:10], [8, 9]),
        (lambda x: np.stack([x[:20].max(axis=0), x[20:23].max(axis=0)])[1], [20, 21, 22]),
        (lambda x: x[:12, :50].cumsum(axis=0)[2], [0, 1, 2]),
        (lambda x: x[:12, :50].cumsum(axis=2)[5], [5]),
        (lambda x: x[:12, :50].reshape(12, 5, 3000)[5], [5]),
        (lambda x: x.reshape(4, 10, 200, 300)[:, 3], [3, 13, 23, 33]),
        (lambda x: np.broadcast_to(x[4], (5, 200, 300)).T, [4]),
    ],
)
def test_a_function_is_called_once_for_each_needed_block_and_for_no_other(select, needed):
    images = Images()
    values = np.broadcast_to(np.arange(40.0)[:, None, None], (40, 200, 300))
    np.testing.assert_allclose(select(images.stack).compute(), select(values))
    assert sorted(images.loaded) == list(needed)


@pytest.mark.slow
def test_blocks_that_do_not_fit_wait_in_a_file(tmp_path, monkeypatch):
    images = Images()
    x = images.stack
    assert (x - x.mean(axis=0)).max().compute(memory_limit="6 MB") == 19.5
    assert sorted(images.loaded) == list(range(40))
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    with pytest.raises(MemoryError, match=r"a file in .*missing cannot have them.*TMPDIR"):
        (x - x.mean(axis=0)).max().compute(memory_limit="6 MB")


class SlowFile:
    shape, dtype = (40, 200, 300), np.dtype(float)

    def __init__(self):
        self.reads = 0

    def __getitem__(self, part):
        self.reads += 1
        time.sleep(0.002)
        return np.broadcast_to(np.arange(40.0)[:, None, None], self.shape)[part]


@pytest.mark.slow
def test_chunks_wait_in_a_file_and_are_read_again_only_without_one(tmp_path, monkeypatch):
    file = SlowFile()
    x = da.from_array(file, chunks=(1, -1, -1))
    assert (x - x.mean(axis=0)).max().compute(memory_limit="6 MB", threads=1) == 19.5
    assert file.reads == 40
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    assert (x - x.mean(axis=0)).max().compute(memory_limit="6 MB", threads=1) == 19.5
    assert file.reads > 80


def test_threads_that_share_a_block_compute_further_ones_meanwhile():
    meeting = threading.Barrier(2, timeout=TIMEOUT)

    def load(block_id):
        if block_id[0] < 2:
            meeting.wait()
        return np.ones((2, 10))

    x = da.map_blocks(load, chunks=((2,) * 6, (10,)), dtype=float, meta=np.empty(0))
    assert da.compute(x[::2].sum(), x[1::2].sum(), x[:, 1:].sum(), threads=2) == (60, 60, 108)


def test_the_error_of_a_shared_block_reaches_the_caller():
    def load(block_id):
        time.sleep(0.01)
        return np.ones((2, 10)) if block_id[0] != 3 else {}["image 3"]

    x = da.map_blocks(load, chunks=((2,) * 6, (10,)), dtype=float, meta=np.empty(0))
    with pytest.raises(KeyError, match="image 3"):
        da.compute(x[::2].sum(), x[1::2].sum(), x[:, 1:].sum(), threads=4)


@pytest.mark.slow
def test_explain_counts_the_chunks_of_each_source(weather):
    t = xr.open_dataset(weather[1] / "zarr", engine="zarr", chunks={}).t
    assert "'t': fetches 2 chunks (1.2 MiB), each once\n" in t[:100].mean().data.explain()
    assert "fetches 16 chunks (8.6 MiB), each once; keeps 16 for a later pass" in anomaly(t).data.explain()


def test_explain_counts_the_blocks_that_wait_for_later_tasks():
    rows = da.ones((1024, 1024), chunks=(128, 1024)).map_blocks(np.sort, dtype=float)
    columns = rows.rechunk((1024, 128)).map_blocks(np.cumsum, axis=0, dtype=float)
    assert "keeps" not in rows.sum().explain()
    assert "keeps up to 8 for later tasks (8.0 MiB)" in columns.sum().explain()


def most_fetches_at_once(directory, wanted, **settings):
    """Read a store whose first fetches wait until `wanted` are under way."""
    under_way = [0, 0]

    class Waiting(zarr.storage.WrapperStore):
        async def get(self, key, prototype, byte_range=None):
            if key.startswith("t/c/"):
                under_way[0] += 1
                under_way[1] = max(under_way)
                deadline = time.monotonic() + TIMEOUT
                while under_way[1] < wanted and time.monotonic() < deadline:
                    await asyncio.sleep(0.001)
                under_way[0] -= 1
            return await super().get(key, prototype, byte_range)

    store = Waiting(zarr.storage.LocalStore(directory / "zarr", read_only=True))
    xr.open_dataset(store, engine="zarr", chunks={}).t.mean().compute(**settings)
    return under_way[1]


@pytest.mark.slow
def test_zarr_through_xarray_is_read_on_all_threads(weather):
    assert most_fetches_at_once(weather[1], 3, num_workers=3) == 3


@pytest.mark.slow
def test_a_remote_store_gets_more_requests_than_there_are_cpus(weather, monkeypatch):
    monkeypatch.setattr(stored, "is_remote", lambda _: True)
    assert most_fetches_at_once(weather[1], 16) == 16


@pytest.mark.slow
def test_netcdf_files_are_read_under_the_lock_and_unpacked_outside_of_it(weather):
    path = next(weather[1].glob("*.nc"))
    with netCDF4.Dataset(path) as file:
        assert stored.lock_of(file["t"]) is stored.library_lock
    with xr.open_dataset(path, chunks={}) as data, stored.library_lock:
        reader = threading.Thread(target=data.t.mean().compute)
        reader.start()
        reader.join(0.2)
        assert reader.is_alive()
    reader.join()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(
    "expression",
    [
        "x.mean(axis=0)",
        "x[np.arange(0, 1920, 2)[::-1]].std(axis=0)",
        "x.reshape(1920, 50, 4, 250).mean(axis=(2, 3))",
        "x.reshape(1920, 100, 2, 250).sum(axis=2).max()",
        "x[:, :100].cumsum(axis=2).max()",
        "(y := da.ones((2_400_000, 40))).T @ y",
    ],
)
def test_memory_use_for_many_files_depends_on_the_chunk_size(expression):
    program = read_program(__file__, "measure_many_files.py")
    assert int(output_of("-c", program, expression)) < 100  # of 768 MB


@pytest.mark.slow
def test_a_pool_merges_deviations_without_nan_and_gets_random_functions():
    values = np.random.default_rng(0).normal(size=(3000, 100))
    values[:1000, 3] = values[::7, 5] = np.nan
    drawn = da.random.default_rng(1).exponential(size=300_000).sum()
    with coterie.Pool(2) as pool:
        np.testing.assert_allclose(da.nanstd(values, axis=0).compute(engine=pool), np.nanstd(values, axis=0))
        assert drawn.compute(engine=pool) == pytest.approx(drawn.compute())


@pytest.mark.slow
@pytest.mark.parametrize("chunks", [(12, 100, 100), (12, -1, -1), (4, 100, 100), (5, -1, -1), None])
def test_running_sums_in_blocks_are_right_however_the_axis_is_divided(chunks):
    values = np.arange(12 * 300 * 400.0).reshape(12, 300, 400) % 7
    x = da.from_array(values, chunks, lock=True) if chunks else da.from_array(values)
    for axis in range(3):
        np.testing.assert_array_equal(x.cumsum(axis)[-1, 5].compute(), values.cumsum(axis)[-1, 5])
    small = values[:, :20, :40]
    assert da.from_array(small).cumsum(0).sum().compute(memory_limit=100_000) == small.cumsum(0).sum()


def test_nanquantile_of_an_empty_integer_array_is_nan():
    assert np.isnan(da.nanquantile(np.zeros((0, 2), int), 0.3, axis=0, method="lower").compute()).all()
