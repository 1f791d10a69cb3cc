"""Filtering a trace by verb."""

import pickle
from collections import Counter

import pytest

import coterie
from coterie import raft, sim, textbook


def sent(trace):
    return [row for row in trace.filter(verb="send") if row.peer != row.node]


class Promiser(sim.Process):
    def request(self, now, id, request, out):
        out.persist(request)
        out.promise(2, "stored")


def test_the_sent_messages_of_an_election_include_the_votes():
    cluster = textbook.Raft(["a", "b", "c"])
    cluster.start()
    kinds = Counter(row.kind for row in sent(cluster.world.trace))
    assert kinds["RequestVote"] == kinds["Vote"] == 2
    assert kinds.total() == cluster.world.statistics["sent"]


@pytest.mark.parametrize("seed", range(4))
def test_the_filter_agrees_with_the_statistics_under_faults(seed):
    world = sim.World(raft.Node, members=3, seed=seed, record=True)
    world.run(seconds=3, faults=sim.Faults.swarm())
    assert len(sent(world.trace)) == world.statistics["sent"]


@pytest.mark.parametrize(
    ("faults", "count"),
    [
        ([], 1),
        ([sim.StalledDisk(node=1)], 0),
        ([sim.StalledDisk(node=1, length=0.5)], 1),
        ([sim.StalledDisk(node=1, length=0.5), sim.Crash(node=1, start=0.2, length=0.1)], 0),
        ([sim.Crash(node=1, start=0.2)], 1),
        ([sim.FailSync(node=1, start=0.05)], 0),
    ],
)
def test_a_promise_is_sent_only_if_its_wait_for_the_disk_ends(faults, count):
    world = sim.World(lambda id: Promiser(), members=2, faults=faults, record=True)
    world.run(seconds=0.1)
    world.request(1, "x")
    world.run(seconds=1)
    trace = world.trace
    assert world.statistics["sent"] == count
    for part in (trace, trace[3:], trace.filter(text="stored"), trace.filter(verb="promise")):
        assert len(part.filter(verb="promise")) == 1
        assert len(sent(part)) == len(sent(pickle.loads(pickle.dumps(part)))) == count


@pytest.mark.parametrize("verb", ["sent", "Send", ""])
def test_a_verb_that_does_not_exist_is_refused(verb):
    with pytest.raises(coterie.ConfigError, match="must be one of start, receive"):
        sim.World(raft.Node, members=3, record=True).trace.filter(verb=verb)


def test_only_a_recording_can_be_asked_for_effects():
    quiet, recorded = (sim.World(raft.Node, members=3, record=record) for record in (False, True))
    for world in (quiet, recorded):
        world.run(seconds=0.5)
    with pytest.raises(coterie.ConfigError, match="record=True"):
        quiet.trace.filter(verb="send")
    assert quiet.trace.filter(verb="receive")
    assert not recorded.trace.filter(verb="receive").filter(verb="send")
