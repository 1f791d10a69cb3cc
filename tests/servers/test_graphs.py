"""Graphs of tasks give the same on each engine."""

from __future__ import annotations

import concurrent.futures
import operator
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import coterie
from coterie._distributed.choice import default_engine
from coterie._distributed.engines import open_engine
from coterie._distributed.graph import Engine, Shared, Task
from support.waiting import eventually, wait_for_file

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.timeout(120)]


@pytest.fixture(scope="module", params=["pool", "dask", pytest.param("ray", marks=pytest.mark.alone)])
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    if request.param == "pool":
        with coterie.Pool(2, retries=1) as pool:
            yield open_engine(pool)
    else:
        yield open_engine(request.getfixturevalue(f"{request.param}_address"))


def test_values_pass_between_tasks_and_graphs(engine: Engine) -> None:
    parts = Task("split", lambda: [1, 2, ("x", 0)], outputs=3)
    single = Task("single", lambda: [[4]], outputs=1)
    total = Task("total", lambda values, more: sum(values) + more, [parts[0], parts[1], 10], Shared(100))
    kept, *others = engine.start([total, parts[2], single[0], total])
    engine.wait([kept, *others])
    assert engine.fetch(others) == [("x", 0), [4], 113]
    assert engine.run([Task("negate", operator.neg, kept), kept]) == [-113, 113]
    assert engine.run([]) == []
    eventually(lambda: engine.size == 2)


def test_workers_of_clusters_have_directories_of_their_own(engine: Engine) -> None:
    there = engine.run([Task("where", Path.cwd), Task("where", tempfile.gettempdir)])
    assert [there[0] == Path.cwd(), there[1] == tempfile.gettempdir()] == [engine.is_local] * 2


@pytest.mark.parametrize("length", [10, 1_000_000])
def test_each_task_has_its_own_copy_of_what_is_shared(engine: Engine, length: int) -> None:
    def change(array: Any) -> float:
        array += 1
        return float(array[0])

    shared = Shared(np.zeros(length))
    assert engine.run([Task("change", change, shared) for _ in range(5)]) == [1] * 5


def test_exceptions_arrive_as_they_were_raised(engine: Engine) -> None:
    with pytest.raises(KeyError, match="missing") as raised:
        engine.run([Task("after", abs, Task("fail", lambda: dict[str, int]()["missing"]))])
    assert (type(raised.value), raised.value.args) == (KeyError, ("missing",))
    assert '["missing"]' in str(raised.value.__cause__)
    with pytest.raises(SystemExit):
        engine.run([Task("exit", sys.exit, 3)])


def test_a_task_is_repeated_after_the_death_of_its_worker(engine: Engine, tmp_path: Path) -> None:
    def dies_once(value: int) -> int:
        if not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os._exit(1)
        return value

    assert engine.run([Task("die", dies_once, Task("first", abs, -7))]) == [7]


def after_file(path: Path, *_: object) -> None:
    wait_for_file(path)


def test_progress_counts_all_tasks(engine: Engine, tmp_path: Path) -> None:
    counts = list[tuple[int, int | None]]()

    def watch(done: int, total: int | None) -> None:
        counts.append((done, total))
        if done == 4:
            (tmp_path / "seen").touch()

    first = [Task("first", abs, number) for number in range(4)]
    engine.run([Task("last", after_file, tmp_path / "seen", first)], watch)
    assert counts[-2:] == [(4, 5), (5, 5)]


def test_ctrl_c_cancels_what_waits(engine: Engine, tmp_path: Path) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    handles = engine.start(
        [Task("last", Path.touch, tmp_path / "ran", Task("first", wait_for_file, tmp_path / "go"))]
    )
    with pytest.raises(KeyboardInterrupt):
        engine.wait(handles, interrupt)
    (tmp_path / "go").touch()
    with pytest.raises((concurrent.futures.CancelledError, KeyboardInterrupt)):
        engine.wait(handles)
    assert not (tmp_path / "ran").exists()


class Counted:
    alive = 0

    def __init__(self, *_: object) -> None:
        Counted.alive += 1
        self.others = Counted.alive

    def __del__(self) -> None:
        Counted.alive -= 1


def test_a_pool_frees_values_after_their_last_use() -> None:
    tasks = [Task("look", operator.attrgetter("others"), Task("make", Counted)) for _ in range(100)]
    with coterie.Pool(2, backend="thread") as pool:
        assert max(open_engine(pool).run(tasks)) < 20


def test_tasks_do_not_see_the_clients_engine(engine: Engine) -> None:
    with coterie.use_engine(engine):
        assert default_engine() is engine
        assert engine.run([Task("look", default_engine)]) == [None]
