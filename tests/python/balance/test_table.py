"""How a notebook displays a balancer."""

from __future__ import annotations

import re
from typing import Any

from coterie.balance import Healthy, RoundRobin, Trusted, WeightedRoundRobin


def rows(balancer: Any) -> list[list[str]]:
    return [re.findall("<td>(.*?)</td>", row) for row in balancer._repr_html_().split("<tr>")[2:]]


def test_a_table_shows_weights_states_and_counts_through_layers() -> None:
    policy = WeightedRoundRobin({"a": 2.5, "<b>": 1, "c": 1})
    labels = {"a": {"zone": "eu"}, "<b>": {"zone": "<i>"}, "c": {"zone": "eu"}}
    balancer = Healthy(Trusted(policy, require={"zone": "eu"}, labels=labels))
    balancer.done(balancer.pick(exclude=["c"]), 0.1, ok=False)
    balancer.remove(balancer.pick(exclude=["a"]))
    active, refused, draining = rows(balancer)
    assert active == ["a", "2.5", "active", "0", "1", "1"]
    assert refused[0] == "&lt;b&gt;"
    assert re.fullmatch("refused: .*&lt;i&gt;.*", refused[2])
    assert draining == ["c", "1", "draining", "1", "1", "0"]
    assert rows(policy)[1][2] == "active"


def test_a_table_takes_no_turn_and_counts_nothing() -> None:
    balancer = RoundRobin(["a", "b"])
    before = balancer.stats()
    assert len(rows(balancer)) == 2
    assert (balancer.stats(), balancer.pick()) == (before, "a")


def test_a_table_says_that_health_is_ignored() -> None:
    balancer = Healthy(RoundRobin(["a"]), consecutive_failures=1, ejected_max=1.0)
    balancer.done(balancer.pick(), 0.1, ok=False)
    balancer.pick()
    assert "health is ignored" in balancer._repr_html_()


def test_a_thousand_backends_show_those_out_of_service_and_sum_up_the_others() -> None:
    balancer = RoundRobin(range(1000))
    for _ in range(1000):
        balancer.pick()
    balancer.remove(700)
    first, *_, last = rows(balancer)
    assert first[:3] == ["700", "1", "draining"]
    assert last == ["980 more", "980", "980 active", "980", "980", "0"]
    assert "20 listed, those out of service first" in balancer._repr_html_()
    assert len(balancer._repr_html_()) < 5000
