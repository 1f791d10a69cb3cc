"""A change to a value from a shared object is stored or refused."""

from __future__ import annotations

import copy
import dataclasses
import json
import pickle
from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from types import SimpleNamespace
from typing import ClassVar, NamedTuple

import numpy as np
import pydantic
import pytest
import yaml

from coterie.client import reads


@dataclasses.dataclass
class Order:
    items: list
    state: str = "new"


@dataclasses.dataclass(slots=True)
class Slotted:
    items: list


@dataclasses.dataclass(frozen=True)
class Frozen:
    items: list


class Model(pydantic.BaseModel):
    items: list
    state: str = "new"


class Pair(NamedTuple):
    items: list


class Stack(list):
    def append(self, item):
        super().append(item)


class Settings(UserDict):
    pass


class Money:
    def __init__(self, cents):
        self.cents = cents

    def __eq__(self, other):
        return type(other) is type(self) and self.cents == other.cents

    def __hash__(self):
        return hash(self.cents)

    def __repr__(self):
        return f"Money({self.cents})"

    def __add__(self, cents):
        return type(self)(self.cents + cents)

    def __iadd__(self, cents):
        self.cents += cents
        return self


class Plugin:
    known: ClassVar = []

    def __init_subclass__(cls):
        Plugin.known.append(cls)


class Invoice:
    _total = _notes = _text = _paid = None

    @property
    def total(self):
        if self._total is None:
            self._total = 3
        return self._total

    @total.setter
    def total(self, total):
        self._total = total

    @property
    def notes(self):
        if self._notes is None:
            self._notes = []
        return self._notes

    @reads
    def text(self):
        self._text = self._text or "tea"
        return self._text

    def pay(self):
        self._paid = True


class Shop:
    SIZES: ClassVar = [1]

    def __init__(self):
        self.shelves = {"top": ["tea"]}

    @reads
    def look(self, name):
        return self.shelves[name]

    @reads
    def listed(self):
        return list(self.shelves.values())

    @reads
    def report_of(self, name):
        return [name], self.shelves[name]

    @reads
    def rows(self):
        yield from map(list, self.shelves.items())

    @property
    def top(self):
        return self.shelves["top"]

    @property
    def sizes(self):
        return [len(each) for each in self.shelves.values()]

    def shelf(self, name):
        return self.shelves.setdefault(name, [])

    def report(self):
        return {"shelves": self.shelves}

    def pair(self):
        self.last = "top", []
        return self.last

    def keep(self, order):
        self.last = order
        return order["items"]

    def count(self, order):
        self.last = order
        return [len(order), ("a", "constant")]

    def each(self):
        yield from self.shelves.values()

    def take(self, name):
        return self.shelves.pop(name)

    def names(self, extra):
        return {"names": sorted(self.shelves), "extra": extra}


@pytest.fixture(params=[True, False], ids=["linearizable", "local"])
def share(request, connect):
    return lambda factory, **options: connect().object("it", factory, linearizable=request.param, **options)


CHANGES = [
    ([1], "value.append(2)"),
    ([2, 1], "value.sort()"),
    ([1], "value[0] += 2"),
    ({"a": {"b": [1]}}, "value['a']['b'].clear()"),
    ({"a": 1}, "del value['a']"),
    ({1}, "value.add(2)"),
    ((1, [2]), "value[1].pop()"),
    (deque([1], 3), "value.appendleft(2)"),
    (deque([[1]]), "value[0].append(2)"),
    (defaultdict(list, a=[]), "value['a'].append(1)"),
    (Counter("a"), "value['a'] += 1"),
    (Counter("a"), "value.subtract('a')"),
    (OrderedDict(a=1, b=2), "value.move_to_end('a')"),
    (bytearray(b"a"), "value[0] = 0"),
    (Stack([1]), "value.append(2)"),
    (SimpleNamespace(a=1), "value.a = 2"),
    (Order([1]), "value.state = 'paid'"),
    ([Order([1])], "value[0].items.append(2)"),
    (Slotted([1]), "value.items = []"),
    (Frozen([1]), "value.items.append(2)"),
    (Pair([1]), "value.items.append(2)"),
    (Model(items=[1]), "value.state = 'paid'"),
    (Model(items=[1]), "value.items.append(2)"),
    (Money(1), "value.cents = 2"),
]


