"""What the player shows of the textbook's protocols."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar

from coterie.sim._player.narrator import Narrator, counted
from coterie.sim._player.recording import LOG_SHOWN, Entry, State
from coterie.sim._player.texts import digest_of
from coterie.sim._rows import Row
from coterie.sim._values import Value, short


def _as_text(value: bytes) -> str:
    return repr(value.decode(errors="replace"))


class TextbookNarrator(Narrator):
    """The base class, for protocols that pass values as bytes. `show` returns the text for such a value."""

    def __init__(self, names: Sequence[str], show: Callable[[bytes], str] = _as_text) -> None:
        self._show = show
        self._colors: dict[str, int] = {}
        # The members from which each member has an answer, by what they have answered.
        self._answers: defaultdict[int, defaultdict[object, set[int | None]]] = defaultdict(
            lambda: defaultdict(set)
        )
        super().__init__(names)

    def read(self, node: int, row: Row, value: Any) -> None:
        if row.verb == "start":
            self._answers.pop(node, None)
        super().read(node, row, value)

    def count(self, node: int, row: Row, question: object) -> int:
        """Note that a member has received an answer. Return how many members have answered that question."""
        senders = self._answers[node][question]
        senders.add(row.peer)
        return len(senders)

    def majority_sentence(self, node: int, count: int, things: str) -> str:
        """Say whether a member has answers from a majority."""
        return f"{self.names[node]} has {counted(count, len(self.names), things)}."

    def refusal(self, node: int, reason: str) -> str:
        """Say why a member refuses."""
        return f"{self.names[node]} refuses, because {reason}."

    def store(self, node: int, label: str, value: bytes, **fields: Any) -> None:
        """Set the fact by which replicas are compared. The member gets the color of the value."""
        text = self.words(value)
        digests = {label: digest_of(value.hex())}
        self.update(node, {label: text}, color=self.color_of(text), digests=digests, **fields)

    def color_of(self, value: str) -> int:
        """Return a number that is the same for equal values."""
        return self._colors.setdefault(value, len(self._colors) + 1)

    def words(self, value: Any) -> str:
        match value:
            case bytes():
                return self._show(value) if value else "–"
            case Value("Ballot" | "GossipVersion", fields):
                count, node = fields.values()
                return (
                    f"{count}.{self.names[node]}" if node else str(count)
                )  # "2.n1" is the second round of n1
            case Value(kind, fields) if fields:
                parts = (
                    ("" if name.isdigit() else f"{name}=") + self.words(it) for name, it in fields.items()
                )
                return f"{kind}({', '.join(parts)})"
            case tuple():
                return f"({', '.join(map(self.words, value))})"
            case _:
                return super().words(value)


class PaxosNarrator(TextbookNarrator):
    """Shows ballots, promises and accepted values. A member has the color of its value."""

    PHRASES: ClassVar[Mapping[str, str]] = {
        "promised": "promises to ignore ballots below {}",
        "accepted": "accepts {}",
        "chosen": "learns that {} is chosen",
    }
    KEY_FACTS = frozenset({"accepted", "chosen"})
    TIMERS: ClassVar[Mapping[str, str]] = {"Retry": "has waited in vain for answers"}

    def __init__(self, names: Sequence[str], show: Callable[[bytes], str] = _as_text) -> None:
        # The kind and the ballot of the answers that each proposer waits for.
        self._awaited: dict[int, tuple[str, Value]] = {}
        super().__init__(names, show)

    def initial(self, node: int) -> State:
        self._awaited.pop(node, None)
        return State("acceptor", {"promised": "–", "accepted": "–", "chosen": "–"})

    def read(self, node: int, row: Row, value: Any) -> None:
        super().read(node, row, value)
        if row.verb == "promise" and value.kind == "Prepare":
            self.update(node, role="proposer")
            self._awaited[node] = ("Prepared", value[0])
        elif row.verb == "send" and value.kind == "Accept":
            self._awaited[node] = ("Accepted", value[0])

    def apply(self, node: int, record: Value) -> None:
        if record.kind == "Chosen":
            self._awaited.pop(node, None)
            self.store(node, "chosen", record[0], role="decided")
            return
        ballot = self.words(record[0])
        self.update(node, {"promised": ballot})
        if record.kind == "Accepted":
            value = self.words(record[1])
            self.update(node, {"accepted": f"{value} in {ballot}"}, color=self.color_of(value))

    def explain(self, node: int, row: Row, message: Any) -> str | None:
        match row.verb, message:
            case "receive", Value("Prepared", {"ballot": ballot}) | Value("Accepted", {"0": ballot}):
                question = (message.kind, ballot)
                if self._awaited.get(node) != question:
                    return None
                things = "promises" if message.kind == "Prepared" else "acceptances"
                count = self.count(node, row, question)
                if message.kind == "Prepared" and count > len(self.names) // 2 + 1:
                    sender = self.names[row.peer or 0]
                    return (
                        f"The promise of {sender} changes nothing, because a majority has promised before it."
                    )
                return self.majority_sentence(node, count, f"{things} for ballot {self.words(ballot)}")
            case "send", Value("Refused", {"ballot": ballot, "promised": promised}):
                return self.refusal(
                    node,
                    f"it has promised ballot {self.words(promised)}, which is above {self.words(ballot)}",
                )
            case _:
                return None

    def label(self, message: Any) -> str:
        name = "Promise" if message.kind == "Prepared" else message.kind
        details = list(message.fields.values())
        # An `Accept` is known by its value, and most other messages by their ballots.
        detail = details[-1:] if name == "Accept" else details[:1]
        return " ".join([name, *(short(self.words(it), 12) for it in detail)])

    def remark(self, message: Any) -> str | None:
        match message:
            case Value("Prepared", {"accepted": (ballot, value)}):
                return f"which has accepted {short(self.words(value), 20)} in {self.words(ballot)}"
            case _:
                return None

    def asked(self, request: Any) -> str:
        return f"wants to propose {self.words(request[0])}"

    def answered(self, answer: Value) -> str | None:  # noqa: ARG002 - the answer is the chosen value
        return "answers the client"


class CommitNarrator(TextbookNarrator):
    """Shows how far each member has come in two-phase or three-phase commit."""

    TIMERS: ClassVar[Mapping[str, str]] = {"Silence": "has waited in vain for a message"}
    _CLAUSES: ClassVar[Mapping[str, str]] = {
        "prepared": "gives up its right to abort",
        "ready": "knows that all have voted yes",
        "blocked": "is blocked without the outcome",
        "committed": "commits",
        "aborted": "aborts",
    }
    _COLORS: ClassVar[Mapping[str, int]] = {
        "prepared": 1,
        "ready": 5,
        "blocked": 2,
        "committed": 3,
        "aborted": 6,
    }

    def __init__(self, names: Sequence[str]) -> None:
        super().__init__(names)
        # When each member began its first round of questions in its current state.
        self._asking_since: dict[int, float] = {}

    def initial(self, node: int) -> State:
        return State("coordinator" if node == 1 else "participant", {"state": "idle"})

    def read(self, node: int, row: Row, value: Any) -> None:
        super().read(node, row, value)
        match value:
            case Value("Decided", {"0": commits}) if row.verb in {"promise", "notify"}:
                self._enter(node, "committed" if commits else "aborted")
            case Value("Ask") if self._is_blocked(node, row):
                self._enter(node, "blocked")
            case _:
                pass

    def _is_blocked(self, node: int, row: Row) -> bool:
        """Return whether a question shows that a member can only wait: the first round of questions was in vain."""
        if row.verb == "send":
            return self._asking_since.setdefault(node, row.at) < row.at
        states = [self.states[member].facts["state"] for member in (node, row.peer or node)]
        return row.verb == "receive" and states == ["prepared", "blocked"]

    def apply(self, node: int, record: Value) -> None:
        self._enter(node, "asking" if record.kind == "Asked" else record.kind.lower())

    def _enter(self, node: int, state: str) -> None:
        if state != "blocked":
            self._asking_since.pop(node, None)
        self.update(node, {"state": state}, color=self._COLORS.get(state), digests={"state": state})

    def explain(self, node: int, row: Row, message: Any) -> str | None:
        state = self.states[node].facts["state"]
        if row.verb != "receive" or (message.kind, state) not in {
            ("Vote", "asking"),
            ("Acknowledged", "ready"),
        }:
            return None
        if message.kind == "Vote" and not message[0]:
            return "One vote against is enough to abort."
        things = "votes" if message.kind == "Vote" else "acknowledgments"
        return all_needed(self.names[node], self.count(node, row, things), len(self.names) - 1, things)

    def label(self, message: Any) -> str:
        match message.kind:
            case "Stand":
                return f"State: {message['state'].kind.lower()}"
            case "Vote":
                return "Vote yes" if message[0] else "Vote no"
            case "Decided":
                return "Commit" if message[0] else "Abort"
            case _:
                return super().label(message)

    def heard_application(self, request: Any) -> str:
        if request.kind == "Vote":
            return f"finds that it {'can' if request[0] else 'cannot'} commit"
        return super().heard_application(request)

    def asked(self, request: Any) -> str:  # noqa: ARG002 - clients have only one request
        return "is asked to commit the transaction"

    def answered(self, answer: Value) -> str | None:
        return None if answer.kind == "Ok" else f"refuses, because {answer['reason']}"

    def changes(self, before: State, after: State) -> tuple[list[str], bool]:
        clause = self._CLAUSES.get(after.facts["state"]) if after.facts != before.facts else None
        return ([clause], True) if clause else ([], False)


def all_needed(name: str, count: int, total: int, things: str) -> str:
    """Say whether a coordinator has the answers of all participants."""
    return f"{name} has {count} of {total} {things}, {'all that it needs' if count == total else 'and needs all'}."


class GossipNarrator(TextbookNarrator):
    """Shows each member's value and its version. A member has the color of its value."""

    PHRASES: ClassVar[Mapping[str, str]] = {"value": "now has {}"}
    KEY_FACTS = frozenset({"version"})
    TIMERS: ClassVar[Mapping[str, str]] = {"Round": "picks a peer at random"}

    def initial(self, node: int) -> State:  # noqa: ARG002 - all members begin alike
        return State(facts={"value": "–", "version": "0"})

    def apply(self, node: int, record: Value) -> None:
        self.store(node, "value", record["value"])
        self.update(node, {"version": self.words(record["version"])})

    def label(self, message: Any) -> str:
        if message.kind == "Offer":
            return f"Version {self.words(message[0])}"
        return f"Value {short(self.words(message[0]['value']), 12)}"

    def is_heartbeat(self, message: Any) -> bool:
        versions = {state.facts["version"] for state in self.states.values() if state.status != "down"}
        return message.kind == "Offer" and len(versions) == 1

    def asked(self, request: Any) -> str:  # noqa: ARG002 - the sentence goes on with the value
        return "gets a write from a client"

    def answered(self, answer: Value) -> str | None:  # noqa: ARG002 - the write is the news
        return None


