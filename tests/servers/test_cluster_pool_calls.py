"""Pools on clusters of Dask and Ray do the same as pools on this machine."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from multiprocessing.pool import MaybeEncodingError
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cluster_servers import meet

import coterie
import coterie.array as da
from coterie import aio
from support.programs import read_program

# Dask and Ray cause warnings of their own.
pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.timeout(120)]

ENGINES = ["dask", "ray"]


@pytest.fixture(scope="module")
def pool(cluster_address: str) -> Iterator[coterie.Pool]:
    """A pool with two workers, which all tests of an engine share."""
    with coterie.Pool(2, engine=cluster_address) as pool:
        yield pool


@pytest.mark.ci
def test_all_calls_give_what_they_give_here(pool: coterie.Pool) -> None:
    factor = 3
    assert pool.map(lambda x: x * factor, range(100)) == list(range(0, 300, 3))
    assert pool.map(abs, []) == []
    assert pool.starmap(pow, [(2, 3), (3, 2)], chunksize=5) == [8, 9]
    assert pool.apply(dict, ([("a", 1)],), {"b": 2}) == {"a": 1, "b": 2}
    assert pool.submit(pow, 2, 10).result(30) == 1024
    assert list(pool.imap(lambda x: x + 1, iter(range(7)), chunksize=3)) == list(range(1, 8))
    assert sorted(pool.imap_unordered(abs, [-3, -2, -1])) == [1, 2, 3]
    told = list[Any]()
    pool.map_async(abs, [-1, -2], callback=told.append).get(30)
    assert told == [[1, 2]]


def test_work_is_done_elsewhere_and_by_more_than_one(pool: coterie.Pool, tmp_path: Path) -> None:
    pids = set(pool.map(meet, [tmp_path] * 2, chunksize=1))
    assert len(pids) == 2
    assert os.getpid() not in pids


def test_errors_are_those_of_the_function_and_show_where_they_were_raised(pool: coterie.Pool) -> None:
    with pytest.raises(ZeroDivisionError) as raised:
        pool.map(lambda x: 1 // x, [1, 0, 2])
    assert "1 // x" in str(raised.value.__cause__)
    outcomes = list(pool.imap(lambda x: 6 // x, [1, 0, 3], chunksize=2, outcomes=True))
    assert [(outcome.index, outcome.ok, outcome.value) for outcome in outcomes] == [
        (0, True, 6),
        (1, False, None),
        (2, True, 2),
    ]
    with pytest.raises(Exception, match="lock"):
        pool.apply(threading.Lock)


def test_large_arrays_come_back_writable(pool: coterie.Pool) -> None:
    array = np.arange(300_000.0)
    doubled = pool.apply(lambda array: array * 2, (array,))
    doubled += 1
    assert doubled[-1] == 599_999
    assert pool.map(lambda at: array[at], [0, 299_999]) == [0, 299_999]


def test_only_one_chunk_may_draw_from_a_closure(pool: coterie.Pool) -> None:
    rng = np.random.default_rng(1)
    with pytest.raises(coterie.ConfigError, match="same random numbers"):
        pool.map(lambda _: rng.random(), range(2), chunksize=1)
    with pytest.raises(MaybeEncodingError, match="result: '<generator"):
        pool.map(lambda size: (each for each in rng.random(size)), [1])
    [drawn] = pool.map(lambda size: rng.random(size), [300_000])  # noqa: PLW0108 - the closure is under test
    np.testing.assert_array_equal(drawn, rng.random(300_000))


def test_arrays_are_computed_there(pool: coterie.Pool) -> None:
    x = da.random.normal(size=(1000, 700), chunks=100)
    y = da.from_array(np.arange(700_000.0).reshape(1000, 700), chunks=250)
    for array in ((x + y).std(axis=1), (y - y.mean(axis=0)).T, y.argmax(), da.map_blocks(np.sin, y)):
        np.testing.assert_allclose(array.compute(engine=pool), array.compute())
    with pytest.raises(coterie.ConfigError, match="memory_limit"):
        x.compute(engine=pool, memory_limit="1 GiB")


def test_the_input_of_an_iterator_may_be_endless(pool: coterie.Pool) -> None:
    end = threading.Event()
    results = pool.imap(abs, (number for number, _ in enumerate(iter(end.is_set, True))))
    try:
        assert [next(results) for _ in range(5)] == [0, 1, 2, 3, 4]
    finally:
        end.set()  # the map would go on in the pool that other tests use
    rest = list(results)
    assert rest == list(range(5, 5 + len(rest)))


def test_progress_counts_items(pool: coterie.Pool) -> None:
    counts = list[tuple[int, int | None]]()
    pool._runtime.progress = lambda done, total: counts.append((done, total))
    try:
        pool.map(abs, range(10), chunksize=3)
    finally:
        pool._runtime.progress = False
    assert counts[-1] == (10, 10)


def test_ctrl_c_ends_the_map(pool: coterie.Pool) -> None:
    threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGINT)).start()
    begun = time.monotonic()
    with pytest.raises(KeyboardInterrupt):
        pool.map(time.sleep, [3, 3, 3, 3], chunksize=1)
    assert time.monotonic() - begun < 2
    assert pool.apply(abs, (-1,)) == 1


def test_other_settings_mean_the_same(cluster_address: str, tmp_path: Path) -> None:
    def begin(name: str) -> None:
        os.environ["BEGUN"] = name

    def dies_once(path: Path) -> str:
        if not path.exists():
            path.touch()
            os._exit(1)
        return os.environ["BEGUN"]

    with coterie.Pool(1, begin, ("yes",), engine=cluster_address, retries=1, seed=7) as pool:
        assert pool.apply(dies_once, (tmp_path / "died",)) == "yes"
        there = pool.map(lambda _: random.random(), range(5))
    with coterie.Pool(1, seed=7) as pool:
        pool.apply(abs, (1,))
        assert pool.map(lambda _: random.random(), range(5)) == there


def runs_once(path: Path, data: bytes) -> int:
    with path.open("a") as file:
        file.write("x")
    if path.stat().st_size == 1:
        os._exit(1)
    return len(data)


def test_a_call_is_retried_whatever_its_size(cluster_address: str, tmp_path: Path) -> None:
    with coterie.Pool(1, engine=cluster_address, retries=1) as pool:
        for size in (10, 1_000_000):
            path = tmp_path / f"{size}"
            assert pool.apply(runs_once, (path, bytes(size))) == size
            assert path.stat().st_size == 2


def test_the_cluster_itself_does_not_repeat_a_call(pool: coterie.Pool, tmp_path: Path) -> None:
    """Though a cluster with usual settings repeats the tasks of a dead worker three times."""
    with pytest.raises(coterie.WorkerDiedError):
        pool.apply(runs_once, (tmp_path / "runs", b""))
    assert pool.map(abs, [-1]) == [1]
    assert (tmp_path / "runs").stat().st_size == 1


def test_executors_and_event_loops_have_engines_too(cluster_address: str) -> None:
    with coterie.Executor(1, engine=cluster_address) as executor:
        running = executor.submit(time.sleep, 5)
        waiting = executor.submit(abs, -1)
        while not running.running():
            time.sleep(0.01)
        assert waiting.cancel()
        assert not running.cancel()
        assert running.cancel(force=True)
        assert list(executor.map(pow, [2, 3], [3, 2])) == [8, 9]

    async def main() -> list[int]:
        async with aio.Pool(1, engine=cluster_address) as pool:
            return [*await pool.map(abs, [-1, -2, -3], chunksize=2), await pool.apply(abs, (-4,))]

    assert asyncio.run(main()) == [1, 2, 3, 4]


def said_by(*program: str) -> str:
    return subprocess.run(
        [sys.executable, *program], check=True, stdout=subprocess.PIPE, text=True, timeout=100
    ).stdout


def said_by_the_example(*engine: str) -> str:
    return said_by(str(Path(__file__).parents[2] / "examples/engines.py"), *engine)


def test_one_program_gives_the_same_wherever_its_work_is_done() -> None:
    said = {said_by_the_example(), said_by_the_example("dask"), said_by_the_example("ray")}
    assert len(said) == 1
    assert "17984 primes" in said.pop()


def test_an_address_leads_to_a_cluster_that_stays(cluster_address: str) -> None:
    for _ in range(2):
        assert "17984 primes" in said_by_the_example(cluster_address)


LEARNING = read_program(__file__, "fit_models.py")


def test_models_learn_the_same_on_a_cluster(cluster_address: str) -> None:
    assert said_by("-c", LEARNING, cluster_address) == said_by("-c", LEARNING)


def test_what_an_engine_cannot_do_is_refused_before_anything_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    for setting in ({"task_timeout": 1}, {"memory_limit": 1}, {"backend": "thread"}, {"maxtasksperchild": 1}):
        with pytest.raises(
            coterie.ConfigError, match=f"{next(iter(setting))} is for workers on this machine"
        ):
            coterie.Pool(1, engine="dask", **setting)  # type: ignore[arg-type]
    for engine in ("spark", "dusk://a:1", "", "ray://", "dask://"):
        with pytest.raises(coterie.ConfigError, match="engine is"):
            coterie.Pool(engine=engine)
    monkeypatch.setitem(sys.modules, "distributed", None)
    monkeypatch.setitem(sys.modules, "ray", None)
    for engine in ENGINES:
        with pytest.raises(coterie.ConfigError, match=f"needs {engine.title()}, .*: pip install "):
            coterie.Pool(engine=engine)
