"""The numbers of `textbook.play`, and the textbooks' formulas that the notebook plots."""

import math
import pickle
from statistics import mean

import pandas as pd
import pytest

from coterie import sim, textbook
from coterie.exceptions import ConfigError

BEGIN = (0.001, "request", 1)


@pytest.mark.parametrize("n", [4, 7])
def test_each_phase_has_the_messages_of_the_textbooks(n):
    def messages(protocol):
        return textbook.play(protocol, nodes=n, seconds=0.02).messages

    def each(*kinds):
        return dict.fromkeys(kinds, n - 1)

    assert messages("commit") == each("Prepare", "Vote", "Commit")
    assert messages("three-phase commit") == each("Prepare", "Vote", "Ready", "Acknowledged", "Commit")
    learning = {"Chosen": n * (n - 1), "Learned": n * (n - 1)}
    assert messages("paxos") == each("Prepare", "Promise", "Accept", "Accepted") | learning
    assert sum(messages("ledger")[kind] for kind in ("Propose", "Notarize", "Finalize")) == 2 * n * (n - 1)
    raft = textbook.play("raft", nodes=n, seconds=0.51)
    assert raft.messages["RequestVote"] == raft.messages["Vote"] >= n - 1
    sent = raft.trace.filter(verb="send", start=0.5, end=0.502)
    assert sum(row.kind == "Append" and bool(row.value["entries"]) for row in sent) == n - 1
    assert sum(row.kind == "Appended" for row in sent) == n - 1


@pytest.mark.parametrize(
    ("protocol", "kinds"),
    [
        ("paxos", {"Prepare", "Promise"}),
        ("commit", {"Prepare", "Vote", "Ask", "State", "Abort"}),
        ("gossip", {"Version", "Value"}),
    ],
)
def test_the_kinds_have_the_players_names(protocol, kinds):
    request = BEGIN if protocol == "commit" else (*BEGIN, "blue")
    run = textbook.play(protocol, actions=[request, (0.003, "crash", 1), (0.8, "restart", 1)], seconds=1)
    assert set(run.messages) == kinds


def test_the_heartbeats_of_raft_are_counted_apart_from_its_entries():
    short, long = (textbook.play("raft", seconds=seconds).messages for seconds in (0.6, 1))
    assert short["Append"] == long["Append"] > 0
    assert short["Heartbeat"] < long["Heartbeat"]


@pytest.mark.parametrize(
    ("protocol", "decision", "trips"),
    [
        ("primary-backup", "blue", 1),
        ("raft", "blue", 3),
        ("commit", "committed", 3),
        ("ledger", "blue", 3),
        ("paxos", "blue", 5),
        ("three-phase commit", "committed", 5),
    ],
)
def test_the_delay_counts_the_trips_whatever_the_number_of_nodes(protocol, decision, trips):
    for nodes in (4, 7):
        run = textbook.play(protocol, nodes=nodes, seconds=0.51)
        assert (run.decision, math.floor(run.delay * 1000)) == (decision, trips)


def test_an_election_is_decided_when_all_follow_the_last_leader():
    run = textbook.play("election", seconds=1)
    assert run.decision == "n3"
    assert run.states["n1"] == {"status": "up", "role": "follower", "weight": 1, "term": 2, "leader": "n3"}
    assert run.delay == run.decided_at == run.trace.filter(verb="notify")[-1].at


@pytest.mark.parametrize("crash", [0.002, 0.0033])
def test_two_phases_block_without_the_coordinator_and_three_do_not(crash):
    actions = [BEGIN, (crash, "crash", 1)]
    two = textbook.play("commit", actions=actions)
    assert (two.decision, two.decided_at, two.delay) == (None, None, None)
    assert (two.states["n1"]["status"], two.states["n2"]["state"]) == ("down", "blocked")
    assert "Commit" not in two.messages, "a message that dies with its sender's disk write was never sent"
    assert textbook.play("three-phase commit", actions=actions).decision == "aborted"


def test_three_phases_commit_without_the_coordinator_once_a_participant_is_ready():
    assert textbook.play("three-phase commit", actions=[BEGIN, (0.004, "crash", 1)]).decision == "committed"


def test_nodes_that_disagree_have_no_decision():
    writes = [(0.01, "request", 1, "tea"), (0.01, "request", 2, "7")]
    run = textbook.play("gossip", nodes=2, actions=writes, faults=[sim.Partition(side=(1,))], seconds=0.3)
    assert [state["value"] for state in run.states.values()] == ["tea", "7"]
    assert run.decision is None
    assert run.messages.total() == len(run.trace.filter(verb="lost")) > 0