class ElectionNarrator(TextbookNarrator):
    """Shows weights, terms and votes. The terms are shown higher by `earlier_terms`."""

    TIMERS: ClassVar[Mapping[str, str]] = {
        "Election": "has not heard from a heavier leader",
        "Lead": "is due for a heartbeat",
    }

    def __init__(self, names: Sequence[str], weights: Sequence[object] = (), earlier_terms: int = 0) -> None:
        self._weights = weights or range(1, len(names) + 1)
        self._earlier_terms = earlier_terms
        # Each member's last vote, and the last message that it has received from each peer.
        self._votes: dict[int, Value] = {}
        self._heard: dict[tuple[int, int | None], Value] = {}
        super().__init__(names)

    def initial(self, node: int) -> State:
        self._votes.pop(node, None)
        facts = {"weight": str(self._weights[node - 1]), "term": str(self._earlier_terms), "leader": "–"}
        return State("follower", facts, color=self._earlier_terms)

    def read(self, node: int, row: Row, value: Any) -> None:
        super().read(node, row, value)
        if row.verb == "receive":
            self._heard[node, row.peer] = value
            self._see_term(node, value["term"])
        elif row.verb == "promise" and value.kind == "Campaign":
            self.update(node, role="candidate")
        elif row.verb == "notify":
            leader = value["leader"]
            self.update(node, {"leader": self.names[leader]}, role="leader" if leader == node else "follower")
        elif row.verb == "request":
            self.update(node, {"weight": str(value[0])})

    def apply(self, node: int, record: Value) -> None:
        self._votes[node] = record
        self._see_term(node, record["term"])

    def _see_term(self, node: int, core_term: int) -> None:
        term = core_term + self._earlier_terms
        if term > int(self.states[node].facts["term"]):
            self.update(node, {"term": str(term), "leader": "–"}, role="follower", color=term)

    def explain(self, node: int, row: Row, message: Any) -> str | None:
        if message.kind != "Vote":
            return None
        term = message["term"] + self._earlier_terms
        state = self.states[node]
        if row.verb == "receive":
            counts = message["granted"] and state.role == "candidate" and state.facts["term"] == str(term)
            return self.majority_sentence(node, self.count(node, row, term), "votes") if counts else None
        if message["granted"]:
            return None
        vote = self._votes.get(node)
        if self._heard[node, row.peer]["term"] < message["term"]:
            return self.refusal(node, f"it is already in term {term}")
        if vote and vote["term"] == message["term"] and vote["candidate"] != row.peer:
            candidate = "itself" if vote["candidate"] == node else self.names[vote["candidate"]]
            return self.refusal(node, f"it has voted for {candidate} in term {term}")
        return self.refusal(node, "it outweighs the candidate")

    def is_heartbeat(self, message: Any) -> bool:
        return bool(message.kind == "Lead")

    def shows_timer(self, node: int, name: str) -> bool:  # noqa: ARG002 - all members are alike
        return name == "Election"

    def words(self, value: Any) -> str:
        # The messages have the core's own terms and weights, which may differ from those that are shown.
        return self.label(value)

    def asked(self, request: Any) -> str:
        return f"gets the weight {request[0]}"

    def answered(self, answer: Value) -> str | None:  # noqa: ARG002 - the answer is empty
        return None

    def changes(self, before: State, after: State) -> tuple[list[str], bool]:
        term = after.facts["term"]
        leader = after.facts["leader"]
        if after.role == "leader" != before.role:
            return [f"becomes the leader of term {term}"], True
        if after.role == "candidate" and term != before.facts["term"]:
            return [f"starts an election for term {term}"], True
        if leader not in {"–", before.facts["leader"]}:
            return [f"follows {leader}"], True
        return (["steps down"], True) if before.role == "leader" != after.role else ([], False)


