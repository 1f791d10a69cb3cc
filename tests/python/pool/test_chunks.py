"""The items of a chunk share objects as in multiprocessing, so results do not depend on which worker runs an item."""

from __future__ import annotations

import functools
import json
import multiprocessing
import operator
import os
import subprocess
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from coterie import Pool, WorkerDiedError

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the pool's tests of processes run on Linux")


class Counter:
    def __init__(self) -> None:
        self.seen: list[int] = []

    def count(self, number: int) -> list[int]:
        return note(self.seen, number)


def note(seen: list[int], number: int) -> list[int]:
    seen.append(number)
    return list(seen)


def note_inside(item: Any) -> int:
    item.seen.append(0)
    return len(item.seen)


def add(array: Any, number: int) -> float:
    array += number
    return float(array.sum())


def append(seen: list[int]) -> int:
    seen.append(0)
    return len(seen)


def mixed(seen: list[int] | int) -> int:
    return seen if isinstance(seen, int) else append(seen)


def calls(count: int, size: int | None) -> dict[str, Callable[[Any], Any]]:
    numbers = range(count)
    seen: list[int] = []
    large = np.zeros((1000, 200))
    return {
        "starmap": lambda pool: pool.starmap(note, [(seen, number) for number in numbers], size),
        "a method": lambda pool: pool.map(Counter().count, numbers, size),
        "a partial": lambda pool: pool.map(functools.partial(note, []), list(numbers), size),
        "a method of a list": lambda pool: pool.map(seen.append, numbers, size),
        "one item": lambda pool: pool.map(append, [seen] * count, size),
        "one tuple": lambda pool: pool.starmap(append, [(seen,)] * count, size),
        "some items": lambda pool: pool.map(
            mixed, [seen if number % 3 else number for number in numbers], size
        ),
        "deep inside": lambda pool: pool.map(
            note_inside, [SimpleNamespace(seen=seen) for _ in numbers], size
        ),
        "a large array": lambda pool: pool.starmap(add, [(large, number) for number in numbers], size),
        "an iterable": lambda pool: pool.map(append, dict.fromkeys(numbers, seen).values(), size),
        "map_async": lambda pool: pool.map_async(Counter().count, numbers, size).get(60),
        "imap": lambda pool: list(pool.imap(functools.partial(note, seen), iter(numbers), size or 5)),
        "imap_unordered": lambda pool: sorted(pool.imap_unordered(append, [seen] * count, size or 5)),
    }


SIZES = [None, 1, 7]


def results_of(pool: Any, size: int | None) -> dict[str, Any]:
    return {f"{name}, {count}": call(pool) for count in (3, 40) for name, call in calls(count, size).items()}


def print_results_of_multiprocessing() -> None:
    pool = multiprocessing.get_context("fork").Pool(2)
    results = [results_of(pool, size) for size in SIZES]
    # Not `terminate`, which waits for ever for a worker that handles, blocks or ignores SIGTERM.
    pool.close()
    pool.join()
    json.dump(results, sys.stdout)


@pytest.fixture(scope="module")
def expected() -> dict[int | None, dict[str, Any]]:
    """Results of multiprocessing in a new interpreter: its workers would inherit pytest's locks and handlers."""
    printed = subprocess.check_output([sys.executable, __file__], timeout=90)
    return dict(zip(SIZES, json.loads(printed), strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("size", SIZES)
def test_results_are_those_of_multiprocessing(
    size: int | None, expected: dict[int | None, dict[str, Any]]
) -> None:
    with Pool(2) as pool:
        assert results_of(pool, size) == expected[size]


@pytest.mark.slow
def test_a_chunk_may_be_longer_than_a_worker_has_room_for() -> None:
    with Pool(2) as pool:
        lengths = pool.map(append, [[]] * 100_000, 40_000)
    assert lengths == [*range(1, 40_001)] * 2 + [*range(1, 20_001)]


@pytest.mark.slow
def test_functions_by_value_start_anew_with_each_chunk() -> None:
    seen: list[int] = []
    with Pool(2) as pool:
        assert pool.map(lambda number: note(seen, number), range(4), 2) == [[0], [0, 1], [2], [2, 3]]
        assert list(pool.imap(lambda number: note(seen, number), range(3))) == [[0], [1], [2]]


@pytest.mark.slow
def test_a_dead_worker_fails_only_one_item_of_a_chunk() -> None:
    def work(seen: list[int], number: int) -> list[int]:
        if number == 3:
            os._exit(1)
        return note(seen, number)

    with Pool(1) as pool:
        outcomes = list(pool.imap(functools.partial(work, []), range(6), 6, outcomes=True))
    assert isinstance(outcomes[3].error, WorkerDiedError)
    assert [outcome.value for outcome in outcomes] == [[0], [0, 1], [0, 1, 2], None, [4], [4, 5]]


@pytest.mark.slow
def test_an_unpicklable_item_fails_with_the_pickling_error(tmp_path: Any) -> None:
    seen: list[int] = []
    with (tmp_path / "file").open("w") as file, Pool(2) as pool:
        outcomes = list(pool.imap(len, [seen, [seen, file], seen, [seen]], 4, outcomes=True))
    assert [outcome.value for outcome in outcomes] == [0, None, 0, 1]
    assert isinstance(outcomes[1].error, TypeError)


if __name__ == "__main__":
    print_results_of_multiprocessing()


class Graph:
    def __init__(self):
        self.degrees = {Ticker(): degree for degree in range(4)}
        self.rows = [{"id": number} for number in range(4)]

    def degree(self, node):
        return self.degrees.get(node)

    def holds(self, row):
        return any(row is each for each in self.rows)


class Ticker:
    count = 0

    def advance(self):
        self.count += 1
        return self.count


def test_an_argument_that_the_function_holds_stays_the_same_object():
    graph, wanted = Graph(), [0, 1, 2, 3]
    nodes = list(graph.degrees)
    with Pool(2) as pool:
        assert pool.map(graph.degree, nodes) == pool.starmap(graph.degree, zip(nodes), 1) == wanted
        assert list(pool.imap(graph.degree, (node for node in nodes))) == wanted
        assert [pool.apply(graph.degree, (), {"node": node}) for node in nodes] == wanted
        assert pool.map(graph.holds, graph.rows) == [True] * 4


def test_bound_methods_in_a_chunk_share_their_object():
    with Pool(2) as pool:
        assert pool.map(operator.call, [Ticker().advance] * 8, 4) == [1, 2, 3, 4] * 2
