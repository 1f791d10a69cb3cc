"""Results that could be wrong without an error: of NumPy's numbers, of whole partitions, and of bags that skip."""

from __future__ import annotations

import json
import math
import operator
from collections import Counter
from fractions import Fraction
from pathlib import Path
from typing import Any

import dask.bag
import numpy as np
import pandas as pd
import pytest

import coterie
from coterie import ConfigError, bag

SYNC: Any = {"scheduler": "sync"}


@pytest.mark.parametrize("how", ["mean", "var", "std"])
@pytest.mark.parametrize(
    "values",
    [
        [np.full(2, shade, np.uint8) for shade in (200, 10, 30, 40)],
        [pd.Series([shade, 1], dtype="int8") for shade in (100, -100, 120)],
        np.arange(100, dtype=np.int32) * 20_000_000,
        np.arange(10) * 10**15 + 1_700_000_000 * 10**9,
        np.full(100, 60_000, np.float16),
        np.arange(4) > 0,
    ],
)
def test_statistics_are_computed_in_a_wide_type(how: str, values: Any) -> None:
    result = getattr(bag.from_sequence(values, npartitions=2), how)().compute(**SYNC)
    np.testing.assert_allclose(result, getattr(np, how)(np.array(values, float), axis=0))


def test_a_mean_may_be_infinite_huge_or_exact() -> None:
    for values, mean in (
        ([1.0, 2.0, math.inf, 1.0], math.inf),
        ([1e300, -1e300], 0),
        ([Fraction(1, 3)], Fraction(1, 3)),
    ):
        assert bag.from_sequence(values, npartitions=2).mean().compute(**SYNC) == mean
    with pytest.raises(ValueError, match="empty bag has no mean"):
        bag.from_sequence([]).mean().compute(**SYNC)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (np.array, lambda array: array * 2),
        (lambda part: pd.DataFrame({"a": part}), lambda frame: [len(frame)]),
        (Counter, lambda counts: [counts[1]]),
        (lambda part: Counter(part).items(), sorted),
        (iter, lambda part: [sum(part)]),
    ],
)
def test_map_partitions_passes_on_what_the_function_returned(first: Any, second: Any) -> None:
    wanted = (
        dask.bag.from_sequence([1, 1, 2, 3], npartitions=2)
        .map_partitions(first)
        .map_partitions(second)
        .compute(**SYNC)
    )
    made = bag.from_sequence([1, 1, 2, 3], npartitions=2).map_partitions(first)
    assert made.map_partitions(second).compute(**SYNC) == wanted
    assert made.persist(**SYNC).map_partitions(second).compute(**SYNC) == wanted
    assert bag.compute(made.map_partitions(second), made.count(), **SYNC)[0] == wanted


@pytest.mark.parametrize(("first", "wanted"), [(tuple, [1, 2]), (set, [1, 2]), (len, [2])])
def test_a_result_other_than_an_array_is_passed_on_as_a_list(first: Any, wanted: list[int]) -> None:
    made = bag.from_sequence([1, 2], npartitions=1).map_partitions(first)
    assert made.map_partitions(lambda part: [part]).compute(**SYNC) == [wanted]


def test_arrays_of_reductions_and_delayed_objects_are_passed_on() -> None:
    sums = bag.range(4, npartitions=2).reduction(sum, np.array, out_type=bag.Bag)
    for arrays in (
        sums,
        bag.from_delayed(sums.to_delayed()),
        bag.from_delayed([dask.delayed(np.array)([1, 5])]),
    ):
        assert arrays.map_partitions(lambda array: array * 2).compute(**SYNC) == [2, 10]


def test_a_reduction_gets_a_data_frame() -> None:
    frames = bag.range(7, npartitions=2).map_partitions(lambda part: pd.DataFrame({"a": part}))
    assert bag.compute(frames.reduction(lambda frame: frame.a.sum(), sum), frames.count(), **SYNC) == (21, 7)


RECORDS = [("1", "10"), ("x", "20"), ("3", "30"), ("4", "y"), ("5", "50")]


