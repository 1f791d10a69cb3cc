"""Each ring has the properties that it declares in `laws`."""

from __future__ import annotations

import copy
import hashlib
import inspect
import itertools
import math
import os
import pickle
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

import coterie
from coterie import ConfigError, EmptyRingError, UnknownNodeError
from coterie.ring import (
    Anchor,
    BoundedLoad,
    ConsistentHash,
    Jump,
    Ketama,
    Maglev,
    Rendezvous,
    Ring,
)

KINDS: dict[str, Callable[..., Ring[Any]]] = {
    "ConsistentHash": ConsistentHash,
    "ConsistentHash-xxh3": lambda nodes, **settings: ConsistentHash(nodes, hash="xxh3", **settings),
    "Ketama": Ketama,
    "Ketama-weighted": lambda nodes, **settings: Ketama(nodes, variant="ketama_weighted", **settings),
    "Ketama-pylibmc": lambda nodes, **settings: Ketama(nodes, variant="pylibmc", **settings),
    "Ketama-spy": lambda nodes, **settings: Ketama(nodes, variant="spy", **settings),
    "Jump": Jump,
    "Rendezvous": Rendezvous,
    "Maglev": Maglev,
    "Anchor": Anchor,
    "BoundedLoad": BoundedLoad,
}
NODES = [f"10.0.0.{i}:11211" for i in range(20)]
KEYS = [f"user:{i}:session" for i in range(20_000)]


@pytest.fixture(params=KINDS)
def make(request: pytest.FixtureRequest) -> Callable[..., Ring[Any]]:
    return KINDS[request.param]


