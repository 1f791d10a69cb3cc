"""Each estimator and function takes Dask's arrays and data frames and Zarr arrays. The oracle gets what Dask computes."""

# ruff: noqa: N803, N806 - X is scikit-learn's name for the samples
from __future__ import annotations

import _thread
import time
import uuid
from collections.abc import Iterator
from typing import Any

import dask
import dask.array
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import xarray as xr
import zarr
from sklearn.base import clone

import coterie.array as da
from coterie import ml
from support.in_process_engine import InProcess
from support.waiting import eventually, wait_for_file

RANDOM = np.random.default_rng(0)
TABLE = np.column_stack([RANDOM.normal(size=(120, 3)), RANDOM.integers(2, size=120), RANDOM.random(120)])
COLUMNS = ["a", "b", "c", "label", "weight"]
MODELS = [
    ml.StandardScaler(),
    ml.PCA(),
    ml.KMeans(2, init=TABLE[:2, :3], n_init=1),
    ml.LinearRegression(),
    ml.LogisticRegression(),
]
LAZY_METHODS = [
    "predict",
    "predict_proba",
    "predict_log_proba",
    "decision_function",
    "transform",
    "score_samples",
]
loads: list[int] = []


def shuffled() -> Any:
    """Return the rows in another order each time, so that columns fit together only if they come from one call."""
    loads.append(1)
    return np.random.default_rng().permutation(TABLE)


def arrays(load: Any) -> list[Any]:
    table = dask.array.from_delayed(dask.delayed(load)(), TABLE.shape, float).rechunk((40, 5))
    return [table[:, :3], table[:, 3], table[:, 4]]


def frames(load: Any) -> list[Any]:
    rows = dask.delayed(load)()
    parts = [dask.delayed(pd.DataFrame)(rows[at : at + 40], columns=COLUMNS) for at in (0, 40, 80)]
    table = dd.from_delayed(parts, meta=dict.fromkeys(COLUMNS, float), prefix=uuid.uuid4().hex)
    return [table[COLUMNS[:3]].astype({"a": "Float64"}), table.label.astype("Int64"), table.weight]


KINDS = {
    "arrays": arrays,
    "unknown lengths": lambda load: [one[own[2] >= 0] for own in [arrays(load)] for one in own],
    "frames": frames,
    "xarray": lambda load: list(map(xr.DataArray, arrays(load))),
    "zarr": lambda load: [zarr.array(one.compute(), chunks=(40, 3)[: one.ndim]) for one in arrays(load)],
}


def test_all_public_names_are_covered() -> None:
    assert {type(model).__name__ for model in MODELS} | {"accuracy_score", "train_test_split"} == set(
        ml.__all__
    )


def fit(model: Any, X: Any, y: Any, weights: Any) -> Any:
    return (
        clone(model).fit(X, y) if isinstance(model, ml.PCA) else clone(model).fit(X, y, sample_weight=weights)
    )


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("model", MODELS, ids=lambda model: type(model).__name__)
def test_estimators_keep_their_input_lazy(model: Any, kind: str) -> None:
    def load() -> Any:
        loads.append(1)
        return TABLE

    X, y, weights = KINDS[kind](load)
    expected = fit(model, TABLE[:, :3], TABLE[:, 3], TABLE[:, 4])
    actual = fit(model, X, y, weights)
    for name in filter(lambda name: hasattr(model, name), LAZY_METHODS):
        loads.clear()
        result = getattr(actual, name)(X)
        assert isinstance(result, da.Array)
        assert not loads
        assert kind == "zarr" or result.numblocks[0] == 3
        np.testing.assert_allclose(result.compute(), getattr(expected, name)(TABLE[:, :3]), atol=1e-8)
        assert len(loads) == (kind != "zarr")
    if hasattr(model, "score"):
        assert actual.score(X, y) == pytest.approx(expected.score(TABLE[:, :3], TABLE[:, 3]))
    if hasattr(model, "transform"):
        assert clone(model).fit_transform(X).shape[0] == len(TABLE)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("engine", [None, InProcess()], ids=["here", "cluster"])
@pytest.mark.parametrize("kind", ["arrays", "unknown lengths", "frames"])
def test_rows_labels_and_weights_are_computed_together(kind: str, engine: Any) -> None:
    for model in MODELS[-2:]:
        expected = fit(model, TABLE[:, :3], TABLE[:, 3], TABLE[:, 4])
        actual = clone(model).set_params(engine=engine).fit(*KINDS[kind](shuffled))
        np.testing.assert_allclose(actual.coef_, expected.coef_, atol=1e-6)
    X, y, weights = KINDS[kind](shuffled)
    right = np.average(TABLE[:, 3] == (TABLE[:, 4] > 0.5), weights=TABLE[:, 4])
    assert ml.accuracy_score(y, weights > 0.5, sample_weight=weights) == pytest.approx(right)
    train, test, *labels = da.compute(*ml.train_test_split(X, y))
    rows = np.column_stack([np.concatenate([train, test]), np.concatenate(labels)])
    np.testing.assert_array_equal(np.unique(rows, axis=0), np.unique(TABLE[:, :4], axis=0))


