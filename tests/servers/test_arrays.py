"""Arrays and estimators on real clusters, whose workers share no directory with the tests by default."""

from __future__ import annotations

import itertools
import os
import sys
import uuid
from pathlib import Path

import numpy as np
import pytest
from cluster_servers import DaskServer, traffic
from distributed import Client

import coterie
import coterie.array as da
from coterie._distributed.dask import DaskCluster
from coterie.array._distributed import steps

zarr = pytest.importorskip("zarr")
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the traffic is counted as on Linux")
VALUES = np.random.default_rng(0).random((4000, 1000))


@pytest.fixture
def stored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> da.Array:
    """32 MB in a Zarr store with a relative path."""
    monkeypatch.chdir(tmp_path)
    da.to_zarr(da.from_array(VALUES, (250, 1000)), "in.zarr", compressors=None)
    return da.from_zarr("in.zarr")


@pytest.mark.ci
def test_arrays_go_from_store_to_store_past_the_client_and_a_killed_worker(stored: da.Array) -> None:
    mark = Path("died").absolute()

    def dies_once(block, block_id=None):
        if block_id == (9, 0) and not mark.exists():
            mark.touch()
            os.kill(os.getpid(), 9)
        return block

    x = stored.map_blocks(dies_once, dtype=float)
    with DaskServer() as server, coterie.use_engine(server.address):
        before = traffic()
        da.to_zarr((x - x.mean(axis=0)).rechunk((4000, 50)), "out.zarr")
        assert traffic() - before < 1e6
    assert mark.exists()
    np.testing.assert_allclose(zarr.open_array("out.zarr")[:], VALUES - VALUES.mean(axis=0), atol=1e-12)


OPERATIONS = [
    lambda x: x.std(axis=0),
    lambda x: (x - x.mean(axis=0)).argmax(),
    lambda x: x.cumsum(axis=0)[-1],
    lambda x: (x.T @ x)[0],
    lambda x: np.linalg.svd(x[:, :100], full_matrices=False)[1],
    lambda x: np.histogram(x, 20, (0, 1))[0],
    lambda x: np.quantile(x, [0, 0.1, 0.5, 1]),
    lambda x: np.median(x, axis=0),
    lambda x: np.unique((x * 9).astype(int), return_counts=True)[1],
    lambda x: np.argwhere(x > 0.9999),
    lambda x: x[x[:, 0] > 0.5].T.cumsum(axis=1)[:, -1],
]


def test_only_results_of_persisted_arrays_come_to_the_client(cluster_address: str, stored: da.Array) -> None:
    with coterie.use_engine(cluster_address):
        kept = stored.persist()
        smooth = kept.map_overlap(lambda block: block + np.roll(block, 1, 0), (1, 0), "periodic", dtype=float)
    before = traffic()
    results = [operation(kept).compute() for operation in OPERATIONS]
    top = smooth.max(axis=0).compute()
    assert traffic() - before < (len(OPERATIONS) + 1) * VALUES.nbytes / 100
    for operation, result in zip(OPERATIONS, results, strict=True):
        np.testing.assert_allclose(result, operation(VALUES), rtol=1e-9)
    np.testing.assert_array_equal(top, (VALUES + np.roll(VALUES, 1, 0)).max(axis=0))
    # The calling thread alone fetches what it needs.
    np.testing.assert_array_equal(kept[1990:2010].compute(scheduler="sync"), VALUES[1990:2010])


def test_arrays_call_a_function_once_for_each_block(cluster_address: str, tmp_path: Path) -> None:
    def noisy(block):
        (tmp_path / uuid.uuid4().hex).touch()
        return block + np.random.default_rng().random(block.shape)

    x = da.zeros((200, 500), chunks=(20, 500)).map_blocks(noisy, meta=np.empty((0, 0)))
    centred = (x - x.mean(axis=0)).compute(engine=cluster_address)
    assert len(list(tmp_path.iterdir())) == 10
    assert abs(centred.sum(axis=0)).max() < 1e-9


