"""Acceptors and followers keep their state from one round to the next, and Paxos can be run one message at a time."""

from __future__ import annotations

import copy
import dataclasses
import gc
import pickle
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from random import Random
from types import SimpleNamespace

import pytest

import coterie
from coterie import ConfigError, UnavailableError, textbook
from coterie.textbook import (
    Acceptor,
    Follower,
    Node,
    Observer,
    Paxos,
    PaxosAcceptor,
    PaxosProposer,
    Proposer,
    Raft,
    RaftFollower,
    RaftLeader,
    paxos,
    raft,
)


@dataclasses.dataclass(slots=True)
class Slotted:
    log: list = dataclasses.field(default_factory=list)

    def receive_log(self, log):
        self.log = log

    def receive_decision(self, value):
        self.log = [value]


class Stoppable(Node, Follower):
    """A node with a log."""

    log = ()


def followers(names="abc"):
    return [Follower(name) for name in names]


def logs(nodes):
    return [node.log for node in nodes]


def replicate_by_hand(nodes, value, others=None):
    leader, others = RaftLeader(nodes, value), others or RaftFollower(nodes)
    for _ in range(20):
        if leader.log:
            break
        others.process(leader.request())
        leader.respond(others.response())
    log = leader.log
    others.process(leader.request())  # the followers learn of the commit
    return log


# Paxos


def test_seeds_choose_as_in_the_releases():
    chosen = [paxos(map(Proposer, "xyz"), [Acceptor() for _ in range(5)], seed=seed) for seed in range(40)]
    assert "".join(chosen) == "zzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzy"


@pytest.mark.parametrize("kind", [Acceptor, SimpleNamespace, Slotted, lambda: Node(1)])
def test_a_second_round_returns_the_value_of_the_first(kind):
    acceptors = [kind() for _ in range(3)]
    assert paxos([None], acceptors) is None
    late = Proposer("coffee")
    assert paxos([late], acceptors[::-1], seed=1) is late.value is None
    assert paxos(["milk"], [kind(), kind(), acceptors[0]]) is None


def test_an_acceptor_that_was_stopped_learns_the_value_from_any_majority():
    nodes = [Node(id) for id in range(3)]
    nodes[0].stop()
    paxos(["tea"], nodes)
    nodes[0].start()
    nodes[1].stop()
    assert (paxos(["coffee"], pickle.loads(pickle.dumps(nodes))), nodes[0].data) == ("tea", 0)


def test_the_value_of_an_acceptor_is_live():
    acceptors = [Acceptor() for _ in range(3)]
    for acceptor, value in zip(acceptors, ["old", "old", "other"], strict=True):
        acceptor.value = value
    assert {paxos(["new"], copy.deepcopy(acceptors), seed=seed) for seed in range(10)} == {"old"}
    paxos(["new"], acceptors)
    for acceptor in acceptors:
        acceptor.value = None
    assert paxos(["new"], acceptors) == "new"


def test_acceptors_of_two_groups_are_refused():
    one, other = Acceptor(), Acceptor()
    paxos(["tea"], [one])
    paxos(["coffee"], [other])
    with pytest.raises(ConfigError, match="different groups"):
        paxos(["milk"], [one, other])


def test_the_response_of_an_acceptor_counts():
    class Answering(Acceptor):
        answer = False

        def response(self):
            return self.answer

    with pytest.raises(coterie.UnknownOutcomeError, match="only 1 of 3") as caught:
        paxos(["tea"], [Acceptor(), Answering(), Answering()])
    assert "is False" in str(caught.value.__cause__)
    Answering.answer = "no"
    with pytest.raises(ConfigError, match="return False or raise"):
        paxos(["tea"], [Answering()])


class Notepad:
    """An acceptor of the reader's own class."""

    text = None

    def process(self, request):
        self.text = request

    def response(self):
        return self.text


def test_cleared_acceptors_forget_their_value():
    acceptors = [Notepad() for _ in range(3)]
    for id, acceptor in enumerate(acceptors):
        acceptor.id = id
    assert paxos([1], acceptors) == 1
    acceptors[1].text = None
    assert paxos([2], acceptors) == 1
    for acceptor in acceptors:
        acceptor.text = None
    assert paxos([3], acceptors) == 3