@pytest.mark.parametrize("pair", [bag.zip, lambda a, b: a.map(operator.add, b)])
@pytest.mark.parametrize(
    "between",
    [
        lambda side: side,
        lambda side: side.filter(None).map(abs),
        lambda side: side.map_partitions(list),
        lambda side: side.repartition(2),
        lambda side: side.persist(**SYNC),
    ],
)
@pytest.mark.filterwarnings("ignore:.*skipped")
def test_fields_of_different_records_are_never_paired(pair: Any, between: Any) -> None:
    records = bag.from_sequence(RECORDS, npartitions=1)
    left, right = (records.pluck(index).map(int) for index in (0, 1))
    with pytest.raises(ConfigError, match="would pair the wrong ones"):
        bag.compute(pair(a := between(left.skip_errors()), between(right.skip_errors())), a.count(), **SYNC)
    # The second pair would be wrong, long before the lengths differ.
    with pytest.raises(ValueError, match="same lengths"):
        pair(between(left.skip_errors()), between(bag.range(7, npartitions=1).map(lambda n: n + 1))).take(
            2, compute=False
        ).compute(**SYNC)
    clean = between(records.map(lambda record: sum(map(int, record))).skip_errors())
    assert pair(clean, clean.map(abs)).count().compute(**SYNC) == 3


@pytest.mark.filterwarnings("ignore:.*skipped")
def test_skip_errors_after_zip_keeps_the_pairs(tmp_path: Path) -> None:
    records = bag.from_sequence(RECORDS, npartitions=1)
    for between in (lambda side: side, lambda side: side.map_partitions(list)):
        with pytest.raises(ConfigError, match="would pair the wrong ones"):
            bag.zip(*(between(records.pluck(index).map(int)) for index in (0, 1))).skip_errors().compute(
                **SYNC
            )
    pairs = bag.zip(*records.unzip(2)).starmap(lambda a, b: (int(a), int(b))).skip_errors()
    assert pairs.compute(**SYNC) == [(1, 10), (3, 30), (5, 50)]
    (tmp_path / "a").write_text('{"a": 1, "b": 2}\n{broken\n{"a": 3, "b": 4}\n')
    fields = [bag.read_json(tmp_path / "a").pluck(name).skip_errors() for name in "ab"]
    assert bag.zip(*fields).compute(**SYNC) == [(1, 2), (3, 4)]


def test_json_values_may_span_lines(tmp_path: Path) -> None:
    (tmp_path / "a").write_text(json.dumps([{"n": 1}, {"n": 2}], indent=2))
    (tmp_path / "b").write_text(2 * json.dumps({"n": 3}, indent=2))
    assert bag.read_json(tmp_path, lines=False).pluck("n").compute(**SYNC) == [1, 2, 3, 3]
    with pytest.raises(json.JSONDecodeError, match="lines=False"):
        bag.read_json(tmp_path).compute(**SYNC)


@pytest.mark.slow
def test_a_sample_has_exactly_k_elements_and_favours_no_partition() -> None:
    numbers = bag.concat([bag.range(90, npartitions=1), bag.from_sequence(range(90, 100))])
    samples = [bag.random.sample(numbers, 10, random_state=seed).compute(**SYNC) for seed in range(100)]
    assert {len(set(sample)) for sample in samples} == {10}
    assert 70 < sum(number >= 90 for sample in samples for number in sample) < 130
    with pytest.raises(ValueError, match="larger than the bag"):
        bag.random.sample(numbers, 101).compute(**SYNC)


class Name(str):
    __slots__ = ()


@pytest.mark.parametrize(
    "odd",
    [
        ("a", 2**63 - 1),
        ("a", 2**70),
        ("a", 0.5),
        ("a", True),
        (1, 1),
        ("\ud800", 1),
        (Name("a"), 1),
        ["a", 1],
    ],
)
def test_compiled_sums_go_on_in_python_at_any_other_pair(odd: Any) -> None:
    pairs = [
        ("a", 1),
        ("", -2),
        ("a b", 3),
        ("a longer key", 4),
        *((f"ü{n % 300}", n) for n in range(1020)),
        odd,
        ("a", 5),
        ("new", 6),
        ("", 7),
        odd,
    ]
    wanted: dict[Any, Any] = {}
    for key, value in pairs:
        wanted[key] = wanted.get(key, 0) + value
    assert repr(coterie.mapreduce(iter, sum, [pairs], **SYNC)) == repr(wanted)
