"""The textbook classes do what their names promise, in the usual textbook examples."""

from __future__ import annotations

import threading
import time
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

import coterie
from coterie import ConfigError, UnavailableError, UnknownOutcomeError, textbook
from coterie.textbook import DistributedSystem
from support.waiting import TIMEOUT


class Node:
    """A node that records the start and the votes of which the algorithm tells it."""

    def __init__(self, name: str, role: str = "follower") -> None:
        self.name, self.role = name, role
        self.received: list[Any] = []

    def receive_start(self) -> None:
        self.received.append("start")

    def receive_vote(self, candidate: Any) -> None:
        self.received.append(candidate)

    def __repr__(self) -> str:
        return self.name


def test_before_the_first_election_there_is_nothing() -> None:
    raft = textbook.Raft(["a", "b", "c"])
    assert (raft.current_term, raft.voted_for, raft.leader, raft.log) == (0, None, None, [])
    assert raft.nodes == ["a", "b", "c"]


def test_an_election_gives_one_leader_of_a_term_and_all_are_told() -> None:
    nodes = [Node(name) for name in "abcde"]
    raft = textbook.Raft(nodes)
    raft.start()
    assert raft.current_term == 1
    assert raft.voted_for in nodes
    assert all(node.received == ["start", raft.voted_for] for node in nodes)
    statuses = raft.world.nodes.values()
    assert [status.role for status in statuses].count("Leader") == 1
    assert sum(status.vote == raft.world.leader for status in statuses) >= 3, "a majority has voted"


def test_a_second_start_finds_a_leader_and_changes_nothing() -> None:
    raft = textbook.Raft([Node("a"), Node("b"), Node("c")])
    raft.start()
    before = (raft.current_term, raft.leader)
    raft.start()
    assert (raft.current_term, raft.leader) == before


def test_a_vote_opens_a_term() -> None:
    nodes = [Node(name) for name in "abc"]
    raft = textbook.Raft(nodes)
    for number, node in enumerate(nodes, 1):
        assert raft.vote(node)
        assert raft.voted_for is node
        assert raft.current_term >= number
    assert [message for message in nodes[0].received if message != "start"] == nodes
    assert raft.vote(nodes[2]), "who leads already"


def test_the_log_outlives_leaders() -> None:
    raft = textbook.Raft(["a", "b", "c"])
    values = ["x = 1", {"any": ["value"]}, 3]
    for value in values:
        raft.append(value)
    assert raft.log == values
    assert raft.vote("a" if raft.leader != "a" else "b")
    raft.append("later")
    assert raft.log == [*values, "later"]
    assert all(raft.log_of(node) == raft.log for node in raft.nodes)


def test_the_log_survives_the_leader_s_crash() -> None:
    raft = textbook.Raft(["a", "b", "c", "d", "e"], seed=3)
    raft.append("kept")
    first = raft.world.leader
    assert first is not None
    raft.world.crash(first)
    assert raft.world.run_until(lambda world: world.leader not in {None, first}, seconds=10)
    assert raft.log == ["kept"]
    raft.append("more")
    raft.world.restart(first)
    raft.world.run(seconds=2)
    assert raft.log_of(raft.nodes[first - 1]) == ["kept", "more"]


def test_observers_get_the_log_and_are_never_elected() -> None:
    nodes = [Node("a"), Node("b"), Node("c"), Node("watcher", "observer")]
    raft = textbook.Raft(nodes)
    raft.append("x")
    assert raft.log_of(nodes[3]) == ["x"]
    assert not raft.vote(nodes[3])
    assert raft.world.nodes[4].vote is None


def test_one_round_with_roles() -> None:
    nodes = [SimpleNamespace(role=role, log=None) for role in ("leader", "follower", "follower", "observer")]
    for node in nodes:
        node.receive_log = lambda log, node=node: setattr(node, "log", log)
    leader = textbook.raft(nodes, "x = 1")
    assert leader.role == "leader"
    assert sorted(node.role for node in nodes) == ["follower", "follower", "leader", "observer"]
    assert all(node.log == ["x = 1"] for node in nodes)