def test_a_ledger_decides_without_its_liar():
    run = textbook.play("ledger", actions=[(0.001, "lie", 4), (0.01, "request", 1, "x")], seconds=0.5)
    assert (run.states["n4"]["role"], run.decision) == ("liar", "x")


def test_raft_keeps_its_decision_under_a_new_leader_and_has_none_without_a_leader():
    write = (0.1, "request", 1, "x")
    run = textbook.play("raft", actions=[write, (0.2, "crash", 3)], seconds=0.8)
    assert (run.states["n3"]["role"], run.states["n1"]["term"] > 1) == ("leader", True)
    assert (run.decision, round(run.delay, 3)) == ("x", 0.003)
    assert textbook.play("raft", actions=[(0, "request", 1, "x")], seconds=0.1).decision is None


@pytest.mark.parametrize("protocol", ["raft", "ledger", "paxos", "gossip"])
@pytest.mark.parametrize("value", ["no-op", "config", "empty", "–", "two\nlines", "\ufffd"])
def test_the_decision_is_the_value_whatever_the_player_shows_for_it(protocol, value):
    run = textbook.play(protocol, nodes=2, actions=[(0.05, "request", 1, value)], seconds=0.25)
    assert run.decision == value


@pytest.mark.parametrize("protocol", ["raft", "ledger", "paxos", "gossip", "primary-backup"])
def test_an_empty_value_is_refused(protocol):
    with pytest.raises(ConfigError, match="has an empty value"):
        textbook.play(protocol, actions=[(0.1, "request", 1, "")])


def test_a_ledger_decides_on_the_last_value_of_a_block_with_several():
    run = textbook.play("ledger", actions=[(0.01, "request", 1, it) for it in "abc"], seconds=0.1)
    assert run.states["n1"]["committed"] < 3
    assert run.decision == "c"


def test_raft_decides_on_a_repeated_value_when_it_is_committed_again():
    run = textbook.play("raft", actions=[(at, "request", 1, "x") for at in (0.1, 0.2)], seconds=0.3)
    assert (run.decision, round(run.decided_at, 3)) == ("x", 0.203)


def test_a_state_has_its_committed_value_behind_many_uncommitted_ones():
    writes = [(0.1 + number / 10_000, "request", 1, number) for number in range(20)]
    run = textbook.play("raft", actions=writes, seconds=0.1025)
    (leader,) = (state for state in run.states.values() if state["role"] == "leader")
    assert leader["entry"] == str(leader["committed"] - 3)  # the log begins with the members and a no-op


def test_two_phases_commit_only_if_no_request_and_no_vote_is_lost():
    runs = (
        textbook.play("commit", seed=seed, faults=[sim.Drop(rate=0.2)], seconds=0.01) for seed in range(100)
    )
    share = mean(run.states["n1"]["state"] == "committed" for run in runs)
    assert share == pytest.approx(0.8**4, abs=0.1)  # two standard deviations


@pytest.mark.parametrize("n", [8, pytest.param(32, marks=pytest.mark.slow)])
def test_the_rounds_of_gossip_grow_with_the_logarithm(n):
    rounds = mean(textbook.play("gossip", nodes=n, seed=seed, seconds=0.6).delay / 0.1 for seed in range(4))
    assert math.log(n, 3) < rounds < math.log2(n)


def test_pandas_takes_a_table_in_which_a_missing_kind_counts_as_zero():
    runs = [textbook.play("commit", seed=5), textbook.play("commit", actions=[BEGIN, (0.002, "crash", 1)])]
    table = pd.DataFrame(textbook.tabulate(iter(runs)))
    assert table.loc[0, ["protocol", "nodes", "seed", "decision", "messages"]].tolist() == [
        "commit",
        3,
        5,
        "committed",
        6,
    ]
    assert table["Commit"].tolist() == [2, 0]
    assert table["delay"].mean() == runs[0].delay
    assert pd.DataFrame(textbook.tabulate([])).empty


def test_an_experiment_is_a_player_that_can_be_pickled():
    run = textbook.play("paxos")
    copy = pickle.loads(pickle.dumps(run))
    assert isinstance(copy, sim.Player)
    assert (copy.html, copy.messages, copy.states, copy.delay) == (
        run.html,
        run.messages,
        run.states,
        run.delay,
    )
