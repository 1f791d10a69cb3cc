"""Dask's `Client` takes arrays, xarray's objects and bags, and its workers compute them."""

from __future__ import annotations

import contextlib
import gc
import json
import operator
import os
import random
import signal
import time
import traceback
import warnings
from pathlib import Path

import dask
import dask.array
import distributed
import joblib
import numpy as np
import pytest
import xarray as xr
from cluster_servers import DaskServer, traffic

import coterie
import coterie.array as da
import coterie.joblib
from coterie import bag
from support.waiting import eventually

VALUES = np.random.default_rng(0).random((600, 500))


@pytest.fixture(scope="module")
def client():
    with new_client() as client:
        yield client


def new_client():
    settings = {"host": "127.0.0.1", "dashboard_address": None, "resources": {"slot": 1}}
    settings["scheduler_kwargs"] = {"dashboard_address": "127.0.0.1:0"}  # otherwise it takes port 8787
    return distributed.Client(n_workers=2, threads_per_worker=1, **settings)


def on_workers(values=VALUES, chunks=(100, 250)):
    """Return an array that this process refuses to compute."""
    here = os.getpid()

    def check(block):
        assert os.getpid() != here
        return block

    return da.from_array(values, chunks).map_blocks(check, meta=values[:0])


def fails_once(path: Path):
    def function(value):
        if not path.exists():
            path.touch()
            raise ConnectionError
        return value

    return function


@pytest.mark.parametrize(
    "program",
    [
        lambda x: x,
        lambda x: x.std(),
        lambda x: (x - x.mean(axis=0)).T,
        lambda x: x.cumsum(axis=0)[::7],
        lambda x: (x * 1e9).astype("i8").astype("M8[s]"),
        lambda x: x[:0] + 1j,
    ],
)
def test_a_client_computes_and_persists_arrays(client, program) -> None:
    x, expected = program(on_workers()), program(VALUES)
    kept = client.persist(x)
    for result in (
        client.compute(x).result(),
        kept.compute(),
        client.compute(kept).result(),
        *dask.compute(x),
    ):
        assert (result.dtype, result.shape) == (expected.dtype, expected.shape)
        assert result.size == 0 or np.all(
            abs(result - expected) <= abs(expected - expected) + (expected.dtype.kind == "f" and 1e-9)
        )


@pytest.mark.filterwarnings("ignore:Dask's client cannot send")
@pytest.mark.parametrize("is_selected", [False, True])
@pytest.mark.parametrize("way", ["compute", "dict", "persist", "dask.compute", "dask.persist"])
def test_arrays_that_a_client_computes_together_share_a_function(client, way, is_selected, tmp_path) -> None:
    def draw(block, block_id):
        (tmp_path / str(block_id[0])).touch(exist_ok=False)
        return np.random.default_rng().normal(size=block.shape)

    x = da.zeros((400, 3), chunks=(100, 3)).map_blocks(draw, dtype=float)
    arrays = [x, x[x > 0] if is_selected else x * 2]
    rows, derived = {
        "compute": lambda: client.gather(client.compute(arrays)),
        "dict": lambda: client.compute(dict(enumerate(arrays))).result().values(),
        "persist": lambda: map(np.asarray, client.persist(arrays)),
        "dask.compute": lambda: dask.compute(*arrays),
        "dask.persist": lambda: map(np.asarray, dask.persist(*arrays)),
    }[way]()
    np.testing.assert_array_equal(derived, rows[rows > 0] if is_selected else rows * 2)


@pytest.mark.filterwarnings("ignore:Dask's client cannot send")
@pytest.mark.parametrize(
    "program",
    [lambda x: da.ma.masked_less(x, 3), lambda x: x[x > 2], lambda x: x.astype(object)],
    ids=["masked", "unknown length", "objects"],
)
def test_persisted_arrays_that_workers_cannot_hold_are_fetched(client, program) -> None:
    x = program(da.arange(8, chunks=2))
    expected = x.compute(scheduler="threads").tolist()
    kept = client.persist(x)
    assert kept.compute(engine=client).tolist() == expected
    # Waiting for the chunks while the client pickles its graph could deadlock.
    with pytest.raises(TypeError, match="serialize") as caught:
        client.compute(kept)
    assert "graph: compute it first" in "".join(traceback.format_exception(caught.value))


