"""A system counts votes by equality, and neither a decision nor a write changes later."""

from __future__ import annotations

import dataclasses

import numpy as np
import pandas as pd
import pytest

from coterie import UnavailableError
from coterie.textbook import DistributedSystem, Node


@dataclasses.dataclass
class Reading:
    samples: object


kinds = pytest.mark.parametrize(
    ("wrap", "unwrap"),
    [
        (lambda it: it, lambda it: it),
        (lambda it: pd.Series(it, copy=False), pd.Series.to_numpy),
        (lambda it: pd.DataFrame({"samples": it}, copy=False), lambda it: it["samples"].to_numpy()),
        (lambda it: {"samples": [it]}, lambda it: it["samples"][0]),
        (Reading, lambda it: it.samples),
    ],
    ids=["array", "series", "frame", "dict", "dataclass"],
)


def samples(middle):
    """Return an array with a NaN, whose `repr` leaves out the given value."""
    return np.array([np.nan, *[0] * 999, middle, *[0] * 999])


def system_with(votes, count=None):
    system = DistributedSystem(range(count or len(votes)))
    for node, vote in zip(system.nodes, votes, strict=False):
        node.vote(vote)
    return system


@kinds
def test_votes_that_only_print_alike_do_not_count_together(wrap, unwrap):
    assert unwrap(system_with([wrap(samples(it)) for it in (1, 2, 2)]).run())[1000] == 2
    with pytest.raises(UnavailableError, match="no majority"):
        system_with([wrap(samples(it)) for it in (1, 2, 3)]).run()


def test_equal_votes_of_different_types_count_together():
    assert system_with([2, 1, np.int64(1)]).run() == 1
    assert repr(system_with([1.0, 1, 1]).run()) == "1"
    assert system_with([np.array([1]), np.array([1, 2]), [1], [1], [1]]).run() == [1]


@pytest.mark.parametrize(("votes", "count"), [("abab", 4), ("aabcd", 5), ("aa", 5)])
def test_without_a_majority_nothing_is_decided_or_sent(votes, count):
    system = system_with(votes, count)
    with pytest.raises(UnavailableError, match=f"2 of {count} nodes, which is no majority"):
        system.run()
    assert system.nodes[0].votes == ["a"]


def test_a_dataclass_that_has_won_does_not_change():
    reading = Reading([1])
    system = system_with([reading] * 3)
    reading.samples = [2]
    system.run().samples.append(3)
    assert system.run() == Reading([1])


@kinds
def test_a_written_value_does_not_change(wrap, unwrap):
    system = DistributedSystem(range(3))
    for middle in (1, 2):
        array = samples(middle)
        system.set_data(wrap(array))
        array[1000] = 9
        assert [unwrap(node.data)[1000] for node in system.nodes] == [middle] * 3
    system.primary.stop()
    assert unwrap(system.data)[1000] == 2


def test_a_node_that_compares_by_content_keeps_its_identity():
    @dataclasses.dataclass
    class Observer:
        id: int

        def set_backup(self, _backup):
            pass

    observer = Observer(2)
    system = DistributedSystem([Node(0), Node(1), observer])
    for node in system.nodes[:2]:
        node.vote(observer)
    system.set_data([observer])
    assert system.run() is system.data[0] is observer