def test_the_same_seed_elects_the_same_node() -> None:
    def elected(seed: int) -> str:
        raft = textbook.Raft("abcde", seed=seed)
        raft.start()
        return str(raft.leader)

    assert [elected(seed) for seed in range(10)] == [elected(seed) for seed in range(10)]
    assert len({elected(seed) for seed in range(10)}) > 1


def test_invalid_arguments_are_refused() -> None:
    with pytest.raises(coterie.ConfigError, match="empty"):
        textbook.Raft([])
    with pytest.raises(coterie.ConfigError, match="observers"):
        textbook.Raft([Node("a", "observer")])
    with pytest.raises(coterie.ConfigError, match="king"):
        textbook.raft([Node("a", "king")])
    with pytest.raises(coterie.UnknownNodeError, match="stranger"):
        textbook.Raft(["a"]).vote("stranger")


def test_a_minority_gets_nothing_done() -> None:
    raft = textbook.Raft(["a", "b", "c"])
    raft.append("before")
    for node in (1, 2):
        raft.world.crash(node)
    with pytest.raises((coterie.UnavailableError, coterie.UnknownOutcomeError)):
        raft.append("lost")
    for node in (1, 2):
        raft.world.restart(node)
    raft.append("after")
    assert [value for value in raft.log if value != "lost"] == ["before", "after"]
    raft.world.check()


def test_it_prints_itself() -> None:
    raft = textbook.Raft(["a"])
    raft.start()
    assert repr(raft) == "Raft(nodes=1, current_term=1, voted_for='a')"


# ── Paxos ───────────────────────────────────────────────────────────────────────────────────────────────────────────


class Listener:
    """A node that records the proposals and the decision of which the algorithm tells it."""

    def __init__(self) -> None:
        self.proposals: list[tuple[Any, int]] = []
        self.decision: Any = None

    def receive_proposal(self, value: Any, id: int) -> None:
        self.proposals.append((value, id))

    def receive_decision(self, value: Any) -> None:
        self.decision = value


def test_one_value_is_chosen_and_all_are_told() -> None:
    nodes = [Listener() for _ in range(5)]
    paxos = textbook.Paxos(nodes)
    assert paxos.propose("blue") == "blue"
    assert paxos.propose("green") == "blue"
    assert paxos.decide("red") == "blue"
    assert all(node.decision == "blue" for node in nodes)
    assert [value for value, _ in nodes[4].proposals] == ["blue", "green", "red"]
    assert len({id for _, id in nodes[4].proposals}) == 3


def test_paxos_lists_each_proposal_and_the_one_decision() -> None:
    nodes = [Listener() for _ in range(3)]
    paxos = textbook.Paxos(nodes)
    assert (paxos.proposals, paxos.accepted_values) == ([], [])
    chosen = paxos.propose_all([(0, "tea"), (2, None)])
    paxos.decide("milk")
    assert paxos.proposals == [(1, "tea"), (2, None), (3, "milk")]
    assert paxos.proposals == [(ballot, value) for value, ballot in nodes[1].proposals]
    assert paxos.accepted_values == [chosen]


def test_paxos_lists_no_decision_without_a_majority_and_no_proposal_of_a_crashed_node() -> None:
    paxos = textbook.Paxos("abc")
    paxos.crash("a")
    paxos.crash("b")
    for node in "ac":
        with pytest.raises(UnknownOutcomeError if node == "c" else UnavailableError):
            paxos.propose(f"of {node}", node=node)
    assert (paxos.proposals, paxos.accepted_values) == ([(1, "of c")], [])


def test_a_subclass_of_paxos_keeps_its_own_proposals() -> None:
    class Mine(textbook.Paxos):
        def __init__(self, nodes):
            super().__init__(nodes)
            self.proposals, self.accepted_values = {}, set()

    paxos = Mine("abc")
    assert paxos.propose("tea") == "tea"
    assert (paxos.proposals, paxos.accepted_values) == ({}, set())


def test_a_minority_may_crash_and_a_majority_may_not() -> None:
    paxos = textbook.Paxos("abcde")
    paxos.crash("a")
    paxos.crash("b")
    assert paxos.propose("blue", node="c") == "blue"
    paxos.crash("c")
    paxos.restart("a")
    assert paxos.propose("green", node="a") == "blue"
    paxos = textbook.Paxos("abcde")
    for name in "abc":
        paxos.crash(name)
    with pytest.raises(UnknownOutcomeError, match="majority"):
        paxos.propose("blue", node="e")


