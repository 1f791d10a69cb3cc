"""The events that a player shows, which know nothing of any protocol, and their encoding for the browser."""

from __future__ import annotations

import base64
import itertools
import json
import zlib
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Literal, NamedTuple

from coterie.sim._values import short

#: The greatest number of events in a player.
EVENTS_MAX = 5_000
#: The greatest size of the encoded events, so that a notebook with several players stays under a megabyte.
BYTES_MAX = 100_000
#: The number of last log entries that are shown.
LOG_SHOWN = 10


class Entry(NamedTuple):
    """An entry of a log. Entries of the same term have the same color."""

    text: str
    term: int | None = None


@dataclass(frozen=True, slots=True)
class State:
    """What the player shows of a member."""

    #: A member whose role is "leader", "primary", "coordinator" or "proposer" is highlighted.
    role: str = ""
    #: Values by their labels. The first one also stands beside the member.
    facts: Mapping[str, str] = field(default_factory=dict)
    status: Literal["up", "down", "paused"] = "up"
    #: Members with the same number, such as a term, have the same color.
    color: int | None = None
    #: The last entries of the log; None if the member has no log.
    log: Sequence[Entry] | None = None
    #: The index of ``log[0]``.
    first: int = 1
    #: The index of the last committed entry; None if the log has no such notion.
    committed: int | None = None
    #: Digests of the whole values of the facts that replicas are compared by, and of the "log".
    digests: Mapping[str, str] = field(default_factory=dict)
    #: What the last input has done to some facts, such as "sets data['x'] to 1".
    edits: Mapping[str, str] = field(default_factory=dict, compare=False)
    #: The index and the whole value of the last committed entry that a client has asked for.
    last_command: tuple[int, bytes] | None = None

    def changed_since(self, before: State) -> list[str]:
        """Return the labels of the facts whose values differ from those of an earlier state."""
        return [label for label in self.facts if self.value_of(label) != before.value_of(label)]

    def value_of(self, label: str) -> str | None:
        """Return a text that is equal only for equal values of a fact."""
        return self.digests.get(label, self.facts.get(label))


def _set_state(state: State, values: list[object]) -> None:
    # The pickles of releases up to 0.6 lack the last fields.
    defaults = State()
    for position, it in enumerate(fields(State)):
        object.__setattr__(
            state, it.name, values[position] if position < len(values) else getattr(defaults, it.name)
        )


# Early releases of Python 3.11 replace this method if the class itself defines it.
State.__setstate__ = _set_state  # type: ignore[attr-defined]


#: A member, the time from which on its ring shows a timer, and when that is due (None if no timer runs).
#: It is a plain tuple, so that the pickles of players name no class for it.
Countdown = tuple[str, float, float | None]


@dataclass(slots=True, eq=False)
class Message:
    """A message, which travels from the event that sends this object to the event at which it arrives."""

    sender: str
    receiver: str
    #: A word or two, which travel with the message.
    label: str
    #: The whole message, for its tooltip.
    text: str = ""
    #: When the message entered the network, in seconds. A live player needs this time to drop the message.
    sent: float | None = None


@dataclass(slots=True, eq=False)
class PlayerEvent:
    """One step of a player. Members are given by their names.

    Examples
    --------
    >>> from coterie.sim import Player
    >>> put = Message("worker", "store", "put")
    >>> stored = State("store", {"x": "1"})
    >>> events = [
    ...     PlayerEvent(0.0, "worker calls put.", "worker", sends=[put]),
    ...     PlayerEvent(0.1, "store sets x.", "store", "key", {"store": stored}, arrives=put),
    ... ]
    >>> print(Player(["worker", "store"], events))
    0.100000 s  store sets x.
    """

    #: The time in seconds.
    at: float
    #: What happens, in one plain sentence.
    sentence: str
    #: The member at which it happens.
    member: str | None = None
    #: "Next key event" stops at "key", and "routine" is hidden with the heartbeats.
    importance: Literal["routine", "normal", "key"] = "normal"
    #: The new states of the members that change.
    states: dict[str, State] = field(default_factory=dict)
    sends: list[Message] = field(default_factory=list)
    #: The message that arrives. If no event has sent it, it leaves at the event before.
    arrives: Message | None = None
    #: The messages that are lost.
    lost: list[Message] = field(default_factory=list)
    #: The timers that are set or stopped, at this event or before the next one.
    countdowns: list[Countdown] = field(default_factory=list)
    #: All links that are cut from now on, as (sender, receiver); None if they do not change.
    cuts: Collection[tuple[str, str]] | None = None
    #: The labels of all faults that are active from now on; None if they do not change.
    faults: Sequence[str] | None = None
    #: Sentences that count votes, or give the reason for a refusal.
    explanation: str = ""

    def __setstate__(self, state: tuple[None, dict[str, Any]]) -> None:
        # The pickles of releases up to 0.6 have other fields.
        defaults = PlayerEvent(0.0, "")
        for it in fields(self):
            setattr(self, it.name, state[1].get(it.name, getattr(defaults, it.name)))


