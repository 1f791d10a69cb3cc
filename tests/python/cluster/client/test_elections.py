"""Elections and their observers, with every backend."""

from __future__ import annotations

import threading
from collections.abc import Callable

import pytest

from coterie.client import Client
from support.waiting import TIMEOUT

Connect = Callable[[], Client]


def test_an_election_has_one_leader_and_terms_grow(connect: Connect, prefix: str) -> None:
    one, other = connect().election(prefix), connect().election(prefix)
    assert one.leader() is None
    first = one.campaign("one")
    assert first is not None
    assert one.term == first
    assert other.campaign("other", timeout=0.05) is None
    leader = other.leader()
    assert leader is not None
    assert (leader.value, leader.term) == (b"one", first)
    terms: list[int | None] = []
    campaigning = threading.Thread(target=lambda: terms.append(other.campaign("other")))
    campaigning.start()
    one.resign()
    campaigning.join(TIMEOUT)
    assert terms[0] is not None
    assert terms[0] > first
    assert other.leader() == one.leader()
    with pytest.raises(RuntimeError, match="already"):
        other.campaign()
    with pytest.raises(RuntimeError, match="does not lead"):
        one.resign()


def test_observers_see_leaders_come_and_go(connect: Connect, prefix: str) -> None:
    one, other = connect().election(prefix), connect().election(prefix)
    observing = other.observe()
    assert next(observing) is None
    for value in ("a", "b"):
        term = one.campaign(value)
        leader = next(observing)
        assert leader is not None
        assert (leader.value.decode(), leader.term) == (value, term)
        one.resign()
        assert next(observing) is None
