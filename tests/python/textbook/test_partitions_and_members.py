"""Partitions of `Raft` and `Paxos`, and changes of the members of `Raft`."""

import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie import ConfigError, UnavailableError, UnknownNodeError, UnknownOutcomeError
from coterie.textbook import Follower, Node, Observer, Paxos, Raft


def test_raft_cuts_off_the_node_that_is_named():
    cluster = Raft(range(5))
    cluster.append("before")
    old = cluster.leader
    cluster.partition([old])
    cluster.start()
    cluster.append("after")
    assert [node for node in cluster.nodes if cluster.log_of(node) == ["before"]] == [old]
    cluster.heal()
    cluster.start()
    assert cluster.log_of(old) == ["before", "after"]


@pytest.mark.parametrize(
    "fault",
    [
        lambda world, it: world.partition([it]),
        lambda world, it: world.partition([5], [it]),
        lambda world, it: world.crash(it),
        lambda world, it: world.pause(it),
    ],
)
def test_the_world_refuses_a_number_that_could_mean_two_nodes(fault):
    cluster = Raft(range(5))
    assert cluster.vote(2)
    with pytest.raises(ConfigError, match="2 is ambiguous"):
        fault(cluster.world, cluster.leader)
    fault(cluster.world, cluster.world.leader)
    for names in ([1, 2, 3, 4, 5], [10, 20, 30, 40, 50], "abcde"):
        fault(Raft(names).world, 2)


@pytest.mark.parametrize("kind", [Raft, Paxos])
def test_a_partition_takes_a_list_of_known_nodes(kind):
    group = kind(["a", "b", "ab", 7])
    for node in ("ab", 7):
        with pytest.raises(TypeError, match="pass a list"):
            group.partition(node)
    with pytest.raises(UnknownNodeError):
        group.partition(["c"])


def test_only_the_majority_side_of_paxos_chooses_and_learns():
    nodes = [Node(number) for number in range(5)]
    group = Paxos(nodes)
    group.partition(nodes[:2])
    with pytest.raises(UnknownOutcomeError, match="partition"):
        group.propose("left")
    assert group.propose_all([(1, "left"), (4, "right")]) == "right"
    group.crash(nodes[0])
    group.restart(nodes[0])
    assert [node.data for node in nodes] == [0, 0, "right", "right", "right"]
    for each in (group, pickle.loads(pickle.dumps(group))):
        with pytest.raises(UnknownOutcomeError, match="partition"):
            each.propose("left")
    group.heal()
    assert [node.data for node in nodes] == ["right"] * 5
    group.partition(nodes[:1])
    assert group.propose("left") == "right"


def test_two_partitions_leave_paxos_three_sides():
    group = Paxos("abc")
    group.partition(["a"])
    group.partition(["b"])
    with pytest.raises(UnknownOutcomeError):
        group.propose("blue", node="c")
    group.heal()
    assert group.propose("green") in {"blue", "green"}


@pytest.mark.parametrize("seed", range(3))
def test_the_log_outlives_all_first_members(seed):
    first, later = [Follower(name) for name in "abc"], [Follower(name) for name in "def"]
    cluster = Raft(first, seed=seed)
    for number, (old, new) in enumerate(zip(first, later, strict=True)):
        cluster.append(number)
        cluster.add(new)
        assert new.log == cluster.log
        assert cluster.vote(old)
        cluster.remove(old)
        assert cluster.leader in cluster.nodes
    cluster.append(3)
    assert cluster.nodes == later
    assert [node.log for node in first + later] == [[0], [0, 1], [0, 1, 2]] + [[0, 1, 2, 3]] * 3
    cluster.add(first[0])
    assert first[0].log == [0, 1, 2, 3]
    assert cluster.play().html
    cluster.world.check()


def test_a_majority_counts_the_current_voters():
    cluster = Raft("abc")
    cluster.crash("c")
    cluster.remove("c")
    cluster.remove("b")
    cluster.crash("b")
    cluster.add(watcher := Observer("watcher"))
    cluster.crash(watcher)
    cluster.append("alone")
    cluster.add("d")
    cluster.crash("d")
    with pytest.raises(UnavailableError, match="1 of 2 voters"):
        cluster.start()


def test_crashes_and_partitions_remain_when_a_node_is_added():
    cluster = Raft("abcde")
    cluster.append(1)
    assert cluster.vote("c")
    cluster.crash("a")
    cluster.partition(["b"])
    cluster.add("f")
    cluster.append(2)
    assert cluster.leader == "c"
    assert [cluster.log_of(node) for node in "abf"] == [[1], [1], [1, 2]]
    cluster.restart("a")
    cluster.heal()
    cluster.start()
    assert all(cluster.log_of(node) == [1, 2] for node in "abcdef")


@pytest.mark.parametrize("down", ["", "c"])
def test_a_voter_that_is_out_of_reach_is_not_added(down):
    cluster = Raft("abcd")
    cluster.remove("d")
    for node in ["d", *down]:
        cluster.crash(node)
    with pytest.raises(UnavailableError, match="'d' was not added"):
        cluster.add("d")
    cluster.append(1)
    assert (cluster.nodes, cluster.log) == (["a", "b", "c"], [1])
    cluster.restart("d")
    cluster.add("d")
    assert cluster.log_of("d") == [1]


def test_impossible_changes_leave_the_members_alone():
    cluster = Raft("a")
    stopped = Node("b")
    stopped.stop()
    with pytest.raises(ConfigError, match="already"):
        cluster.add("a")
    with pytest.raises(ConfigError, match="last voter"):
        cluster.remove("a")
    with pytest.raises(UnavailableError):
        cluster.add(stopped)
    with pytest.raises(UnknownNodeError):
        cluster.remove(stopped)
    assert cluster.nodes == ["a"]
    stopped.start()
    cluster.add(stopped)
    assert (cluster.nodes, stopped.leader) == (["a", stopped], "a")


def test_a_change_without_a_majority_of_the_new_voters_ends_later():
    cluster = Raft("abc")
    assert cluster.vote("a")
    cluster.crash("c")
    with pytest.raises(UnknownOutcomeError):
        cluster.remove("b")
    cluster.restart("c")
    cluster.append("x")
    assert cluster.nodes == ["a", "c"]


def test_another_thread_reads_the_nodes_while_a_node_receives_the_log():
    class Waiting:
        def receive_log(self, log):
            self.seen = (list(log), pool.submit(lambda: list(cluster.nodes)).result(timeout=10))

    node = Waiting()
    cluster = Raft([node])
    with ThreadPoolExecutor(1) as pool:
        cluster.append("x = 1")
    assert node.seen == (["x = 1"], [node])