def test_an_acceptor_is_asked_for_one_response_in_each_round():
    replies = []
    acceptors = [
        SimpleNamespace(process=replies.append, response=lambda: replies.pop() if replies else "empty")
    ]
    assert paxos(["tea"], acceptors) == "tea"
    acceptors[0].round = 2
    replies.append("untouched")
    assert (paxos(["coffee"], acceptors), replies) == ("tea", ["untouched"])


def test_an_acceptor_that_was_cleared_in_place_forgets_its_value():
    acceptor = SimpleNamespace(values=[], response=lambda: next(iter(acceptor.values), None))
    acceptor.process = acceptor.values.append
    paxos(["tea"], [acceptor])
    acceptor.values.clear()
    assert paxos(["coffee"], [acceptor]) == "coffee"


@pytest.mark.parametrize("answer", [None, True])
def test_an_acceptor_that_never_reports_its_value_causes_no_warning(answer, recwarn):
    acceptors = [SimpleNamespace(process=lambda _: None, response=lambda: answer)]
    assert paxos(["tea"], acceptors) == paxos(["coffee"], acceptors) == "tea"
    assert not recwarn


def test_a_minority_is_offered_no_value_even_if_it_knows_the_chosen_one():
    nodes = [Node(id) for id in range(3)]
    paxos(["tea"], nodes)
    nodes[0].data = "untouched"
    for node in nodes[1:]:
        node.stop()
    with pytest.raises(UnavailableError, match="majority of the nodes are running"):
        paxos(["coffee"], nodes)
    assert nodes[0].data == "untouched"


def test_a_proposal_that_found_no_majority_is_tried_again():
    nodes = [Node(id) for id in range(2)]
    acceptors = PaxosAcceptor(nodes)
    nodes[1].stop()
    with pytest.raises(coterie.UnknownOutcomeError, match="majority"):
        acceptors.process(["tea"])
    nodes[1].start()
    acceptors.process(["coffee"])
    assert acceptors.response() == ["tea", "tea"]


def test_a_proposer_adopts_the_value_that_a_promise_reports():
    nodes = [Acceptor() for _ in range(3)]
    acceptors, tea, coffee = PaxosAcceptor(nodes), PaxosProposer(["tea"]), PaxosProposer([Proposer("coffee")])
    accepts = tea.receive(acceptors.receive(tea.prepare(acceptors)))
    acceptors.receive(accepts[:1])
    assert [node.value for node in nodes] == ["tea", None, None]
    promises = acceptors.receive(coffee.prepare(acceptors)[:2])
    refusals = acceptors.receive(accepts[1:2])
    assert [str(message) for _, _, message in promises + refusals] == [
        "Promise ballot=1.2 accepted=1.1 value='tea'",
        "Promise ballot=1.2",
        "Refused ballot=1.1 promised=1.2",
    ]
    coffee.receive(acceptors.receive(coffee.receive(promises)))
    assert (coffee.chosen, coffee.nodes[0].value, tea.chosen) == ("tea", "tea", None)
    assert paxos(["milk"], nodes) == "tea"


@pytest.mark.parametrize("seed", range(12))
def test_lost_repeated_and_reordered_messages_choose_one_value(seed):
    random = Random(seed)
    nodes = [Node(id) for id in range(3)]
    acceptors = PaxosAcceptor(nodes)
    proposers = [PaxosProposer([value]) for value in ("tea", "coffee", "milk")]
    requests, answers = [], []
    for _ in range(60):
        if not requests or random.random() < 0.1:
            requests += random.choice(proposers).prepare(acceptors)
        answers += acceptors.receive(random.choices(requests[-8:], k=2))
        for proposer in proposers:
            requests += proposer.receive(random.choices(answers[-8:], k=2 if answers else 0))
    known = {proposer.chosen for proposer in proposers} | {node.data for node in nodes}
    assert known <= {None, 0, paxos(["water"], nodes, seed=seed)}


