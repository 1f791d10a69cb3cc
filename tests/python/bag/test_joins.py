"""A join sends a small side to all partitions, and keys that a dict matches meet in a shuffle."""

from __future__ import annotations

import enum
import itertools
from collections import Counter, UserString, namedtuple
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import pytest

from coterie import bag
from coterie.bag import _equality, _joins
from support.in_process_engine import InProcess
from support.programs import output_of


def pairs(mine: list[int], others: list[int], how: str) -> Counter[Any]:
    result = [(y, x) for x in mine for y in others if x == y]
    result += [(None, x) for x in mine if x not in others and how in ("left", "outer")]
    result += [(y, None) for y in others if y not in mine and how in ("right", "outer")]
    return Counter(result)


@pytest.mark.parametrize("how", ["inner", "left", "right", "outer"])
@pytest.mark.parametrize("small", ["mine", "other", "neither"])
def test_only_two_large_sides_are_shuffled(small: str, how: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_joins, "_SMALL", (200, 200))
    shuffles = []
    shuffle = _joins.shuffle
    monkeypatch.setattr(_joins, "shuffle", lambda *args: shuffles.append(1) or shuffle(*args))
    few = [-1, 3, 3, 70, 71]
    mine = few if small == "mine" else [n % 90 for n in range(300)]
    others = few if small == "other" else [n % 80 + 20 for n in range(200)]
    calls: list[int] = []
    sides = [
        bag.from_sequence(values, npartitions=count).map(lambda n: calls.append(n) or n)
        for values, count in [(mine, 3), (others, 5)]
    ]
    joined = sides[0].join(sides[1], int, how=how)
    here, count = bag.compute(joined, joined.count(), scheduler="sync")
    assert Counter(here) == pairs(mine, others, how)
    assert count == len(here)
    assert len(calls) == len(mine) + len(others)
    assert bool(shuffles) == (small == "neither")
    assert joined.compute(engine=InProcess()) == here


def test_a_side_whose_first_partition_is_small_may_still_be_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_joins, "_SMALL", (200, 200))
    monkeypatch.delattr(_joins, "_broadcast")
    late = bag.range(900, npartitions=3).filter(lambda n: n >= 300)
    assert late.join(late.map(abs), int).count().compute(scheduler="sync") == 600


def test_a_shuffle_on_request_keeps_the_pairs_of_a_key_together() -> None:
    numbers = bag.range(6, npartitions=2)
    joined = numbers.join(numbers, lambda n: n % 3, shuffle=True)
    runs = joined.map_partitions(
        lambda part: [len(list(run)) for _, run in itertools.groupby(n % 3 for n, _ in part)]
    )
    assert runs.compute(scheduler="sync") == [4, 4, 4]


def test_a_long_chain_of_joins_is_computed() -> None:
    numbers = bag.range(4, npartitions=2)
    for _ in range(60):
        numbers = numbers.join(bag.range(4, npartitions=2), int).pluck(0)
    assert numbers.compute(scheduler="sync") == [0, 1, 2, 3]


class Word(enum.StrEnum):
    A = "a"


class Letter(str, enum.Enum):  # noqa: UP042 - the older spelling has other base classes
    FIRST = "a"


Point = namedtuple("Point", "x y")  # noqa: PYI024 - the plain form


def keys() -> list[Any]:
    """Return keys of many types, of which many are equal."""
    texts = ["2024-02-29", "1960-01-01T01:02:03.000004", "2024-02-29T00:00:00.000000001"]
    moments = [np.datetime64(text, unit) for text in texts for unit in ("Y", "D", "s", "us", "ns")]
    moments += [*map(pd.Timestamp, texts), *map(datetime.fromisoformat, texts), date(2024, 2, 29)]
    repeated = datetime(2024, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    for one in (repeated, repeated.replace(fold=1), repeated.replace(day=1)):
        moments += [one, pd.Timestamp(one), one.astimezone(UTC)]
    moments.append(datetime.min.replace(tzinfo=ZoneInfo("Europe/Berlin")))
    durations: list[Any] = [
        timedelta(7),
        timedelta(microseconds=-1),
        *map(pd.Timedelta, ["7D", "-1us", "-1ns"]),
    ]
    durations += itertools.starmap(
        np.timedelta64, [(1, "W"), (7 * 86400 * 10**9, "ns"), (-1, "us"), (-1, "ns")]
    )
    kinds = [int, float, complex, bool, Decimal, Fraction, np.uint8, np.float16, np.longdouble, np.bool_]
    numbers = [kind(value) for kind in kinds for value in (1, 0.5)]
    strings = ["a", Word.A, Letter.FIRST, np.str_("a"), UserString("a"), b"a", np.bytes_(b"a")]
    plain = [*moments, *durations, *numbers, *strings]
    return [
        *plain,
        *((one, None) for one in plain),
        *(Point(one, None) for one in plain),
        *map(frozenset, zip(plain, strict=True)),
    ]


@pytest.mark.filterwarnings("ignore")  # NumPy warns when it compares some of these
def test_keys_that_a_dict_matches_go_to_the_same_partition() -> None:
    places: dict[object, int] = {}
    for key in keys():
        assert places.setdefault(key, _equality.stable_hash(key)) == _equality.stable_hash(key), key
    assert len(places) < len(keys()) / 2
    assert len(set(places.values())) > 40


@pytest.mark.slow
def test_the_partition_of_a_key_is_the_same_in_every_process() -> None:
    program = f"import runpy; names = runpy.run_path({__file__!r}); print(*map(names['_equality'].stable_hash, names['keys']()))"
    helpers = Path(__file__).parents[2]
    assert len({output_of("-c", program, cwd=helpers, env={"PYTHONHASHSEED": seed}) for seed in "12"}) == 1


@pytest.mark.parametrize("how", ["inner", "outer"])
@pytest.mark.parametrize("scheduler", ["sync", "threads", pytest.param("processes", marks=pytest.mark.slow)])
def test_a_small_side_is_not_indexed_for_each_partition(scheduler: str, how: Any, tmp_path: Path) -> None:
    log = tmp_path / "log"

    def key(row: int) -> int:
        if row == 0:
            with log.open("a") as file:
                file.write(".")
        return row

    joined = bag.range(400, npartitions=200).join(range(0, 9000, 3), int, key, how=how)
    workers = {} if scheduler == "sync" else {"num_workers": 2}
    result = joined.compute(scheduler=scheduler, **workers)
    assert Counter(result) == pairs(list(range(400)), list(range(0, 9000, 3)), how)
    assert len(log.read_text()) < 20


def test_each_partition_may_change_the_rows_of_a_small_side() -> None:
    def visit(row: dict[str, int], _: int) -> int:
        row["visits"] += 1
        return row["visits"]

    rows = [{"id": n, "visits": 0} for n in range(1000)]
    # The short partitions copy single rows. The long one starts to, and then loads all of them.
    counts = [3, 3, 1000, 3]
    numbers = bag.concat([bag.from_sequence([*range(count)] * 2, npartitions=1) for count in counts])
    visits = numbers.join(rows, int, "id").starmap(visit).compute(scheduler="sync")
    assert visits == [visit for count in counts for visit in [1] * count + [2] * count]