@pytest.mark.filterwarnings("ignore:Dask's client cannot send")
@pytest.mark.parametrize("persists", [False, True])
def test_outputs_with_objects_belong_together_on_a_client(client, persists) -> None:
    def draw(block):
        numbers = np.random.default_rng().integers(1 << 40, size=block.shape)
        return numbers, numbers.astype(str).astype(object)

    outputs = da.apply_gufunc(draw, "()->(),()", da.zeros(6, chunks=2), output_dtypes=(int, object))
    numbers, texts = da.compute(*client.persist(outputs)) if persists else dask.compute(*outputs)
    assert list(map(str, numbers)) == list(texts)


@pytest.mark.parametrize("lazy", [da.ones(2).sum(), bag.range(3, npartitions=1).sum()], ids=["array", "bag"])
def test_an_unused_client_is_mentioned_once(lazy) -> None:
    with new_client() as unused, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        lazy.compute(scheduler="threads")
        lazy.compute(engine=unused)
        with coterie.use_engine(None):
            lazy.compute()
        assert not [one for one in caught if "Client is active" in str(one.message)]
        lazy.compute()
        lazy.compute()
    (warning,) = (one for one in caught if "Client is active" in str(one.message))
    assert "engine=client" in str(warning.message)
    assert warning.filename == __file__


def test_a_persisted_dataset_stays_on_the_workers(client) -> None:
    big = da.random.default_rng(0).random((4000, 1000), chunks=(500, 1000))
    data, before = xr.Dataset({"t": (("x", "y"), big)}), traffic()
    kept = client.persist(data - data.mean("x"))
    assert len(distributed.wait(kept).done) == 8
    assert isinstance(kept.t.data, da.Array)
    kept = client.persist(kept * 2)
    assert client.submit(lambda x: x.shape, kept.t.data).result() == big.shape
    assert float(kept.t.std()) == pytest.approx(client.compute(kept.std()).result().t.item())
    assert traffic() - before < big.nbytes / 10


