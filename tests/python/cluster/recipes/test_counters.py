"""Counters that many clients share."""

from __future__ import annotations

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
