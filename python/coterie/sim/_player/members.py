"""The narrator of a `World`, whose members are Raft nodes or Python processes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar

from coterie.sim._player.narrator import Narrator, joined
from coterie.sim._player.raft_explanations import RaftExplainer
from coterie.sim._player.recording import LOG_SHOWN, Entry, State
from coterie.sim._rows import Row
from coterie.sim._values import Value, short, unwrapped

_INPUTS = frozenset({"receive", "expire", "request", "link"})


class WorldNarrator(Narrator):
    """Reads Raft nodes from their records, and Python processes from the `snapshots` after each of their inputs.

    `command` returns the text to show for a command in a log.
    """

    TIMERS: ClassVar[Mapping[str, str]] = {
        "Election": "has not heard from a leader",
        "Heartbeat": "is due for a heartbeat",
        "Quorum": "checks whether a majority still answers",
    }

    def __init__(
        self,
        names: Sequence[str],
        snapshots: Mapping[int, Sequence[State]],
        command: Callable[[str], str] = str,
    ) -> None:
        self._snapshots: dict[int, Iterator[State]] = {node: iter(it) for node, it in snapshots.items()}
        self._command = command
        # The roles that Python processes have reported in events.
        self._roles: dict[int, tuple[str, int | None]] = {}
        # The entries of each Raft node by index, in ascending order.
        self._logs: dict[int, dict[int, Entry]] = {}
        self._explainers: dict[int, RaftExplainer] = {}
        super().__init__(names)

    def initial(self, node: int) -> State:
        if node in self._snapshots:
            return State()
        self._logs[node] = {}
        self._explainers[node] = RaftExplainer(node, self.names)
        return State("follower", {"term": "0", "voted for": "–"}, color=0, log=(), committed=0)

    def read(self, node: int, row: Row, value: Any) -> None:
        if node in self._snapshots:
            self._read_process(node, row, value)
            return
        super().read(node, row, value)
        match row.verb, unwrapped(value):
            case "become", _:
                self.update(node, role=_role(row))
            case "notify", Value("Committed", {"0": runs}) | Value("Apply", {"entries": runs}):
                self._commit(node, max(self._entries(runs), default=0))
                for run in runs:
                    if run["payload"].kind == "Commands" and (commands := run["payload"][0]):
                        self.update(node, last_command=(run["first"] + len(commands) - 1, commands[-1]))
            case _:
                pass

    def _read_process(self, node: int, row: Row, value: object) -> None:
        if row.verb == "start" and value:
            self._roles.pop(node, None)
        elif row.verb == "become":
            self._roles[node] = (_role(row), row.term)
        elif row.verb not in _INPUTS:
            return
        if row.verb != "become":
            # After an exception, the rest of a batch of inputs reaches no process.
            self.states[node] = next(self._snapshots[node], self.states[node])
        if node in self._roles:
            role, term = self._roles[node]
            self.states[node] = replace(self.states[node], role=role, color=term)

    def apply(self, node: int, record: Value) -> None:
        if record.kind == "HardState":
            self._set_hard_state(node, record[0])
        elif record.kind == "Append":
            self._append(node, record[0], 1)
        elif record.kind == "Checkpoint":
            checkpoint = record[0]
            self._set_hard_state(node, checkpoint["hard"])
            self._logs[node].clear()
            self._explainers[node].restore(checkpoint)
            snapshot = checkpoint["snapshot"]
            self._commit(node, snapshot["id"]["last"]["index"] if snapshot else 0)
            self._append(node, checkpoint["entries"], checkpoint["base"]["index"] + 1)

    def _set_hard_state(self, node: int, hard: Value) -> None:
        self._explainers[node].hard = hard
        facts = {"term": str(hard["term"]), "voted for": self.names.get(hard["vote"], "–")}
        self.update(node, facts, color=hard["term"])

    def _append(self, node: int, runs: Sequence[Value], first_if_empty: int) -> None:
        log = self._logs[node]
        entries = self._entries(runs)
        first = min(entries, default=first_if_empty)
        while log and next(reversed(log)) >= first:
            log.popitem()
        log.update(entries)
        end = max(entries, default=first - 1) + 1
        self._explainers[node].append(runs, end - 1)
        last_entries = [log[index] for index in range(end - LOG_SHOWN, end) if index in log]
        self.update(node, log=last_entries, first=end - len(last_entries))

    def _commit(self, node: int, index: int) -> None:
        self.update(node, committed=max(index, self.states[node].committed or 0))

    def _entries(self, runs: Sequence[Value]) -> dict[int, Entry]:
        entries = {}
        for run in runs:
            payload = run["payload"]
            if payload.kind == "Commands":
                texts = list(map(self._shown, payload[0]))
            else:
                texts = ["no-op" if payload.kind == "Blank" else "config"]
            entries.update(
                {index: Entry(text, run["term"]) for index, text in enumerate(texts, run["first"])}
            )
        return entries

    def _shown(self, command: bytes) -> str:
        text = command.decode(errors="replace")
        return self._command(text) if text.isprintable() and "\ufffd" not in text else "data"

    def explain(self, node: int, row: Row, message: Any) -> str | None:
        if node in self._snapshots:
            return None
        return self._explainers[node].explain(row, unwrapped(message), self.states[node])

    def words(self, value: Any) -> str:
        return super().words(unwrapped(value))

    def label(self, message: Any) -> str:
        match unwrapped(message):
            case Value("Append", {"beat": Value(), "entries": ()}):
                return "Heartbeat"
            case _:
                return super().label(message)

    def shows_timer(self, node: int, name: str) -> bool:
        # A Raft node postpones its election timer without setting it again, so its inputs carry the deadline.
        return node in self._snapshots and super().shows_timer(node, name)

    def heard_itself(self, node: int, message: Any) -> str:
        if node in self._snapshots:
            return f"receives {self.label(message)} from itself"
        return super().heard_itself(node, message)

    def asked(self, request: Any) -> str:
        match request:
            case Value("Propose", {"commands": [bytes(), *_] as commands, "deadline": _}):
                return f"is asked to append {short(joined([repr(self._shown(it)) for it in commands]), 50)}"
            case Value("Command" | "Query" as kind, {"deadline": _}) if not self._snapshots:
                return f"gets a {'write' if kind == 'Command' else 'read'} from a client"
            case _:
                return super().asked(request)

    def answered(self, answer: Value) -> str | None:
        match answer["value"] if self._logs else None:
            case Value("Committed" | "Result" | "Queried") if answer.kind == "Ok":
                return "answers the client"
            case Value("NotLeader"):
                return "refuses, because it is not the leader"
            case Value() if answer.kind == "Err":
                return f"answers with an error ({short(answer['reason'], 80)})"
            case _:
                return super().answered(answer)

    def changes(self, before: State, after: State) -> tuple[list[str], bool]:
        if after.committed is None:
            return _changes_of_process(before, after)
        clauses = _changes_of_role(before, after)
        is_key = after.role != before.role and bool({"leader", "candidate"} & {before.role, after.role})
        is_key = is_key or (after.role == "candidate" and after.facts["term"] != before.facts["term"])
        old = dict(enumerate(before.log or (), before.first))
        new = [index for index, entry in enumerate(after.log or (), after.first) if old.get(index) != entry]
        if new and new[0] in old:
            clauses.append(f"replaces its entries from {new[0]} on with the leader's")
            is_key = True
        elif new:
            clauses.append(f"appends {_entries(before.first + len(old), new[-1])}")
        if after.committed > (committed := before.committed or 0):
            clauses.append(f"commits {_entries(committed + 1, after.committed)}")
            is_key = is_key or after.role == "leader"
        return clauses, is_key


def _role(row: Row) -> str:
    return (row.role or "").replace("PreCandidate", "pre-candidate").lower()


def _entries(first: int, last: int) -> str:
    return f"entry {last}" if first >= last else f"entries {first} to {last}"


def _changes_of_role(before: State, after: State) -> list[str]:
    term = after.facts["term"]
    has_new_term = term != before.facts["term"]
    if after.role == "leader" != before.role:
        return [f"becomes the leader of term {term}"]
    if after.role == "candidate" and has_new_term:
        return [f"starts an election for term {term}"]
    clauses = ["steps down"] if before.role == "leader" != after.role else []
    vote = after.facts["voted for"]
    if vote != "–" and (has_new_term or vote != before.facts["voted for"]):
        clauses.append(f"votes for {vote} in term {term}")
    elif has_new_term:
        clauses.append(f"moves to term {term}")
    return clauses


def _changes_of_process(before: State, after: State) -> tuple[list[str], bool]:
    has_new_role = bool(after.role) and after.role != before.role
    clauses = [f"becomes {after.role}"] if has_new_role else []
    changed = after.changed_since(before)
    if after.log is not None and after.digests.get("log") != before.digests.get("log"):
        changed.append("log")
    if len(changed) <= 2 and all(label in after.facts or label in after.edits for label in changed):
        clauses += (after.edits.get(label) or f"sets {label} to {after.facts[label]}" for label in changed)
    elif changed:
        clauses.append(f"changes its state ({short(', '.join(changed), 50)})")
    return clauses, has_new_role
