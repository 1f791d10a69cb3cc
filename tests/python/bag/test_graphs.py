"""Bags give the same as graphs of tasks as they give on one machine.

The graphs run in this process; on a cluster if the environment variable CHAINS_ENGINE has its address.
"""

from __future__ import annotations

import csv
import gc
import json
import operator
import os
import pickle
import random
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import dask
import numpy as np
import pytest

import coterie
from coterie import ConfigError, bag
from coterie._distributed import graph
from coterie._distributed.engines import open_engine
from coterie.bag import Bag, _bundles, _distributed, _plans, _tasks
from support.in_process_engine import InProcess

SYNC: Any = {"scheduler": "sync"}


@pytest.fixture(scope="module")
def engine() -> graph.Engine:
    return open_engine(os.environ.get("CHAINS_ENGINE") or InProcess())


class Watched(InProcess):
    """Notes the tasks that it gets, and the bytes that go in and out."""

    def __init__(self) -> None:
        super().__init__()
        self.names: list[str] = []
        self.values = self.sent = self.fetched = 0

    def start(self, sources: Sequence[graph.Source]) -> list[graph.Handle]:
        for task, (pickled, _), _ in graph.calls(sources):
            self.names.append(task.name)
            self.values += task.outputs or 1
            self.sent += len(pickled)
        return super().start(sources)

    def fetch(self, handles: Sequence[graph.Handle]) -> list[Any]:
        values = super().fetch(handles)
        self.fetched += len(pickle.dumps(values))
        return values


def digest(value: Any) -> int:
    """Return a small number that depends on the order of all parts of a value."""
    return sum(index * ord(letter) for index, letter in enumerate(repr(value), 1)) % 61


