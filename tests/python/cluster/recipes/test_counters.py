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


def test_a_process_that_has_been_adding_alone_sees_other_additions_at_once(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Its event reader rests, here for longer than a call may take, unless a caller wakes it.
    monkeypatch.setattr("coterie._cluster.recipes.followers_sync._EVENT_DELAY", 600)
    own, other = connect().counter("alone"), connect().counter("alone")
    for total, look in (21, lambda: own.value), (42, lambda: own.add(0)):
        for _ in range(20):
            own.add()
        other.add()
        assert look() == total