def test_messages_for_the_wrong_method_name_the_right_one():
    proposer, acceptors = PaxosProposer(["tea"]), PaxosAcceptor("abc")
    messages = proposer.prepare(acceptors)
    for method in (acceptors.process, proposer.receive):
        with pytest.raises(ConfigError, match=r"PaxosAcceptor\.receive"):
            method(messages)
    with pytest.raises(ConfigError, match=r"PaxosProposer\.receive"):
        acceptors.receive(acceptors.receive(messages))


@pytest.mark.parametrize("name", ["value", "accepted_values"])
def test_resetting_a_paxos_raises(name):
    group = Paxos("abc")
    group.propose("tea")
    with pytest.raises(ConfigError, match="a chosen value is final"):
        setattr(group, name, [])
    assert group.propose("coffee") == "tea"


def test_a_copy_of_a_paxos_keeps_its_choice_and_its_crashes():
    group = Paxos("abc")
    group.propose(["tea"])
    group.crash("a")
    duplicate = pickle.loads(pickle.dumps(group))
    assert (duplicate.propose("coffee"), len(duplicate.proposals), len(group.proposals)) == (["tea"], 2, 1)
    with pytest.raises(UnavailableError, match="'a' is down"):
        duplicate.propose("milk", node="a")


# Raft


def test_a_round_returns_the_leader_that_stops_after_the_commit():
    class Crashing(Node):
        def receive_log(self, log):
            if len(log) == 2 and self.leader is self:
                self.stop()

    nodes = [Crashing(name) for name in "abc"]
    assert raft(nodes, 1) is raft(nodes, 2)


def test_seeds_elect_as_in_the_releases():
    assert "".join(raft(followers("abcde"), 1, seed=seed).name for seed in range(6)) == "edaeab"


@pytest.mark.parametrize("kind", [Follower, Slotted])
def test_each_round_continues_the_log_under_the_same_leader(kind):
    nodes = [kind() for _ in range(3)]
    value = object()
    leader = raft(nodes, value)
    assert raft(nodes[::-1], "second", seed=5) is raft(nodes) is leader
    assert logs(nodes) == [[value, "second"]] * 3


@pytest.mark.parametrize("seed", range(5))
def test_a_node_that_has_missed_an_entry_is_not_elected(seed):
    nodes = followers()
    leader = raft(nodes, 1)
    holder, stale = (node for node in nodes if node is not leader)
    raft([leader, holder], 2)
    assert raft([stale, holder], 3, seed=seed) is holder
    assert (stale.log, leader.log) == ([1, 2, 3], [1, 2])


@pytest.mark.parametrize("first", [[], [1]])
def test_nodes_that_are_left_out_count_as_stopped(first):
    nodes = followers("abcde")
    raft(nodes, *first)
    for minority in (nodes[:2], [nodes[0], *followers("xyz")]):
        with pytest.raises(UnavailableError, match=r"of 5 voters are running.*leave out"):
            raft(minority, "lost")
    raft(nodes, 2)
    assert logs(nodes) == [[*first, 2]] * 5


def test_new_nodes_join_and_a_majority_of_them_loses_no_entry():
    nodes = followers("a")
    raft(nodes, 1)
    nodes += [*followers("bcd"), Observer("o")]
    raft(nodes, 2)
    raft(nodes[1:], 3)
    assert logs(nodes[1:]) == [[1, 2, 3]] * 4


def test_a_leader_that_becomes_an_observer_is_replaced_and_no_longer_counts():
    nodes = followers()
    former = raft(nodes, 1)
    former.role = "observer"
    assert raft(nodes, 2) is not former
    others = [node for node in nodes if node is not former]
    with pytest.raises(UnavailableError, match="1 of 2 voters"):
        raft([former, others[0]], "lost")
    raft(others, 3)
    assert logs([former, *others]) == [[1, 2], [1, 2, 3], [1, 2, 3]]


def test_a_change_without_a_majority_of_the_new_voters_changes_nothing():
    nodes = [Stoppable(id) for id in range(3)]
    raft(nodes[:1], 1)
    for node in nodes[1:]:
        node.stop()
    with pytest.raises(UnavailableError, match="cannot change: 1 of 3 voters"):
        raft(nodes, "lost")
    assert raft(nodes[:1], 2).log == [1, 2]


