"""Traces hold values, from which the diagram and the player take their names, changes and explanations."""

from __future__ import annotations

import enum
import pickle
import re
from collections import OrderedDict
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import pytest

from coterie import raft, sim, textbook
from coterie.raft import requests
from coterie.sim._player import live
from coterie.textbook import _playing


def explanations(player: sim.Player) -> list[str]:
    return [event.explanation for event in player._events if event.explanation]


def states(player: sim.Player) -> dict:
    return {name: state for event in player._events for name, state in event.states.items()}


def stormy(seed: int, seconds: float, **settings: object) -> sim.World:
    faults = sim.Faults.swarm(share=0.8, interval=0.7, length=0.4, horizon=seconds)
    world = sim.World(lambda id: raft.Node(id, **settings), members=5, seed=seed, record=True, faults=faults)
    while world.now < seconds:
        if world.leader:
            world.request(world.leader, requests.Propose((b"x",)))
        world.run(0.25)
    return world


def test_all_rows_of_a_message_have_its_id_and_its_value() -> None:
    faults = [sim.Duplicate(rate=0.3), sim.Drop(rate=0.2), sim.Crash(node=1, start=0.1)]
    world = sim.World(raft.Node, members=3, seed=7, record=True, faults=faults)
    world.run(0.3)
    sent = [row for row in world.trace if row.verb in {"send", "promise"}]
    by_id = {row.message_id: row for row in sent}
    assert len(by_id) == len(sent)
    landed = [row for row in world.trace if row.verb in {"receive", "lost"}]
    assert all(row.value == by_id[row.message_id].value and row.kind in row.text for row in landed)
    assert len({row.message_id for row in landed}) < len(landed), "a duplicate has the id of its original"


def test_a_trace_keeps_its_values_in_a_pickle_and_is_drawn_alike_without_them() -> None:
    trace = stormy(1, 1.0).trace[:1500]
    assert [row.value for row in pickle.loads(pickle.dumps(trace))] == [row.value for row in trace]
    old = sim.Trace(trace.columns(), before=trace.before.columns())
    assert list(old) == list(trace)
    assert old[0].value is None
    assert old.plot().svg == trace.plot().svg


class Phase(enum.Enum):
    PREPARE = 1


@dataclass(frozen=True)
class Prepare:
    ballot: int


@dataclass(frozen=True)
class Envelope:
    ballot: int
    kind: Phase


class Accept(NamedTuple):
    value: str


@pytest.mark.parametrize(
    ("message", "name"),
    [
        (Prepare(1), "Prepare"),
        (Envelope(1, Phase.PREPARE), "PREPARE"),
        (Accept("x"), "Accept"),
        (("prepare", 1), "prepare"),
        ([Phase.PREPARE, 1], "PREPARE"),
        ({"ballot": 1, "type": "prepare"}, "prepare"),
        ({"term": 1, "kind": "vote", "granted": False}, "vote no"),
        (Phase.PREPARE, "PREPARE"),
        ("prepare", "prepare"),
        (7, "7"),
        (None, "None"),
    ],
)
def test_a_message_is_named_by_its_kind(message: object, name: str) -> None:
    class Sender(sim.Process):
        def request(self, now, id, request, out):
            out.send(2, request)

    world = sim.World(Sender, members=2, record=True)
    world.request(1, message)
    world.run(0.1)
    assert f"sends {name} to n2." in str(world.play())
    assert f"-{name}-" in world.plot().text(ascii=True)
    assert f">{name}<" in world.plot().svg


class Box:
    def __init__(self) -> None:
        self.items = list(range(100))


class Store(sim.Process):
    def start(self, now, random, records, out):
        self.data = dict.fromkeys(range(100) if self.id == 1 else reversed(range(100)), 0)
        self.box = Box()
        self.pairs = [(number, []) for number in range(100)]

    def request(self, now, id, key, out):
        if key == "box":
            self.box.items[50] = None
            self.pairs[50][1].append(1)
        else:
            self.data[key] = 1


def test_changes_and_differences_are_found_in_whole_values() -> None:
    world = sim.World(Store, members=2, record=True)
    world.run(0.1)
    before = states(world.play())
    assert before["n1"].digests == before["n2"].digests
    for key in (50, "box"):
        world.request(1, key)
        world.run(0.1)
    after = states(world.play())["n1"]
    assert after.facts == before["n1"].facts
    assert after.changed_since(before["n1"]) == ["data", "box", "pairs"]
    assert "n1 gets the request 50 and sets data[50] to 1." in str(world.play())


@pytest.mark.slow
@pytest.mark.parametrize("protocol", _playing._PROTOCOLS)
def test_the_first_click_crashes_a_member_until_its_restart(protocol: str) -> None:
    plan = live.LivePlan(sim.Faults(), (), 0.1)
    session = live.Session(plan, lambda plan: _playing._run(protocol, 4, 0, plan), lambda _, text: text)
    session.click({"verb": "crash", "member": 1, "at": 0.0})
    assert [state.status for state in states(session.player).values()] == ["up", "down", "up", "up"]
    assert not [event for event in session.player._events if event.member == "n2" and event.sends]
    session.click({"verb": "restart", "member": 1, "at": 0.05})
    assert states(session.player)["n2"].status == "up"


