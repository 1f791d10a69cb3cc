"""The textbook classes under crashes, restarts and partitions."""

from __future__ import annotations

import itertools
from random import Random
from typing import Any

import numpy as np
import pytest

import coterie
from coterie import UnavailableError, textbook
from coterie.textbook import DistributedSystem, Node


def nodes_of(count: int) -> list[Node]:
    return [Node(id, weight=id) for id in range(count)]


def gossip(nodes: list[Node], seed: int = 0) -> None:
    random = Random(seed)
    for _ in range(100):
        sender, receiver = random.sample(nodes, 2)
        receiver.receive_data(sender, sender.data)


def exchange_weights(nodes: list[Node]) -> None:
    for sender in nodes:
        for receiver in nodes:
            if receiver is not sender:
                receiver.receive_weight(sender, sender.weight)


class Recorder:
    """A node that records every call."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, Any]] = []

    def __getattr__(self, name: str) -> Any:
        if not name.startswith("receive_"):
            raise AttributeError(name)
        return lambda *arguments: self.calls.append((name, arguments))


# ── Gossip ──────────────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    "write", [Node.update_data, Node.set_data, lambda node, it: setattr(node, "data", it)]
)
@pytest.mark.parametrize("news", ["news", None, False, float("nan"), np.arange(3)], ids=repr)
def test_the_only_write_reaches_all_nodes(write: Any, news: Any) -> None:
    for seed in range(3):
        nodes = nodes_of(5)
        write(nodes[seed], news)
        gossip(nodes, seed)
        assert all(node.data is news for node in nodes)


def test_late_and_repeated_messages_never_bring_an_old_value_back() -> None:
    for seed in range(10):
        random = Random(seed)
        nodes = nodes_of(4)
        sent = []
        for version in range(1, 4):
            nodes[0].update_data(version)
            for _ in range(30):
                sender, receiver = random.sample(nodes, 2)
                sent.append((receiver, sender, sender.data))
                receiver, sender, value = random.choice(sent)
                before = [node.data for node in nodes]
                receiver.receive_data(sender, value)
                assert all(node.data >= old for node, old in zip(nodes, before, strict=True))
        gossip(nodes)
        assert [node.data for node in nodes] == [3] * 4


def test_news_travels_one_hop_in_a_round_whose_messages_are_written_first() -> None:
    nodes = nodes_of(5)
    nodes[0].update_data("news")
    for rounds in range(1, 5):
        for sender, receiver, value in [(one, other, one.data) for one, other in itertools.pairwise(nodes)]:
            receiver.receive_data(sender, value)
        assert sum(node.data == "news" for node in nodes) == rounds + 1


def test_a_sender_that_writes_by_sending_may_return_to_an_earlier_value() -> None:
    sender, receiver = nodes_of(2)
    for value in (1, 2, 1, 0):
        receiver.receive_data(sender, value)
        assert receiver.data == value


def test_both_sides_of_a_partition_write_and_agree_after_it() -> None:
    nodes = nodes_of(5)
    for side, value in ((nodes[:2], "left"), (nodes[2:], "right")):
        side[0].update_data(value)
        gossip(side)
        assert {node.data for node in side} == {value}
    gossip(nodes)
    assert {node.data for node in nodes} in ({"left"}, {"right"})


def test_a_stopped_node_misses_the_news_and_catches_up() -> None:
    nodes = nodes_of(4)
    nodes[0].update_data("old")
    gossip(nodes)
    nodes[3].stop()
    nodes[0].update_data("new")
    gossip(nodes)
    assert [node.data for node in nodes] == ["new", "new", "new", "old"]
    nodes[3].start()
    gossip(nodes)
    assert {node.data for node in nodes} == {"new"}


def test_a_stopped_node_changes_neither_itself_nor_others(capsys: pytest.CaptureFixture[str]) -> None:
    stopped, other = nodes_of(2)
    stopped.update_data("secret")
    stopped.stop()
    before = [repr(vars(node)) for node in (stopped, other)]
    stopped.update_data(1)
    stopped.set_data(2)
    stopped.set_backup(3)
    stopped.process_request(4)
    assert not stopped.vote(5)
    other.receive_data(stopped, "secret")
    other.receive_weight(stopped, 6)
    stopped.receive_data(other, other.data)
    stopped.receive_weight(other, 7)
    assert [repr(vars(node)) for node in (stopped, other)] == before
    assert capsys.readouterr().out.count("Node 0 is stopped and ignores") == 5


# ── Elections, votes, requests and backups ──────────────────────────────────────────────────────────────────────────


def test_the_next_exchange_of_weights_notices_a_crash_and_a_restart() -> None:
    nodes = nodes_of(3)
    exchange_weights(nodes)
    term = nodes[0].term
    exchange_weights(nodes)
    assert nodes[0].term == term
    nodes[2].stop()
    exchange_weights(nodes)
    assert [node.leader for node in nodes[:2]] == [nodes[1]] * 2
    nodes[2].start()
    exchange_weights(nodes)
    assert {(node.leader, node.term) for node in nodes} == {(nodes[2], nodes[2].term)}


def test_a_member_of_a_system_does_not_elect_itself_alone() -> None:
    system = DistributedSystem(nodes_of(3))
    leader = system.elect()
    system.nodes[0].update_weight(0.5)
    assert {node.leader for node in system.nodes} == {leader}


def test_a_crash_does_not_change_a_decision() -> None:
    system = DistributedSystem(nodes_of(5))
    for node, value in zip(system.nodes, ["blue"] * 3 + ["green"] * 2, strict=True):
        node.vote(value)
    assert system.run() == "blue"
    system.nodes[0].stop()
    system.nodes[1].stop()
    assert system.run() == "blue"


def test_a_late_vote_counts_as_it_was_cast() -> None:
    system = DistributedSystem(nodes_of(3))
    system.nodes[0].vote("blue")
    with pytest.raises(UnavailableError, match="no majority"):
        system.run()
    system.nodes[1].vote("green")
    system.nodes[2].vote("green")
    assert system.run() == "green"


def test_requests_go_only_to_running_nodes() -> None:
    system = DistributedSystem(nodes_of(3))
    system.nodes[1].stop()
    for request in range(6):
        system.process_request(request)
    assert [len(node.requests) for node in system.nodes] == [3, 0, 3]
    assert all(system.select_node().running for _ in range(3))
    system.stop()
    with pytest.raises(coterie.NoBackendError):
        system.process_request("lost")


def test_the_last_write_is_read_exactly_when_a_running_node_has_it() -> None:
    for seed in range(10):
        random = Random(seed)
        system = DistributedSystem(nodes_of(3))
        last = 0
        holders = set(system.nodes)
        for _ in range(40):
            node = random.choice(system.nodes)
            random.choice([node.start, node.stop])()
            running = {node for node in system.nodes if node.running}
            if not running & holders:
                with pytest.raises(UnavailableError, match="has the data"):
                    system.set_data("lost")
                continue
            assert system.data == last
            holders |= running
            if random.random() < 0.5:
                last = random.choice(["x", "y", None])
                system.set_data(last)
                holders = running
            assert {node.data for node in running} == {last}


# ── Paxos ───────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_a_crashed_node_learns_the_chosen_value_only_after_its_restart() -> None:
    nodes = [Recorder() for _ in range(3)]
    paxos = textbook.Paxos(nodes)
    paxos.crash(nodes[0])
    paxos.propose("blue")
    assert nodes[0].calls == []
    paxos.crash(nodes[1])
    paxos.crash(nodes[2])
    paxos.restart(nodes[0])
    assert nodes[0].calls == [], "no running node knows the value"
    paxos.restart(nodes[1])
    assert nodes[0].calls == [("receive_decision", ("blue",))]


def test_a_crashed_node_proposes_nothing() -> None:
    paxos = textbook.Paxos("abc")
    paxos.crash("a")
    with pytest.raises(UnavailableError, match="'a' is down"):
        paxos.propose("blue", node="a")
    with pytest.raises(coterie.UnknownNodeError, match="index 3"):
        paxos.propose_all([(3, "red")])
    assert paxos.propose_all([(0, "blue"), (1, "green")]) == "green"


def test_stopped_nodes_take_no_part_in_a_round_of_paxos() -> None:
    proposers, acceptors = nodes_of(2), nodes_of(3)
    proposers[0].data = "stopped"
    proposers[1].data = "running"
    proposers[0].stop()
    acceptors[0].stop()
    assert textbook.paxos(proposers, acceptors) == "running"
    assert (proposers[0].data, acceptors[0].data) == ("stopped", 0)
    acceptors[1].stop()
    with pytest.raises(UnavailableError, match="majority"):
        textbook.paxos(proposers, acceptors)


@pytest.mark.parametrize(
    ("kind", "write"), [(textbook.Paxos, "propose"), (textbook.Raft, "append"), (textbook.Ledger, "append")]
)
def test_a_group_follows_nodes_that_stop_and_start_themselves(kind: Any, write: str) -> None:
    nodes = nodes_of(4)
    group = kind(nodes)
    nodes[0].stop()
    group.crash(nodes[1])
    assert not nodes[1].running
    with pytest.raises((UnavailableError, coterie.UnknownOutcomeError)):
        getattr(group, write)("first")
    nodes[1].start()
    getattr(group, write)("second")
    assert (nodes[0].data, nodes[0].leader) == (0, None)


# ── Raft and the ledger ─────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize("fault", ["crash", "partition"])
def test_a_member_that_is_down_or_cut_off_hears_nothing_until_it_is_back(fault: str) -> None:
    nodes = [textbook.Follower(name) for name in "abc"]
    raft = textbook.Raft(nodes)
    if fault == "crash":
        raft.crash(nodes[0])
    else:
        raft.world.partition([1])
    raft.append("x")
    assert not raft.vote(nodes[0])
    assert [node.leader for node in nodes] == [None, raft.leader, raft.leader]
    assert [node.log for node in nodes] == [[], ["x"], ["x"]]
    raft.restart(nodes[0])
    raft.world.heal()
    raft.append("y")
    assert all((node.leader, node.log) == (raft.leader, ["x", "y"]) for node in nodes)
    assert [node for node in nodes if node.role == "leader"] == [raft.leader]


@pytest.mark.parametrize("fault", ["partition", "pause"])
def test_start_replaces_a_leader_that_no_majority_reaches(fault: str) -> None:
    nodes = nodes_of(5)
    raft = textbook.Raft(nodes)
    raft.start()
    old = raft.leader
    id = nodes.index(old) + 1
    raft.world.partition([id]) if fault == "partition" else raft.world.pause(id)
    raft.start()
    assert raft.leader is not old
    assert old.term == 1 < raft.current_term
    assert all(
        (node.leader, node.term) == (raft.leader, raft.current_term) for node in nodes if node is not old
    )


def test_a_leader_without_a_majority_is_not_confirmed() -> None:
    raft = textbook.Raft("abc")
    assert raft.vote("a")
    raft.world.partition([1])
    assert not raft.vote("a")
    raft.crash("c" if raft.leader == "b" else "b")
    with pytest.raises(coterie.UnavailableError, match="no leader was elected"):
        raft.start()


def test_the_log_and_the_term_outlive_a_crash_of_all_members() -> None:
    raft = textbook.Raft("abc")
    raft.append("x")
    for action in (raft.crash, raft.restart):
        for node in raft.nodes:
            action(node)
        assert (raft.log, raft.current_term, raft.log_of("a")) == (["x"], 1, ["x"])
    raft.append("y")
    assert raft.log == ["x", "y"]


def test_raft_by_hand_tells_only_the_nodes_that_messages_reach() -> None:
    nodes = nodes_of(5)
    nodes[3].stop()
    leader, followers = textbook.RaftLeader(nodes, "x"), textbook.RaftFollower(nodes)
    while not leader.log:
        followers.process(message for message in leader.request() if message[1] != 4)
        leader.respond(followers.response())
    assert [node.leader for node in nodes] == [nodes[0]] * 3 + [None] * 2
    nodes[0].stop()
    assert leader.request() == []


def test_a_crashed_node_that_is_told_to_lie_stays_down() -> None:
    ledger = textbook.Ledger("abcd")
    ledger.crash("c")
    ledger.crash("d")
    ledger.lie("d")
    with pytest.raises(coterie.UnknownOutcomeError):
        ledger.append("x")


def test_gossip_converges_if_a_node_changes_its_value_in_place_and_sends_copies():
    first, second, third = (textbook.Node(number) for number in range(3))
    first.update_data({})
    for key in "xyz":
        first.data[key] = 1
        second.receive_data(first, dict(first.data))
        third.receive_data(second, dict(second.data))
    assert second.data == third.data == {"x": 1, "y": 1, "z": 1}
