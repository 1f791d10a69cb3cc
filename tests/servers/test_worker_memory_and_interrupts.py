"""Work follows the workers: their memory, those that arrive later, and an interrupt."""

from __future__ import annotations

import _thread
import logging
import operator
import signal
import subprocess
import sys
import threading
import time
import uuid
from pathlib import Path
from typing import Any

import dask
import numpy as np
import pytest
from cluster_servers import meet
from distributed import LocalCluster

import coterie
import coterie.array as da
from coterie import bag
from support.programs import read_program
from support.waiting import eventually

# Dask and Ray cause warnings of their own.
pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.timeout(300)]
LOCAL: Any = {"host": "127.0.0.1", "dashboard_address": None, "silence_logs": logging.CRITICAL}


@pytest.mark.slow
def test_800_mb_are_processed_by_workers_of_400_mb(tmp_path: Path) -> None:
    zarr = pytest.importorskip("zarr")
    shape, chunks = (400, 500, 500), (4, 500, 500)
    zarr.create_array(tmp_path / "x", shape=shape, chunks=chunks, dtype="f8", fill_value=1)[0, 0, 0] = 401
    x = da.from_zarr(tmp_path / "x")
    with LocalCluster(n_workers=2, threads_per_worker=1, memory_limit="400MB", **LOCAL) as cluster:
        workers = set(cluster.scheduler.workers)
        assert (x - x.mean(axis=0)).var().compute(engine=cluster) == pytest.approx(399 * 400 / x.size)
        assert set(cluster.scheduler.workers) == workers


@pytest.mark.slow
@pytest.mark.parametrize("minimum", [0, 1])
def test_slow_blocks_spread_over_workers_that_start_on_demand(minimum: int, tmp_path: Path) -> None:
    def together(block: Any) -> Any:
        meet(tmp_path, count=24)
        return block

    settings = {"n_workers": minimum, "threads_per_worker": 4, "processes": False, "protocol": "tcp://"}
    with LocalCluster(**settings, **LOCAL) as cluster:
        cluster.adapt(minimum=minimum, maximum=6, interval="100ms", target_duration="100ms")
        blocks = da.ones(100, chunks=1).map_blocks(together, meta=np.empty(0))
        assert blocks.sum().compute(engine=cluster) == 100


SLOW = {
    "blocks": lambda slow: da.ones(100_000, chunks=1).map_blocks(slow, meta=np.empty(0)).sum(),
    "map": lambda slow: bag.range(100_000, npartitions=2).map(slow).sum(),
    "skip_errors": lambda slow: bag.range(100_000, npartitions=2).map(slow).skip_errors().sum(),
    "foldby": lambda slow: bag.range(100_000, npartitions=2).foldby(slow, operator.add),
    "groupby": lambda slow: bag.range(100_000, npartitions=2).groupby(slow),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", [pytest.param(one, marks=[pytest.mark.ci] * (one == "map")) for one in SLOW])
def test_ctrl_c_stops_the_running_tasks(name: str, cluster_address: str, tmp_path: Path) -> None:
    calls = tmp_path / "calls"
    calls.mkdir()

    def slow(value: Any) -> Any:
        (calls / uuid.uuid4().hex).touch()
        time.sleep(0.1)
        return value

    def interrupt() -> None:
        eventually(lambda: len(list(calls.iterdir())) > 4)
        _thread.interrupt_main()

    thread = threading.Thread(target=interrupt)
    with coterie.use_engine(cluster_address):
        lazy = SLOW[name](slow)
        thread.start()
        with pytest.raises(KeyboardInterrupt):
            lazy.compute()
        thread.join()
        # These two calls end only if both workers are free again.
        (tmp_path / "after").mkdir()
        bag.from_sequence([tmp_path / "after"] * 2).map(meet).compute()
    assert len(list(calls.iterdir())) < 1000


INTERRUPTED_AT_EACH_LOCK = read_program(__file__, "interrupt_at_each_grpc_lock.py")


@pytest.mark.slow
@pytest.mark.alone
def test_ray_still_answers_after_ctrl_c_at_any_lock_of_grpc(ray_address: str) -> None:
    subprocess.run([sys.executable, "-c", INTERRUPTED_AT_EACH_LOCK, ray_address], check=True, timeout=240)


@pytest.mark.slow
@pytest.mark.alone
def test_a_second_ctrl_c_ends_a_request_to_ray(ray_address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    survived = []

    def get(*_args: Any, **_options: Any) -> None:
        for press in ("first", "second"):
            signal.raise_signal(signal.SIGINT)
            survived.append(press)

    monkeypatch.setattr("ray.get", get)
    with pytest.raises(KeyboardInterrupt):
        bag.range(4, npartitions=2).sum().compute(engine=ray_address)
    assert survived == ["first"]


@pytest.mark.slow
def test_a_delayed_step_of_bags_and_arrays_runs_once_on_the_workers(
    cluster_address: str, tmp_path: Path
) -> None:
    def load() -> Any:
        (tmp_path / uuid.uuid4().hex).touch()
        return np.random.default_rng().permutation(40)

    rows = dask.delayed(load)()
    parts = [rows[at : at + 10] for at in range(0, 40, 10)]
    numbers = bag.from_delayed(parts).map(operator.add, rows.min()).join(bag.range(50, npartitions=5), int)
    assert sorted(numbers.pluck(0).compute(engine=cluster_address)) == list(range(40))
    assert len(list(tmp_path.iterdir())) == 1
    x = da.concatenate([da.from_delayed(part, (10,), int) for part in parts])
    assert sorted(x.compute(engine=cluster_address)) == list(range(40))
    assert len(list(tmp_path.iterdir())) == 2