@pytest.mark.slow
def test_the_column_names_of_a_frame_are_checked() -> None:
    table = dd.from_pandas(pd.DataFrame(TABLE, columns=COLUMNS), npartitions=2)
    names = table.label.map({0: "no", 1: "yes"}, meta=("label", "str"))
    model = ml.LogisticRegression().fit(table[["a", "b"]], names)
    assert list(model.feature_names_in_) == ["a", "b"]
    assert list(model.classes_) == ["no", "yes"]
    assert model.score(table[["a", "b"]], names) == model.score(table[["a", "b"]].compute(), names.compute())
    with pytest.raises(ValueError, match="same order"):
        model.predict(table[["b", "a"]])
    with pytest.raises(ValueError, match=r"\['name'\] hold strings"):
        ml.train_test_split(table.assign(name=names))


def test_the_columns_of_a_frame_may_spell_numbers() -> None:
    table = dd.from_pandas(pd.DataFrame({"a": ["1", "2", "4"], "b": [2, 4, 8]}), npartitions=2)
    predicted = ml.LinearRegression().fit(table[["a"]], table.b).predict(table[["a"]])
    assert predicted.shape == (3,)
    np.testing.assert_allclose(predicted, [2, 4, 8])


def test_parameters_that_need_memory_load_the_data_of_other_libraries() -> None:
    X, y, _ = arrays(shuffled)
    expected = ml.LinearRegression(positive=True).fit(TABLE[:, :3], TABLE[:, 3])
    np.testing.assert_allclose(ml.LinearRegression(positive=True).fit(X, y).coef_, expected.coef_)


def test_masked_elements_are_missing_values() -> None:
    masked = np.ma.masked_greater(TABLE, 1)
    X = dask.array.from_array(masked, 40, asarray=False)
    scaler = ml.StandardScaler().fit(X)
    np.testing.assert_allclose(scaler.mean_, masked.mean(axis=0))
    np.testing.assert_array_equal(np.isnan(scaler.transform(X).compute()), masked.mask)
    with pytest.raises(ValueError, match="contains NaN"):
        ml.PCA().fit(X)


def reordered(part: Any) -> Any:
    return part.sample(frac=1)


REARRANGED = {
    "merge": lambda table: table.merge(table[["id"]].assign(one=1), on="id"),
    "merge on disk": lambda table: table.merge(table[["id"]], on="id", shuffle_method="disk"),
    "shuffle": lambda table: table.shuffle("group"),
    "p2p": lambda table: table.shuffle("group", shuffle_method="p2p"),
    "set_index": lambda table: table.set_index("group"),
    "sort_values": lambda table: table.sort_values("group"),
}


def numbered(count: int = 120) -> Any:
    table = pd.DataFrame({"id": np.arange(count), "group": np.arange(count) % 7, "x": TABLE[:count, 0]})
    return table.assign(y=table.x * 2, name=np.where(table.x > 0, "high", "low"))


MARKS = {"merge": pytest.mark.ci, "p2p": pytest.mark.requires(package="distributed")}


@pytest.mark.slow
@pytest.mark.parametrize("how", [pytest.param(how, marks=MARKS.get(how, ())) for how in REARRANGED])
def test_rows_keep_their_labels_after_a_shuffle(how: str, tmp_path: Any) -> None:
    # Dask joins the partitions of Parquet files if few columns are needed, which changes what a shuffle gives.
    dd.from_pandas(numbered(), npartitions=6).to_parquet(tmp_path)
    table = REARRANGED[how](dd.read_parquet(tmp_path))
    X = table[["x", "id"]]
    np.testing.assert_array_equal(da.asarray(X).compute()[:, 0] * 2, da.asarray(table.y).compute())
    np.testing.assert_allclose(ml.LinearRegression().fit(X, table.y).coef_, [2, 0], atol=1e-9)
    model = ml.LogisticRegression().fit(X, table.name)
    assert ml.accuracy_score(table.name, model.predict(X)) > 0.95


@pytest.mark.slow
def test_a_function_on_partitions_gives_rows_and_labels_in_one_call() -> None:
    table = dd.from_pandas(numbered(), npartitions=3).map_partitions(reordered)
    np.testing.assert_allclose(ml.LinearRegression().fit(table[["x"]], table.y).coef_, [2])


def late_if_first(part: Any, delays: list[float]) -> Any:
    if len(part) and part.id.iloc[0] == 0 and delays:
        time.sleep(delays.pop())
    return part


@pytest.mark.slow
@pytest.mark.parametrize("lengths", [None, True])
def test_arrays_that_dask_made_of_a_shuffled_frame_keep_the_order_of_its_partitions(lengths: Any) -> None:
    delays: list[float] = []
    table = dd.from_pandas(numbered(), npartitions=4).map_partitions(lambda part: late_if_first(part, delays))
    table = table.shuffle("group", shuffle_method="disk")
    X, y = table[["id", "x"]].to_dask_array(lengths), table.y.to_dask_array(lengths)
    expected = da.asarray(table.id).compute()
    with dask.config.set(num_workers=4):
        delays.append(0.2)
        np.testing.assert_array_equal(da.asarray(X).compute()[:, 0], expected)
        delays.append(0.2)
        np.testing.assert_allclose(ml.LinearRegression().fit(X, y).coef_, [0, 2], atol=1e-9)


