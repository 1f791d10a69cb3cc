"""Nodes whose text contains a memory address, and names from a mapping."""

from __future__ import annotations

import pickle

import pytest
import redis

from coterie import ConfigError, ConsistentHash


def clients() -> list[redis.Redis]:
    """Clients that never connect."""
    return [redis.Redis("127.0.0.1", port) for port in (7001, 7002, 7003)]


def test_memory_addresses_do_not_move_keys() -> None:
    ours, theirs = clients(), clients()
    ring = ConsistentHash(ours)
    other = ConsistentHash([])
    for client in theirs:
        other.add_node(client)
    assert ring.moved(other) == 0
    ring.remove_node(ours[0])
    assert (ours[0] in ring, ours[1] in ring, theirs[1] in ring) == (False, True, False)


def test_nodes_that_differ_only_in_their_addresses_are_refused() -> None:
    class Client:
        def __repr__(self):
            return f"Client({id(self)})"

    first, second = (object(),), (object(),)
    for nodes in [first, second], [Client()]:
        with pytest.raises(ConfigError, match=r"memory address.*name="):
            ConsistentHash(nodes)
    with pytest.raises(ConfigError, match=r"memory address.*name="):
        ConsistentHash([first]).add_node(second)


def test_a_node_keeps_its_name_when_its_text_changes() -> None:
    class Server:
        def __init__(self, text):
            self.text = text

        def __str__(self):
            return self.text

    first, second = Server("a"), Server("b")
    ring = ConsistentHash([first, second])
    first.text = "b"
    assert first in ring
    with pytest.raises(ConfigError, match="two nodes are named 'a'"):
        ring.add_node(first)
    ring.remove_node(first)
    assert (list(ring), ring.moved(ConsistentHash(["b"]))) == ([second], 0)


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
