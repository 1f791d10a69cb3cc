"""Dask's delayed objects, bags, arrays and data frames stay lazy, and a task that they share runs once."""

from __future__ import annotations

import operator
import threading
from pathlib import Path
from typing import Any

import dask
import dask.array
import dask.bag
import dask.dataframe as dd
import pandas as pd
import pytest

import coterie
from coterie import bag
from support.in_process_engine import InProcess


def load(log: Path) -> list[int]:
    with log.open("a") as file:
        file.write("x")
    return list(range(12))


def parts(rows: Any) -> list[Any]:
    return [rows[at : at + 4] for at in (0, 4, 8)]


def theirs(rows: Any) -> Any:
    return dask.bag.from_delayed(parts(rows)).map(operator.neg)


def frame(rows: Any) -> Any:
    return dd.from_delayed([dask.delayed(pd.Series)(part) for part in parts(rows)], meta=(None, int))


def own(m: Any, rows: Any) -> Any:
    return m.from_delayed(parts(rows))


# Each program takes `dask.bag` or `coterie.bag`, and a delayed list.
PROGRAMS = {
    "from_delayed": own,
    "Item.from_delayed": lambda m, rows: own(m, rows).map(operator.add, m.Item.from_delayed(rows[3])),
    "argument": lambda m, rows: m.range(6, npartitions=3).map(operator.add, rows[5]),
    "keyword": lambda m, rows: m.range(6, npartitions=3).map(pow, exp=rows[2]),
    "nested keyword": lambda m, rows: own(m, rows).map(lambda n, by: n * by["a"][0], by={"a": [rows[2]]}),
    "starmap": lambda m, rows: own(m, rows).map(lambda n: (n,)).starmap(pow, exp=rows[2]),
    "map_partitions": lambda m, rows: own(m, rows).map_partitions(operator.add, rows),
    "item of Dask": lambda m, rows: own(m, rows).map(operator.add, theirs(rows).sum()),
    "array of Dask": lambda m, rows: own(m, rows).map(
        lambda n, table: table[n],
        table=dask.array.from_delayed(dask.delayed(pd.array)(rows).to_numpy(), (12,), int) * 2,
    ),
    "frame of Dask": lambda m, rows: own(m, rows).map(lambda n, table: table.iloc[n], table=frame(rows)),
    "partitions of a frame": lambda m, rows: m.from_delayed(
        frame(rows) if m is bag else frame(rows).to_delayed()
    ).map(int),
    "partitions of a bag": lambda m, rows: m.from_delayed(
        theirs(rows) if m is bag else theirs(rows).to_delayed()
    ),
    "map over a bag": lambda m, rows: m.map(operator.sub, own(m, rows), theirs(rows)),
    "map_partitions over a bag": lambda m, rows: m.map_partitions(
        lambda a, b: [*a, *b], own(m, rows), theirs(rows)
    ),
    "zip": lambda m, rows: m.zip(own(m, rows), theirs(rows)),
    "concat": lambda m, rows: m.concat([own(m, rows), theirs(rows)]),
    "product": lambda m, rows: own(m, rows).product(theirs(rows)),
    "join": lambda m, rows: own(m, rows).join(rows, abs),
    "join with a bag": lambda m, rows: own(m, rows).join(theirs(rows).repartition(1), abs),
    "groupby": lambda m, rows: (
        own(m, rows).map(operator.add, rows[1]).groupby(bool).map(lambda one: len(one[1]))
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_gives_what_it_gives_in_dask(name: str, tmp_path: Path) -> None:
    wanted = PROGRAMS[name](dask.bag, dask.delayed(list)(range(12)))
    log = tmp_path / "log"
    lazy = PROGRAMS[name](bag, dask.delayed(load)(log))
    assert not log.exists()
    assert lazy.npartitions == wanted.npartitions
    elements = wanted.compute(scheduler="sync")
    ways = [
        lambda: lazy.compute(scheduler="sync"),
        lambda: lazy.compute(engine=InProcess()),
        lambda: dask.compute(lazy)[0],
    ]
    for compute in ways:
        log.write_text("")
        assert compute() == elements
        assert log.read_text() == "x"


@pytest.mark.slow
def test_a_shared_task_runs_once_in_every_kind_of_computation(tmp_path: Path) -> None:
    log = tmp_path / "log"
    rows = dask.delayed(load)(log)
    numbers = own(bag, rows)
    ways = [
        numbers.compute,
        lambda: numbers.take(12),
        lambda: list(numbers),
        lambda: numbers.persist().compute(),
        lambda: bag.compute(numbers.sum(), rows, theirs(rows))[1],
        lambda: bag.random.sample(theirs(rows), 12).map(abs).compute(),
        lambda: coterie.mapreduce(lambda n: [(-n, 1)], sum, theirs(rows)),
    ]
    for compute in ways:
        log.write_text("")
        assert sorted(compute()) == list(range(12))
        assert log.read_text() == "x"


@pytest.mark.parametrize("scheduler", ["sync", "threads"])
def test_threads_share_a_result_that_cannot_be_pickled(scheduler: str) -> None:
    locks = bag.range(2, npartitions=2).map(lambda _, lock: id(lock), dask.delayed(threading.Lock)())
    assert len(set(locks.compute(scheduler=scheduler))) == len(set(*dask.compute(locks))) == 1


@pytest.mark.slow
def test_processes_cannot_share_a_result_that_cannot_be_pickled() -> None:
    locks = bag.range(2, npartitions=2).map(lambda _, lock: id(lock), dask.delayed(threading.Lock)())
    for settings in ({"processes": 2}, {"engine": InProcess()}):
        with pytest.raises(coterie.ConfigError, match=r"cannot be copied.*lock.*return plain data"):
            locks.compute(**settings)


@pytest.mark.slow
def test_a_long_chain_of_delayed_objects_is_computed() -> None:
    value = dask.delayed(0)
    for _ in range(1200):
        value = dask.delayed(abs)(value)
    assert bag.range(2, npartitions=2).map(operator.add, value).compute(scheduler="sync") == [0, 1]


def test_a_bag_of_dask_with_other_partitions_is_passed_whole() -> None:
    table = dask.bag.from_sequence("abc", npartitions=1)
    letters = bag.range(2, npartitions=2).map(lambda n, table: table[n], table)
    assert letters.compute(scheduler="sync") == ["a", "b"]
