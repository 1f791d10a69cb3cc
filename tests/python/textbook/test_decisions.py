"""What Paxos and Raft have decided stays decided, and each node learns it once."""

from __future__ import annotations

import dataclasses
from collections import deque
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest

from coterie import ConfigError
from coterie.textbook import Acceptor, Follower, Paxos, Raft, RaftLeader, paxos, raft


@dataclasses.dataclass(frozen=True, slots=True)
class Order:
    items: object


def by_paxos(value):
    group = Paxos("abc")
    group.propose(value)
    return lambda: group.value


def by_round_of_paxos(value):
    acceptors = [Acceptor() for _ in range(3)]
    paxos([value], acceptors)
    return lambda: paxos(["other"], acceptors)


def by_raft(value):
    cluster = Raft("abc")
    cluster.append(value)
    return lambda: cluster.log[0]


def by_round_of_raft(value):
    nodes = [Follower(name) for name in "abc"]
    raft(nodes, value)
    return lambda: raft(nodes, "other").log[0]


PROTOCOLS = pytest.mark.parametrize("decide", [by_paxos, by_round_of_paxos, by_raft, by_round_of_raft])


@PROTOCOLS
@pytest.mark.parametrize("kind", [list, deque, bytearray, np.array, pd.Series])
def test_a_value_that_compares_by_content_is_copied(decide, kind):
    order = Order(kind([1, 2]))
    read = decide(order)
    order.items[0] = 9
    assert list(read().items) == [1, 2]


@PROTOCOLS
def test_an_object_that_compares_by_identity_keeps_it(decide):
    owner = object()
    assert decide(Order([owner]))().items[0] is owner


def test_a_node_keeps_its_identity_even_if_it_compares_by_content():
    nodes = [SimpleNamespace(name=name) for name in "abc"]
    assert Paxos(nodes).propose(Order(nodes[1])).items is nodes[1]


def test_a_value_that_cannot_be_copied_is_refused():
    cluster = Raft("abc")
    with pytest.raises(ConfigError, match="memoryview cannot be copied"):
        cluster.append(memoryview(bytearray(1)))
    assert cluster.log == []


def test_logs_and_decisions_are_read_only():
    cluster, group = Raft("abc"), Paxos("abc")
    for values in (cluster.log, cluster.log_of("a"), RaftLeader("abc").log, group.accepted_values):
        with pytest.raises(TypeError, match=r"read-only|final"):
            values.append("x")
        assert values == []
