"""Counts the votes and acknowledgments of a Raft node, and gives the reasons for its refusals."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from coterie.sim._player.narrator import counted
from coterie.sim._player.recording import State
from coterie.sim._rows import Row
from coterie.sim._values import Value

# The kind of the reply that can refuse each kind of request. A `HeartbeatResponse` stands in for a `Rejected`.
_REFUSED_BY = {
    "RequestVote": "Vote",
    "RequestPreVote": "PreVote",
    "Append": "Rejected",
    "Install": "Rejected",
}


class RaftExplainer:
    """Follows one node from its start to its crash."""

    def __init__(self, node: int, names: Mapping[int, str]) -> None:
        self._node = node
        self._names = names
        #: The node's term and vote.
        self.hard = Value("HardState", {"term": 0, "vote": None})
        # The term and the index of the last entry, and the first index of that term that the node has appended.
        self._last = (0, 0)
        self._first_of_term = 0
        self._memberships: dict[int, Value] = {}
        self._supporters: set[int] = set()
        # As a leader, the last index that each member has acknowledged.
        self._matched: dict[int, int] = {}
        # The last request of each peer, by the kind of the reply that can refuse it.
        self._requests: dict[tuple[int, str], Value] = {}

    def restore(self, checkpoint: Value) -> None:
        """Note that a checkpoint replaces the log."""
        index, membership = checkpoint["membership"]
        self._memberships = {index: membership}
        self._last = (checkpoint["base"]["term"], checkpoint["base"]["index"])

    def append(self, runs: Sequence[Value], last_index: int) -> None:
        """Note entries that replace all from their first index on."""
        if not runs:
            return
        self._memberships = {index: it for index, it in self._memberships.items() if index < runs[0]["first"]}
        for run in runs:
            if run["payload"].kind == "Membership":
                self._memberships[run["first"]] = run["payload"][0]
            if run["term"] != self._last[0]:
                self._first_of_term = run["first"]
            self._last = (run["term"], last_index)

    def explain(self, row: Row, message: Any, state: State) -> str | None:
        """Return a sentence about a message that the node receives or sends."""
        # A Python process may send anything to a Raft node.
        if not (isinstance(message, Value) and isinstance(message.fields.get("term"), int)):
            return None
        if row.peer is None or row.peer not in self._names:
            return None
        name = self._names[self._node]
        if row.verb == "receive":
            if message.kind in _REFUSED_BY:
                self._requests[row.peer, _REFUSED_BY[message.kind]] = message
            count = self._count(row.peer, message, state)
            return count and f"{name} has {count}."
        if message.kind == "RequestPreVote":
            self._supporters = {self._node}
        elif message.kind == "Vote" and row.peer == self._node:  # an election begins
            self._supporters = set()
            self._matched = {}
        reason = self._reason(row.peer, message, state)
        return reason and f"{name} refuses, because {reason}."

    def _count(self, sender: int, message: Value, state: State) -> str | None:
        terms_ahead = message["term"] - self.hard["term"]
        match state.role, terms_ahead, message:
            case ("pre-candidate", 1, Value("PreVote", {"granted": True})) | (
                "candidate",
                0,
                Value("Vote", {"granted": True}),
            ):
                self._supporters.add(sender)
                return self._among_voters(
                    self._supporters, "votes" if message.kind == "Vote" else "pre-votes"
                )
            case "leader", 0, Value("Appended", {"matched": index}) | Value("Stored", {"last": index}):
                self._matched[sender] = max(index, self._matched.get(sender, 0))
                # A leader counts only for uncommitted entries of its own term (§5.4.2 of the paper).
                if index <= (state.committed or 0) or index < self._first_of_term:
                    return None
                holders = {member for member, matched in self._matched.items() if matched >= index}
                return self._among_voters(holders, f"acknowledgments of entry {index}")
            case _:
                return None

    def _among_voters(self, members: set[int], things: str) -> str | None:
        if not self._memberships:
            return None
        membership = self._memberships[max(self._memberships)]
        voters = {voter for voter, _weight in membership["voters"]}
        count = len(members & voters)
        if old := set(membership["outgoing"]):
            both = f"{count} of {len(voters)} new voters and {len(members & old)} of {len(old)} old ones"
            return f"the {things} from {both}, and needs a majority of each"
        return counted(count, len(voters), things)

    def _reason(self, peer: int, reply: Value, state: State) -> str | None:
        """Return why the node refuses the last request of a peer, if the reply is a refusal."""
        request = self._requests.get((peer, "Rejected" if reply.kind == "HeartbeatResponse" else reply.kind))
        is_refusal = reply.kind == "Rejected" or reply.fields.get("granted") is False
        if request is None or not (is_refusal or reply.kind == "HeartbeatResponse"):
            return None
        # A pre-vote asks about a term that has not begun.
        if reply["term"] >= request["term"] + (request.kind != "RequestPreVote"):
            return f"it is already in term {reply['term']}"
        if reply.kind == "Rejected":
            return f"its log does not match the leader's at entry {reply['previous']}"
        return self._reason_against_candidate(peer, request, state) if is_refusal else None

    def _reason_against_candidate(self, peer: int, request: Value, state: State) -> str:
        vote = self.hard["vote"]
        if request["term"] == self.hard["term"] and vote not in {None, peer}:
            candidate = "itself" if vote == self._node else self._names[vote]
            return f"it has voted for {candidate} in term {request['term']}"
        if (request["last"]["term"], request["last"]["index"]) < self._last:
            return f"its log is more up to date than that of {self._names[peer]}"
        return "it is the leader" if state.role == "leader" else "a leader may still be active"
