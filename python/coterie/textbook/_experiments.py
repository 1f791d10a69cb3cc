"""The numbers of a run of a protocol, and a table of many runs."""

from __future__ import annotations

from ast import literal_eval
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from coterie.sim import Player, Row, Trace
from coterie.sim._player.recording import PlayerEvent, State
from coterie.sim._values import Value

# The player's words for the kinds of messages that a trace names otherwise.
_KINDS = {"Prepared": "Promise", "Stand": "State", "Offer": "Version"}


class Experiment(Player):
    """A run of :func:`play`: a player with the run's messages, decision and final states.

    Attributes
    ----------
    protocol : str
        The name of the protocol.
    seed : int
        The seed of the run.
    trace : coterie.sim.Trace
        All events of the run.
    messages : collections.Counter
        How many messages of each kind the nodes have sent to each other in the whole run, including heartbeats and
        lost messages. The kinds have the names that the player shows. In `trace`, a "Promise" has the kind "Prepared",
        "Commit" and "Abort" are "Decided", "State" is "Stand", "Version" is "Offer", and "Heartbeat" is "Append".
    states : dict of str to dict
        The final state of "n1", "n2" and so on: its "status" ("up", "down" or "paused"), its "role" if it has one, and
        the facts that the player shows. A node with a log also has "committed", the index of its last committed entry,
        and "entry", the last committed value. A crashed node has its state at the crash.
    decision : str or None
        What all nodes agree on at the end, except for crashed nodes and liars: the value, "committed" or "aborted", the
        leader, or a log's last committed value. None if one of them has no decision, or if they disagree.
    decided_at : float or None
        The time in seconds since which all of them have that decision.
    delay : float or None
        The seconds from the first request until `decided_at`; from the start if no request came before it.

    Examples
    --------
    >>> from coterie import textbook
    >>> run = textbook.play("commit", nodes=5)
    >>> run.messages
    Counter({'Prepare': 4, 'Vote': 4, 'Commit': 4})
    >>> run.decision, round(run.delay, 3)
    ('committed', 0.003)
    >>> run.states["n2"]
    {'status': 'up', 'role': 'participant', 'state': 'committed'}
    """

    def __init__(
        self,
        protocol: str,
        seed: int,
        trace: Trace,
        events: Sequence[PlayerEvent],
        agreed: Sequence[str],
        requests: Iterable[float],
    ) -> None:
        super().__init__(events[0].states, events)
        self.protocol = protocol
        self.seed = seed
        self.trace = trace
        self.messages = Counter(_kind(row) for row in trace.filter(verb="send") if row.peer != row.node)
        self.states: dict[str, dict[str, Any]] = {}
        # What each node has to agree on, and since when it has that.
        outcomes: dict[str, tuple[Any, ...]] = {}
        since: dict[str, float] = {}
        for event in events:
            for name, state in event.states.items():
                self.states[name] = _as_dict(state)
                # A log may have the same value twice, so its position counts, too.
                outcome = (*(self.states[name].get(fact) for fact in agreed), state.last_command)
                if outcome != outcomes.get(name):
                    outcomes[name] = outcome
                    since[name] = event.at
        running = [
            name for name, it in self.states.items() if it["status"] != "down" and it.get("role") != "liar"
        ]
        self.decision: str | None = None
        self.decided_at: float | None = None
        self.delay: float | None = None
        if len({outcomes[name] for name in running}) != 1:
            return
        decision = outcomes[running[0]][0]
        if decision is not None and (agreed[0] != "state" or decision in {"committed", "aborted"}):
            self.decision = decision
            self.decided_at = end = max(since[name] for name in running)
            self.delay = round(end - min((at for at in requests if at <= end), default=0.0), 9)


def _kind(row: Row) -> str:
    """Return the player's name for the message of a row."""
    match row.value:
        case Value("Decided", {"0": commits}):
            return "Commit" if commits else "Abort"
        case Value("Append", {"beat": Value(), "entries": ()}):
            return "Heartbeat"
        case _:
            return _KINDS.get(row.kind, row.kind)


def _as_dict(state: State) -> dict[str, Any]:
    """Return a node's state as plain values, and not as the texts that a player shows."""
    values: dict[str, Any] = {"status": state.status}
    if state.role:
        values["role"] = state.role
    for label, text in state.facts.items():
        is_literal = text.isdigit() or label in {"chosen", "value"}
        values[label] = None if text == "–" else literal_eval(text) if is_literal else text
    if state.committed is not None:
        values["committed"] = state.committed
        values["entry"] = state.last_command and state.last_command[1].decode(errors="replace")
    return values


def tabulate(experiments: Iterable[Experiment]) -> dict[str, list[Any]]:
    """Return a table with a row for each run, as columns: ``pandas.DataFrame(tabulate(runs))``.

    Parameters
    ----------
    experiments : iterable of Experiment
        What :func:`play` has returned. A generator keeps only one run in memory.

    Returns
    -------
    dict of str to list
        The columns "protocol", "nodes", "seed", "decision", "delay" and "messages", which is the total. Then each kind
        of message has a column, with 0 for the runs that have sent none.

    Examples
    --------
    >>> from coterie import textbook
    >>> table = textbook.tabulate(textbook.play("commit", nodes=nodes) for nodes in (3, 5, 9))
    >>> table["messages"], table["Vote"]
    ([6, 12, 24], [2, 4, 8])
    """
    names = ("protocol", "nodes", "seed", "decision", "delay", "messages")
    table: dict[str, list[Any]] = {name: [] for name in names}
    counts = []
    for run in experiments:
        row = (run.protocol, len(run.states), run.seed, run.decision, run.delay, run.messages.total())
        for name, value in zip(names, row, strict=True):
            table[name].append(value)
        counts.append(run.messages)
    kinds = dict.fromkeys(kind for count in counts for kind in count)
    return table | {kind: [count[kind] for count in counts] for kind in kinds}