def test_arrays_of_xarray_and_of_open_files_are_read_by_workers(
    dask_address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    xarray, h5py, netcdf = map(pytest.importorskip, ("xarray", "h5py", "netCDF4"))
    monkeypatch.chdir(tmp_path)
    xarray.Dataset({"t": (("a", "b"), VALUES)}).to_netcdf("t.nc", engine="netcdf4")
    opened = xarray.open_dataset("t.nc", chunks={"a": 250}, chunked_array_type="coterie")
    with (
        coterie.use_engine(dask_address),
        opened,
        netcdf.Dataset("t.nc") as dataset,
        h5py.File("t.h5", "w") as file,
    ):
        file["t"] = VALUES
        before = traffic()
        opened.to_zarr("t.zarr", consolidated=False)
        sources = [da.from_array(dataset["t"]), da.from_array(file["t"]), da.from_zarr("t.zarr", "t")]
        means = [opened.t.mean("a").to_numpy(), *(one.mean(axis=0).compute() for one in sources)]
        assert traffic() - before < VALUES.nbytes / 20
        # Only this process can write to the open file.
        da.store(sources[2] * 2, file.create_dataset("twice", VALUES.shape, float))
        np.testing.assert_array_equal(file["twice"], 2 * VALUES)
    np.testing.assert_allclose(means, [VALUES.mean(axis=0)] * 4)


def test_arrays_leave_no_netcdf_file_open_on_the_workers(dask_address: str, tmp_path: Path) -> None:
    netcdf = pytest.importorskip("netCDF4")
    for value in (1, 2):
        with netcdf.Dataset(tmp_path / "daily.nc", "w") as file:
            file.createDimension("n", 1000)
            file.createVariable("x", "f8", ("n", "n"))[:] = value
        with netcdf.Dataset(tmp_path / "daily.nc") as file:
            assert da.from_array(file["x"], chunks=250).mean().compute(engine=dask_address) == value


def test_arrays_name_a_store_that_a_worker_cannot_find(dask_address: str, stored: da.Array) -> None:
    Path("in.zarr").rename("gone.zarr")
    with pytest.raises(FileNotFoundError, match=r"a worker on .* cannot find .*in\.zarr"):
        stored.sum().compute(engine=dask_address)


def test_arrays_take_a_client_as_scheduler_and_report_progress(dask_address: str) -> None:
    reports = []
    x = da.zeros(8, chunks=1).map_blocks(lambda block: np.full(block.shape, os.getpid()), dtype=int)
    with Client(dask_address.replace("dask:", "tcp:"), set_as_default=False) as client:
        pids = x.compute(scheduler=client, progress=lambda done, total: reports.append((done, total)))
        assert set(pids) <= set(client.run(os.getpid).values())
    assert reports[-1][0] == reports[-1][1]


@pytest.mark.timeout(600)  # the workers import scikit-learn, which takes long on a busy machine
def test_arrays_stay_on_the_workers_while_an_estimator_learns_and_a_worker_dies(
    dask_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ml = pytest.importorskip("coterie.ml")
    monkeypatch.setattr(steps, "PIECE", 5_000_000)
    rows = da.random.default_rng(0).normal(size=(400_000, 10), chunks=(50_000, 10))
    y = (rows[:, 0] + rows[:, 1] * rows[:, 2] > 0).astype(int)
    here = ml.LogisticRegression().fit(rows, y)
    start, passes = DaskCluster.start, itertools.count()

    def start_after_a_death(engine, *arguments):
        if next(passes) == 3:
            os.kill(max(engine._client.run(os.getpid).values()), 9)
        return start(engine, *arguments)

    monkeypatch.setattr(DaskCluster, "start", start_after_a_death)
    with coterie.use_engine(dask_address):
        before = traffic()
        there = ml.LogisticRegression(engine=dask_address).fit(rows, y)
        score = there.score(rows, y)
    hits = (there.predict(rows) == y).mean().compute()
    assert 0 < traffic() - before < rows.nbytes / 20
    assert next(passes) > 4
    np.testing.assert_array_equal(there.coef_, here.coef_)
    assert score == hits == here.score(rows, y)


def test_arrays_are_computed_inside_of_tasks_that_take_all_workers(dask_address: str) -> None:
    def total(count):
        return int(da.ones(count, chunks=1).map_blocks(np.copy).sum().compute(engine=dask_address))

    with coterie.Executor(engine=dask_address) as executor:
        assert list(executor.map(total, [2, 3, 4, 5], timeout=60)) == [2, 3, 4, 5]
