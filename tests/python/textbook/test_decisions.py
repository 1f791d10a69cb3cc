"""What Paxos and Raft have decided stays decided, and each node learns it once."""

from __future__ import annotations

import dataclasses
from collections import deque
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest

from coterie import ConfigError, UndeliveredDecisionError, UnknownOutcomeError
from coterie.textbook import Acceptor, Follower, Paxos, Raft, RaftFollower, RaftLeader, paxos, raft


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


class Learner:
    def __init__(self, failures=0):
        self.heard, self.failures = [], failures

    def receive_log(self, news):
        if self.failures:
            self.failures -= 1
            raise OSError("the disk is full")
        self.heard.append(news)

    receive_decision = receive_log


def test_a_node_learns_the_chosen_value_once():
    members, acceptors = [Learner() for _ in range(3)], [Learner() for _ in range(3)]
    group = Paxos(members)
    for value in ("tea", "coffee"):
        group.propose(value)
        paxos([value], acceptors)
    paxos(acceptors, acceptors)
    assert [node.heard for node in members + acceptors] == [["tea"]] * 6


def test_a_restarted_member_gets_the_log_during_the_next_call_and_only_once():
    nodes = [Learner() for _ in range(3)]
    cluster = Raft(nodes)
    cluster.append(1)
    late = cluster.leader
    cluster.crash(late)
    cluster.append(2)
    cluster.append(3)
    cluster.restart(late)
    cluster.start()
    assert late.heard == [[1], [1, 2, 3]]
    assert cluster.vote(late)
    assert sorted(len(node.heard) for node in nodes) == [2, 3, 3]


def test_rounds_deliver_a_log_only_when_it_has_grown():
    nodes = [Learner() for _ in range(3)]
    for value in (None, 1, None):
        raft(nodes, value)
    leader, followers = RaftLeader(nodes, 2), RaftFollower(nodes)
    for _ in range(8):
        followers.process(leader.request())
        leader.respond(followers.response())
    raft(nodes)
    assert [node.heard for node in nodes] == [[[1], [1, 2]]] * 3


@pytest.mark.parametrize(
    ("decide", "news"),
    [
        (lambda nodes: Paxos(nodes).propose("x"), "x"),
        (lambda nodes: Raft(nodes).append("x"), ["x"]),
        (lambda nodes: raft(nodes, "x"), ["x"]),
    ],
)
def test_a_node_that_raises_keeps_the_outcome_from_no_other(decide, news):
    nodes = [Learner(failures=2), Learner(failures=1), Learner()]
    with pytest.raises(UndeliveredDecisionError, match="disk is full") as caught:
        decide(nodes)
    error = caught.value
    assert (error.committed, error.value, error.participants, nodes[2].heard) == (
        True,
        "x",
        nodes[:2],
        [news],
    )
    with pytest.raises(UndeliveredDecisionError):
        error.resend()
    error.resend()
    assert [node.heard for node in nodes] == [[news]] * 3


@pytest.mark.parametrize("is_round", [False, True])
def test_a_log_that_is_sent_again_never_follows_a_longer_one(is_round):
    nodes = [Learner(failures=1)]
    append = (lambda value: raft(nodes, value)) if is_round else Raft(nodes).append
    with pytest.raises(UndeliveredDecisionError) as caught:
        append(1)
    append(2)
    caught.value.resend()
    assert nodes[0].heard == [[1, 2]]


def test_a_proposal_that_may_still_be_chosen_has_an_unknown_outcome():
    group = Paxos("ab")
    group.crash("b")
    with pytest.raises(UnknownOutcomeError):
        group.propose("tea")
    group.restart("b")
    assert group.propose("coffee") == "tea"


@pytest.mark.parametrize(
    "make",
    [
        lambda: np.arange(3),
        lambda: np.ma.array([1, 2], mask=[True, False]),
        lambda: pd.DataFrame({"data": [1], "size": [2]}),
        lambda: SimpleNamespace(request="read"),
    ],
)
def test_a_value_in_place_of_a_proposer_is_proposed_whole(make):
    assert repr(paxos([make()], [Acceptor(), Acceptor(), Acceptor()])) == repr(make())


@pytest.mark.parametrize("proposal", [{"data": "red"}, {"request": lambda: "red"}])
def test_a_proposer_with_a_shape_is_no_array(proposal):
    proposer = SimpleNamespace(shape="circle", **proposal)
    assert paxos([proposer], ["a", "b", "c"]) == "red"