def test_a_world_shows_a_member_that_never_starts() -> None:
    world = sim.World(raft.Node, members=3, seed=7, record=True)
    world.crash(2)
    world.run(0.1)
    assert states(world.play())["n2"].status == "down"
    assert "n2 crashes" in world.plot().svg


def test_an_election_timer_is_reset_by_heartbeats_and_runs_out_without_them() -> None:
    world = sim.World(raft.Node, members=3, seed=7, record=True)
    world.run(1)
    world.partition([1])
    world.run(1)
    events = world.play()._events
    countdowns = [it for event in events for it in event.countdowns]
    due_by_start = {start: due for member, start, due in countdowns if member == "n1" and 0.1 < start < 1}
    assert len(due_by_start) > 3
    timeout = next(it for it in events if it.sentence.startswith("n1 has not heard from a leader"))
    assert timeout.at == pytest.approx(due_by_start[max(due_by_start)], abs=1e-4)
    assert [due for member, _, due in countdowns if member == "n3"][-1] is None


def test_raft_counts_and_gives_reasons() -> None:
    world = sim.World(raft.Node, members=5, seed=7, record=True)
    world.run(0.2)
    leader = world.leader
    behind = leader % 5 + 1
    world.partition([behind])
    world.request(leader, requests.Propose((b"x",)))
    world.run(1)
    world.partition([leader], [behind])
    told = explanations(world.play())
    assert f"n{leader} has 2 of 5 votes, and needs 3." in told
    assert f"n{leader} has 3 of 5 votes, a majority." in told
    assert f"n{leader} has 3 of 5 acknowledgments of entry 3, a majority." in told
    world.heal()
    world.partition([leader], [behind])
    world.run(1)
    assert f"because its log is more up to date than that of n{behind}." in " ".join(
        explanations(world.play())
    )


@pytest.mark.slow
@pytest.mark.parametrize("pre_vote", [False, True])
@pytest.mark.parametrize("seed", range(4))
def test_a_majority_is_reported_exactly_when_raft_acts_on_it(seed: int, pre_vote: bool) -> None:
    events = stormy(seed, 5.0, pre_vote=pre_vote).play()._events
    assert any("becomes the leader" in event.sentence for event in events)
    for index, event in enumerate(events):
        if "becomes the leader" in event.sentence:
            assert "votes, a majority" in event.explanation
        if match := re.search(r"of entry (\d+), a majority", event.explanation):
            later = [
                it.states[event.member] for it in events[index : index + 12] if event.member in it.states
            ]
            assert any(state.status == "down" or state.committed >= int(match[1]) for state in later)


def test_paxos_counts_and_gives_reasons() -> None:
    actions = [(0.001, "request", 1, "blue"), (0.001, "request", 3, "green")]
    told = explanations(textbook.play("paxos", actions=actions))
    assert "n3 refuses, because it has promised ballot 1.n3, which is above 1.n1." in told
    assert "n3 has 1 of 3 promises for ballot 1.n3, and needs 2." in told
    assert "n3 has 2 of 3 acceptances for ballot 1.n3, a majority." in told


def test_a_coordinator_needs_all_votes() -> None:
    votes = ["n1 has 1 of 2 votes, and needs all.", "n1 has 2 of 2 votes, all that it needs."]
    assert explanations(textbook.play("commit")) == votes
    acknowledgments = [it.replace("votes", "acknowledgments") for it in votes]
    assert explanations(textbook.play("three-phase commit")) == votes + acknowledgments


class Clock:
    def __init__(self):
        self._counts = {1: 0}


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (lambda: np.zeros(5000), lambda state: state.put(2500, 1e-10)),
        (Clock, lambda state: state._counts.update({1: 1})),
        (lambda: OrderedDict(a=1, b=2), lambda state: state.move_to_end("a")),
        (lambda: {"key": {"versions": [1]}}, lambda state: state["key"]["versions"].append(2)),
    ],
)
def test_a_change_that_a_short_text_would_hide_is_told(make, change) -> None:
    class Holder(sim.Process):
        def start(self, now, random, records, out):
            self.state = make()

        def request(self, now, id, changes, out):
            if changes:
                change(self.state)

    world = sim.World(Holder, members=1, record=True)
    for changes in (False, False, True, False):
        world.request(1, changes)
        world.run(0.1)
    requests = [line for line in str(world.play()).splitlines() if "gets the request" in line]
    assert ["sets state" in line for line in requests] == [False, False, True, False]


def test_a_member_that_is_paused_from_the_beginning_does_not_restart() -> None:
    world = sim.World(sim.Process, members=2, record=True, faults=[sim.Pause(node=1, start=0, length=0.5)])
    world.run(1)
    assert not [event for event in world.play()._events if "restarts" in event.sentence]


def test_a_message_that_a_crash_keeps_from_leaving_is_told_as_lost() -> None:
    player = textbook.play("commit", actions=[(0.001, "request", 1), (0.0033, "crash", 1)])
    assert str(player).count("Its Commit has to wait for the disk, and is lost in the crash") == 1