# Each step turns a bag of integers into another one. It gets a number of partitions, and a function that persists.
STEPS: dict[str, Callable[[Bag, int, Callable[[Bag], Bag]], Bag]] = {
    "map": lambda b, n, _: b.map(operator.add, n),
    "map with an item": lambda b, *_: b.map(operator.add, b.count()),
    "filter": lambda b, n, _: b.filter(lambda x: x % 13 != n),
    "skip_errors": lambda b, n, _: b.map(lambda x: 600 // (x % 17 - n)).skip_errors(ZeroDivisionError),
    "map_partitions": lambda b, *_: b.map_partitions(np.array).map_partitions(lambda a: (a * 2).tolist()),
    "zip": lambda b, *_: bag.zip(b, b.map(abs)).map(sum),
    "concat": lambda b, n, _: bag.concat([b, b.map(abs)]).repartition(n),
    "repartition": lambda b, n, _: b.repartition(n),
    "accumulate": lambda b, n, _: b.accumulate(operator.sub, *[n] * (n % 2)),
    "persist": lambda b, _, persist: persist(b),
    "sample": lambda b, n, _: b.random_sample(0.9, n),
    "sort": lambda b, n, _: b.sort(lambda x: x % 7, reverse=n > 6, npartitions=n),
    "groupby": lambda b, n, _: b.groupby(lambda x: x % 23, npartitions=n).map(digest),
    "distinct": lambda b, n, _: b.distinct(npartitions=n),
    "frequencies": lambda b, n, _: b.frequencies(split_every=2, npartitions=n // 4 + 1).map(digest),
    "foldby": lambda b, n, _: b.foldby(lambda x: x % 19, operator.sub, npartitions=n).map(digest),
    "join": lambda b, n, _: b.join(bag.range(40, npartitions=n), lambda x: x % 50, how="left").map(digest),
    "product": lambda b, n, _: b.product(bag.range(2, npartitions=2)).map(digest).repartition(n),
    "topk": lambda b, n, _: b.topk(30, split_every=3).repartition(n),
}


def chain(seed: int, **settings: Any) -> tuple[Any, ...]:
    """Return the results of a random chain, and the warnings that it gives."""
    draw = random.Random(seed)
    bags = [bag.from_sequence(draw.choices(range(99), k=draw.randrange(80)), npartitions=draw.randint(1, 12))]
    with warnings.catch_warnings(record=True, action="always") as caught:
        for name in draw.choices(list(STEPS), k=draw.randint(1, 5)):
            bags.append(STEPS[name](bags[-1], draw.randint(1, 12), lambda b: b.persist(**settings)))
        results = bag.compute(bags[-1], draw.choice(bags).sum(), draw.choice(bags), **settings)
    return results, [str(each.message) for each in caught if each.category is UserWarning]


@pytest.mark.ci
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("CHAINS", "100"))))
def test_a_random_chain_gives_what_it_gives_on_one_machine(
    seed: int, engine: graph.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed % 2:  # the paths of large data
        monkeypatch.setattr(_bundles, "FAN_OUT", 2)
        monkeypatch.setattr(_distributed, "_BUNDLED", 400)
        monkeypatch.setattr(_plans, "_FAN_OUT", 8)
    assert chain(seed, engine=engine) == chain(seed, **SYNC)


def test_an_input_of_a_shuffle_and_another_result_is_computed_once(engine: graph.Engine) -> None:
    drawn = bag.range(90, npartitions=9).map(lambda _: os.urandom(4))
    ordered, again, plain = bag.compute(
        drawn.sort(), drawn.groupby(0).pluck(1).flatten(), drawn, engine=engine
    )
    assert ordered == sorted(again) == sorted(plain)


class Recomputing(InProcess):
    """Computes a sender of a shuffle again after it has reported, as after the death of its worker."""

    def __init__(self, losses: int) -> None:
        super().__init__()
        self.losses = losses

    def start(self, sources: Sequence[graph.Source]) -> list[graph.Handle]:
        handles = super().start(sources)
        if self.losses and handles and type(handles[0].reference) is _bundles.Bundle:
            self.losses -= 1
            handles[0] = super().start(sources)[0]
        return handles


SHUFFLES: dict[str, Callable[[Bag], Bag]] = {
    "groupby": lambda b: b.groupby(lambda _: os.urandom(8)).pluck(1).flatten(),
    "sort": lambda b: b.sort(lambda _: random.random()),
    "repartition": lambda b: b.map_partitions(lambda part: random.sample(part, len(part))).repartition(7),
}


@pytest.mark.parametrize("name", SHUFFLES)
def test_a_shuffle_starts_over_or_fails_if_a_sender_changes(name: str) -> None:
    shuffled = SHUFFLES[name](bag.range(900, npartitions=3))
    assert sorted(shuffled.compute(engine=(engine := Recomputing(2)))) == list(range(900))
    assert not engine.losses
    with pytest.raises(coterie.WorkerDiedError, match="differ from the lost ones"):
        shuffled.compute(engine=Recomputing(3))


@pytest.mark.slow
@pytest.mark.parametrize("key", [lambda row: row[0], lambda row: row[0] * 7 % 3000], ids=["sorted", "mixed"])
def test_bundles_fit_the_memory_of_the_workers(key: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, bundle_of = [], _bundles.bundle_of

    def measured(pickles: Any) -> _bundles.Bundle:
        sizes.append(len((bundle := bundle_of(pickles)).data))
        return bundle

    monkeypatch.setattr(_bundles, "bundle_of", measured)
    monkeypatch.setattr(InProcess, "memory", 1 << 20)
    records = bag.range(3000, npartitions=300).map(lambda n: (n, n.to_bytes(2) * 500))
    assert records.sort(key).map(key).compute(engine=InProcess()) == list(range(3000))
    assert max(sizes) < 50_000


def rows(npartitions: int) -> Bag:
    """Return 8 MB."""
    return bag.range(800, npartitions=npartitions).map(lambda n: (n % 400, n.to_bytes(2) * 5000))


MOVES: dict[str, Callable[[Bag], Bag]] = {
    "groupby": lambda b: b.groupby(0),
    "sort": lambda b: b.sort(0),
    "join": lambda b: b.join(b, 0),
    "distinct": lambda b: b.distinct(npartitions=b.npartitions),
    "foldby": lambda b: b.foldby(0, max),
    "repartition": lambda b: b.repartition(b.npartitions + 3),
    "accumulate": lambda b: b.accumulate(max),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MOVES)
def test_data_stay_on_the_workers_and_tasks_grow_with_the_partitions(name: str) -> None:
    few, many = Watched(), Watched()
    for engine, count in ((few, 8), (many, 64)):
        MOVES[name](rows(count)).count().compute(engine=engine)
    assert few.sent + few.fetched < 80_000
    assert many.values < 10 * few.values
    assert name in few.names


def test_an_argument_of_all_tasks_is_sent_once() -> None:
    engine, table = Watched(), os.urandom(100_000)
    assert bag.range(20, npartitions=20).map(lambda n: table[n]).compute(engine=engine) == list(table[:20])
    assert engine.sent < 130_000


@pytest.mark.slow
def test_a_persisted_bag_stays_on_its_cluster(tmp_path: Path) -> None:
    engine = Watched()
    kept = rows(4).persist(engine=engine)
    assert engine.fetched < 1000
    engine.names.clear()
    with coterie.use_engine(InProcess()):
        assert kept.count().compute() == 800
        assert kept.pluck(0).take(3) == (0, 1, 2)
    assert kept.repartition(partition_size="1.1 MB").npartitions == 8
    assert dask.compute(kept.count().to_delayed(), kept.pluck(0).to_delayed()[0]) == (800, list(range(200)))
    bag.compute(kept.pluck(0).map(str).to_textfiles(tmp_path, compute=False))
    assert bag.read_text(tmp_path).count().compute(**SYNC) == 800
    assert "to_textfiles" in engine.names
    assert engine.fetched < 10_000
    assert kept.explain() == "1. 4 tasks: elements"
    for elsewhere in (SYNC, {"engine": InProcess()}, {"scheduler": "threads"}):
        with pytest.raises(ConfigError, match="persisted on a cluster"):
            kept.compute(**elsewhere)
    with pytest.raises(ConfigError, match="different clusters"):
        bag.concat([kept, rows(1).persist(engine=InProcess())]).compute()
    with pytest.raises(TypeError, match="cannot be pickled"):
        pickle.dumps(bag.range(1, npartitions=1).persist(engine=engine))
    del kept
    gc.collect()
    assert not any(getattr(part.source, "engine", None) is engine for part in _tasks.held)


def test_a_bag_that_was_persisted_here_is_sent(engine: graph.Engine) -> None:
    kept = bag.range(9000, npartitions=2).persist(**SYNC)
    assert kept.sum().compute(engine=engine) == sum(range(9000))


@pytest.mark.slow
def test_a_block_chooses_the_cluster_of_all_computations() -> None:
    numbers = bag.range(9, npartitions=9).sort(reverse=True)
    for program, wanted in (
        (numbers.compute, list(range(8, -1, -1))),
        (lambda: next(iter(numbers)), 8),
        (lambda: numbers.take(4), (8, 7, 6, 5)),
        (lambda: coterie.mapreduce(lambda n: [(n % 2, n)], len, numbers), {0: 5, 1: 4}),
    ):
        with coterie.use_engine(engine := Watched()):
            assert program() == wanted
        assert engine.names.count("sort-shuffle") == 4
    with coterie.use_engine(engine := Watched()):
        assert numbers.max().compute(**SYNC) == 8
        with pytest.raises(ConfigError, match="leave out the number of processes"):
            numbers.compute(processes=2)
    assert not engine.names
    with coterie.Pool(1) as pool, coterie.use_engine(pool):
        assert numbers.map(lambda _: os.getpid()).distinct().compute() == [pool.apply(os.getpid)]


def test_errors_and_warnings_of_workers_reach_the_caller(engine: graph.Engine, tmp_path: Path) -> None:
    (tmp_path / "a").write_text("1\n" * 50 + "{\n")
    with pytest.raises(json.JSONDecodeError) as caught:
        bag.read_json(tmp_path / "a", blocksize=10).groupby(abs).compute(engine=engine)
    assert caught.value.__notes__[0].startswith(f"The last line read was line 51 of {tmp_path / 'a'}.")
    (tmp_path / "b").write_text("Name;Betrag, EUR\n" + "ann;1,5\n" * 20)
    with pytest.raises(csv.Error, match="set delimiter="):
        bag.read_csv(tmp_path / "b").count().compute(engine=engine)
    with pytest.warns(UserWarning, match="1 element was skipped"):
        assert bag.read_json(tmp_path / "a").skip_errors(ValueError).count().compute(engine=engine) == 50


def test_output_is_whole_if_tasks_run_twice(tmp_path: Path) -> None:
    class Twice(InProcess):
        def start(self, sources: Sequence[graph.Source]) -> list[graph.Handle]:
            super().start(sources)
            return super().start(sources)

    bag.range(4, npartitions=2).map(str).to_textfiles(tmp_path, engine=Twice())
    with pytest.raises(ZeroDivisionError):
        bag.range(4, npartitions=2).map(lambda n: str(1 / (3 - n))).to_textfiles(tmp_path, engine=Twice())
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {
        "0.part": "0\n1",
        "1.part": "2\n3",
    }


def test_a_directory_that_only_the_workers_have_is_named(tmp_path: Path) -> None:
    class Elsewhere(InProcess):
        def fetch(self, handles: Sequence[graph.Handle]) -> list[Any]:
            for draft in list(tmp_path.glob(".*/*")):
                draft.unlink()
            return super().fetch(handles)

    with pytest.raises(FileNotFoundError, match="this machine and all workers share"):
        bag.from_sequence("a").to_textfiles(tmp_path, engine=Elsewhere())
