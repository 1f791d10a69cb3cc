"""Bags and items that are computed in one call run their shared steps once. `tests/servers/test_bags_client.py` has a client."""

from __future__ import annotations

import datetime as dt
import io
import itertools
import math
import operator
import re
import threading
import tracemalloc
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import dask
import dask.bag
import pytest

from coterie import ConfigError, bag
from coterie.bag._tasks import here

CALLS = itertools.count()


def draw(_: object) -> int:
    """Return another number in each call."""
    return next(CALLS)


def persisted(*lazies: Any) -> tuple[Any, ...]:
    return tuple(lazy.compute(scheduler="sync") for lazy in dask.persist(*lazies))


def nested(first: Any, *others: Any) -> tuple[Any, ...]:
    in_list, in_dict = dask.compute([first], {"others": others})
    return (*in_list, *in_dict["others"])


WAYS: dict[str, Callable[..., Any]] = {
    "dask.compute": dask.compute,
    "without optimization": lambda *lazies: dask.compute(*lazies, optimize_graph=False),
    "nested": nested,
    "dask.persist": persisted,
    "delayed list": lambda *lazies: dask.delayed(list(lazies)).compute(),
    "bag.compute": lambda *lazies: bag.compute(*lazies, scheduler="sync"),
}
each_way = pytest.mark.parametrize("together", WAYS.values(), ids=WAYS)


@each_way
def test_a_shared_step_runs_once_for_each_element(together: Any) -> None:
    drawn = bag.range(12, npartitions=3).map(draw)
    first = next(CALLS)
    numbers, negatives, total, ordered, twice, matches = together(
        drawn,
        drawn.map(operator.neg),
        drawn.sum(),
        drawn.sort(),
        bag.concat([drawn, drawn]),
        drawn.join(drawn, abs),
    )
    assert next(CALLS) == first + 13
    assert negatives == [-number for number in numbers]
    assert (total, ordered, twice, len(matches)) == (sum(numbers), sorted(numbers), numbers * 2, 12)


@each_way
def test_a_shared_item_is_computed_once(together: Any) -> None:
    reduced = bag.range(4, npartitions=2).reduction(len, draw)
    for item in (reduced, reduced.apply(draw)):
        text, negative = together(item.apply(str), item.apply(operator.neg))
        assert int(text) == -negative


@each_way
def test_a_delayed_input_of_two_bags_is_computed_once(together: Any) -> None:
    number = dask.delayed(draw)(None)
    ones, twos = together(*(bag.from_delayed([dask.delayed(list)([number] * count)]) for count in (1, 2)))
    assert twos == ones * 2


def with_own_source(other: Callable[[Any], Any]) -> tuple[Any, Any]:
    drawn = bag.range(4, npartitions=2).map(draw)
    return drawn, other(drawn)


def with_dasks_source(other: Callable[[Any], Any]) -> tuple[Any, Any]:
    drawn = dask.bag.range(4, npartitions=2).map(draw)
    return bag.concat([drawn]).map(abs), other(drawn)


def as_dasks(numbers: Any) -> Any:
    return dask.bag.from_delayed(numbers.to_delayed()).map(abs)


# Each gives two lazy lists of the same four numbers.
MIXTURES: dict[str, Callable[[], tuple[Any, Any]]] = {
    "delayed partitions": lambda: with_own_source(lambda one: operator.add(*one.to_delayed())),
    "delayed item": lambda: with_own_source(
        lambda one: one.map(lambda n: [n]).fold(operator.add).to_delayed()
    ),
    "Dask's bag from ours": lambda: with_own_source(as_dasks),
    "Dask's bag from a shuffle": lambda: with_own_source(lambda one: as_dasks(one.sort())),
    "there and back": lambda: with_own_source(lambda one: bag.concat([as_dasks(one)])),
    "ours from Dask's bag": lambda: with_dasks_source(lambda one: one),
    "both from Dask's bag": lambda: with_dasks_source(lambda one: one.map(abs).filter(lambda _: True)),
}


@pytest.mark.parametrize("way", ["dask.compute", "without optimization", "dask.persist", "bag.compute"])
@pytest.mark.parametrize("name", MIXTURES)
def test_a_step_runs_once_if_dasks_collections_share_it(name: str, way: str) -> None:
    lazies = MIXTURES[name]()
    first = next(CALLS)
    with dask.config.set(scheduler="threads"):
        ours, theirs = WAYS[way](*lazies)
    assert sorted(ours) == sorted(theirs) == list(range(first + 1, first + 5))
    assert next(CALLS) == first + 5


def test_each_call_computes_again() -> None:
    drawn = bag.range(2, npartitions=2).map(draw)
    assert dask.compute(drawn, drawn.sum()) != dask.compute(drawn, drawn.sum())


def test_shared_partitions_are_computed_in_parallel() -> None:
    barrier = threading.Barrier(2, timeout=30)
    met = bag.range(2, npartitions=2).map(lambda _: barrier.wait())
    numbers, _ = dask.compute(met, met.map(str), num_workers=2)
    assert sorted(numbers) == [0, 1]