@pytest.mark.parametrize("keeper", range(4))
def test_one_node_restores_the_log_that_all_others_have_lost(keeper):
    nodes = [*followers(), Observer("o")]
    raft(nodes, 1)
    for node in nodes[:keeper] + nodes[keeper + 1 :]:
        node.log = []
    raft(nodes, 2)
    assert logs(nodes) == [[1, 2]] * 4


def test_a_node_joins_in_a_round_by_hand():
    nodes = followers()
    raft(nodes, 1)
    nodes.insert(0, Follower("new"))
    assert replicate_by_hand(nodes, 2) == [1, 2]
    assert logs(nodes) == [[1, 2]] * 4


@pytest.mark.parametrize("seed", range(6))
def test_no_committed_entry_is_lost_under_random_crashes_and_joins(seed):
    random = Random(seed)
    nodes = [Stoppable(id) for id in range(3)]
    committed = ["first"]
    raft(nodes, "first")
    for value in range(12):
        if random.random() < 0.2:
            nodes.append(Stoppable(len(nodes)))
        random.shuffle(nodes)
        for node in nodes:
            node.running = random.random() < 0.7
        try:
            raft(nodes, value, seed=seed)
        except UnavailableError:
            continue
        committed.append(value)
        assert all(node.log == committed for node in nodes if node.running)
    assert len(committed) > 3


def test_copies_of_followers_go_on_and_emptied_logs_are_forgotten():
    nodes = followers()
    raft(nodes, 1)
    copies = pickle.loads(pickle.dumps(nodes))
    copies[0].log.clear()
    raft(copies, 2)
    assert logs(copies) == [[1, 2]] * 3
    for node in nodes:
        node.log = []
    raft(nodes, "anew")
    assert logs(nodes) == [["anew"]] * 3
    with pytest.raises(ConfigError, match="different groups"):
        raft([*nodes, *copies], 3)


def test_a_new_group_refuses_to_replace_the_log_of_a_follower():
    nodes = followers("a")
    raft(nodes, 1)
    with pytest.raises(ConfigError, match="would lose them"):
        Raft(nodes).append(2)
    assert logs(nodes) == [[1]]
    nodes[0].log.append("by hand")
    with pytest.raises(ConfigError, match="would lose them"):
        raft(nodes, 2)


def test_rounds_by_hand_and_whole_rounds_continue_each_other():
    nodes = followers()
    others = RaftFollower(nodes)
    assert replicate_by_hand(nodes, {"x": 1}, others) == [{"x": 1}]
    assert replicate_by_hand(nodes, 2, others) == [{"x": 1}, 2]
    assert raft(nodes, 3) is nodes[0]
    assert replicate_by_hand(nodes[::-1], 4) == [{"x": 1}, 2, 3, 4]
    assert logs(nodes) == [[{"x": 1}, 2, 3, 4]] * 3


def test_an_observer_neither_leads_nor_votes_by_hand():
    nodes = [Observer("o"), Follower("a"), Follower("b"), Observer("p")]
    leader, others = RaftLeader(nodes), RaftFollower(nodes)
    for _ in range(5):
        others.process(message for message in leader.request() if message[1] != 2)
        leader.respond(others.response())
    assert not leader.is_elected
    replicate_by_hand(nodes, "x")
    assert [(node.role, node.log) for node in nodes[:2]] == [("observer", ["x"]), ("leader", ["x"])]


def test_a_candidate_by_hand_that_cannot_win_warns():
    nodes = followers()
    raft(nodes, 1)
    raft(nodes[1:], 2)
    with pytest.warns(RuntimeWarning, match="lacks committed entries"):
        RaftLeader(nodes, 3)


@pytest.mark.parametrize("crashed", ["ab", "bc", "ac"])
def test_raft_without_a_majority_says_so(crashed):
    cluster = Raft("abc")
    cluster.start()
    for name in crashed:
        cluster.crash(name)
    with pytest.raises((UnavailableError, coterie.UnknownOutcomeError), match="1 of 3 voters are running"):
        cluster.append("x")