@pytest.mark.filterwarnings("error")
def test_a_persisted_array_goes_to_dask_without_a_warning(client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.array._distributed.running.PULLED", 1000)
    theirs = on_workers().persist(engine=client).to_dask_array()
    distributed.wait(theirs)
    before = traffic()
    assert theirs.sum().compute() == pytest.approx(VALUES.sum())
    assert traffic() - before < VALUES.nbytes / 4


def test_futures_are_read_where_they_are(client) -> None:
    futures = [client.submit(np.full, (2, 3), number) for number in range(4)]
    stacked = da.concatenate([da.from_delayed(future, (2, 3), float) for future in futures])
    of_dask = da.from_dask(dask.array.arange(10, chunks=3).persist())
    assert da.compute(stacked.sum(), of_dask.sum()) == (36.0, 45)
    with pytest.raises(ValueError, match="shape"):
        da.from_delayed(futures[0], (2, 4), float).compute()


def test_a_client_warns_of_work_that_it_cannot_send(client) -> None:
    x = da.from_array(VALUES, 100)
    with pytest.warns(RuntimeWarning, match="engine="):
        assert len(client.compute(x[x > 0.5]).result()) == (VALUES > 0.5).sum()
    with pytest.warns(RuntimeWarning, match="engine="):
        assert len(client.compute(bag.range(9, npartitions=3).groupby(lambda n: n % 2)).result()) == 2
    kept = client.persist(x + 1)
    with pytest.raises(coterie.ConfigError, match="its own method"):
        client.compute(kept[kept > 1.5]).result()


def test_results_keep_their_order_among_those_of_dask(client) -> None:
    mixed = [da.ones(2).sum(), dask.array.ones(4).sum(), bag.range(4, npartitions=2).sum(), da.ones(8).sum()]
    assert client.gather(client.compute(mixed)) == [*dask.compute(*mixed, scheduler="sync")] == [2, 4, 6, 8]


def test_delayed_objects_and_futures_mix_with_arrays(client) -> None:
    small = VALUES[:200]  # a chunk of a larger NumPy array is computed here, and sent in place of that array
    lazy = on_workers(small)
    for x in (lazy, client.persist(lazy), lazy.persist(engine=client)):
        assert dask.delayed(np.sum)(x).compute() == pytest.approx(small.sum())
        assert da.from_dask(dask.array.negative(x)).sum().compute(engine=client) == pytest.approx(
            -small.sum()
        )
    assert dask.delayed(np.sum)(da.from_array(VALUES, 100) + 1).compute() == pytest.approx((VALUES + 1).sum())
    for value in (dask.delayed(np.ones)(3).persist(), dask.delayed(np.abs)(client.submit(np.ones, 3))):
        assert (
            da.from_delayed(value, (3,), float).sum().compute()
            == bag.from_delayed([value]).sum().compute()
            == 3
        )
    for factor in (client.submit(abs, -5.0), dask.delayed(abs)(-5.0)):
        assert da.ones(4, chunks=2).map_blocks(np.multiply, factor, dtype=float).sum().compute() == 20


def test_workers_write_a_persisted_dataset_to_netcdf(client, tmp_path: Path) -> None:
    data = client.persist(xr.Dataset({"a": (("x", "y"), on_workers())}))
    client.compute(data.to_netcdf(tmp_path / "a.nc", compute=False)).result()
    assert (xr.load_dataset(tmp_path / "a.nc").a.values == VALUES).all()


@pytest.mark.parametrize("how", ["engine", "use_engine", "client"])
def test_a_lazy_write_runs_on_the_workers(client, how: str, tmp_path: Path) -> None:
    data = xr.Dataset({name: (("x", "y"), on_workers()) for name in "ab"})
    data = data.assign_coords(label=("x", dask.array.arange(600, chunks=100)))
    write = data.to_zarr(tmp_path, compute=False, consolidated=False)
    with dask.config.set(scheduler="threads"), coterie.use_engine(client if how == "use_engine" else None):
        client.compute(write).result() if how == "client" else write.compute(
            engine=client if how == "engine" else None
        )
    written = xr.open_dataset(tmp_path, engine="zarr", consolidated=False)
    assert (written.b.values == VALUES).all()
    assert written.label.values[-1] == 599


def test_a_client_computes_and_persists_bags(client) -> None:
    pids = bag.range(40, npartitions=20).map(lambda number: (number, os.getpid()))
    kept = client.persist(pids)
    assert len(distributed.wait(kept).done) == 20
    elements, total = client.gather(client.compute([kept, kept.pluck(0).sum()]))
    assert (elements, total) == (kept.compute(), 780)
    assert os.getpid() not in dict(elements).values()
    assert client.persist(pids.count()).compute() == 40
    with pytest.raises(json.JSONDecodeError):
        client.compute(bag.from_sequence(["{"]).map(json.loads)).result()


@pytest.mark.parametrize("kind", ["arrays", "bags"])
def test_retries_and_resources_give_what_they_give_here(
    cluster_address: str, kind: str, tmp_path: Path
) -> None:
    def flaky(name: str):
        if kind == "bags":
            return bag.range(1, npartitions=1).map(fails_once(tmp_path / name)).sum()
        return da.zeros(1).map_blocks(fails_once(tmp_path / name), meta=np.zeros(0)).sum()

    with pytest.raises(ConnectionError):
        flaky("first").compute(engine=cluster_address)
    resources = {"CPU": 1} if cluster_address.startswith("ray") else None
    assert flaky("second").compute(engine=cluster_address, retries=1, resources=resources) == 0
    with pytest.raises(coterie.ConfigError, match="only to a cluster"):
        flaky("third").compute(retries=1)


@pytest.mark.parametrize("annotates", [False, True])
def test_tasks_take_their_resources(client, annotates: bool) -> None:
    def free_slots(_):
        return distributed.get_worker().state.available_resources["slot"]

    slots, options = bag.range(1, npartitions=1).map(free_slots), {"resources": {"slot": 1}}
    assert slots.compute(scheduler="distributed") == [1]
    with dask.annotate(**options if annotates else {}):
        assert slots.compute(engine=client, **{} if annotates else options) == [0]


def test_a_persisted_shuffle_that_cannot_be_repeated_raises() -> None:
    groups = bag.range(6000, npartitions=12).groupby(lambda _: random.randrange(500))
    with new_client() as client:  # so that no other test depends on the restart of the killed worker
        kept = groups.pluck(1).flatten().persist(engine=client)
        os.kill(min(client.run(os.getpid).values()), signal.SIGKILL)
        with contextlib.suppress(coterie.WorkerDiedError):  # unless that worker had none of it
            assert sorted(kept.compute()) == [*range(6000)]


def test_a_lost_block_whose_input_has_failed_raises(client, tmp_path: Path) -> None:
    def works_once(block):
        (tmp_path / "ran").touch(exist_ok=False)
        return block

    def lose(key, dask_scheduler):  # as the scheduler does with the results of a worker that has died
        dask_scheduler.transitions({key: "released"}, "lost")

    source = da.zeros(2, chunks=2).map_blocks(works_once, meta=np.zeros(0))
    for kept in da.persist(source + 1, source + 2, engine=client):
        (future,) = distributed.futures_of(kept)
        client.run_on_scheduler(lose, future.key)
        eventually(lambda future=future: future.status != "finished")
        # The second time, the input has failed already, and Dask neither runs the lost task nor reports an error.
        assert "FileExistsError: [Errno 17] File exists" in str(future.exception(timeout=30))
        with pytest.raises(FileExistsError):
            kept.compute()


@pytest.mark.parametrize("is_delayed", [False, True])
def test_a_failed_computation_leaves_no_tasks_on_the_cluster(client, is_delayed: bool) -> None:
    def tasks():
        gc.collect()
        return client.run_on_scheduler(lambda dask_scheduler: set(dask_scheduler.tasks))

    class DivisionError(ZeroDivisionError):
        def __init__(self, left, right):
            super().__init__(f"division by zero: {left} / {right}")

    def divide(left, right):
        raise DivisionError(left, right)

    def compute():
        if is_delayed:
            block = da.from_delayed(client.submit(divide, 1, 0), (2,), float)
        else:
            block = da.zeros(2).map_blocks(lambda _: 1 / 0, meta=np.zeros(0))
        da.concatenate([on_workers()[0], block]).compute(engine=client)

    before = tasks()
    with pytest.raises(ZeroDivisionError, match="division by zero"):
        compute()
    eventually(lambda: tasks() <= before)


def test_scattered_input_that_is_lost_during_a_computation_raises(client) -> None:
    def lose_input(element):
        distributed.get_client().run_on_scheduler(
            lambda dask_scheduler: dask_scheduler.transitions({key: "forgotten"}, "lost")
        )
        return element

    (scattered,) = client.scatter([[1]], hash=False)
    key = scattered.key
    with pytest.raises(coterie.UnavailableError, match="no longer has the input"):
        bag.from_delayed([scattered]).map(lose_input).compute()


def test_a_client_that_is_reconnecting_is_unavailable() -> None:
    with DaskServer(0) as server, distributed.Client(server.address.replace("dask://", "tcp://")) as client:
        server.stop()
        eventually(lambda: client.status == "connecting")
        with pytest.raises(coterie.UnavailableError, match="reconnect"):
            bag.range(2, npartitions=1).compute(engine=client)
        server.start(0)
        eventually(lambda: client.status == "running")


@pytest.mark.parametrize(("options", "tasks"), [({}, 12), ({"chunksize": 4}, 3)])
def test_imap_sends_a_task_for_each_item_unless_it_has_a_chunksize(client, options, tasks: int) -> None:
    with coterie.Pool(engine=client) as pool:
        keys = pool.imap(lambda _: distributed.get_worker().get_current_task(), range(12), **options)
        assert len(set(keys)) == tasks


def test_joblib_sends_an_argument_once_and_outlasts_a_worker(client, tmp_path: Path) -> None:
    def fit(samples, number, *, labels):
        if number == 5 and not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        samples[0] += 1
        return samples[0], labels[number]

    samples, labels, sent = np.zeros(1_000_000), [str(number) for number in range(100_000)], []
    coterie.joblib.register()
    with pytest.MonkeyPatch.context() as patch, joblib.parallel_config("coterie", engine=client):
        send = client._send_to_scheduler
        patch.setattr(client, "_send_to_scheduler", lambda message: (sent.append(message), send(message)))
        results = joblib.Parallel(batch_size=1)(
            joblib.delayed(fit)(samples, number, labels=labels) for number in range(12)
        )
    with joblib.parallel_config("coterie", engine=client), joblib.Parallel() as parallel:
        for labels[0] in "ab":
            assert parallel([joblib.delayed(operator.getitem)(labels, 0)]) == labels[:1]
    assert results == [(1, str(number)) for number in range(12)]
    frames = [frame for message in sent if "expr_ser" in message for frame in message["expr_ser"].frames]
    assert sum(memoryview(frame).nbytes for frame in frames) < 1.3 * samples.nbytes


@pytest.mark.filterwarnings("ignore:Dask's client cannot run a shuffle")
@pytest.mark.parametrize("is_random", [False, True])
def test_a_shuffle_that_the_client_persists_is_right_or_raises_after_a_worker_is_killed(is_random) -> None:
    groups = bag.range(6000, npartitions=8).groupby(
        lambda one: random.randrange(500) if is_random else one % 500
    )
    # Use a separate cluster, so that no other test depends on the restart of the killed worker.
    with new_client() as client:
        kept = client.persist(groups.pluck(1).flatten())
        futures, pids = distributed.futures_of(kept), client.run(os.getpid)
        distributed.wait(futures)
        holder = client.who_has(futures)[futures[-1].key][0]
        client.gather(
            client.map(len, futures[:4], workers=list(pids.keys() - {holder}))
        )  # copies that survive
        os.kill(pids[holder], signal.SIGKILL)
        with contextlib.suppress(*[coterie.WorkerDiedError] * is_random):
            assert sorted(kept.compute()) == [*range(6000)]


def test_a_persisted_bag_is_an_argument_of_delayed_functions(client) -> None:
    numbers = client.persist(bag.range(4, npartitions=2))
    assert dask.compute(dask.delayed(sum)(numbers), dask.delayed(abs)(numbers.sum())) == (6, 6)


@pytest.mark.parametrize("is_by_client", [False, True])
def test_a_published_array_outlives_its_variable(client, is_by_client: bool) -> None:
    kept = client.persist(on_workers()) if is_by_client else on_workers().persist(engine=client)
    client.publish_dataset(kept, name="values")
    del kept
    gc.collect()
    client.submit(abs, 0, pure=False).result()  # the scheduler has now seen the releases
    assert (client.get_dataset("values").compute() == VALUES).all()
    client.unpublish_dataset("values")


def test_a_store_in_memory_is_read_through_the_client(client) -> None:
    da.to_zarr(da.from_array(VALUES, 200), "memory://values.zarr")
    assert da.from_zarr("memory://values.zarr").sum().compute(engine=client) == pytest.approx(VALUES.sum())


@pytest.mark.usefixtures("client")
def test_a_default_client_does_not_move_a_lazy_write(tmp_path: Path) -> None:
    pids = da.ones(8, chunks=4).map_blocks(lambda block: np.full(len(block), os.getpid()), dtype=int)
    xr.Dataset({"pid": ("x", pids)}).to_netcdf(tmp_path / "a.nc", compute=False).compute()
    assert set(xr.load_dataset(tmp_path / "a.nc").pid.values) == {os.getpid()}


def test_a_lazy_write_of_several_files_takes_an_engine(client, tmp_path: Path) -> None:
    data, paths = xr.Dataset({"a": (("x", "y"), on_workers())}), [tmp_path / "1.nc", tmp_path / "2.nc"]
    xr.save_mfdataset([data.head(x=300), data.tail(x=300)], paths, compute=False).compute(engine=client)
    assert (np.concatenate([xr.load_dataset(path).a for path in paths]) == VALUES).all()


def test_overwriting_a_source_waits_for_the_client_to_persist_it(client, tmp_path: Path) -> None:
    da.to_zarr(da.from_array(VALUES, (100, 500)), tmp_path / "a.zarr")
    slow = da.from_zarr(tmp_path / "a.zarr").map_blocks(
        lambda block: time.sleep(0.2) or 2 * block, dtype=float
    )
    client.persist(slow).to_zarr(tmp_path / "a.zarr", overwrite=True)
    assert (da.from_zarr(tmp_path / "a.zarr").compute() == 2 * VALUES).all()