@pytest.mark.slow
def test_rows_and_labels_that_dask_shuffled_differently_are_refused() -> None:
    table = dd.from_pandas(numbered(), npartitions=4)
    X = table.shuffle("group")[["x"]].to_dask_array()
    # Dask's optimizer chooses the number of partitions for each selection of columns from Parquet files.
    y = table.shuffle("group", npartitions=2).y.to_dask_array()
    with pytest.raises(ValueError, match="shuffled separately"):
        ml.LinearRegression().fit(X, y)
    table = table.shuffle("group").persist()
    model = ml.LinearRegression().fit(table[["x"]].to_dask_array(), table.y.to_dask_array())
    np.testing.assert_allclose(model.coef_, [2])


@pytest.fixture
def client() -> Iterator[Any]:
    distributed = pytest.importorskip("distributed")
    options = {"n_workers": 1, "threads_per_worker": 1, "dashboard_address": None, "host": "127.0.0.1"}
    options["scheduler_kwargs"] = {"dashboard_address": "127.0.0.1:0"}  # otherwise it takes port 8787
    with distributed.Client(processes=False, protocol="tcp", **options) as client:
        yield client


@pytest.mark.slow
@pytest.mark.requires(package="distributed")
@pytest.mark.parametrize("lengths", [None, True])
def test_a_shuffle_that_needs_dasks_cluster_runs_there(lengths: Any, client: Any) -> None:
    table = dd.from_pandas(numbered(), npartitions=3).shuffle("group")
    X, y = table[["x"]].to_dask_array(lengths), table.y.to_dask_array(lengths)
    for engine in (None, client):
        np.testing.assert_allclose(ml.LinearRegression(engine=engine).fit(X, y).coef_, [2])


def is_preparation(key):
    """Whether a task only holds or checks the program's modules."""
    return key[0].startswith(("program-", "compare-"))


def replace_get(monkeypatch, client, replacement):
    get = client.get

    def choose(graph, keys, **options):
        return (get if is_preparation(keys[0]) else replacement)(graph, keys, **options)

    monkeypatch.setattr(client, "get", choose)


@pytest.mark.slow
@pytest.mark.requires(package="distributed")
@pytest.mark.parametrize("moment", ["any", "submitting"])
def test_ctrl_c_in_fit_cancels_the_tasks_that_read_the_rows(client, tmp_path, monkeypatch, moment) -> None:
    started, released = tmp_path / "started", tmp_path / "released"
    if moment == "submitting":
        # The first graph reads the rows. The second is held back until Ctrl-C comes.
        submissions = iter([client.get, lambda *_, **__: wait_for_file(released)])
        replace_get(monkeypatch, client, lambda *args, **options: next(submissions)(*args, **options))  # noqa: PLW0108 - each call takes the next one

    def held_back(block: Any) -> Any:
        if not started.exists():
            started.touch()
            _thread.interrupt_main()
        wait_for_file(released)
        return block

    X = da.from_array(TABLE, chunks=(10, -1)).map_blocks(held_back, dtype=float)
    try:
        # Like a notebook, this keeps the traceback, whose frames refer to the tasks.
        with pytest.raises(KeyboardInterrupt) as _kept:
            ml.KMeans(2, engine=client).fit(X)
        eventually(
            lambda: all(map(is_preparation, [*client.cluster.scheduler.tasks])), "the scheduler has tasks"
        )
    finally:
        released.touch()


@pytest.mark.slow
@pytest.mark.requires(package="distributed")
@pytest.mark.parametrize("moment", ["sent", "progress bar"])
@pytest.mark.parametrize("job", ["fit", "sum"])
def test_ctrl_c_before_the_wait_cancels_the_tasks(client, tmp_path, monkeypatch, job, moment) -> None:
    started = tmp_path / "started"
    released = tmp_path / "released"
    send = client.get

    def held_back(block):
        started.touch()
        wait_for_file(released)
        return block

    def interrupt(*_futures):
        wait_for_file(started)
        raise KeyboardInterrupt

    def send_and_interrupt(*args, **options):
        futures = send(*args, **options)
        if moment == "sent":
            interrupt(futures)
        monkeypatch.setattr("coterie._distributed.graph.new_bar", interrupt)
        return futures

    replace_get(monkeypatch, client, send_and_interrupt)
    X = da.from_array(TABLE, chunks=(10, -1)).map_blocks(held_back, dtype=float)
    jobs = {"fit": lambda: ml.KMeans(2, engine=client).fit(X), "sum": lambda: X.sum().compute(engine=client)}
    try:
        with pytest.raises(KeyboardInterrupt) as _kept:
            jobs[job]()
        eventually(
            lambda: all(map(is_preparation, [*client.cluster.scheduler.tasks])), "the scheduler has tasks"
        )
    finally:
        released.touch()