def leaver(ring: Ring[Any]) -> Any:
    """A node that may be removed from this ring."""
    return list(ring)[-1 if ring.laws.removes == "last" else len(ring) // 2]


def needless(before: list[Any], after: list[Any], changed: Any) -> float:
    moved = [old != new and changed not in (old, new) for old, new in zip(before, after, strict=True)]
    return moved.count(True) / len(moved)


def test_the_suite_knows_every_ring() -> None:
    classes = {
        kind for _, kind in inspect.getmembers(coterie.ring, inspect.isclass) if issubclass(kind, Ring)
    }
    assert classes - {Ring} == {type(make(["a"])) for make in KINDS.values()}
    assert all(isinstance(kind.laws, coterie.ring.Laws) for kind in classes - {Ring})


@pytest.mark.slow
def test_all_ways_to_ask_agree(make: Callable[..., Ring[Any]]) -> None:
    ring = make(NODES)
    one_by_one = [ring.get(key) for key in KEYS[:3000]]
    assert ring.get_many(KEYS[:3000]) == one_by_one
    assert [ring.get_n(key, 1)[0] for key in KEYS[:3000]] == one_by_one
    positions = ring.get_many_indices(KEYS[:3000])
    assert positions.dtype == np.intp
    order = list(ring)
    assert [order[position] for position in positions] == one_by_one


@pytest.mark.slow
def test_a_large_batch_is_many_small_ones(make: Callable[..., Ring[Any]]) -> None:
    ring = make(NODES)
    keys = [f"key-{i}" for i in range(40_001)]
    small = [ring.get_many(keys[start : start + 1000]) for start in range(0, len(keys), 1000)]
    assert ring.get_many(keys) == list(itertools.chain.from_iterable(small))


@pytest.mark.slow
def test_the_answer_is_the_same_in_another_process(make: Callable[..., Ring[Any]]) -> None:
    ring = make(set(NODES))
    program = (
        "import pickle, sys, hashlib\n"
        "ring, keys = pickle.load(sys.stdin.buffer)\n"
        "rebuilt = type(ring)(set(ring), **{k: v for k, v in ring._settings.items() if k[0] != '_'})\n"
        "answer = [','.join(r.get_many(keys)) for r in (ring, rebuilt)]\n"
        "print(*(hashlib.sha256(text.encode()).hexdigest() for text in answer))"
    )
    here = hashlib.sha256(",".join(ring.get_many(KEYS)).encode()).hexdigest()
    for seed in ("0", "12345"):
        there = subprocess.run(
            [sys.executable, "-c", program],
            input=pickle.dumps((ring, KEYS)),
            capture_output=True,
            check=True,
            env={**os.environ, "PYTHONHASHSEED": seed},
        )
        assert there.stdout.decode().split() == [here, here]


@pytest.mark.slow
def test_removal_moves_no_more_than_declared(make: Callable[..., Ring[Any]]) -> None:
    ring = make(NODES)
    gone = leaver(ring)
    before = ring.get_many(KEYS)
    ring.remove_node(gone)
    after = ring.get_many(KEYS)
    assert gone not in after
    assert needless(before, after, gone) <= (0 if ring.laws.movement == "minimal" else 0.05)
    taken_over = {new for old, new in zip(before, after, strict=True) if old == gone}
    assert len(taken_over) > len(NODES) / 2, "one neighbour must not inherit everything"


@pytest.mark.slow
def test_addition_moves_no_more_than_declared(make: Callable[..., Ring[Any]]) -> None:
    ring = make(NODES)
    before = ring.get_many(KEYS)
    ring.add_node("10.0.1.1:11211")
    after = ring.get_many(KEYS)
    assert needless(before, after, "10.0.1.1:11211") <= (0 if ring.laws.movement == "minimal" else 0.05)
    share = after.count("10.0.1.1:11211") / len(after)
    assert share == pytest.approx(ring.distribution()["10.0.1.1:11211"], abs=0.008)


@pytest.mark.slow
def test_a_node_that_returns_gets_its_keys_back(make: Callable[..., Ring[Any]]) -> None:
    ring = make(NODES)
    before = ring.get_many(KEYS)
    gone = leaver(ring)
    ring.remove_node(gone)
    ring.add_node(gone)
    assert ring.get_many(KEYS) == before


@pytest.mark.slow
def test_balance_keeps_its_bound(make: Callable[..., Ring[Any]]) -> None:
    ring = make([f"10.0.{i}.1:11211" for i in range(100)])
    assert max(ring.distribution().values()) * 100 <= ring.laws.balance + 1e-9
    counts = Counter(ring.get_many(range(200_000)))
    # With 2,000 keys a node, sampling adds three standard deviations of 2.2 % each.
    assert max(counts.values()) / 2_000 <= ring.laws.balance * 1.08
    assert len(counts) == 100


def test_distribution_adds_up(make: Callable[..., Ring[Any]]) -> None:
    shares = make(NODES).distribution()
    assert list(shares) == NODES
    assert math.fsum(shares.values()) == pytest.approx(1)


@pytest.mark.slow
def test_weights_are_kept_or_refused(make: Callable[..., Ring[Any]]) -> None:
    weights = {node: 1 + i % 3 for i, node in enumerate(NODES)}
    plain = make(NODES)
    if not plain.laws.weights:
        with pytest.raises(ConfigError, match="takes no weights"):
            make(weights)
        with pytest.raises(ConfigError, match="takes no weights"):
            plain.add_node("heavy", weight=2)
        assert list(make(NODES, weights=dict.fromkeys(NODES, 1))) == NODES
        return
    ring = make(weights)
    assert make(NODES, weights=weights).get_many(KEYS) == ring.get_many(KEYS)
    assert make(NODES, weights=list(weights.values())).get_many(KEYS) == ring.get_many(KEYS)
    assert ring.weights == weights
    total = sum(weights.values())
    for weight in (1, 2, 3):
        share = sum(share for node, share in ring.distribution().items() if weights[node] == weight)
        fair = sum(other for other in weights.values() if other == weight) / total
        assert share == pytest.approx(fair, rel=0.15)
    counts = Counter(ring.get_many(KEYS))
    for node, share in ring.distribution().items():
        assert counts[node] / len(KEYS) == pytest.approx(share, abs=0.01)


@pytest.mark.slow
def test_order_matters_only_where_declared(make: Callable[..., Ring[Any]]) -> None:
    ring, reversed_ring = make(NODES), make(NODES[::-1])
    same = ring.get_many(KEYS) == reversed_ring.get_many(KEYS)
    assert same is not ring.laws.ordered
    assert make(set(NODES)).get_many(KEYS) == make(sorted(NODES)).get_many(KEYS)


@pytest.mark.slow
def test_history_matters_only_where_declared(make: Callable[..., Ring[Any]]) -> None:
    ring = make(NODES[:10])
    for node in NODES[10:]:
        ring.add_node(node)
    if ring.laws.removes == "any":
        for node in NODES[3:6]:
            ring.remove_node(node)
    if not ring.laws.ordered:
        assert ring.get_many(KEYS) == make(list(ring)).get_many(KEYS)


def test_an_empty_ring_has_no_owner(make: Callable[..., Ring[Any]]) -> None:
    ring = make([])
    assert (len(ring), ring.nodes, list(ring), ring.distribution()) == (0, set(), [], {})
    for ask in (
        lambda: ring.get("key"),
        lambda: ring.get_n("key", 2),
        lambda: ring.get_many(["key"]),
        lambda: ring.get_many_indices(["key"]),
    ):
        with pytest.raises(EmptyRingError, match="no nodes; add one with add_node"):
            ask()
    assert ring.get_many([]) == []
    assert ring.get_many_indices([]).shape == (0,)
    ring.add_node("first")
    assert ring.get("key") == "first"
    ring.remove_node("first")
    with pytest.raises(EmptyRingError):
        ring.get("key")


def test_names_must_differ(make: Callable[..., Ring[Any]]) -> None:
    with pytest.raises(ConfigError, match="two nodes are named 'a'; names must differ"):
        make(["a", "b", "a"])
    ring = make(["a", "b"])
    with pytest.raises(ConfigError, match="two nodes are named 'a'"):
        ring.add_node("a")
    assert list(ring) == ["a", "b"]


def test_an_unknown_node_cannot_leave(make: Callable[..., Ring[Any]]) -> None:
    ring = make(["1", "2"])
    for stranger in ("3", 1, object()):
        with pytest.raises(UnknownNodeError) as caught:
            ring.remove_node(stranger)
        assert caught.value.node is stranger
        assert stranger not in ring
    assert list(ring) == ["1", "2"]


def test_nodes_can_be_removed_as_declared(make: Callable[..., Ring[Any]]) -> None:
    ring = make(NODES)
    if ring.laws.removes == "last":
        with pytest.raises(ConfigError, match="only the node added last"):
            ring.remove_node(NODES[0])
        assert list(ring) == NODES
    else:
        ring.remove_node(NODES[0])
        assert list(ring) == NODES[1:]


@pytest.mark.slow
def test_several_nodes_are_distinct(make: Callable[..., Ring[Any]]) -> None:
    ring = make(NODES)
    for key in KEYS[:200]:
        for count in (1, 2, 5, 19, 20, 1000):
            owners = ring.get_n(key, count)
            assert len(owners) == len(set(owners)) == min(count, 20)
    for count in (0, -3):
        with pytest.raises(ConfigError, match="must be at least 1"):
            ring.get_n("key", count)


@pytest.mark.slow
def test_the_second_node_takes_over(make: Callable[..., Ring[Any]]) -> None:
    ring = make(NODES)
    if ring.laws.movement != "minimal" or ring.laws.ordered:
        pytest.skip("the next owner is only promised where order does not matter and movement is minimal")
    for key in KEYS[:50]:
        first, second = ring.get_n(key, 2)
        less = ring.copy()
        less.remove_node(first)
        assert less.get(key) == second


@pytest.mark.slow
@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, lambda r: pickle.loads(pickle.dumps(r))])
def test_a_copy_has_the_same_owners_and_is_independent(
    make: Callable[..., Ring[Any]], duplicate: Callable[[Ring[Any]], Ring[Any]]
) -> None:
    ring = make(NODES)
    ring.remove_node(leaver(ring))
    ring.add_node("new")
    ring.remove_node(leaver(ring))
    answers = ring.get_many(KEYS)
    twin = duplicate(ring)
    assert type(twin) is type(ring)
    assert (repr(twin), list(twin)) == (repr(ring), list(ring))
    assert twin.get_many(KEYS) == answers
    # The next node goes to the same place in both.
    for each in (ring, twin):
        each.add_node("newer")
    assert twin.get_many(KEYS) == ring.get_many(KEYS)
    twin.remove_node(leaver(twin))
    assert len(ring) == len(twin) + 1
    assert ring.moved(ring.copy()) == 0


@pytest.mark.slow
def test_moved_agrees_with_the_lookups(make: Callable[..., Ring[Any]]) -> None:
    before, after = make(NODES), make([*NODES, "new"])
    old, new = before.get_many(KEYS), after.get_many(KEYS)
    counted = sum(one != other for one, other in zip(old, new, strict=True)) / len(KEYS)
    assert before.moved(after) == pytest.approx(counted, abs=0.015)
    assert after.moved(before) == before.moved(after)
    assert make([]).moved(before) == 1
    assert make([]).moved(make([])) == 0


def test_load_is_only_where_declared(make: Callable[..., Ring[Any]]) -> None:
    ring = make(NODES)
    assert hasattr(ring, "acquire") is ring.laws.load
    if isinstance(ring, BoundedLoad):
        home = ring.get("hot")
        assert {ring.acquire("hot") for _ in range(10)} > {home}
        assert max(ring.loads.values()) <= math.ceil(1.25 * 10 / 20)
