"""Players for messages that you pass by hand. They have no time, so each one counts as a millisecond."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from coterie.sim import Player
from coterie.sim._player.attributes import shown
from coterie.sim._player.recording import Message, PlayerEvent, State
from coterie.sim._player.texts import digest_of, text_of
from coterie.textbook._narrators import all_needed

# How many of its last exchanges an object keeps.
_KEPT = 200
_numbers = itertools.count()


class Exchange(NamedTuple):
    """A message as texts, so that it keeps none of the user's objects alive."""

    #: Orders the exchanges of all objects.
    number: int
    #: The `id` of the other object; None for a write.
    peer: int | None
    message: str
    #: The receiver's answer or value afterwards.
    result: str
    #: Stands for the whole result, of which `result` may show only a part.
    digest: str = ""


def noted(
    exchanges: tuple[Exchange, ...], peer: object, message: object, result: object
) -> tuple[Exchange, ...]:
    """Return the exchanges with one more. `peer` is None for a write."""
    peer_id = None if peer is None else id(peer)
    new = Exchange(next(_numbers), peer_id, shown(message), shown(result), digest_of(text_of(result)))
    return (*exchanges[1 - _KEPT :], new)


def gossip_player(
    names: Sequence[str], nodes: Sequence[object], exchanges: Iterable[Sequence[Exchange]]
) -> Player:
    """Return the player of the writes of some nodes, and of the values that each has received."""
    name_of = dict(zip(map(id, nodes), names, strict=True))
    values = dict.fromkeys(names, digest_of("0"))
    colors = {digest_of("0"): 0}
    initial = State(facts={"value": "0"}, digests={"value": digest_of("0")})
    events = [PlayerEvent(0.0, "The run begins.", None, "key", dict.fromkeys(names, initial))]
    merged = sorted((exchange, name) for name, own in zip(names, exchanges, strict=True) for exchange in own)
    for (_, peer, value, result, stored_digest), name in merged:
        digest = stored_digest or digest_of(result)  # the pickles of earlier releases have none
        is_new = digest != values[name]
        values[name] = digest
        color = colors.setdefault(digest, len(colors))
        state = State(facts={"value": result}, color=color, digests={"value": digest})
        event = PlayerEvent(
            len(events) / 1000, f"{name} writes {value}.", name, "key" if is_new else "normal", {name: state}
        )
        if peer is not None:
            sender = name_of.get(peer)
            outcome = f"now has {result}" if is_new else f"keeps {result}"
            event.sentence = f"{name} receives {value} from {sender or 'outside'} and {outcome}."
            event.arrives = Message(sender, name, value) if sender else None
        events.append(event)
    return Player(names, events)


def commit_player(exchanges: Sequence[Exchange]) -> Player:
    """Return the player of the messages of a coordinator."""
    peers = dict.fromkeys(exchange.peer for exchange in exchanges)
    names = {peer: f"p{number}" for number, peer in enumerate(peers, 1)}
    states = {"c": State("coordinator"), **dict.fromkeys(names.values(), State("participant"))}
    events = [PlayerEvent(0.0, "The run begins.", None, "key", states)]
    for word, phase in itertools.groupby(exchanges, key=lambda exchange: exchange.message.strip("'")):
        round_trips = [
            (Message("c", names[exchange.peer], word), exchange.result.strip("'")) for exchange in phase
        ]
        if word == "commit":
            color = 3
        elif word == "abort":
            color = 6
        else:
            color = 1
        sends = [message for message, _ in round_trips]
        state = State("coordinator", {"sent": word}, color=color)
        events.append(
            PlayerEvent(
                len(events) / 1000, f"c sends {word} to the participants.", "c", "key", {"c": state}, sends
            )
        )
        replies = []
        for message, answer in round_trips:
            name = message.receiver
            reply = [] if answer == "None" else [Message(name, "c", answer)]
            state = State("participant", {"replied": answer} if reply else {"told": word}, color=color)
            sentence = f"{name} receives {word}{f' and replies {answer}' if reply else ''}."
            events.append(
                PlayerEvent(len(events) / 1000, sentence, name, "normal", {name: state}, reply, message)
            )
            replies += reply
        for count, message in enumerate(replies, 1):
            sentence = f"c receives {message.label} from {message.sender}."
            events.append(PlayerEvent(len(events) / 1000, sentence, "c", arrives=message))
            if word == "prepare":
                events[-1].explanation = _count_of_votes(replies[:count], len(names))
    return Player(states, events)


def _count_of_votes(votes: Sequence[Message], total: int) -> str:
    if any(vote.label != "yes" for vote in votes):
        return "One vote against is enough to abort."
    return all_needed("c", len(votes), total, "votes")
