"""The count of a system's votes."""

from __future__ import annotations

import contextlib
from collections import Counter
from typing import Any

from coterie.exceptions import ConfigError, UnavailableError
from coterie.textbook._group import is_running, require
from coterie.textbook._lists import Placeholder, Tally
from coterie.textbook._values import same, snapshot

#: A node whose vote has reached the others, and that vote.
CastVote = tuple[Any, object]
# The vote of nodes that a system has to ask.
_DEFAULT = 1


def collect(nodes: list[Any], earlier: list[CastVote]) -> list[CastVote]:
    """Return the votes of the running nodes, and those of stopped nodes that were collected earlier.

    If there are none, the running nodes are asked to vote.
    """
    running = list(filter(is_running, nodes))
    if 2 * len(running) <= len(nodes):
        raise UnavailableError(
            f"nothing was decided: {len(running)} of {len(nodes)} nodes are running, and a majority is needed"
        )
    if cast := _votes_of(nodes, earlier):
        return cast
    for vote in [require(node, "vote", "vote") for node in running]:
        vote(_DEFAULT)
    if cast := _votes_of(nodes, [(node, _DEFAULT) for node in running]):
        return cast
    raise UnavailableError(
        "nothing was decided: `voted` is false in all nodes, although they were asked to vote"
    )


def _votes_of(nodes: list[Any], earlier: list[CastVote]) -> list[CastVote]:
    known = {id(node): vote for node, vote in earlier}
    cast = []
    for node in nodes:
        is_known = id(node) in known
        if not (getattr(node, "voted", is_known) and (is_known or is_running(node))):
            continue
        votes = getattr(node, "votes", None)
        if isinstance(votes, list | tuple) and votes and not isinstance(votes[0], Placeholder):
            cast.append((node, votes[0]))
        elif is_known:
            cast.append((node, known[id(node)]))
        else:
            raise ConfigError(
                f"{node!r} has voted, but not said for which value: "
                "make `votes` a list that begins with the value, as Node.vote does"
            )
    return cast


def decide(nodes: list[Any], cast: list[CastVote]) -> object:
    """Return the value for which a majority of the nodes has voted, and send the votes to the running nodes."""
    votes = [vote for _, vote in cast]
    own_votes = {id(node): [vote] for node, vote in cast}
    winner, count = _count(votes)
    if 2 * count <= len(nodes):
        raise UnavailableError(
            f"nothing was decided: no value has more votes than {count} of {len(nodes)} nodes, which is no majority; "
            "more nodes must vote for equal values"
        )
    for node in filter(is_running, nodes):
        if isinstance(getattr(node, "votes", None), list):
            node.votes = Tally(snapshot([*own_votes.get(id(node), ()), *votes]))
    return snapshot(winner)


def _count(votes: list[object]) -> tuple[object, int]:
    """Return the value with the most votes, and their number."""
    groups: list[list[object]] = []
    for vote in votes:
        # Votes need not be hashable, so each is compared with the values so far.
        group = next((group for group in groups if _is_equal(group[0], vote)), None)
        if group is None:
            groups.append([vote])
        else:
            group.append(vote)
    largest = max(groups, key=len)
    types = Counter(map(type, largest))
    return max(largest, key=lambda vote: types[type(vote)]), len(largest)


def _is_equal(one: object, other: object) -> bool:
    """Return whether two votes are equal, even if their types differ, as those of 1 and 1.0 do."""
    if type(one) is not type(other):
        with contextlib.suppress(TypeError, ValueError):  # the comparison has no truth value
            is_equal = one == other
            return not getattr(is_equal, "shape", ()) and bool(is_equal)
    return same(one, other)
