"""What the items and the results of a map share: classes, immutable values, and with `whole_chunks` everything."""

from __future__ import annotations

import asyncio
import dataclasses
import decimal
import functools
import os

import numpy as np
import pytest

from coterie import ConfigError, Executor, Pool, WorkerDiedError, aio

VALUES = {
    "label": ["noun", "verb"],
    "text": ["a" * 100, "b" * 5000],
    "large": ["a" * 100_000, b"b" * 100_000],
    "bytes": [b"ab", b"cd"],
    "tuple": [(1.5, "a"), tuple(range(1000))],
    "frozenset": [frozenset({(1, 2)}), frozenset(range(1000))],
    "decimals": [(decimal.Decimal(1), "a"), tuple(map(decimal.Decimal, range(250)))],
    "decimal": [decimal.Decimal("1.5"), decimal.Decimal(2)],
}
TABLES = {"list": [0.5] * 5000, "ndarray": np.ones(5000), "tuple": ([0.5] * 5000,)}
MANY = [(number, str(number) * (200 if number % 50 == 0 else 1)) for number in range(20_000)]
MAPS = {
    "map": lambda pool, function, items, size: pool.map(function, items, size),
    "starmap_async": lambda pool, function, items, size: pool.starmap_async(function, zip(items), size).get(),
    "imap": lambda pool, function, items, size: list(pool.imap(function, items, size)),
    "a generator": lambda pool, function, items, size: list(
        pool.imap(function, (each for each in items), size)
    ),
}


@pytest.fixture(scope="module")
def pool():
    with Pool(2) as pool:
        yield pool


@pytest.fixture(scope="module")
def chunked():
    with Pool(2, whole_chunks=True) as pool:
        yield pool


def count_objects(things):
    return len(set(map(id, things)))


def choose_value(name, number):
    value = VALUES[name][number % 2]
    return value if number % 3 else [value]


@pytest.mark.parametrize("name", VALUES)
def test_the_results_of_a_batch_share_immutable_values(pool, name):
    function = functools.partial(choose_value, name)
    results = pool.map(function, range(200), 200)
    assert results == list(map(function, range(200)))
    assert count_objects(each[0] if type(each) is list else each for each in results) <= 20


def choose_many(number):
    return MANY[number * 500 : number * 500 + 1500]


@pytest.mark.slow
def test_results_may_share_more_values_than_a_worker_remembers(pool):
    numbers = [*range(40)] * 2
    assert pool.map(choose_many, numbers, 80) == list(map(choose_many, numbers))


def test_calls_that_share_a_value_may_be_read_in_any_order(pool):
    calls = [pool.apply_async(choose_value, ("text", number)) for number in range(300)]
    assert [call.get() for call in calls[::-7]] == [
        choose_value("text", number) for number in range(300)[::-7]
    ]


def with_table(number, name="list"):
    return number, TABLES[name]


@pytest.mark.slow
@pytest.mark.parametrize("name", TABLES)
def test_a_pool_warns_once_that_it_copies_a_mutable_object_for_each_result(name, caplog):
    with Pool(1) as pool:
        for _ in range(2):
            results = pool.map(functools.partial(with_table, name=name), range(200))
    assert count_objects(table for _, table in results) == 200
    (message,) = caplog.messages
    assert f"large {name}," in message
    assert "whole_chunks=True" in message


def test_a_pool_also_warns_of_a_modest_object_that_many_results_repeat(caplog):
    table = [0.5] * 250
    with Pool(1) as pool:
        pool.map(lambda number: (number, table), range(2000), 2000)
    assert "whole_chunks=True" in caplog.text


def make_table_twice(_):
    table = [0.5] * 5000
    return table, table


def test_there_is_no_warning_where_whole_chunks_would_not_help(caplog):
    with Pool(1) as pool:
        pool.map(make_table_twice, range(200))
        list(pool.imap(with_table, range(200)))
    assert caplog.messages == []


@pytest.mark.parametrize("name", MAPS)
def test_the_results_of_a_whole_chunk_share_their_objects(chunked, name):
    results = MAPS[name](chunked, with_table, range(25), 10)
    assert results == list(map(with_table, range(25)))
    assert count_objects(table for _, table in results) == 3
    assert MAPS[name](chunked, with_table, [], 10) == []


def test_executors_and_asyncio_pools_send_whole_chunks():
    async def run():
        async with aio.Pool(1, whole_chunks=True) as pool:
            return await pool.map(with_table, range(8)), [
                each async for each in pool.imap(with_table, range(8), 2)
            ]

    with Executor(1, whole_chunks=True) as executor:
        mapped = list(executor.map(with_table, range(8), chunksize=2, buffersize=2))
    for results in (mapped, *asyncio.run(run())):
        assert [number for number, _ in results] == list(range(8))
        assert count_objects(table for _, table in results) == 4


def invert(number):
    return os._exit(1) if number is None else 1 / number


def test_a_whole_chunk_fails_as_a_whole(chunked):
    outcomes = list(chunked.imap(invert, [1, None, 1, 2, 0], 2, outcomes=True))
    assert [(each.index, each.value or type(each.error)) for each in outcomes] == list(
        enumerate([WorkerDiedError, WorkerDiedError, 1, 0.5, ZeroDivisionError])
    )
    for run in MAPS.values():
        with pytest.raises(ZeroDivisionError):
            run(chunked, invert, [1, 0], 2)


@pytest.mark.parametrize("name", ["map", "imap"])
def test_the_progress_of_whole_chunks_counts_items(name):
    reports = []
    with Pool(1, whole_chunks=True, progress=lambda *report: reports.append(report)) as pool:
        MAPS[name](pool, abs, range(25), 10)
    assert reports[-1] == (25, 25)


@pytest.mark.parametrize("options", [{"backend": "thread"}, {"engine": "dask"}, {"whole_chunks": 5}])
def test_whole_chunks_are_refused_where_they_cannot_work(options):
    with pytest.raises(ConfigError, match="whole_chunks"):
        Pool(1, **{"whole_chunks": True} | options)


class Tally:
    """Counts how often this process pickles and loads the class that holds an instance."""

    dumps = 0
    loads = 0

    def __getstate__(self):
        Tally.dumps += 1
        return True

    def __setstate__(self, _):
        Tally.loads += 1


def count_loads(record):
    return record, record.rate, Tally.dumps, Tally.loads


@pytest.mark.slow
@pytest.mark.parametrize("name", MAPS)
def test_a_class_is_sent_by_value_once_for_each_map(name):
    Tally.dumps = Tally.loads = 0
    with Pool(1) as pool:

        @dataclasses.dataclass
        class Record:
            number: int
            tally = Tally()

        records = list(map(Record, range(1000)))
        for count in (1, 2):
            Record.rate = count
            assert MAPS[name](pool, count_loads, records, 1)[-1] == (records[-1], count, 1, count)
            assert (Tally.dumps, Tally.loads) == (count, count)
        assert pool.stats().bytes_to_workers < 200 * 2 * len(records)


def test_the_error_of_a_crash_counts_whole_chunks(chunked):
    with pytest.raises(WorkerDiedError, match="ran chunk 5"):
        chunked.map(lambda number: number == 57 and os._exit(1), range(80), 10)


def test_a_reused_slice_is_a_snapshot(pool):
    reused = slice([0])

    def change(number):
        reused.stop[0] = number
        return reused

    assert [each.stop[0] for each in pool.map(change, range(100), 100)] == list(range(100))