def test_proposers_that_duel_end_with_one_value() -> None:
    for seed in range(20):
        proposers = [textbook.Proposer(name) for name in "xyz"]
        acceptors = [textbook.Acceptor() for _ in range(5)]
        value = textbook.paxos(proposers, acceptors, seed=seed)
        assert {each.value for each in [*proposers, *acceptors]} == {value}
        assert value in {"x", "y", "z"}


def test_plain_nodes_agree_on_a_value_that_one_of_them_has() -> None:
    proposers, acceptors = [textbook.Node(id) for id in range(2)], [textbook.Node(id) for id in range(2, 5)]
    for node in proposers:
        node.data = f"of {node.id}"
    chosen = textbook.paxos(proposers, acceptors)
    assert chosen in {"of 0", "of 1"}
    assert {node.data for node in [*proposers, *acceptors]} == {chosen}
    assert textbook.paxos(["blue"], "abc") == "blue", "names propose themselves"
    for roles in ([], ["a"]), (["a"], []):
        with pytest.raises(ConfigError, match="the list is empty"):
            textbook.paxos(*roles)


def test_a_round_of_paxos_by_hand_does_what_the_function_does() -> None:
    proposers, acceptors = (
        [textbook.Proposer(name) for name in "xyz"],
        [textbook.Acceptor() for _ in range(5)],
    )
    proposer, acceptor = textbook.PaxosProposer(proposers), textbook.PaxosAcceptor(acceptors)
    acceptor.process(proposer.request())
    response = acceptor.response()
    proposer.respond(response)
    assert len(response) == 5
    assert {each.value for each in [*proposers, *acceptors]} == set(response)
    acceptor.process(["later"])
    assert acceptor.response() == response


# ── Raft by hand ────────────────────────────────────────────────────────────────────────────────────────────────────


def test_raft_by_hand_elects_and_replicates() -> None:
    nodes = [Node(name) for name in "abcde"]
    leader, followers = textbook.RaftLeader(nodes, {"x": 1}), textbook.RaftFollower(nodes)
    rounds = 0
    while not leader.log:
        followers.process(leader.request())
        leader.respond(followers.response())
        rounds += 1
    assert (leader.is_elected, leader.log, rounds) == (True, [{"x": 1}], 3)
    assert all(node.received == [nodes[0]] for node in nodes)


def test_raft_by_hand_survives_lost_and_repeated_messages() -> None:
    logs: dict[int, Any] = {}
    nodes = [SimpleNamespace(receive_log=lambda log, id=id: logs.update({id: list(log)})) for id in range(3)]
    leader, followers = textbook.RaftLeader(nodes, "kept"), textbook.RaftFollower(nodes)
    random = Random(1)
    for _ in range(300):
        request = [message for message in leader.request() if random.random() < 0.6]
        followers.process([*request, *request])
        leader.respond(message for message in followers.response() if random.random() < 0.6)
    for _ in range(5):
        followers.process(leader.request())
        leader.respond(followers.response())
    assert leader.log == ["kept"]
    assert logs == {0: ["kept"], 1: ["kept"], 2: ["kept"]}


def test_raft_by_hand_elects_nobody_without_a_majority() -> None:
    leader, followers = textbook.RaftLeader("abcde"), textbook.RaftFollower("abcde")
    for _ in range(10):
        followers.process(message for message in leader.request() if message[1] == 1)
        leader.respond(followers.response())
        assert not leader.is_elected
    with pytest.raises(ConfigError, match="at least two nodes"):
        textbook.RaftLeader("a")


# ── Nodes ───────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_five_writers_in_threads_end_with_one_value(capsys: pytest.CaptureFixture[str]) -> None:
    nodes = [textbook.Node(id) for id in range(5)]

    def spread(node: textbook.Node) -> None:
        for _ in range(20):
            for other in nodes:
                if other != node:
                    other.receive_data(node, node.id * 10)
            time.sleep(0.001)

    threads = [threading.Thread(target=spread, args=(node,)) for node in nodes]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len({node.data for node in nodes}) == 1
    lines = capsys.readouterr().out.splitlines()
    # The order of the threads decides which value wins, and who passes it on.
    winner = nodes[0].data
    informed = {
        line.partition(" received new data from ")[0] for line in lines if line.endswith(f": {winner}")
    }
    assert informed == {f"Node {node.id}" for node in nodes if node.id * 10 != winner}
    assert len(lines) <= 4 * 5, "each value reaches each node once at most"


