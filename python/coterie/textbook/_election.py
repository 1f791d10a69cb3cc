"""The election of the heaviest among some nodes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coterie._coterie import TextbookElection
from coterie.exceptions import UnavailableError
from coterie.sim import Player
from coterie.textbook._group import is_running, require
from coterie.textbook._lists import is_among
from coterie.textbook._narrators import ElectionNarrator
from coterie.textbook._playing import names_of, replay, replayable


def elect(nodes: Sequence[Any]) -> Any:
    """Let the running nodes elect the heaviest of them; return None if fewer than a majority are running."""
    elected = _election_among(nodes).elect()
    # Each election creates a new `TextbookElection`, which restarts the term count. So add the highest term so far.
    before = max(map(_term_of, nodes))
    leader = None if elected is None else nodes[elected[0] - 1]
    for node in filter(is_running, nodes):
        node.leader = leader
        node.term = before + (0 if elected is None else elected[1])
    return leader


def check_threshold(nodes: Sequence[Any], threshold: Any) -> None:
    """Raise an error if the weight of the node that would win does not exceed a threshold."""
    heaviest = max(filter(is_running, nodes), key=_weight_of, default=None)
    if heaviest is not None and not heaviest.weight > threshold:
        raise UnavailableError(
            f"no leader was elected: the heaviest running node, {heaviest!r}, has the weight {heaviest.weight!r}, "
            f"which does not exceed the threshold {threshold!r}; start a heavier node, or lower the threshold"
        )


def is_settled(nodes: Sequence[Any]) -> bool:
    """Return whether an election would confirm what the running nodes believe."""
    running = list(filter(is_running, nodes))
    leaders = [getattr(node, "leader", None) for node in running]
    if 2 * len(running) <= len(nodes):
        return all(leader is None for leader in leaders)
    leader = leaders[0]
    if not is_among(leader, running) or any(other is not leader for other in leaders):
        return False
    return all(_term_of(node) == _term_of(leader) and node.weight <= _weight_of(leader) for node in running)


def election_player(nodes: Sequence[Any]) -> Player:
    """Return the player of an election among the nodes that are running now."""
    election = _election_among(nodes)
    _, terms = election.elect() or (None, 0)
    earlier = max(0, *(_term_of(node) - terms for node in nodes))
    return replay(election, ElectionNarrator(names_of(nodes), [node.weight for node in nodes], earlier))


def _election_among(nodes: Sequence[Any]) -> TextbookElection:
    """Return an election that has not begun, in which the stopped nodes are down."""
    # Pass ranks instead of weights to the Rust code, so that weights may be of any comparable type.
    order = sorted(set(map(_weight_of, nodes)))
    core = replayable(TextbookElection, [order.index(node.weight) for node in nodes], 0)
    for member, node in enumerate(nodes, 1):
        if not is_running(node):
            core.crash(member)
    return core


def _weight_of(node: object) -> Any:
    return require(node, "weight", "take part in an election")


def _term_of(node: object) -> int:
    return getattr(node, "term", 0)
