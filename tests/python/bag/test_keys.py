"""Every operation that groups matches keys as a dict does, and takes all NaNs for one key."""

from __future__ import annotations

import multiprocessing
import operator
from collections import Counter
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import numpy as np
import pandas as pd
import pytest

import coterie
from coterie import bag
from coterie.bag import _plans
from support.in_process_engine import InProcess


class Folded(str):
    """Equals the plain string in lower case."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return self.lower() == str(other).lower()

    def __hash__(self) -> int:
        return hash(self.lower())


@dataclass(frozen=True)
class Alias:
    """Equals its value, whatever that is."""

    value: object

    def __eq__(self, other: object) -> bool:
        return self.value == getattr(other, "value", other)

    def __hash__(self) -> int:
        return hash(self.value)


WORDS = [f"word{number}" for number in range(12)]
KEYS = {
    "subclass": [*WORDS, *(Folded(word.upper()) for word in WORDS), *WORDS],
    "other class": [*map(Alias, range(12)), *range(12), *map(Alias, WORDS), *WORDS],
    "in tuples": [key for word in WORDS for key in ((word, Alias(1)), (Alias(word), 1))],
    "for tuples": [key for word in WORDS for key in ((word, 1), Alias((word, 1)))],
    "in sets": [frozenset({kind(word), 1}) for kind in (str, Alias) for word in WORDS],
}
SYNC: dict[str, Any] = {"scheduler": "sync"}


def nans() -> list[Any]:
    numbers = [kind("nan") for kind in (float, np.float32, np.float64, Decimal, complex)]
    return [*numbers, np.datetime64("NaT", "s"), pd.NaT, pd.NA]


def check_groups(keys: list[Any], npartitions: int, **settings: Any) -> None:
    expected: dict[object, list[int]] = {}
    for number, key in enumerate(keys):
        expected.setdefault(key, []).append(number)
    pairs = bag.from_sequence([(key, number) for number, key in enumerate(keys)], npartitions=3)
    lists = pairs.map_values(lambda number: [number])
    groups, totals, firsts, counts, matches = bag.compute(
        pairs.groupby(0, npartitions=npartitions).map_values(lambda group: [number for _, number in group]),
        lists.reduce_by_key(operator.add, npartitions=npartitions),
        pairs.distinct(0, npartitions=npartitions).pluck(1),
        pairs.pluck(0).frequencies(npartitions=npartitions).pluck(1),
        pairs.join(pairs, 0, shuffle=True).count(),
        **settings,
    )
    assert len(groups) == len(expected)
    assert dict(groups) == dict(totals) == expected
    assert sorted(firsts) == [numbers[0] for numbers in expected.values()]
    assert Counter(counts) == Counter(map(len, expected.values()))
    assert matches == sum(count**2 for count in counts)


@pytest.mark.parametrize("name", KEYS)
def test_keys_with_their_own_hash_meet_equal_keys(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    check_groups(KEYS[name], 5, **SYNC)
    check_groups(KEYS[name], 5, engine=InProcess())
    monkeypatch.setattr(_plans, "_FAN_OUT", 2)  # a shuffle of two rounds
    check_groups(KEYS[name], 5, **SYNC)


@pytest.mark.slow
def test_workers_with_different_string_hashes_agree(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "random")
    with coterie.Pool(2, context=multiprocessing.get_context("spawn")) as pool:
        for keys in KEYS.values():
            check_groups(keys, 5, engine=pool)


@pytest.mark.slow
def test_equal_keys_meet_beyond_the_memory_limit() -> None:
    keys = [*(kind(f"word{number}") for kind in (str, Alias) for number in range(9000)), *nans()]
    sizes = bag.from_sequence(keys, npartitions=2).groupby(lambda key: key).pluck(1).map(len)
    assert Counter(sizes.compute(memory_limit="1 MiB", **SYNC)) == {2: 9000, len(nans()): 1}


def test_tuples_with_such_a_key_in_the_same_position_are_still_spread() -> None:
    groups = bag.from_sequence(WORDS, npartitions=3).groupby(lambda word: (word, Alias(1)))
    assert max(groups.map_partitions(len).compute(**SYNC)) < len(WORDS)


@pytest.mark.parametrize("npartitions", [1, 3])
@pytest.mark.parametrize("wrap", [lambda key: key, lambda key: ("a", (key,)), lambda key: frozenset({key})])
def test_all_nans_are_one_key(wrap: Any, npartitions: int) -> None:
    elements = [wrap(key) for key in (*nans(), None, "a", 1.5, *nans())]
    keys = bag.from_sequence(elements, npartitions=3)
    expected = [1, 1, 1, 2 * len(nans())]
    ones = keys.map(lambda key: (key, 1))
    for counts in (
        keys.frequencies(npartitions=npartitions),
        ones.groupby(0, npartitions=npartitions).map_values(len),
        ones.reduce_by_key(operator.add, npartitions=npartitions),
        ones.repartition(1).foldby(0, lambda count, _: count + 1, 0, npartitions=npartitions),
    ):
        assert sorted(counts.pluck(1).compute(**SYNC)) == expected
    assert sorted(map(repr, keys.distinct(npartitions=npartitions).compute(**SYNC))) == sorted(
        map(repr, map(wrap, [float("nan"), None, "a", 1.5]))
    )
    for reduce in (sum, len, lambda values: len(values)):  # noqa: PLW0108 - an unknown function needs a shuffle
        assert sorted(coterie.mapreduce(lambda key: [(key, 1)], reduce, keys, **SYNC).values()) == expected


def test_the_first_nan_stands_for_all() -> None:
    assert bag.from_sequence([pd.NaT, np.nan]).frequencies().compute(**SYNC) == [(pd.NaT, 2)]


@pytest.mark.parametrize("how", ["inner", "left", "right", "outer"])
@pytest.mark.parametrize("shuffle", [False, True])
def test_a_join_matches_nans(how: Any, shuffle: bool) -> None:
    mine = bag.from_sequence([(key, "mine") for key in nans()], npartitions=4)
    pairs = mine.join([(key, "other") for key in nans()], 0, how=how, shuffle=shuffle).compute(**SYNC)
    assert [(a[1], b[1]) for a, b in pairs] == [("other", "mine")] * len(nans()) ** 2


def test_another_key_that_is_not_equal_to_itself_is_refused() -> None:
    with pytest.raises(ValueError, match="not equal to itself: use a tuple"):
        bag.from_sequence([Alias(np.nan)]).frequencies().compute(**SYNC)