# Both


def test_chosen_and_committed_containers_never_change():
    nodes = followers()
    item = object()
    value = {"items": [item]}
    group, cluster, acceptors = Paxos("abc"), Raft(followers()), [Acceptor()]
    handed_out = [value, group.propose(value), group.value, paxos([value], acceptors), acceptors[0].value]
    cluster.append(value)
    raft(nodes, value)
    for each in [*handed_out, cluster.log[0], cluster.nodes[0].log[0]]:
        each["items"].clear()
    raft(nodes)
    results = [group.value, group.decide(None), paxos([None], acceptors), cluster.log[0], nodes[1].log[0]]
    assert results == [{"items": [item]}] * 5


def test_a_round_adds_no_attribute_and_keeps_no_node_alive():
    class Value:
        pass

    own, acceptor, follower, value = SimpleNamespace(role="follower"), Acceptor(), Follower(), Value()
    paxos([1], [own, acceptor])
    raft([own, follower], 1)
    assert [list(vars(node)) for node in (own, acceptor)] == [["role"], ["value"]]
    assert vars(follower).keys() <= {"name", "leader", "log", "role"}
    paxos([value], [SimpleNamespace(), Acceptor()])
    reference = weakref.ref(value)
    del value
    gc.collect()  # the objects of a round refer to each other
    for _ in range(300):
        paxos([2], [SimpleNamespace()])
    assert (reference(), paxos([2], [own])) == (None, 1)


def test_a_value_may_contain_itself_or_nest_deeply():
    cycle, deep = [], []
    cycle.append(cycle)
    for _ in range(5000):
        deep = [deep]
    chosen = Paxos("a").propose([cycle, deep])
    assert chosen[0][0] is chosen[0] is not cycle
    assert chosen[1][0] is not deep[0]


def test_a_node_of_a_fixed_group_can_be_replaced_but_none_added():
    nodes = followers()
    cluster = Raft(nodes)
    cluster.nodes[0] = replacement = Follower("new")
    cluster.append("x")
    assert (replacement.log, nodes[0].log) == (["x"], [])
    replacement.role = "observer"
    with pytest.raises(ConfigError, match="voters of a Raft are fixed"):
        cluster.append("z")


@pytest.mark.parametrize(
    ("answers", "is_committed"),
    [
        (["ready", "ready", "ready", "no"], False),
        ({"a": "ready", "b": "ready", "c": "no"}, False),
        (["ready"] * 4, True),
    ],
)
@pytest.mark.parametrize("commit", [coterie.two_phase_commit, coterie.three_phase_commit])
def test_surplus_answers_must_agree(commit, answers, is_committed, caplog):
    sent = []
    coordinator = SimpleNamespace(send=lambda _, word: sent.append(word), receive_all=lambda: answers)
    assert commit(coordinator, "ab") is is_committed
    assert sent[-1] == ("commit" if is_committed else "abort")
    assert "answers of 2 participants" in caplog.text


def test_threads_that_share_a_coordinator_or_a_raft_take_turns():
    class Slow(textbook.Participant):
        def receive(self, word):
            time.sleep(0.001)  # lets another thread run
            return super().receive(word)

    coordinator, cluster = textbook.Coordinator(), Raft("abc")

    def transact(agrees):
        cluster.append(agrees)
        return coterie.two_phase_commit(coordinator, [Slow(), Slow(agrees=agrees)])

    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(transact, [True, False] * 4)) == [True, False] * 4
    assert sorted(cluster.log) == [False] * 4 + [True] * 4


@pytest.mark.parametrize("name", ["Paxos", "Raft", "Node", "DistributedSystem", "paxos"])
def test_a_classic_name_in_the_wrong_package_names_the_right_one(name):
    remedy = f"from coterie.textbook import {name}"
    with pytest.raises(ImportError, match=remedy):
        exec(f"from coterie import {name}")
    with pytest.raises(AttributeError, match=remedy):
        getattr(coterie, name)
    assert name in textbook.__all__