@pytest.mark.parametrize(("plain", "change"), CHANGES)
def test_a_value_that_was_read_refuses_changes_and_its_copies_are_plain(share, plain, change):
    shared = share(dict)
    shared["key"] = plain
    value = shared["key"]
    with pytest.raises(TypeError, match=r"read-only.*copy\.copy"):
        exec(change, {"value": value})
    assert (value, repr(value)) == (plain, repr(plain))
    assert plain == value
    assert isinstance(value, type(plain))
    shared["again"] = value
    copies = [copy.deepcopy(value), shared.copy()["key"], shared.pop("again"), copy.copy(shared)["key"]]
    copies += [pickle.loads(pickle.dumps(value, protocol)) for protocol in (0, 5)]
    if not isinstance(plain, tuple):
        copies.append(copy.copy(value))
    for each in copies:
        assert (type(each), each) == (type(plain), plain)
        exec(change, {"value": each})
    assert shared["key"] == plain


@pytest.mark.parametrize("dump", [yaml.dump, yaml.safe_dump])
def test_yaml_writes_a_value_that_was_read_like_a_plain_one(share, dump):
    shared = share(dict)
    shared["key"] = plain = {"cakes": ["plum", {"sizes": {1}}]}
    assert dump(shared["key"]) == dump(plain)


@pytest.mark.parametrize(
    ("factory", "read"),
    [
        (lambda: {"a": [1]}, "shared.get('a')"),
        (lambda: {"a": [1]}, "shared.setdefault('a', [])"),
        (dict, "shared.setdefault('a', [])"),
        (lambda: {"a": [1]}, "[*shared.values()][0]"),
        (lambda: {"a": [1]}, "[*shared.items()][0][1]"),
        (lambda: {"a": [1]}, "(shared | {})['a']"),
        (lambda: [[1]], "next(iter(shared))"),
        (lambda: [[1]], "next(reversed(shared))"),
        (lambda: [[1]], "shared[:][0]"),
        (lambda: deque([[1]]), "shared[0]"),
        (lambda: deque([[1]]), "next(iter(shared))"),
        (lambda: defaultdict(list), "shared['a']"),
        (lambda: OrderedDict(a=[1]), "[*shared.values()][0]"),
        (Shop, "shared.shelves['top']"),
        (Shop, "shared.look('top')"),
        (Shop, "shared.listed()[0]"),
        (Shop, "shared.top"),
        (Shop, "shared.report_of('top')[1]"),
        (Shop, "next(shared.rows())[1]"),
        (Shop, "shared.SIZES"),
        (lambda: {"a": defaultdict(list)}, "shared['a']['new']"),
        (Shop, "shared.shelf('new')"),
        (Shop, "shared.report()['shelves']['top']"),
        (Shop, "next(shared.each())"),
        (Shop, "shared.pair()[1]"),
        (Shop, "shared.keep({'items': []})"),
    ],
)
def test_each_way_to_a_stored_list_is_read_only(share, factory, read):
    value = eval(read, {"shared": share(factory)})
    with pytest.raises(TypeError, match="read-only"):
        value.append(2)


