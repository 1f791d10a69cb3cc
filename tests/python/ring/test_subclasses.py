"""Subclasses of rings, and the classic attributes."""

from __future__ import annotations

import copy
import dataclasses
import hashlib
import pickle
import threading
from collections import Counter
from typing import Any

import cloudpickle
import pytest

from coterie import ConfigError, ConsistentHash
from coterie.ring import Anchor, BoundedLoad, Jump, Ketama, Maglev, Rendezvous

NODES = ["red", "green", "blue"]
KEYS = [f"key-{number}" for number in range(200)]


def owners(ring: Any) -> list[str]:
    return [ring.get(key) for key in KEYS]


class Cache(ConsistentHash):
    def __init__(self, name, servers, replicas=16):
        self._name = name
        self.stores = {}
        self.lock = threading.Lock()
        super().__init__(list(servers), replicas=replicas)
        self._nodes = list(self)

    def add_node(self, node):
        super().add_node(node)
        self.stores[node] = {}

    def __getstate__(self):
        return {name: value for name, value in vars(self).items() if name != "lock"}


class Slotted(ConsistentHash):
    __slots__ = ("tag",)


def test_a_subclass_passes_on_an_iterator_and_settings_and_gets_each_node() -> None:
    cache = Cache("sessions", iter(NODES))
    cache.add_node("black")
    assert list(cache.stores) == [*NODES, "black"]
    assert owners(cache) == owners(ConsistentHash([*NODES, "black"], replicas=16))


def test_copies_have_the_state_that_a_subclass_declares() -> None:
    twin = pickle.loads(pickle.dumps(Cache("sessions", NODES)))
    assert (list(twin.stores), hasattr(twin, "lock")) == (NODES, False)
    slotted = Slotted(NODES)
    slotted.tag = 1
    assert [each.tag for each in (slotted.copy(), copy.deepcopy(slotted))] == [1, 1]


def test_a_local_subclass_is_sent_by_value() -> None:
    class Local(ConsistentHash):
        def __init__(self, count):
            super().__init__(range(count))

        def get(self, key):
            return super().get(key.lower())

    cls, ring = pickle.loads(cloudpickle.dumps((Local, Local(3))))
    assert cls(3).get("A") == ring.get("a")


@pytest.mark.parametrize("base", [ConsistentHash, Ketama, Jump, Rendezvous, Maglev, Anchor, BoundedLoad])
def test_an_overridden_add_node_leaves_the_placement_as_it_is(base: Any) -> None:
    added = []

    class Logged(base):
        def add_node(self, node, weight=1):
            added.append(node)
            super().add_node(node, weight)

    nodes = dict(zip(NODES, [1, 1, 2 if base.laws.weights else 1], strict=True))
    assert owners(Logged(nodes)) == owners(base(nodes))
    assert added == NODES


def test_an_add_node_that_needs_a_later_attribute_is_explained() -> None:
    class Logged(ConsistentHash):
        def add_node(self, node):
            super().add_node(node)
            self.log.append(node)

    class Late(Logged):
        def __init__(self, nodes):
            super().__init__(nodes)
            self.log = []

    with pytest.raises(AttributeError, match="before that call"):
        Late(NODES)


def test_a_ring_that_is_not_built_names_the_missing_call() -> None:
    class WithoutSuper(ConsistentHash):
        def __init__(self, nodes):
            self.given = nodes

    class WithoutNodes(ConsistentHash):
        def __init__(self, _nodes):
            super().__init__()

    ring = WithoutSuper(NODES)
    for use in len, repr, copy.copy, pickle.dumps, owners, lambda ring: ring.add_node("black"):
        with pytest.raises(TypeError, match=r"super\(\).__init__\(nodes\)"):
            use(ring)
    with pytest.raises(TypeError, match="nodes"):
        WithoutNodes(NODES)


def test_a_dataclass_and_a_ring_that_starts_empty_work() -> None:
    @dataclasses.dataclass
    class Shards(ConsistentHash):
        count: int

        def __post_init__(self):
            super().__init__(range(self.count))

    class Empty(ConsistentHash):
        def __init__(self):
            super().__init__([])

    assert (list(Shards(2)), list(Empty())) == ([0, 1], [])


def test_the_virtual_nodes_are_the_points_that_keys_go_to() -> None:
    ring = ConsistentHash(NODES)
    assert (ring.virtual_node_number, ConsistentHash.virtual_node_number) == (128, 128)
    ring.virtual_node_number = 5
    points = {ring.hash_function(f"{node}{i}".encode()).hexdigest(): node for node in NODES for i in range(5)}
    assert ring.virtual_nodes == set(points)
    for key in KEYS:
        digest = hashlib.md5(key.encode()).hexdigest()
        assert (
            ring.get(key) == points[min((point for point in points if point >= digest), default=min(points))]
        )
    assert pickle.loads(pickle.dumps(ring)).virtual_nodes == set(points)


