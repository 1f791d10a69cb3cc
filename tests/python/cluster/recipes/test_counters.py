"""Counters that many clients share."""

from __future__ import annotations

import operator
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie.client import Client

Connect = Callable[[], Client]


@pytest.mark.slow
def test_many_clients_add_to_a_counter_at_once(connect: Connect) -> None:
    counters = [connect().counter("hits") for _ in range(20)]
    with ThreadPoolExecutor(20) as threads:
        sums = [
            sum_
            for each in threads.map(lambda hits: [hits.add() for _ in range(20)], counters)
            for sum_ in each
        ]
    assert sorted(sums) == list(range(1, 401))
    assert counters[0].add(-400) == 0


@pytest.mark.parametrize("operate", [operator.iadd, operator.isub])
def test_an_operator_in_place_changes_nothing_and_points_to_add(
    connect: Connect, operate: Callable[[object, int], object]
) -> None:
    counter = connect().counter("visits")
    with pytest.raises(TypeError, match="call its method add"):
        operate(counter, 1)
    assert counter.add() == 1
