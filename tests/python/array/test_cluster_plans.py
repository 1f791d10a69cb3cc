"""Plans for clusters, run in this process. `test_random_programs.py` has random ones, and `tests/servers` real clusters."""

from __future__ import annotations

import pickle
import threading

import numpy as np
import pytest

import coterie
import coterie.array as da
from coterie._distributed.graph import calls
from coterie.array._core import calls as block_calls, ranks
from coterie.array._distributed import plan, running, steps
from support.in_process_engine import InProcess

zarr = pytest.importorskip("zarr")
VALUES = np.random.default_rng(0).random((64, 64))


class Counting(InProcess):
    """Counts tasks, and runs each of them twice, as a cluster may."""

    tasks = 0

    def start(self, sources):
        self.tasks += sum(1 for _ in calls(sources))
        super().start(sources)
        return super().start(sources)


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name, value in (
        (steps, "PIECE", 512),
        (steps, "LEAST", 8),
        (plan, "SMALL", 0),
        (running, "FEW", 0),
    ):
        monkeypatch.setattr(module, name, value)
    monkeypatch.setattr(block_calls, "PIECE", 64)


@pytest.mark.parametrize(
    "program",
    [
        lambda x: da.groupby_reduce(x, by=np.arange(64) % 3, func="sum")[0],
        lambda x: da.histogramdd(x[:, :2], bins=2, range=[(0, 1)] * 2, weights=x[:, 2])[0],
        lambda x: da.bincount((x[0] * 9).astype(int), x[1], minlength=4),
    ],
    ids=["groupby_reduce", "histogramdd", "bincount"],
)
def test_planning_computes_no_input(program) -> None:
    lazy = program(da.from_array(VALUES, 16).map_blocks(np.copy))
    np.testing.assert_allclose(lazy.compute(engine=InProcess()), lazy.compute())


@pytest.mark.slow
def test_the_number_of_tasks_in_a_shuffle_is_not_quadratic(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plan, "FAN", 8)
    rows = da.from_array(VALUES, (1, 64)).map_blocks(np.copy)
    columns = rows.rechunk((64, 1)).map_blocks(np.copy)
    np.testing.assert_array_equal(columns.compute(engine=(engine := Counting())), VALUES)
    assert 128 < engine.tasks < 64 * 64 / 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "joins"),
    [
        (lambda x: (x - x.mean()).std(), True),
        (lambda x: x.map_blocks(np.sort, meta=np.zeros((0, 0))).sum(), True),
        (lambda x: x + 1, False),
        (lambda x: (x - x.mean(axis=1, keepdims=True)).std(), False),
        (lambda x: x.rechunk((20, 625_000)).map_blocks(np.sort, meta=np.zeros((0, 0))).sum(), False),
    ],
)
def test_a_task_takes_several_pieces_only_if_it_need_not_hold_them(program, joins: bool, monkeypatch) -> None:
    class Planning(InProcess):
        def start(self, sources):
            raise InterruptedError(sum(1 for _ in calls(sources)))

    monkeypatch.undo()
    x = da.from_array(zarr.create_array({}, shape=(5000, 2_500_000), chunks=(5, 2_500_000), dtype=float))
    with pytest.raises(InterruptedError) as planned:
        da.persist(program(x), engine=Planning())
    assert (planned.value.args[0] < 200) == joins


@pytest.mark.slow
@pytest.mark.parametrize("method", ["linear", "lower", "midpoint"])
@pytest.mark.parametrize("distinct", [1, 3, 10**6])
@pytest.mark.parametrize("compared", [0, 99])
def test_quantiles_of_all_pieces_are_exact(method: str, distinct: int, compared: int, monkeypatch) -> None:
    monkeypatch.setattr(ranks, "_COMPARED", compared)
    values = np.floor(VALUES * distinct)
    values[:9], values[20, 3] = np.nan, -np.inf
    q, x = np.linspace(0.01, 1, 23), da.from_array(values, 8)
    actual = da.nanquantile(x, q, method=method).compute(engine=InProcess())
    np.testing.assert_array_equal(actual, np.nanquantile(values, q, method=method))
    assert np.isnan(da.median(x).compute(engine=InProcess()))


@pytest.mark.slow
def test_a_repeated_task_does_not_change_a_store_twice(tmp_path) -> None:
    target = zarr.create_array(tmp_path, data=VALUES, chunks=(8, 64))
    da.to_zarr(da.from_zarr(target) + 1, target, engine=Counting())
    np.testing.assert_array_equal(target[:], VALUES + 1)