def test_a_function_that_changes_shared_elements_does_not_change_other_results() -> None:
    lists = bag.range(2, npartitions=2).map(lambda n: [n])
    assert dask.compute(lists.map(list.pop), lists) == ([0, 1], [[0], [1]])


@each_way
def test_shared_elements_that_cannot_be_pickled_are_computed_once(together: Any) -> None:
    matches = bag.range(2, npartitions=2).map(lambda n: [re.match(r"\d+", str(draw(n)))])
    texts, same = together(matches.map(list.pop).pluck(0), matches.pluck(0).pluck(0))
    assert texts == same


@each_way
def test_a_generator_within_shared_elements_is_refused(together: Any) -> None:
    pairs = bag.range(2, npartitions=2).map(lambda n: (n, (one for one in "ab")))
    with pytest.raises(ConfigError, match=r"cannot be copied.*generator"):
        together(pairs.pluck(1).flatten(), pairs.pluck(1).map(list))


@each_way
def test_each_use_gets_its_own_copy_of_an_object(together: Any) -> None:
    class Record:
        def __init__(self, number: int) -> None:
            self.numbers = [draw(number), math.nan]

    records = bag.range(2, npartitions=2).map(Record)
    first, second = together(*(records.map(lambda one: one.numbers.pop(0)) for _ in range(2)))
    assert first == second


class BadRecordError(Exception):
    def __init__(self, record: int, reason: str) -> None:
        super().__init__(f"{record}: {reason}")


class Missing:
    pass


@each_way
@pytest.mark.parametrize("marker", [object(), Missing(), BadRecordError(1, "odd"), float("nan")])
def test_a_marker_among_shared_elements_is_not_copied(marker: object, together: Any) -> None:
    marked = bag.range(4, npartitions=2).map(lambda n: [marker if n % 2 else n, draw(n)])
    first = next(CALLS)
    assert [*together(marked.filter(lambda one: one[0] is marker).count(), marked.count())] == [2, 4]
    assert next(CALLS) == first + 5


def test_each_use_reads_all_of_a_shared_iterator() -> None:
    files = bag.from_sequence([b"a\nb", b"c"], npartitions=2).map(io.BytesIO)
    assert dask.compute(files.flatten(), files.map(b"".join)) == ([b"a\n", b"b", b"c"], [b"a\nb", b"c"])


@pytest.mark.filterwarnings("error")
def test_ordinary_values_are_shared() -> None:
    np = pytest.importorskip("numpy")
    pd = pytest.importorskip("pandas")
    values = [
        np.ones(2),
        pd.DataFrame({"a": [1], "b": ["x"]}),
        dt.datetime.now(dt.UTC),
        Path(),
        Decimal(1),
        len,
    ]
    drawn = bag.range(2, npartitions=2).map(lambda n: (draw(n), values))
    numbers, negatives = dask.compute(drawn.pluck(0), drawn.pluck(0).map(operator.neg), drawn.count())[:2]
    assert negatives == [-number for number in numbers]


def test_an_error_in_a_shared_step_is_raised() -> None:
    inverses = bag.range(2, npartitions=2).map(lambda n: 1 / n)
    with pytest.raises(ZeroDivisionError):
        dask.compute(inverses, inverses.sum())


def test_inner_steps_keep_to_the_settings_of_the_request() -> None:
    seen = set()

    def note(value: Any) -> Any:
        seen.add((threading.get_ident(), here.budget))
        return value

    numbers = bag.range(8, npartitions=2).map(note)
    shifted = numbers.map(operator.add, numbers.sum().apply(note)).map(max, dask.delayed(note)(0))
    joined = bag.from_delayed(shifted.sort(note).to_delayed()).join(numbers, note)
    bag.compute([joined], {"frame": numbers.to_dataframe()}, scheduler="sync", memory_limit="3 MiB")
    assert seen == {(threading.get_ident(), 3 << 20)}


@pytest.mark.parametrize("scheduler", ["sync", "threads"])
@pytest.mark.slow
@pytest.mark.ci
def test_shared_elements_with_a_marker_do_not_stay_in_memory(scheduler: str) -> None:
    rows = bag.range(400, npartitions=2).map(lambda _: (bytes(200_000), math.nan))
    tracemalloc.start()
    try:
        counts = bag.compute(
            rows.filter(lambda row: operator.is_(row[1], math.nan)).count(), rows.count(), scheduler=scheduler
        )
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert counts == (400, 400)
    assert peak < 40_000_000


@pytest.mark.parametrize("other", [None, math.nan])
def test_a_view_of_a_dict_does_not_make_readers_share_other_objects(other: object) -> None:
    def visit(row: Any) -> int:
        row[0].visits += 1
        return int(row[0].visits)

    rows = bag.range(2, npartitions=1).map(lambda n: (SimpleNamespace(visits=0), {n: n}.keys(), other))
    assert bag.compute(rows.map(visit), rows.map(visit), scheduler="sync") == ([1, 1], [1, 1])