def test_two_that_write_before_they_meet_end_with_one_value() -> None:
    one, other = textbook.Node(1), textbook.Node(2)
    one.update_data("left")
    other.update_data("right")
    one.receive_data(other, other.data)
    other.receive_data(one, one.data)
    assert one.data == other.data


def test_a_later_write_wins_wherever_it_was_made() -> None:
    one, two, three = (textbook.Node(id) for id in range(3))
    one.update_data("old")
    two.receive_data(one, "old")
    two.update_data("new")
    three.receive_data(one, "old")
    three.receive_data(two, "new")
    three.receive_data(one, "old")
    one.receive_data(three, three.data)
    assert one.data == two.data == three.data == "new"


def test_nodes_that_exchange_weights_elect_the_heaviest() -> None:
    nodes = [textbook.Node(id) for id in range(5)]
    for node, weight in zip(nodes, [0.3, 0.1, 0.9, 0.5, 0.2], strict=True):
        node.update_weight(weight)
    for node in nodes:
        for other in nodes:
            if other is not node:
                other.receive_weight(node, node.weight)
    assert {node.leader for node in nodes} == {nodes[2]}
    term = nodes[0].term
    nodes[1].update_weight(2)
    assert {node.leader for node in nodes} == {nodes[1]}
    assert nodes[0].term > term


def test_the_heaviest_that_runs_is_elected_by_a_majority() -> None:
    system = DistributedSystem([textbook.Node(id, weight=id) for id in range(5)])
    terms = []
    for expected in (4, 3, 2):
        assert system.elect().id == expected
        terms.append(system.nodes[0].term)
        system.nodes[expected].stop()
    assert terms == sorted(set(terms))
    with pytest.raises(UnavailableError, match="majority"):
        system.elect()


def test_nodes_that_have_not_voted_vote_for_1(capsys: pytest.CaptureFixture[str]) -> None:
    system = DistributedSystem([textbook.Node(id) for id in range(5)])
    system.nodes[0].stop()
    assert system.run() == 1
    assert capsys.readouterr().out.splitlines() == [f"Node {id} voted for value 1" for id in range(1, 5)]
    assert not system.nodes[0].voted
    system.stop()
    with pytest.raises(UnavailableError, match="0 of 5 nodes are running"):
        system.run()


def test_only_votes_count_once_a_node_has_voted() -> None:
    system = DistributedSystem([textbook.Node(id) for id in range(5)])
    system.nodes[3].vote("green")
    with pytest.raises(UnavailableError, match="1 of 5 nodes, which is no majority"):
        system.run()
    assert [node.voted for node in system.nodes] == [False, False, False, True, False]


def test_five_nodes_vote_and_the_majority_decides() -> None:
    nodes = [textbook.Node(id) for id in range(5)]
    system = DistributedSystem(nodes)
    system.start()
    for node, value in zip(nodes, [1, 0, 1, 0, 1], strict=True):
        assert node.vote(value)
        assert not node.vote(1 - value), "nobody votes twice"
    assert system.run() == 1
    system.join()
    assert all(node.voted for node in nodes)


def test_ten_requests_go_to_the_nodes_in_turn(capsys: pytest.CaptureFixture[str]) -> None:
    nodes = [textbook.Node(id) for id in range(5)]
    system = DistributedSystem(nodes)
    for request in range(10):
        system.process_request(request)
    lines = capsys.readouterr().out.splitlines()
    assert (lines[1], lines[6]) == ("Node 1 processed request 1", "Node 1 processed request 2")
    assert [node.requests for node in nodes] == [[0, 5], [1, 6], [2, 7], [3, 8], [4, 9]]
    assert system.select_node() in nodes


