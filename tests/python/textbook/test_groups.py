"""The groups of Paxos and Raft have fixed members, and their messages print as the manual explains."""

import pytest

from coterie.textbook import Paxos, PaxosAcceptor, Raft, RaftFollower, RaftLeader


@pytest.mark.parametrize("kind", [Paxos, PaxosAcceptor, Raft, RaftLeader, RaftFollower])
def test_a_change_of_the_members_is_refused(kind):
    group = kind("abc")
    for change in (lambda nodes: nodes.append("d"), lambda nodes: nodes.pop(), lambda nodes: nodes.reverse()):
        with pytest.raises(TypeError, match="`nodes` cannot change"):
            change(group.nodes)
    with pytest.raises(TypeError, match="`nodes` cannot change"):
        group.nodes = ["a"]
    assert group.nodes == ["a", "b", "c"]


def test_raft_by_hand_prints_no_bookkeeping():
    leader, others, sent = RaftLeader("ab", "x"), RaftFollower("ab"), []
    while not leader.log:
        others.process(request := leader.request())
        leader.respond(response := others.response())
        sent += [str(message) for _, _, message in request + response]
    assert sent[2:5] == [
        "Append term=1 previous=0/1 commit=0 [1/2 no-op]",
        "HeartbeatResponse term=1",
        "Appended term=1 matched=2",
    ]