@pytest.mark.slow
@pytest.mark.parametrize("make", [np.zeros, zarr.zeros])
def test_a_target_in_memory_is_written_by_the_caller(make) -> None:
    da.store(da.from_array(VALUES, 8) * 2, target := make(VALUES.shape), engine=(engine := Counting()))
    np.testing.assert_array_equal(target[:], VALUES * 2)
    assert engine.tasks


@pytest.mark.slow
def test_fetching_large_arrays_from_a_cluster_warns_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(running, "PULLED", 1000)
    monkeypatch.setattr(plan, "_HELD", 1000)
    x, lock = da.from_array(VALUES, 8) + 1, threading.Lock()
    with coterie.use_engine(InProcess()):
        with pytest.warns(RuntimeWarning, match="come from the cluster to this process"):
            x.astype(object).sum().compute()
        with pytest.warns(RuntimeWarning, match="a pickle of an array"):
            pickle.dumps(da.from_array(np.ones((1000, 1000))).sum(0))
        with pytest.warns(RuntimeWarning, match="Dask takes over"):
            x.to_dask_array()
        with pytest.warns(RuntimeWarning, match="cannot be divided among the workers"):
            da.linalg.inv(x).compute()
        with pytest.raises(coterie.ConfigError, match="cannot be sent to the workers"):
            x.map_blocks(lambda block: lock and block, dtype=float).compute()


def test_persisted_input_takes_precedence_over_the_enclosing_block() -> None:
    kept = (da.from_array(VALUES, 32) + 1).persist(engine=InProcess())
    with coterie.use_engine(other := Counting()):
        assert kept.max().compute() == VALUES.max() + 1
    assert not other.tasks


def test_a_persisted_array_is_refused_on_another_cluster() -> None:
    kept = (da.from_array(VALUES, 8) + 1).persist(engine=InProcess())
    with pytest.raises(coterie.ConfigError, match="another cluster"):
        kept.sum().compute(engine=InProcess())


@pytest.mark.slow
def test_a_loop_of_assignments_is_planned_in_few_tasks() -> None:
    x, expected = da.from_array(VALUES, 32).map_blocks(np.copy), VALUES.copy()
    for _ in range(20):
        for one in x, expected:
            one[1:-1, 1:-1] = (one[2:, 1:-1] + one[:-2, 1:-1] + one[1:-1, 2:] + one[1:-1, :-2]) / 4
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(steps, "PIECE", VALUES.nbytes)
        np.testing.assert_allclose(x.compute(engine=(engine := Counting())), expected)
    assert engine.tasks < 2000


@pytest.mark.slow
@pytest.mark.parametrize("engine", [None, InProcess()])
def test_lazy_writes_that_share_a_stored_chunk_lose_nothing(tmp_path, engine) -> None:
    target = zarr.create_array(tmp_path, shape=(64, 64), chunks=(40, 40), dtype=float)
    parts = [slice(start, start + 4) for start in range(0, 64, 4)]
    writes = [
        da.to_zarr(da.from_array(VALUES[part]) + 1, target, region=(part,), compute=False) for part in parts
    ]
    da.compute(writes, engine=engine)
    np.testing.assert_array_equal(target[:], VALUES + 1)


@pytest.mark.slow
def test_a_lazy_write_runs_on_the_engine_that_it_was_given(tmp_path) -> None:
    da.to_zarr(da.from_array(VALUES, 8), tmp_path, compute=False, engine=(engine := Counting())).compute()
    assert engine.tasks
    np.testing.assert_array_equal(zarr.open_array(tmp_path)[:], VALUES)


@pytest.mark.parametrize("dtype", ["M8[D]", "c16", "f2"])
def test_an_empty_chunk_does_not_affect_minima_and_maxima(dtype: str) -> None:
    values = np.arange(12).astype(dtype)
    assert da.from_array(values, ((5, 0, 7),)).min().compute() == values.min()


@pytest.mark.parametrize("has_unknown_blocks", [False, True])
def test_a_nested_computation_runs_once(has_unknown_blocks: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()  # so that a small expression is computed in this process
    runs = []
    x = block_calls.whole(lambda: runs.append(1) or np.arange(3), "compute", [], ((1, 1, 1),), int)
    block_calls.function_of(x).is_nested = True
    if has_unknown_blocks:
        x = x.map_blocks(np.copy, chunks=((np.nan,) * 3,), dtype=int)
    assert x.compute(engine=InProcess()).tolist() == [0, 1, 2]
    assert len(runs) == 1
