"""A `DistributedSystem` and its nodes are plain objects: each call reads their attributes and calls their methods."""

from __future__ import annotations

import copy
import dataclasses
import json
import pickle
import threading
from decimal import Decimal
from types import SimpleNamespace

import numpy as np
import pytest

import coterie
from coterie import ConfigError, UnavailableError
from coterie.balance import Hashed, Healthy, LeastConnections, RoundRobin, WeightedRoundRobin
from coterie.textbook import DistributedSystem, Node
from support.waiting import TIMEOUT

copiers = pytest.mark.parametrize(
    "copy_of", [copy.deepcopy, lambda it: pickle.loads(pickle.dumps(it))], ids=["deepcopy", "pickle"]
)


def nodes_of(*weights):
    return [Node(id, weight) for id, weight in enumerate(weights)]


def served(system, count):
    """Send requests, and return the ids of the nodes that have processed them."""
    marks = [object() for _ in range(count)]
    for mark in marks:
        system.process_request(mark)
    return [node.id for mark in marks for node in system.nodes if mark in node.requests]


@dataclasses.dataclass
class Server:
    """A node of the program's own, in the classic form. It is not hashable."""

    id: int
    requests: int = 0
    votes: int = 0
    voted: bool = False
    data: object = None
    backup: object = None

    def process_request(self):
        self.requests += 1

    def vote(self, _value):
        self.votes += 1
        self.voted = True

    def set_data(self, data):
        self.data = data

    def set_backup(self, backup):
        self.backup = backup


# Requests


def test_requests_follow_the_nodes_and_keep_their_turn():
    system = DistributedSystem(nodes_of(0, 0, 0))
    assert served(system, 1) == [0]
    system.nodes.append(3)
    assert served(system, 4) == [1, 2, 3, 0]
    del system.nodes[1]
    assert served(system, 3) == [2, 3, 0]
    system.nodes = [Node("new")]
    assert served(system, 2) == ["new", "new"]


def test_a_system_may_begin_empty():
    system = DistributedSystem([])
    with pytest.raises(coterie.NoBackendError):
        system.process_request("early")
    system.nodes.append(Node(1))
    system.set_data("x")
    assert (served(system, 1), system.data) == ([1], "x")


@pytest.mark.filterwarnings("error")
def test_the_list_that_was_passed_can_be_reused():
    nodes = nodes_of(0, 0)
    small = DistributedSystem(nodes)
    nodes.append(Node(2))
    assert (served(small, 3), served(DistributedSystem(nodes), 3)) == ([0, 1, 0], [0, 1, 2])


@pytest.mark.parametrize("policy", [RoundRobin, LeastConnections])
def test_a_request_returns_the_answer_of_its_node(policy):
    asked = SimpleNamespace(process_request=str.upper)
    unasked = SimpleNamespace(process_request=lambda: "pong")
    assert DistributedSystem([asked], policy=policy).process_request("ping") == "PING"
    assert DistributedSystem([unasked], policy=policy).process_request("ping") == "pong"


def test_each_request_goes_through_select_node_and_is_reported_to_the_balancer():
    balancers = []

    class SkipsFirst(DistributedSystem):
        def select_node(self):
            while (node := super().select_node()).id == 0:
                pass
            return node

    def policy(nodes):
        balancers.append(RoundRobin(nodes))
        return balancers[0]

    assert served(SkipsFirst(nodes_of(0, 0, 0), policy=policy), 4) == [1, 2, 1, 2]
    assert (balancers[0].stats().picks, balancers[0].stats().in_flight) == (6, 0)


def test_a_request_that_fails_is_reported_to_the_balancer():
    class Broken(Node):
        def process_request(self, request):
            raise OSError(request)

    balancer = RoundRobin([Broken(0)])
    with pytest.raises(OSError, match="full"):
        DistributedSystem(balancer.backends, policy=lambda _: balancer).process_request("full")
    assert (balancer.stats().failures, balancer.stats().in_flight) == (1, 0)