class ReplicationNarrator(TextbookNarrator):
    """Shows the value of a primary and its backups. A member has the color of its value."""

    PHRASES: ClassVar[Mapping[str, str]] = {"value": "stores {}", "view": "enters view {}"}
    KEY_FACTS = frozenset({"value"})
    TIMERS: ClassVar[Mapping[str, str]] = {"Retry": "has waited in vain for a backup"}

    def initial(self, node: int) -> State:  # noqa: ARG002 - all members begin alike
        return State(facts={"value": "–", "view": "–"})

    def apply(self, node: int, record: Value) -> None:
        if record.kind == "View":
            view = record[0]
            self.update(
                node, {"view": str(view["epoch"])}, role="primary" if view["primary"] == node else "backup"
            )
        elif record[1]:
            self.store(node, "value", record[1])

    def explain(self, node: int, row: Row, message: Any) -> str | None:
        if row.verb != "receive" and message.kind == "Superseded":
            return self.refusal(node, f"it is already in view {message[0]}")
        return None

    def asked(self, request: Any) -> str:
        return "is made the primary" if request.kind == "View" else "gets a write from a client"

    def answered(self, answer: Value) -> str | None:
        phrases = {
            "NotPrimary": "refuses, because it is not the primary",
            "Serves": "begins to serve clients",
            "Written": "confirms the write to the client",
        }
        return phrases.get(answer["value"].kind) or f"answers with an error ({answer['reason']})"