def test_nodes_print_the_values_that_they_set(capsys: pytest.CaptureFixture[str]) -> None:
    system = DistributedSystem(textbook.Node(1), [textbook.Node(2), textbook.Node(3)])
    system.set_data("x")
    assert system.data == "x"
    system.primary.stop()
    assert system.data == "x"
    system.nodes[2].set_backup("y")
    assert capsys.readouterr().out.splitlines() == [
        "Node 1 set data to x",
        "Node 2 set backup to x",
        "Node 3 set backup to x",
        "Node 3 set backup to y",
    ]


def test_a_primary_with_three_backups_takes_a_hundred_writes() -> None:
    primary, *backups = (textbook.Node(id) for id in range(4))
    system = DistributedSystem(primary, backups)
    for value in range(100):
        system.set_data(value)
        system.set_backup(value)
    assert primary.data == 99
    assert [node.backup for node in backups] == [99, 99, 99]
    primary.stop()
    assert system.data == 99, "a dead primary loses nothing"
    assert system.primary is backups[0]
    system.set_data("later")
    primary.start()
    system.set_data("last")
    assert [node.data for node in system.nodes] == ["last"] * 4
    for node in system.nodes:
        node.stop()
    with pytest.raises(UnavailableError, match="no node"):
        system.set_data("lost")


# ── Atomic commit ───────────────────────────────────────────────────────────────────────────────────────────────────


class Scripted:
    """A coordinator with scripted answers in place of participants."""

    def __init__(self, *answers: Any, unreachable: str | None = None, at: str = "") -> None:
        self.answers, self.unreachable, self.at = list(answers), unreachable, at
        self.sent: list[tuple[str, str]] = []
        self.hurry = threading.Event()  # ends the wait for a late answer

    def send(self, participant: str, word: str) -> None:
        if participant == self.unreachable and word == self.at:
            raise ConnectionError(participant)
        self.sent.append((participant, word))

    def receive_all(self) -> Any:
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        if isinstance(answer, float):
            self.hurry.wait(answer)
        return answer


@pytest.mark.parametrize(
    "answer", ["ready", ["ready", "ready"], {"a": "ready", "b": "READY"}, iter(["ready", "yes"])]
)
def test_all_are_ready_and_commit(answer: Any) -> None:
    coordinator = Scripted(answer)
    assert coterie.two_phase_commit(coordinator, ["a", "b"])
    assert coordinator.sent == [("a", "prepare"), ("b", "prepare"), ("a", "commit"), ("b", "commit")]


@pytest.mark.slow
@pytest.mark.parametrize(
    "answer", ["no", ["ready", "no"], ["no", "ready"], ["ready"], [], None, {"a": "ready"}, OSError(), 30.0]
)
def test_a_participant_that_does_not_agree_in_time_aborts_for_all(answer: Any) -> None:
    timeout = 0.5 if isinstance(answer, float) else 60  # each `send` has to be in time, too
    coordinator = Scripted(answer)
    assert not coterie.two_phase_commit(coordinator, ["a", "b"], timeout=timeout)
    coordinator.hurry.set()
    assert coordinator.sent[2:] == [("a", "abort"), ("b", "abort")]
    coordinator = Scripted("ready", answer if not isinstance(answer, Exception) else OSError())
    assert not coterie.three_phase_commit(coordinator, ["a", "b"], timeout=timeout)
    coordinator.hurry.set()
    assert coordinator.sent[2:] == [("a", "query"), ("b", "query"), ("a", "abort"), ("b", "abort")]


def test_an_unreachable_participant_aborts_the_transaction() -> None:
    coordinator = Scripted(unreachable="a", at="prepare")
    assert not coterie.two_phase_commit(coordinator, ["a", "b"])
    assert coordinator.sent == [("b", "prepare"), ("a", "abort"), ("b", "abort")]


class Late(textbook.Participant):
    """Answers "prepare" only when the test lets it."""

    def __init__(self) -> None:
        super().__init__()
        self.may_answer = threading.Event()
        self.callers: list[threading.Thread] = []

    def receive(self, word: str) -> str | None:
        if word == "prepare":
            self.callers.append(threading.current_thread())
            self.may_answer.wait(TIMEOUT)
        return super().receive(word)