def test_a_weighted_policy_follows_the_weights():
    system = DistributedSystem(nodes_of(3, 1), policy=WeightedRoundRobin)
    assert sorted(served(system, 4)) == [0, 0, 0, 1]
    system.nodes[0].weight = 1
    system.nodes[1].update_weight(3)
    assert sorted(served(system, 4)) == [0, 1, 1, 1]


def test_nodes_without_weights_share_equally():
    assert served(DistributedSystem(nodes_of(0, 0), policy=LeastConnections), 2) == [0, 1]
    assert served(DistributedSystem(nodes_of(0, 5)), 2) == [0, 1]


@pytest.mark.parametrize("weights", [(0, 5), (-1, -2), ("high", "low"), (1, float("nan"))], ids=str)
@pytest.mark.parametrize("policy", [WeightedRoundRobin, lambda nodes: Healthy(WeightedRoundRobin(nodes))])
def test_unusable_weights_are_refused_until_they_are_corrected(policy, weights):
    system = DistributedSystem(nodes_of(*weights), policy=policy)
    for _ in range(2):
        with pytest.raises(ConfigError, match="positive weight"):
            system.process_request()
    assert [node.requests for node in system.nodes] == [0, 0]
    system.nodes[0].weight, system.nodes[1].weight = Decimal(3), 1
    assert sorted(served(system, 4)) == [0, 0, 0, 1]


def test_a_policy_keeps_weights_of_its_own():
    system = DistributedSystem(nodes_of(3, 1), policy=lambda nodes: WeightedRoundRobin(nodes, weights=[1, 3]))
    assert sorted(served(system, 4)) == [0, 1, 1, 1]


def test_a_policy_that_hashes_takes_the_request_as_its_key():
    system = DistributedSystem(nodes_of(0, 0, 0), policy=lambda nodes: Hashed(coterie.ConsistentHash(nodes)))
    for _ in range(3):
        system.process_request("user:1")
    assert sorted(map(int, (node.requests for node in system.nodes))) == [0, 0, 3]


def test_an_assigned_policy_takes_effect():
    system = DistributedSystem(nodes_of(3, 1))
    system.policy = WeightedRoundRobin
    assert sorted(served(system, 4)) == [0, 0, 0, 1]
    system.policy = "weighted"
    with pytest.raises(TypeError, match="WeightedRoundRobin"):
        system.select_node()


def test_the_policy_of_a_subclass_counts_if_it_is_callable():
    class Labeled(DistributedSystem):
        policy = "in turn"

    system = Labeled(nodes_of(0, 0))
    assert served(system, 2) == [0, 1]
    system.policy = lambda nodes: RoundRobin(nodes[1:])
    assert served(system, 2) == [1, 1]


def test_a_select_node_with_arguments_is_not_bypassed():
    class Keyed(DistributedSystem):
        def select_node(self, key):
            return self.nodes[key]

    with pytest.raises(TypeError, match="override process_request"):
        Keyed(nodes_of(0, 0)).process_request(1)


@pytest.mark.parametrize("copy_of", [lambda it: it, copy.deepcopy], ids=["original", "copy"])
def test_requests_are_numbers_for_numpy_and_in_f_strings(copy_of):
    system = DistributedSystem(nodes_of(0, 0, 0))
    for request in range(10, 15):
        system.process_request(request)
    counts = first, second, third = [node.requests for node in copy_of(system).nodes]
    assert (np.array(counts).tolist(), np.array(counts, float).tolist()) == ([2, 2, 1], [2, 2, 1])
    assert (np.sum(counts), np.argmin(counts), np.std(counts)) == (5, 2, np.std([2, 2, 1]))
    assert (first == second, first != second, first == third, first != third) == (True, False, False, True)
    assert f"{first} {first + third} {3 * third} {third:.1f}" == "2 3 3 1.0"
    assert (list(range(first)), list(first), first == [10, 13]) == ([0, 1], [10, 13], True)