class LedgerNarrator(TextbookNarrator):
    """Shows each member's chain as a log of blocks."""

    TIMERS: ClassVar[Mapping[str, str]] = {
        "Skip": "has waited in vain for a block",
        "Ask": "may have missed something",
    }

    def __init__(self, names: Sequence[str]) -> None:
        self._chains: dict[int, list[Entry]] = {}
        super().__init__(names)

    def initial(self, node: int) -> State:
        self._chains[node] = []
        return State("honest", {"height": "1"}, log=(), committed=0)

    def read(self, node: int, row: Row, value: Any) -> None:
        super().read(node, row, value)
        if row.verb == "notify":
            self._chains[node].append(self._block(value[0]))
            self._show_chain(node, [])
            if entries := value[0]["entries"]:
                self.update(node, last_command=(len(self._chains[node]), entries[-1]["data"]))

    def apply(self, node: int, record: Value) -> None:
        if record.kind == "Voted":
            ballot = record[0]
            self.update(node, {"height": str(ballot["height"])})
            if ballot["kind"].kind != "Finalize":
                self._show_chain(node, [self._block(record[1])] if record[1] else [])

    def _block(self, block: Value) -> Entry:
        return Entry(
            ", ".join(entry["data"].decode(errors="replace") for entry in block["entries"]) or "empty"
        )

    def _show_chain(self, node: int, proposed: list[Entry]) -> None:
        chain = self._chains[node]
        last = chain[-LOG_SHOWN:]
        self.update(node, log=last + proposed, first=len(chain) - len(last) + 1, committed=len(chain))

    def words(self, value: Any) -> str:
        # Hashes and signatures would fill the tooltip.
        match value:
            case Value("Vote", {"0": part}) | Value(
                "CertifiedHeight", {"certificate": Value(_, {"ballot": part})}
            ):
                return self.words(part)
            case Value("Propose", {"block": block}):
                return f"Propose({self.words(block)})"
            case Value("LedgerBallot", {"kind": kind, "height": height}):
                return f"{kind.kind}(height={height})"
            case Value("BlockId", {"height": height}):
                return str(height)
            case _:
                return super().words(value)

    def is_heartbeat(self, message: Any) -> bool:
        return bool(message.kind == "Ask")

    def timer_name(self, timer: Any) -> str:
        _face, name = timer  # a liar has two faces, each with its own timers
        return super().timer_name(name)

    def shows_timer(self, node: int, name: str) -> bool:  # noqa: ARG002 - all members are alike
        return name == "Skip"

    def asked(self, request: Any) -> str:
        return f"is asked to append {short(self.words(request[0]['data']), 40)}"

    def answered(self, answer: Value) -> str | None:  # noqa: ARG002 - the answer is the block's height
        return "answers the client"

    def changes(self, before: State, after: State) -> tuple[list[str], bool]:
        if after.committed != before.committed:
            return [f"makes block {after.committed} final"], True
        is_proposed = after.first + len(after.log or ()) - 1 > (after.committed or 0)
        return (["votes for the proposed block"] if is_proposed and after.log != before.log else []), False
