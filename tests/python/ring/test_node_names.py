"""Nodes whose text contains a memory address, and names from a mapping."""

from __future__ import annotations

import pickle

import pytest
import redis

from coterie import ConfigError, ConsistentHash


def clients() -> list[redis.Redis]:
    """Clients that never connect."""
    return [redis.Redis("127.0.0.1", port) for port in (7001, 7002, 7003)]


def test_memory_addresses_cause_a_warning_and_do_not_move_keys() -> None:
    ours, theirs = clients(), clients()
    with pytest.warns(RuntimeWarning, match="Redis node contains a memory address.*name=") as built:
        ring = ConsistentHash(ours)
    other = ConsistentHash([])
    with pytest.warns(RuntimeWarning, match="memory address") as added:
        [other.add_node(client) for client in theirs]
    assert {warning.filename for warning in [*built, *added]} == {__file__}
    assert ring.moved(other) == 0
    ring.remove_node(ours[0])
    assert (ours[0] in ring, ours[1] in ring, theirs[1] in ring) == (False, True, False)


@pytest.mark.filterwarnings("ignore:.*memory address:RuntimeWarning")
def test_nodes_that_differ_only_in_their_addresses_stay_apart() -> None:
    first, second, third = ((object(),) for _ in range(3))
    ring = ConsistentHash([first, second])
    ring.add_node(third)
    for node in first, third:
        with pytest.raises(ConfigError):
            ring.add_node(node)
        ring.remove_node(node)
    assert ring.nodes == {second}


def test_a_text_that_looks_like_an_address_is_a_name_as_it_is() -> None:
    ring = ConsistentHash(["<a at 0x7fbd4efb8910>"])
    assert ring.moved(ConsistentHash(["<a>"])) == 1


def test_a_mapping_names_nodes() -> None:
    first, second, third = clients()
    names = {first: "a", second: "b"}
    ring = ConsistentHash(list(names), name=names)
    assert third not in ring
    with pytest.raises(ConfigError, match="has no name for"):
        ring.add_node(third)
    names[third] = "c"
    ring.add_node(third)
    assert ring.moved(ConsistentHash(["a", "b", "c"])) == 0
    assert 1 in pickle.loads(pickle.dumps(ConsistentHash([1], name={1: "a"})))
