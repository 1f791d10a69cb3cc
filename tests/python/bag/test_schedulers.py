"""`scheduler` and the settings beside it take effect, or raise."""

from __future__ import annotations

import os
import threading
from typing import Any

import pytest

import coterie
from coterie import bag


def worker(_: object) -> tuple[int, int]:
    return os.getpid(), threading.get_ident()


WORKERS = bag.range(6, npartitions=6).map(worker)


@pytest.mark.parametrize("scheduler", ["sync", "threads", pytest.param("processes", marks=pytest.mark.slow)])
def test_the_scheduler_and_the_number_of_workers_take_effect(scheduler: str) -> None:
    steps: list[object] = []
    (used,) = set(
        WORKERS.compute(scheduler=scheduler, num_workers=1, progress=lambda *step: steps.append(step))
    )
    assert (used[0] == os.getpid(), used == worker(None)) == (scheduler != "processes", scheduler == "sync")
    assert steps[-1] == (6, 6)


@pytest.mark.parametrize("scheduler", ["thread", map, ["sync"]])
def test_an_unknown_scheduler_is_refused_also_inside_use_engine(scheduler: Any) -> None:
    with coterie.Pool(1, backend="thread") as pool:
        for engine in (None, pool):
            with coterie.use_engine(engine), pytest.raises(coterie.ConfigError, match="is not one of"):
                WORKERS.compute(scheduler=scheduler)