@pytest.mark.parametrize(
    ("factory", "read"),
    [
        (lambda: {"a": [[1]]}, "shared['a'].copy()[0]"),
        (lambda: {"a": Settings(b=[1])}, "shared['a'].copy()['b']"),
        (lambda: {"a": [1]}, "shared.popitem()[1]"),
        (lambda: {"a": [1]}, "shared['a'] + [2]"),
        (lambda: [1], "shared[:]"),
        (lambda: [1], "shared + [2]"),
        (lambda: Counter("a"), "shared.most_common()"),
        (lambda: deque([[1]]), "shared.popleft()"),
        (lambda: {"a": Order([1])}, "dataclasses.asdict(shared['a'])['items']"),
        (lambda: {"a": Model(items=[1])}, "shared['a'].model_copy(deep=True).items"),
        (lambda: {"a": Model(items=[1])}, "shared['a'].model_dump()['items']"),
        (lambda: [[1]], "(shared + [[2]])[1]"),
        (dict, "shared.get('a', [])"),
        (lambda: OrderedDict(a=1), "shared.get('b', [])"),
        (Shop, "shared.listed()"),
        (Shop, "shared.sizes"),
        (Shop, "shared.report_of('top')[0]"),
        (Shop, "next(shared.rows())"),
        (Shop, "shared.take('top')"),
        (Shop, "shared.names([])['names']"),
        (Shop, "shared.names([])['extra']"),
        (Shop, "shared.names(extra=[])['extra']"),
        (Shop, "shared.count([])"),
    ],
)
def test_a_list_that_the_object_does_not_hold_is_plain(share, factory, read):
    assert type(eval(read, {"shared": share(factory), "dataclasses": dataclasses})) is list


@pytest.mark.parametrize("codec", ["pickle", "json"])
def test_an_operator_in_place_stores_its_result(share, codec):
    shared = share(dict, codec=codec)
    shared.update(a=[[1]], b={1}, c={"x": [1]})
    shared["a"] += [2]
    shared["b"] |= {2}
    shared["c"] |= {"y": shared["a"]}
    expected = {"a": [[1], 2], "b": {1, 2}, "c": {"x": [1], "y": [[1], 2]}}
    assert share(dict, codec=codec) == expected
    assert type(shared.pop("c")["y"]) is list
    assert json.dumps(shared["a"]) == "[[1], 2]"


def test_instances_keep_their_operators_and_make_plain_ones(share):
    shared = share(dict)
    shared.update(money=Money(1), order=Order([1]))
    shared["money"] += 2
    assert (type(shared["money"] + 1), {shared["money"]}) == (Money, {Money(3)})
    shared["order"] = dataclasses.replace(shared["order"], state="paid")
    assert shared["order"] == Order([1], "paid")


@pytest.mark.parametrize("change", ["value.pay()", "value.total = 4", "value.notes.append('late')"])
def test_only_properties_and_marked_methods_may_fill_a_cache(share, change):
    value = share(lambda: {"key": Invoice()})["key"]
    assert (value.total, value.text(), value.notes) == (3, "tea", [])
    with pytest.raises(TypeError, match="read-only"):
        exec(change, {"value": value})


def test_an_array_that_was_read_refuses_changes(share, connect):
    shared = share(dict)
    for array in shared.setdefault("a", np.zeros(2)), shared["a"], shared["a"][:1]:
        with pytest.raises(ValueError, match="read-only"):
            array[0] = 1
    shared["b"] = shared["a"]
    shared["a"] = shared["a"] + 1
    for array in shared["a"].copy(), copy.copy(shared["a"]), shared.pop("b"):
        array[0] = 2
    other = connect().object("other", lambda: shared["a"])
    other.fill(3)
    assert (shared["a"].tolist(), other.tolist()) == ([1, 1], [3, 3])


def test_a_read_keeps_cycles_and_registers_no_subclass(share):
    shared = share(dict)
    cycle = [Plugin()]
    cycle.append(cycle)
    shared["cycle"] = cycle
    value = shared["cycle"]
    assert value[1] is value
    assert Plugin.known == []


def test_a_factory_may_use_what_it_has_read(connect):
    client = connect()
    defaults = client.object("defaults", lambda: {"names": ["ann"]})
    names = client.object("names", lambda: defaults["names"])
    names.append("bob")
    assert (names, defaults["names"]) == (["ann", "bob"], ["ann"])


def test_a_cached_function_takes_a_read_only_argument_for_a_plain_one(connect):
    client = connect()
    calls = []
    function = client.cached("function", ttl=60)(lambda value: calls.append(value))  # noqa: PLW0108 - a plain function
    plain = [{"a": {1}}, Order([1])]
    function(plain)
    function(client.object("values", lambda: {"key": plain})["key"])
    assert len(calls) == 1