def test_a_subclass_sets_the_number_of_virtual_nodes_anywhere() -> None:
    class OnClass(ConsistentHash):
        virtual_node_number = 5

    class Before(ConsistentHash):
        def __init__(self, nodes):
            self.virtual_node_number = 5
            super().__init__(nodes)

    class After(ConsistentHash):
        def __init__(self, nodes):
            super().__init__(nodes)
            self.virtual_node_number = 5

    for cls in (OnClass, Before, After):
        ring = cls(NODES)
        assert owners(ring) == owners(ConsistentHash(NODES, replicas=5))
        ring.virtual_node_number = 7
        assert (ring.virtual_node_number, len(ring.virtual_nodes)) == (7, 21)
    assert len(OnClass(NODES, replicas=2).virtual_nodes) == 6


def test_a_subclass_keeps_data_of_its_own_under_the_classic_names() -> None:
    class Own(ConsistentHash):
        def __init__(self, nodes):
            self.virtual_nodes = {}
            self.virtual_node_number = {"red": 1}
            self.hash_function = hashlib.sha1
            super().__init__(nodes)

        def get(self, key):
            return super().get(key)

    ring = Own(NODES)
    for each in (ring, copy.deepcopy(ring)):
        assert (each.virtual_nodes, each.virtual_node_number) == ({}, {"red": 1})
        assert (each.hash_function, owners(each)) == (hashlib.sha1, owners(ConsistentHash(NODES)))


def test_only_md5_can_be_assigned_as_the_hash_function() -> None:
    ring = ConsistentHash(NODES, hash="xxh3")
    assert not hasattr(ring, "hash_function")
    with pytest.raises(ConfigError, match="hash='xxh3'"):
        ring.hash_function = hashlib.sha1
    ring.hash_function = hashlib.md5
    assert owners(ring) == owners(ConsistentHash(NODES))


def test_settings_of_a_subclass_that_would_have_no_effect_are_refused() -> None:
    for attributes in {"hash_function": hashlib.sha1}, {"virtual_node_number": 2.5}:
        with pytest.raises(ConfigError, match=next(iter(attributes))):
            type("Own", (ConsistentHash,), attributes)(NODES)


def test_lookups_call_an_overridden_get_or_are_refused() -> None:
    class Failover(ConsistentHash):
        def get(self, key):
            return next(node for node in super().get_n(key, 2) if node != "red")

    class Complete(Failover):
        def get_many(self, keys):
            return [self.get(key) for key in keys]

    ring = Failover(NODES)
    assert ring.get_many(KEYS) == [NODES[at] for at in ring.get_many_indices(KEYS)] == owners(ring)
    with pytest.raises(TypeError, match="override get_n"):
        ring.get_n("key", 2)
    assert Complete(NODES).get_many(KEYS) == owners(ConsistentHash(NODES[1:]))


class Pinning:
    def get(self, _key):
        return "red"


@pytest.mark.parametrize("base", [ConsistentHash, Ketama, Jump, Rendezvous, Maglev, Anchor, BoundedLoad])
def test_nothing_reports_shares_that_an_overridden_get_does_not_give(base: Any) -> None:
    class Pinned(Pinning, base):
        pass

    class Derived(Pinned):
        pass

    plain = base(NODES)
    for ring in Pinned(NODES), Derived(NODES):
        with pytest.raises(TypeError, match="overrides get, which distribution cannot call"):
            ring.distribution()
        for one, other in (ring, plain), (plain, ring), (ring, ring.copy()):
            with pytest.raises(TypeError, match="overrides get, which moved cannot call"):
                one.moved(other)
        assert ring._repr_html_() is None
        assert Counter(ring.get_many(KEYS)) == {"red": len(KEYS)}


def test_a_subclass_has_shares_if_it_keeps_get_or_asks_for_them() -> None:
    class Titled(ConsistentHash):
        title = "sessions"

    class Lowercase(ConsistentHash):
        def get(self, key):
            return super().get(key.lower())

        def distribution(self):
            return super().distribution()

        def moved(self, other):
            return super().moved(other)

    plain = ConsistentHash(NODES)
    for cls in Titled, Lowercase:
        assert cls(NODES).distribution() == plain.distribution()
        assert cls(NODES).moved(cls(NODES[1:])) == plain.moved(ConsistentHash(NODES[1:])) > 0
    assert plain.moved(Titled(NODES)) == 0
    assert "<img" in Titled(NODES)._repr_html_()
