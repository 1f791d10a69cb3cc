"""The statistics of a running pool."""

from __future__ import annotations

import os
import time
from typing import Any

import pytest

from coterie import Pool, WorkerDiedError
from coterie._pool import stats
from support.waiting import eventually

BACKENDS: list[Any] = ["process", "thread"]


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_stats_count_finished_items(backend: Any) -> None:
    with Pool(2, backend=backend, name="counted") as pool:
        pool.map(time.sleep, [0.05] * 10)
        pool.map(abs, range(990))
        report = pool.stats()
        assert (report.done, report.waiting, report.started, report.deaths) == (1000, 0, 2, 0)
        assert len(report.workers) == 2
        assert 0.3 < report.user_code < 2 * report.age, "ten sleeps of 50 ms, whatever else"
        assert 0 < report.busy <= 1
        assert all(0 <= worker.busy <= 1 for worker in report.workers)
        assert report.bytes_to_workers >= 1000 * 16
        assert report.bytes_from_workers >= 1000 * 8
        assert report.pickling > 0
        assert report.transport > 0
        assert repr(report).startswith("<counted: 1,000 items done, 0 waiting\n")
        assert "<caption>counted</caption>" in report._repr_html_()


@pytest.mark.slow
def test_stats_count_running_and_waiting_items() -> None:
    with Pool(1) as pool:
        pool.map_async(time.sleep, [120] * 5)
        eventually(lambda: pool.stats().user_code >= 0.2)
        assert (pool.stats().done, pool.stats().waiting) == (0, 5)


def test_workers_that_have_no_process_id_yet_are_not_called_threads() -> None:
    with Pool(2) as pool:
        assert "thread" not in repr(pool.stats())


def test_stats_count_dead_workers_and_their_finished_items() -> None:
    with Pool(1) as pool:
        pool.map(time.sleep, [0.1])
        with pytest.raises(WorkerDiedError):
            pool.apply(os._exit, (1,))
        pool.map(abs, range(10))
        report = pool.stats()
        assert (report.done, report.started, report.deaths) == (12, 2, 1)
        assert report.user_code > 0.09
    assert "none" in repr(stats.read(_nothing(), "idle"))


def _nothing() -> dict[str, Any]:
    return {
        "seconds": 1.0,
        "done": 0,
        "waiting": 0,
        "started": 0,
        "deaths": 0,
        "traffic": [0, 0],
        "memory": [0, 0],
        "spent": [0, 0, 0],
        "pumping": 0,
        "workers": [],
        "encoding": 0,
        "decoding": 0,
    }
