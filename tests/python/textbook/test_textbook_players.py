"""The players of the textbook's classes and protocols."""

from __future__ import annotations

import pytest

import coterie
from coterie import sim, textbook
from coterie.sim._player import live
from coterie.textbook import DistributedSystem, Node, _playing


def states(player: sim.Player) -> dict:
    return {name: state for event in player._events for name, state in event.states.items()}


def facts(player: sim.Player, label: str) -> list[str]:
    return [state.facts[label] for state in states(player).values()]


@pytest.mark.parametrize("seed", range(4))
def test_paxos_shows_the_duel_that_it_has_decided(seed: int) -> None:
    paxos = textbook.Paxos(["a", "b", "c"], seed=seed)
    paxos.crash("c")
    chosen = paxos.propose_all([(0, "blue"), (1, {"x": 1})])
    assert facts(paxos.play(), "chosen") == [repr(chosen), repr(chosen), "–"]
    assert "promises to ignore ballots below 1.b" in str(paxos.play())
    assert "data-recording" in paxos._repr_html_()


def test_raft_shows_the_appended_values() -> None:
    cluster = textbook.Raft([textbook.Follower("a"), textbook.Follower("a"), object()])
    cluster.append([1, 2])
    shown = states(cluster.play())
    assert list(shown) == ["a#1", "a#2", "n3"]
    assert {(state.log[-1].text, state.committed) for state in shown.values()} == {("[1, 2]", 3)}


def test_a_ledger_shows_its_blocks_and_its_liars() -> None:
    ledger = textbook.Ledger("abcd")
    ledger.append('Ann pays "é"')
    ledger.lie("d")
    ledger.append("Bob pays")
    shown = states(ledger.play())
    assert [entry.text for entry in shown["a"].log] == [block.entries[0] for block in ledger.blocks]
    assert (shown["a"].committed, shown["d"].role) == (2, "liar")
    assert "d begins to lie" in str(ledger.play())
    assert "crashes" not in str(ledger.play())


def test_a_system_shows_its_election_its_gossip_and_its_backups() -> None:
    a, b, c = nodes = [Node("a", 1.5), Node("b", 7), Node("c", 5)]
    system = DistributedSystem(nodes)
    system.elect()
    b.stop()
    system.elect()
    shown = states(system.play())
    assert shown["a"].facts == {"weight": "1.5", "term": str(a.term), "leader": "c"}
    assert shown["b"].status == "down"
    a.update_data("news")
    c.receive_data(a, "news")
    assert facts(system.play(), "value") == ["'news'", "0", "'news'"]
    system.set_data("x")
    a.stop()
    system.set_data("y")
    assert facts(system.play(), "value") == ["'x'", "–", "'y'"]
    assert states(system.play())["c"].role == "primary"


def test_a_coordinator_shows_its_messages() -> None:
    coordinator = textbook.Coordinator()
    coterie.two_phase_commit(coordinator, [textbook.Participant(), textbook.Participant(agrees=False)])
    assert "c receives no from p2." in [event.sentence for event in coordinator.play()._events]
    assert states(coordinator.play())["p1"].facts == {"told": "abort"}


def test_new_and_large_groups_can_be_displayed() -> None:
    for group in (textbook.Paxos("a"), textbook.Raft("a"), textbook.Coordinator(), DistributedSystem(["a"])):
        assert "data-recording" in group._repr_html_()
    assert textbook.Paxos(range(33))._repr_html_() is None


def test_a_displayed_raft_or_paxos_opens_at_its_present_state_and_its_player_at_the_beginning() -> None:
    for group in (textbook.Paxos("abc"), textbook.Raft("abc")):
        assert " data-opens-at-end>" in group._repr_html_()
        assert " data-opens-at-end>" not in group.play().html


def test_only_the_first_operations_are_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_playing, "CALLS_MAX", 3)
    system = DistributedSystem(["a", "b"])
    for number in range(5):
        system.set_data(number)
    assert "only the first 3 operations" in str(system.play())