@pytest.mark.slow
def test_a_participant_that_answers_too_late_aborts_the_transaction() -> None:
    other, coordinator = textbook.Participant(), textbook.Coordinator()
    for commit in (coterie.two_phase_commit, coterie.three_phase_commit):
        late = Late()
        assert not commit(coordinator, [late, other], timeout=0.5)
        assert other.committed is False
        # The late answer must not count for the next transaction.
        assert commit(coordinator, [other, textbook.Participant()])
        late.may_answer.set()
        late.callers[0].join(TIMEOUT)
        assert commit(coordinator, [other, textbook.Participant()])


class Refusing(textbook.Participant):
    def prepare(self) -> str:
        return "no"


def test_a_participant_with_a_method_that_no_message_reaches_is_refused() -> None:
    with pytest.raises(
        coterie.ConfigError, match=r"Refusing.prepare would never be called.*override receive"
    ):
        Refusing()


@pytest.mark.filterwarnings("error")
def test_a_participant_may_call_such_a_method_from_its_own_receive() -> None:
    class Dispatching(Refusing):
        def receive(self, word: str) -> str | None:
            answer = super().receive(word)
            return self.prepare() if word == "prepare" else answer

    participant = Dispatching()
    assert not coterie.two_phase_commit(textbook.Coordinator(), [participant])
    assert participant.told == ["prepare", "abort"]


def test_an_exception_that_aborts_a_transaction_is_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    assert not coterie.two_phase_commit(textbook.Coordinator(), ["no participant"])
    assert "to 'no participant' raised, which counts as a refusal: AttributeError" in caplog.text
    with pytest.raises(coterie.ConfigError, match="timeout is -1"):
        coterie.two_phase_commit(textbook.Coordinator(), [textbook.Participant()], timeout=-1)


def test_a_participant_that_misses_the_commit_is_named() -> None:
    coordinator = Scripted("ready", unreachable="a", at="commit")
    with pytest.raises(coterie.UndeliveredDecisionError, match=r"committed.*'a'") as caught:
        coterie.two_phase_commit(coordinator, ["a", "b"])
    assert isinstance(caught.value.__cause__, ConnectionError)
    assert coordinator.sent[-1] == ("b", "commit")


def test_three_phases_ask_twice() -> None:
    coordinator = Scripted(["ready", "ready"], ["yes", "yes"])
    assert coterie.three_phase_commit(coordinator, ["a", "b"])
    assert [word for _, word in coordinator.sent] == ["prepare"] * 2 + ["query"] * 2 + ["commit"] * 2


def test_committed_values_stay_in_sight_when_members_of_a_raft_are_down() -> None:
    cluster = textbook.Raft(["a", "b", "c"])
    cluster.append("x = 1")
    cluster.crash("a")
    cluster.crash("b")
    with pytest.raises((coterie.UnavailableError, coterie.UnknownOutcomeError)):
        cluster.append("x = 2")
    assert cluster.log[0] == "x = 1"
    cluster.restart("a")
    assert cluster.log[0] == "x = 1"
    with pytest.raises(coterie.UnknownNodeError, match="there is no node 'd'"):
        cluster.crash("d")
    with pytest.raises(coterie.UnknownNodeError, match="there is no member 'a'; they count from 1 to 3"):
        cluster.world.crash("a")  # type: ignore[arg-type]


def test_names_become_nodes_of_a_system() -> None:
    system = DistributedSystem(["a", "b", "c"])
    system.nodes[1].update_weight(5)
    assert system.elect().id == "b"


@pytest.mark.parametrize("value", ["x = 1", "", ("x", 1), b"x"])
def test_a_message_of_raft_by_hand_shows_a_text_and_carries_any_value(value: Any) -> None:
    leader, followers = textbook.RaftLeader(["a", "b"], value), textbook.RaftFollower(["a", "b"])
    received = []
    while not leader.log:
        request = leader.request()
        received += [str(message) for _, _, message in request]
        followers.process(request)
        leader.respond(followers.response())
    assert leader.log == [value]
    assert not isinstance(value, str) or any(f'1/3 "{value}"]' in line for line in received)


@pytest.mark.parametrize("name", ["Paxos", "PaxosAcceptor", "Raft", "RaftLeader", "RaftFollower", "raft"])
def test_a_number_of_nodes_is_refused_with_a_remedy_that_works(name: str) -> None:
    create = getattr(textbook, name)
    with pytest.raises(TypeError, match=r"nodes is 3; .* such as range\(3\)"):
        create(3)
    assert create(range(3)) is not None