def test_requests_and_votes_are_lists_and_counters():
    busy, idle = nodes_of(0, 0)
    busy.process_request("a")
    busy.requests += 1
    idle.process_request("z")
    assert (busy.requests, json.dumps(busy.requests)) == (["a", 2], '["a", 2]')
    assert busy.requests == 2 != idle.requests
    assert min([busy, idle], key=lambda node: node.requests) is idle
    assert (sum(node.requests for node in (busy, idle)), busy.requests - idle.requests) == (3, 1)
    assert (100 * busy.requests / 4, f"{busy.requests:3d}", int(busy.requests)) == (50, "  2", 2)
    assert "#" * busy.requests == "##"
    idle.requests = 0
    idle.votes = 0
    idle.process_request()
    idle.vote("tea")
    assert (idle.requests, idle.votes, idle.votes) == (1, 1, ["tea"])


# Votes


def test_equal_votes_count_together():
    system = DistributedSystem(nodes_of(0, 0, 0, 0, 0))
    votes = [1, True, {"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 1, "b": 2}]
    for node, vote in zip(system.nodes, votes, strict=True):
        node.vote(vote)
    assert system.run() == {"a": 1, "b": 2}


def test_a_list_that_has_won_does_not_change():
    system, cart = DistributedSystem(nodes_of(0)), ["tea"]
    system.nodes[0].vote(cart)
    cart.append("milk")
    system.run().append("sugar")
    assert system.run() == ["tea"]


def test_a_vote_that_is_only_counted_names_no_value():
    system = DistributedSystem(nodes_of(0))
    system.nodes[0].votes += 1
    system.nodes[0].voted = True
    with pytest.raises(ConfigError, match="not said for which value"):
        system.run()


# Elections


def test_only_a_node_above_the_threshold_is_elected():
    system = DistributedSystem(nodes_of(1, 7, 5))
    leader = system.elect(threshold=5)
    assert leader.id == 1
    leader.stop()
    before = [(node.leader, node.term) for node in system.nodes]
    with pytest.raises(UnavailableError, match=r"Node\(2\), has the weight 5.*threshold 5"):
        system.elect(threshold=5)
    assert [(node.leader, node.term) for node in system.nodes] == before
    assert system.elect(threshold=4.5).id == 2
    system.stop()
    with pytest.raises(UnavailableError, match="majority"):
        system.elect(threshold=0)


def test_zero_is_a_threshold():
    with pytest.raises(UnavailableError, match="threshold 0"):
        DistributedSystem(nodes_of(0)).elect(threshold=0)


# Gossip


def test_a_late_message_brings_the_value_that_it_carries(capsys):
    writer, relay, receiver = nodes_of(0, 0, 0)
    relay.receive_data(writer, "on")
    relay.receive_data(writer, "off")
    capsys.readouterr()
    receiver.receive_data(relay, "on")
    assert capsys.readouterr().out == "Node 2 received new data from Node 1: on\n"


# Backups


class ClearedByStop(Node):
    def stop(self):
        super().stop()
        self.data = self.backup = None


class ClearedByStart(Server):
    def stop(self):
        self.running = False

    def start(self):
        self.running, self.data, self.backup = True, None, None


@pytest.mark.parametrize("positions", [[0], [1], [0, 1, 2]])
@pytest.mark.parametrize(
    ("kind", "reads_meanwhile"), [(ClearedByStop, False), (ClearedByStop, True), (ClearedByStart, True)]
)
def test_a_node_that_restarts_empty_gets_the_newest_write_back(kind, positions, reads_meanwhile):
    system = DistributedSystem(map(kind, range(3)))
    for value in (0, ["tea"]):
        system.set_data(value)
        for position in positions:
            system.nodes[position].stop()
            if reads_meanwhile:
                assert system.data == value
            system.nodes[position].start()
        assert system.data == value
        assert [node.data for node in system.nodes] == [value] * 3
        assert [node.backup for node in system.backups] == [value] * 2


def test_a_system_restores_the_objects_that_it_restarts():
    system = DistributedSystem(map(ClearedByStart, range(2)))
    system.set_data("x")
    system.stop()
    system.start()
    assert (system.data, system.backups[0].backup) == ("x", "x")


class Announcing(Node):
    def start(self):
        self.is_announced = True
        super().start()


@pytest.mark.parametrize("kind", [Node, Announcing])
def test_a_primary_keeps_a_none_that_no_restart_has_caused(kind):
    system = DistributedSystem(map(kind, range(2)))
    system.set_data("x")
    system.stop()
    system.start()
    system.primary.set_data(None)
    assert system.data is None


@pytest.mark.parametrize(
    ("kind", "clear"),
    [
        (Node, lambda node: node.update_data(None)),
        (Announcing, lambda node: node.update_data(None)),
        (Announcing, lambda node: setattr(node, "data", None)),
        (ClearedByStart, lambda node: node.set_data(None)),
    ],
)
def test_a_cleared_value_stays_cleared(kind, clear):
    system = DistributedSystem(map(kind, range(2)))
    system.start()
    system.set_data("x")
    for node in system.nodes:
        clear(node)
    assert (system.data, system.backups[0].data) == (None, None)


class Flaky(Node):
    is_broken = False

    def set_backup(self, backup):
        if self.is_broken:
            raise OSError("disk full")
        super().set_backup(backup)


def after_failed_backup(count):
    """Return a system whose first backup has raised for the write of "new"."""
    system = DistributedSystem(map(Flaky, range(count)))
    system.set_data("old")
    system.nodes[1].is_broken = True
    with pytest.raises(OSError, match="disk full") as raised:
        system.set_data("new")
    assert "Node(1) catches up" in raised.value.__notes__[0]
    return system


def test_a_backup_that_has_raised_holds_up_no_other_and_catches_up():
    system = after_failed_backup(3)
    assert [node.backup for node in system.backups] == ["old", "new"]
    with pytest.warns(RuntimeWarning, match=r"Node\(1\) lacks the last write.*disk full"):
        assert system.data == "new"
    system.nodes[1].is_broken = False
    assert (system.data, system.backups[0].backup) == ("new", "new")


@pytest.mark.parametrize("count", [2, 3])
def test_a_backup_that_has_raised_does_not_block_a_failover(count):
    system = after_failed_backup(count)
    system.nodes[1].is_broken = False
    system.primary.stop()
    assert [system.data, *(node.data for node in system.nodes)] == ["new"] * (count + 1)


def test_each_write_calls_the_nodes_also_with_the_same_value(capsys):
    system = DistributedSystem(primary=Node("p"), backups=[Node("b")])
    system.set_data(1)
    system.set_data(1)
    assert capsys.readouterr().out == "Node p set data to 1\nNode b set backup to 1\n" * 2


def test_a_write_that_the_primary_refuses_reaches_no_backup():
    class Strict(Node):
        def set_data(self, data):
            super().set_data(int(data))

    system = DistributedSystem(Strict(0), [Node(1)])
    system.set_data(1)
    with pytest.raises(ValueError, match="invalid literal"):
        system.set_data("one")
    assert (system.data, system.backups[0].backup) == (1, 1)


def test_set_backup_replicates_what_the_primary_was_given_directly():
    system = DistributedSystem("main", ["spare"])
    system.set_data("old")
    system.primary.set_data("new")
    assert (system.data, system.backups[0].backup) == ("new", "old")
    system.set_backup("new")
    assert [node.backup for node in system.nodes] == ["new", "new"]


def assign_then_remove(system):
    system.primary = successor = system.backups[0]
    system.backups.remove(successor)


def rotate(system):
    system.backups.append(system.primary)
    system.primary = system.backups.pop(0)


def add_and_crash(system):
    system.backups = [Node(7)]
    system.primary.stop()
    assert system.data == "first"
    system.nodes[0].start()


def swap(system):
    system.primary, system.backups[0] = system.backups[0], system.primary


@pytest.mark.parametrize(
    ("change", "primary", "backups"),
    [
        (lambda system: system.backups.append(Node(3)), 0, [1, 2, 3]),
        (lambda system: system.backups.pop(0), 0, [2]),
        (lambda system: system.backups.reverse(), 0, [2, 1]),
        (lambda system: setattr(system, "backups", [Node(7)]), 0, [7]),
        (lambda system: setattr(system, "primary", system.backups[1]), 2, [0, 1]),
        (lambda system: setattr(system, "primary", system.backups.pop(0)), 1, [2]),
        (lambda system: setattr(system, "primary", Node(7)), 7, [1, 2]),
        (lambda system: system.nodes.pop(0), 1, [2]),
        (assign_then_remove, 1, [0, 2]),
        (lambda system: setattr(system, "primary", None), 1, [2]),
        (rotate, 1, [2, 0]),
        (add_and_crash, 7, [0]),
        (swap, 1, [0, 2]),
    ],
)
def test_a_change_of_the_members_takes_effect_and_loses_no_write(change, primary, backups):
    system = DistributedSystem(nodes_of(0, 0, 0))
    before = list(system.nodes)
    system.set_data("first")
    change(system)
    assert (system.data, system.primary.id, [node.id for node in system.backups]) == (
        "first",
        primary,
        backups,
    )
    system.set_data("second")
    assert system.primary.data == "second"
    assert {node.backup for node in system.backups} == {"second"}
    assert {node.data for node in before if node not in system.nodes} <= {"first"}
    assert "second" in str(system.play())


def test_a_stale_node_that_is_made_the_primary_gets_the_last_write_first():
    system = DistributedSystem(nodes_of(0, 0))
    holder, stale = system.nodes
    stale.stop()
    system.set_data("x")
    holder.stop()
    stale.start()
    system.primary = stale
    with pytest.raises(UnavailableError, match="has the data"):
        _ = system.data
    holder.start()
    assert (system.data, system.primary, stale.data) == ("x", stale, "x")


def test_a_replicated_container_changes_nowhere_and_its_items_keep_their_identity():
    item = object()
    system = DistributedSystem(nodes_of(0, 0, 0))
    cart = {"items": [item], "pair": (1, {2})}
    system.set_data(cart)
    for value in (cart, system.backups[0].backup):
        value["items"].append("milk")
        value["pair"][1].add(3)
    assert system.data == system.backups[1].backup == {"items": [item], "pair": (1, {2})}
    system.data["items"].clear()
    system.primary.stop()
    assert system.data == {"items": [item], "pair": (1, {2})}


def test_a_change_of_the_data_in_place_is_replicated_by_the_next_write():
    system = DistributedSystem(nodes_of(0, 0))
    system.set_data({})
    system.data["a"] = 1
    system.primary.data["b"] = 2
    assert system.backups[0].backup == {}
    system.set_data(system.data)
    assert system.data == system.backups[0].backup == {"a": 1, "b": 2}
    with pytest.raises(AttributeError, match="set_data"):
        system.data = {}


def test_nodes_decide_how_they_store_a_write():
    class Merging(Node):
        def set_data(self, data):
            self.data = {**(self.data or {}), **data}

        set_backup = set_data

    class Elsewhere(Node):
        def set_data(self, data):
            self.stored = data

    system = DistributedSystem([Merging(0), Merging(1)])
    for write in ({"a": 1}, {"b": 2}, {"b": 2}):
        system.set_data(write)
    assert system.data == {"a": 1, "b": 2}
    system.primary.stop()
    assert system.data == {"a": 1, "b": 2}
    system = DistributedSystem([Elsewhere(0)])
    system.set_data("x")
    assert system.data == "x"


def test_the_data_outlasts_the_replacement_of_all_nodes():
    system = DistributedSystem(nodes_of(0, 0))
    system.set_data("x")
    system.nodes = ["new", "newer"]
    assert (system.data, system.primary.id, system.backups[0].backup) == ("x", "new", "x")


def test_a_subclass_may_only_assign_the_classic_attributes():
    class Classic(DistributedSystem):
        def __init__(self, primary, backups):
            self.primary = primary
            self.backups = backups

    system = Classic(Node(0), [Node(1)])
    system.set_data("x")
    assert (system.primary.data, system.backups[0].backup, served(system, 2)) == ("x", "x", [0, 1])


# Objects of the program's own classes


def test_classic_objects_vote_serve_and_replicate():
    primary, backup = Server(0), Server(1)
    system = DistributedSystem(primary, [backup])
    assert (system.run(), system.run()) == (1, 1)
    for _ in range(3):
        system.process_request("request")
    system.set_data("x")
    assert (primary, backup) == (Server(0, 2, 1, True, "x"), Server(1, 1, 1, True, "x", "x"))


@pytest.mark.parametrize(
    ("call", "missing"),
    [
        (DistributedSystem.run, "vote"),
        (DistributedSystem.elect, "weight"),
        (DistributedSystem.process_request, "process_request"),
        (lambda system: system.set_data(1), "set_backup"),
        (lambda system: Node(1).receive_data(system.primary, 1), "id"),
    ],
)
def test_the_error_names_what_an_object_lacks(call, missing):
    with pytest.raises(AttributeError, match=f"no attribute '{missing}': add it to SimpleNamespace"):
        call(DistributedSystem([SimpleNamespace(), SimpleNamespace()]))


def test_a_sender_needs_only_an_id(capsys):
    node, other, sender = Node(1), Node(2), SimpleNamespace(id="client")
    node.receive_data(sender, "news")
    node.receive_data(sender, "news")
    other.receive_data(node, node.data)
    assert capsys.readouterr().out.splitlines() == [
        "Node 1 received new data from Node client: news",
        "Node 2 received new data from Node 1: news",
    ]
    node.receive_weight(sender, 5)
    assert node.leader is sender


def test_a_removed_node_takes_no_part_in_later_elections():
    system = DistributedSystem(nodes_of(1, 2, 3, 9))
    system.elect()
    system.nodes.pop()
    assert system.elect().id == 2
    system.nodes[0].update_weight(5)
    assert {node.leader.id for node in system.nodes} == {0}


# Locks and copies


def test_a_write_waits_for_the_lock_of_its_node():
    node = Node(1)
    writer = threading.Thread(target=node.update_data, args=("later",))
    with node.lock:
        writer.start()
        writer.join(0.02)
        assert node.data == 0
        node.update_data("first")
    writer.join(TIMEOUT)
    assert node.data == "later"


def test_a_subclass_may_hold_a_lock_of_its_own_around_a_method():
    node = Node(1)
    node.lock = threading.Lock()
    with node.lock:
        node.update_data("x")
    assert node.data == "x"


@copiers
def test_a_copy_of_a_system_goes_on_by_itself(copy_of):
    system = DistributedSystem(nodes_of(1, 2, 3))
    system.elect()
    system.run()
    system.process_request("first")
    system.nodes[1].stop()
    system.set_data(["x"])
    with system.primary.lock:
        duplicate = copy_of(system)
    duplicate.primary.stop()
    duplicate.nodes[1].start()
    assert (duplicate.data, duplicate.primary.id, duplicate.nodes[0].requests) == (["x"], 2, 1)
    assert (sorted(served(duplicate, 2)), duplicate.nodes[0].leader) == ([1, 2], duplicate.nodes[2])
    duplicate.set_data("y")
    assert (system.data, system.primary.id, system.nodes[2].requests) == (["x"], 0, 0)


@copiers
def test_a_copy_and_its_original_agree_after_both_have_written(copy_of):
    node = Node(1)
    duplicate = copy_of(node)
    node.update_data("left")
    duplicate.update_data("right")
    node.receive_data(duplicate, duplicate.data)
    duplicate.receive_data(node, node.data)
    assert node.data == duplicate.data


def write(system):
    system.set_data(system.data + 1)
    return system


@pytest.mark.slow
def test_a_system_goes_to_a_pool_and_comes_back():
    system = DistributedSystem(nodes_of(0, 0))
    system.set_data(1)
    with coterie.Pool(1) as pool:
        returned = pool.apply(write, (system,))
    assert (returned.backups[0].backup, system.data) == (2, 1)