@pytest.mark.parametrize(
    ("protocol", "label", "value"),
    [
        ("paxos", "chosen", "'blue'"),
        ("commit", "state", "committed"),
        ("three-phase commit", "state", "committed"),
        ("gossip", "value", "'blue'"),
        ("election", "leader", "n3"),
        ("primary-backup", "value", "'blue'"),
        ("ledger", "height", "1"),
    ],
)
def test_all_nodes_agree_in_each_protocol(protocol: str, label: str, value: str) -> None:
    assert set(facts(textbook.play(protocol, seconds=1), label)) == {value}


def test_two_phases_block_where_three_do_not() -> None:
    actions = [(0.001, "request", 1), (0.002, "crash", 1)]
    assert facts(textbook.play("commit", actions=actions), "state")[1:] == ["blocked"] * 2
    assert facts(textbook.play("three-phase commit", actions=actions), "state")[1:] == ["aborted"] * 2
    assert facts(textbook.play("commit", actions=[*actions, (1, "restart", 1)]), "state") == ["aborted"] * 3


@pytest.mark.slow
@pytest.mark.parametrize("protocol", _playing._PROTOCOLS)
@pytest.mark.parametrize("seed", range(3))
def test_each_protocol_plays_under_all_faults(protocol: str, seed: int) -> None:
    faults = sim.Swarm(share=1.0, interval=0.3, length=0.2, early=1.0).draw(seed, members=4, seconds=2)
    player = textbook.play(protocol, nodes=4, seed=seed, faults=faults)
    assert all(event.sentence.endswith(".") for event in player._events)


@pytest.mark.parametrize(
    ("protocol", "verb"), [("commit", "request"), ("primary-backup", "promote"), ("gossip", "request")]
)
def test_the_code_of_a_live_player_replays_its_clicks(protocol: str, verb: str) -> None:
    plan = live.LivePlan(sim.Faults(), (), 0.5)
    session = live.Session(plan, lambda plan: _playing._run(protocol, 3, 1, plan), lambda _, text: text)
    session.click({"verb": verb, "member": 0, "value": "v", "at": 0.1})
    session.click({"verb": "cut", "member": 0, "other": 1, "at": 0.1015})
    names = {}
    exec(session.code.replace("textbook.play", "player = textbook.play"), names)
    assert names["player"].html == session.player.html


@pytest.mark.parametrize(
    ("protocol", "settings", "problem"),
    [
        ("2pc", {}, "it must be one of"),
        ("paxos", {"nodes": 1}, "nodes"),
        ("paxos", {"seconds": 1e9}, "at most 60"),
        ("paxos", {"actions": [(0, "lie", 1)]}, "not an action"),
        ("paxos", {"actions": [(0, "request", 1)]}, "one value"),
        ("paxos", {"actions": [(3, "crash", 1)]}, "the run ends"),
        ("paxos", {"actions": [(0, "crash", 4)]}, "no node 4"),
        ("election", {"actions": [(0, "request", 1, "heavy")]}, "whole number"),
    ],
)
def test_invalid_settings_are_refused(protocol: str, settings: dict, problem: str) -> None:
    with pytest.raises((coterie.ConfigError, coterie.UnknownNodeError), match=problem):
        textbook.play(protocol, **settings)


def test_a_promise_tells_the_value_that_it_reports() -> None:
    actions = [(0.001, "request", 1, "blue"), (0.0045, "crash", 1), (0.008, "request", 3, "green")]
    narration = str(textbook.play("paxos", actions=actions, seconds=0.016))
    assert narration.count("which has accepted") == 1
    assert "receives Promise 2.n3 from n2 (which has accepted 'blue' in 1.n1), accepts 'blue'" in narration


def test_a_participant_tells_why_it_votes() -> None:
    assert "n2 finds that it can commit, gives up its right to abort" in str(textbook.play("commit"))


def test_a_leader_does_not_reply_to_an_acknowledgement() -> None:
    cluster = textbook.Raft("abc")
    cluster.append("x")
    assert "commits entries 1 to 2 and sends Append to" in str(cluster.play())