def encode(members: Sequence[str], events: Sequence[PlayerEvent], start: float) -> tuple[str, int]:
    """Return the events from `start` on as compressed JSON in Base64, and their number.

    A run that is too long loses its heartbeats first, and then its beginning: a failure is at the end.
    """
    wanted = [index for index, event in enumerate(events) if event.at >= start]
    others = [index for index in wanted if events[index].importance != "routine"] or wanted
    kept = wanted if len(wanted) <= EVENTS_MAX else others[-EVENTS_MAX:]
    while True:
        note = ""
        if len(kept) < len(wanted):
            selection = "all but the heartbeats" if kept == others else f"from {events[kept[0]].at:.6g} s on"
            note = f"This run has {len(wanted):,} events, and {len(kept):,} are shown: {selection}."
        text = json.dumps({"note": note, **_table(members, events, set(kept))}, separators=(",", ":"))
        data = base64.b64encode(zlib.compress(text.encode())).decode()
        if len(data) <= BYTES_MAX or len(kept) <= 1:
            return data, len(kept)
        kept = others if len(others) < len(kept) else kept[len(kept) // 3 + 1 :]


def _table(members: Sequence[str], events: Sequence[PlayerEvent], kept: set[int]) -> dict[str, Any]:
    """Return the kept events and their messages as JSON values. Each takes over the changes of those before it."""
    number = {name: index for index, name in enumerate(members)}
    rows: list[dict[str, Any]] = []
    messages: list[dict[str, Any]] = []
    states = dict.fromkeys(members, State())
    changes: dict[str, Any] = {}
    in_flight: dict[Message, int] = {}
    # The last countdown of each member among the events that were left out since the last row.
    skipped: dict[str, Countdown] = {}
    # The browser compares values by these numbers, because the texts that it gets are cut.
    ids: defaultdict[object, int] = defaultdict(itertools.count().__next__)
    for index, event in enumerate(events):
        states.update(event.states)
        if event.cuts is not None:
            changes["cuts"] = sorted((number[one], number[other]) for one, other in event.cuts)
        if event.faults is not None:
            changes["faults"] = [short(label, 60) for label in event.faults]
        ending = [*event.lost, event.arrives] if event.arrives else event.lost
        leaves = {message: in_flight.pop(message, len(rows) - 1) for message in ending}
        if index not in kept:
            for countdown in event.countdowns:
                member, since, _ = countdown
                if rows and member not in skipped:
                    # Hide the ring, which would otherwise run out although its timer was set again.
                    rows[-1]["timers"].append(_countdown((member, since, None), number))
                skipped[member] = countdown
            continue
        messages += [
            _message(it, number, leaves[it], len(rows), lost=it is not event.arrives) for it in ending
        ]
        in_flight.update(dict.fromkeys(event.sends, len(rows)))
        row = {
            "at": event.at,
            "sentence": short(event.sentence, 240),
            "member": None if event.member is None else number[event.member],
            "importance": event.importance,
            "explanation": short(event.explanation, 240),
            "timers": [_countdown(it, number) for it in (*skipped.values(), *event.countdowns)],
            "states": {number[name]: _state(state, ids) for name, state in states.items()},
        }
        rows.append(row | changes)
        states = {}
        changes = {}
        skipped = {}
    messages += [_message(message, number, sent, None, lost=False) for message, sent in in_flight.items()]
    return {"members": [short(name, 40) for name in members], "events": rows, "messages": messages}


def _countdown(countdown: Countdown, number: Mapping[str, int]) -> tuple[int, float, float | None]:
    member, start, due = countdown
    return number[member], start, due and round(due, 6)


def _state(state: State, ids: Mapping[object, int]) -> dict[str, Any]:
    facts = list(state.facts.items())
    values: list[object] = [state.value_of(label) for label in state.facts]
    if len(facts) > 12:
        values[11:] = [tuple(values[11:])]
        facts[11:] = [("and", f"{len(facts) - 11} more")]
    log = None if state.log is None else list(state.log[-LOG_SHOWN:])
    return {
        "role": short(state.role, 24),
        "facts": [(short(label, 60), short(value, 80)) for label, value in facts],
        "values": [ids[value] for value in values],
        "compared": [label in state.digests for label, _ in facts],
        "entries": [ids[entry] for entry in log or ()],
        "status": state.status,
        "color": state.color,
        "log": log and [(short(text, 60), term) for text, term in log],
        "first": state.first + len(state.log or ()) - len(log or ()),
        "committed": state.committed,
    }


def _message(
    message: Message, number: Mapping[str, int], leaves: int, arrives: int | None, *, lost: bool
) -> dict[str, Any]:
    return {
        "from": number[message.sender],
        "to": number[message.receiver],
        "label": short(message.label, 22),
        "text": short(message.text, 160),
        "sent": message.sent,
        "leaves": leaves,
        "arrives": arrives,
        "lost": lost,
    }


Event = PlayerEvent  # stored pickles of players have this name
