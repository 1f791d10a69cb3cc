"""Items and results arrive as pickle would deliver them, although no pickler is made for each."""

from __future__ import annotations

import array
import collections
import copyreg
import dataclasses
import datetime as dt
import decimal
import enum
import fractions
import functools
import gc
import io
import operator
import pickle
import re
import threading
import uuid
import weakref
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import pandas as pd
import pydantic
import pytest
from hypothesis import given, settings, strategies as st

from coterie import Executor, Pool
from coterie._coterie import PoolEncoder, pool_decode
from coterie._pool import functions, reductions
from coterie._pool.functions import Dumper
from coterie._serialization.namespaces import WorkerNamespace


@dataclasses.dataclass
class Order:
    number: object
    lines: object = None


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    value: object


@dataclasses.dataclass(slots=True)
class Slotted:
    value: object


class Extended(Slotted):
    """Has a slot of its base class, and a ``__dict__``."""


class Point(NamedTuple):
    x: object
    y: object


class Color(enum.Enum):
    RED = 1


class Model(pydantic.BaseModel):
    name: str
    day: dt.date


class Label(str):  # noqa: SLOT000 - it has attributes
    pass


class Rows(list):
    pass


class Table(dict):
    pass


class Guarded:
    """Stores an attribute under the name of its property, and refuses assignments."""

    def __init__(self, size):
        vars(self)["size"] = size

    @property
    def size(self):
        return vars(self)["size"] + 1

    def __setattr__(self, name, value):
        raise AttributeError(name)


class WithKeywords:
    def __new__(cls, *, size):
        made = super().__new__(cls)
        made.double = 2 * size
        return made

    def __getnewargs_ex__(self):
        return (), {"size": self.double // 2}


class WithLock:
    def __init__(self):
        self.lock = threading.Lock()
        self.count = 3

    def __getstate__(self):
        return {"count": self.count}

    def __setstate__(self, state):
        self.count = state["count"] + 1


def set_twice(thing, state):
    thing.state = state * 2


class WithSetter:
    def __reduce__(self):
        return WithSetter, (), "state", None, None, set_twice


class Stack:
    """Has `append`, but no `extend`."""

    def __init__(self, items=()):
        self.items = list(items)

    def append(self, item):
        self.items.append(item)

    def __reduce__(self):
        return Stack, (), None, iter(self.items)


class Registered:
    def __init__(self, how="constructed"):
        self.how = how


copyreg.pickle(Registered, lambda _: (Registered, ("registered",)))


class Singleton:
    def __reduce__(self):
        return "SINGLETON"


SINGLETON = Singleton()


class Child:
    """Refers weakly to its parent, which therefore has only one reference when it is first seen."""

    def __init__(self, parent):
        self.parent = weakref.ref(parent)

    def __getstate__(self):
        return {"parent": self.parent()}

    def __setstate__(self, state):
        self.parent = weakref.ref(state["parent"])


def with_attribute(thing):
    thing.note = ["attribute"]
    return thing


def family():
    parents = [Order(1)]
    parents[0].lines = [Child(parents[0])]
    return parents


def ring():
    first = Order(1)
    first.lines = {"next": Order(2, [first]), "self": {Frozen(3)}}
    return first


def read_only(values):
    values.flags.writeable = False
    return values


SAMPLES = {
    "numbers": lambda: [
        0,
        -1,
        2**31,
        -(2**31) - 1,
        2**63,
        -(7**9000),
        1.5,
        float("inf"),
        2j,
        True,
        None,
        ...,
    ],
    "texts": lambda: ["", "é" * 255, "x" * 70_000, b"", b"y" * 254, bytearray(b"z")],
    "containers": lambda: ((), [], {}, set(), frozenset({1, (2,)}), {(1, 2): {3}}, range(3), slice(1, 2)),
    "dataclasses": lambda: [
        Order(1, [Frozen(2), Slotted([3])]),
        Slotted.__new__(Slotted),
        Order.__new__(Order),
    ],
    "slots and a dict": lambda: with_attribute(Extended([1])),
    "named tuples": lambda: [Point(1, [2]), Point(3, Point(4, 5))],
    "subclasses": lambda: [with_attribute(each) for each in (Label("a"), Rows([1]), Table(a=2))],
    "collections": lambda: [
        collections.OrderedDict(b=1, a=2),
        collections.defaultdict(list, a=[1]),
        collections.Counter("aab"),
        collections.deque([1, 2], 5),
        array.array("d", [1.0]),
        SimpleNamespace(a=1),
    ],
    "values": lambda: [
        dt.datetime(2026, 1, 2, tzinfo=dt.UTC),
        dt.datetime(2026, 1, 3, tzinfo=dt.UTC),
        decimal.Decimal("1.10"),
        fractions.Fraction(1, 3),
        uuid.UUID(int=1 << 100),
        Path("a/b"),
        re.compile("a+"),
    ],
    "globals": lambda: [Order, Color.RED, len, ring, np.add, SINGLETON, type(None)],
    "callables": lambda: [functools.partial(max, [1], key=abs), Stack([1]).append, operator.itemgetter(1)],
    "hooks": lambda: [
        Guarded(1),
        WithKeywords(size=2),
        WithLock(),
        WithSetter(),
        Stack([1, 2]),
        Registered(),
    ],
    "pydantic": lambda: Model(name="a", day=dt.date(2026, 1, 2)),
    "arrays": lambda: [
        np.arange(6.0).reshape(2, 3),
        np.asfortranarray(np.arange(6).reshape(2, 3)),
        np.arange(10)[::2],
        np.array(3),
        np.zeros((0, 2)),
        np.array(["ab", "c"]),
        np.array([[1], "a"], object),
        np.array(["2026-01-02"], "M8[D]"),
        np.ones(2, ">i4"),
        np.ones(2, [("a", "i1"), ("b", "f8")]),
        np.ma.masked_less([1, 2], 2),
        np.arange(10_000.0),
    ],
    "scalars": lambda: [
        np.float32(1.5),
        np.float32(2.5),
        np.longdouble(1) / 3,
        np.int8(-3),
        np.uint64(2**64 - 1),
        np.True_,
        np.str_("a"),
        np.timedelta64(3, "s"),
    ],
    "frames": lambda: pd.DataFrame({"a": [1.0, 2.0], "b": ["x", "y"], "c": pd.Categorical(["p", "p"])}),
    "a ring": ring,
    "a weak parent": family,
    "many objects": lambda: [Order(number, [str(number)] * 2) for number in range(600)] * 2,
}


def encoder():
    return PoolEncoder(Dumper(WorkerNamespace()).rules)


def through_encoder(thing, using=None):
    message, buffers = (using or encoder()).encode(thing)
    return pool_decode(message, *map(bytearray, buffers))


def structure(thing):
    """Return a description that is equal for objects with the same classes, state and shared mutable parts."""
    numbers, kept = {}, []

    def describe(part):  # noqa: PLR0911 - one for each kind of object
        if isinstance(part, np.ndarray) and not part.dtype.hasobject:
            return type(part), part.dtype, part.flags.fnc, part.flags.writeable, repr(part.tolist())
        if isinstance(part, (type, np.generic, np.dtype)) or type(part) in (
            int,
            str,
            bytes,
            bool,
            type(None),
        ):
            return type(part), part
        if type(part) in (tuple, frozenset):
            return type(part), [describe(each) for each in part]
        if reductions.is_value(type(part)) or isinstance(part, (type(ring), np.ufunc)):
            return type(part), repr(part)
        if id(part) in numbers:
            return numbers[id(part)]
        numbers[id(part)] = len(numbers)
        kept.append(part)
        if type(part) in (list, set, bytearray):
            return type(part), [describe(each) for each in part]
        if type(part) is dict:
            return [(describe(key), describe(value)) for key, value in part.items()]
        reduced = part.__reduce_ex__(4)
        if isinstance(reduced, str):
            return reduced
        elements = [list(each) if hasattr(each, "__next__") else each for each in reduced[1:5]]
        return type(part), describe(elements), describe(getattr(part, "__dict__", None) and len(vars(part)))

    return describe(thing)


@pytest.mark.parametrize("name", SAMPLES)
def test_an_object_arrives_as_pickle_delivers_it(name):
    expected = structure(pickle.loads(pickle.dumps(SAMPLES[name](), 5)))
    batch = encoder()
    # The later rounds use what the encoder has learned about classes and constants.
    for _ in range(3):
        assert structure(through_encoder(SAMPLES[name](), batch)) == expected


@pytest.fixture(scope="module")
def pool():
    """One pool for many tests, because each spawned worker takes long to import this module."""
    with Pool(2) as pool:
        yield pool


@pytest.mark.slow
def test_objects_travel_to_workers_and_back():
    items = [make() for make in SAMPLES.values()] * 2
    expected = [
        structure(pickle.loads(pickle.dumps(pickle.loads(pickle.dumps(item, 5)), 5))) for item in items
    ]
    with Pool(2) as pool:
        assert list(map(structure, pool.map(lambda item: item, items, 1))) == expected
        assert list(map(structure, pool.imap(lambda item: item, (item for item in items)))) == expected


LEAVES = st.none() | st.booleans() | st.integers() | st.floats() | st.binary() | st.text() | st.dates()
MAKERS = [list, tuple, Rows, collections.deque, Order, Frozen, Slotted, lambda parts: dict(enumerate(parts))]


@pytest.mark.slow
@settings(derandomize=True, deadline=None, max_examples=60)
@given(st.lists(LEAVES, min_size=1, max_size=4), st.randoms(use_true_random=True))
def test_a_graph_of_objects_keeps_its_shape(leaves, chance):
    objects = [*leaves, [], Order(0)]
    for _ in range(chance.randrange(25)):
        objects.append(chance.choice(MAKERS)(chance.choices(objects, k=chance.randrange(4))))
        # Close cycles, too.
        if type(container := chance.choice(objects)) is list:
            container.append(chance.choice(objects))
    root = chance.sample(objects, 3)
    objects = container = None  # the encoder looks at reference counts
    dumper = Dumper(WorkerNamespace())
    arrived = pickle.loads((dumper.encode(root) or dumper.function(root))[0])
    assert structure(arrived) == structure(pickle.loads(pickle.dumps(root, 5)))


def deep():
    return functools.reduce(lambda inner, _: [inner], range(150), [])


def tuple_in_its_own_element():
    outer = ([],)
    outer[0].append(outer)
    return outer


def overriding_instance():
    order = Order(1)
    order.__reduce_ex__ = lambda _: (Order, (2,))
    return [Order(0), order]


@pytest.mark.parametrize("make", [deep, tuple_in_its_own_element, overriding_instance, lambda: ["\udc80"]])
def test_unusual_objects_are_left_to_pickle(pool, make):
    assert encoder().encode(make()) is None
    assert pool.apply(repr, (make(),)) == repr(pickle.loads(pickle.dumps(make())))


@pytest.mark.slow
@pytest.mark.parametrize("thing", [threading.Lock(), io.BufferedReader(io.BytesIO()), (n for n in "ab")])
def test_an_object_with_state_in_c_raises_the_error_of_pickle(thing):
    with Pool(1) as pool, pytest.raises(TypeError, match="cannot pickle"):
        pool.apply(repr, (Order(thing),))


def test_a_proxy_arrives_as_the_object_behind_it():
    order = Order(1)
    assert type(through_encoder([weakref.proxy(order)])[0]) is Order


def test_a_read_only_array_arrives_writable():
    assert through_encoder(read_only(np.arange(3))).flags.writeable


@pytest.mark.parametrize("dtype", ["f8", "M8[D]"])
@pytest.mark.parametrize("side", [4, 60, 250])
def test_an_array_with_permuted_axes_has_the_layout_that_multiprocessing_gives_it(pool, side, dtype):
    image = np.arange(side * side * 3).astype(dtype).reshape(side, side, 3).transpose(2, 0, 1)
    expected = pickle.loads(pickle.dumps(image)).strides
    assert pool.map(operator.attrgetter("strides"), [image] * 3, 1) == [expected] * 3
    returned = pool.apply(np.asarray, (read_only(image),))
    assert (returned.strides, returned.flags.writeable) == (expected, True)
    assert (returned == image).all()


def test_read_only_records_may_have_dates():
    records = read_only(np.ones(3, [("day", "M8[D]"), ("count", "i4")]))
    assert (through_encoder(records) == records).all()


def test_a_truncated_message_raises_an_error():
    message, _ = encoder().encode([ring(), SAMPLES["values"]()])
    for end in range(len(message)):
        with pytest.raises(Exception, match="not an item"):
            pool_decode(message[:end])


class Counted:
    """Counts how often this process reduces an instance."""

    reductions = 0

    def __init__(self, data=None):
        self.data = data

    def __reduce__(self):
        Counted.reductions += 1
        return Counted, (self.data,)

    def method(self, _item):
        return self.data


MAPS = {
    "map": lambda pool, function, items: pool.map(function, items),
    "map with chunks": lambda pool, function, items: pool.map(function, items, 50),
    "starmap": lambda pool, function, items: pool.starmap(function, zip(items)),
    "map_async": lambda pool, function, items: pool.map_async(function, items).get(),
    "imap": lambda pool, function, items: list(pool.imap(function, items)),
    "imap with chunks": lambda pool, function, items: list(pool.imap(function, items, 50)),
}


@pytest.mark.parametrize("name", [*MAPS, "a generator"])
def test_each_item_is_reduced_once_and_needs_no_pickler(pool, name, monkeypatch):
    run = MAPS.get(name, lambda pool, function, items: list(pool.imap(function, (item for item in items))))
    items = [Order(Counted([number])) for number in range(400)]
    run(pool, bool, [1])
    monkeypatch.setattr(Counted, "reductions", 0)
    monkeypatch.setattr(functions.Dumper, "__call__", None)
    assert run(pool, bool, items) == [True] * 400
    assert Counted.reductions == 400


@pytest.mark.parametrize("name", MAPS)
def test_a_function_with_state_is_reduced_once_for_a_whole_list(pool, name, monkeypatch):
    monkeypatch.setattr(Counted, "reductions", 0)
    assert MAPS[name](pool, Counted(7).method, list(range(400))) == [7] * 400
    # One more reduction finds out whether the object is a named global.
    assert Counted.reductions <= 2


def test_a_single_call_reduces_the_object_of_its_method_once(pool, monkeypatch):
    monkeypatch.setattr(Counted, "reductions", 0)
    assert pool.apply(Counted(7).method, ([1],)) == 7
    assert Counted.reductions == 1


BUFFER = []


def reuse_buffer(number):
    BUFFER[:] = [number]
    return Order(number, BUFFER)


def test_each_result_is_a_snapshot_of_its_own(pool):
    assert pool.map(reuse_buffer, range(500)) == [Order(number, [number]) for number in range(500)]


def test_a_generator_may_reuse_its_object(pool):
    orders = pool.imap(lambda order: order, map(reuse_buffer, range(500)))
    assert list(orders) == [Order(number, [number]) for number in range(500)]


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
def test_a_lazy_map_sees_what_its_generator_does_to_the_object_of_its_method(size):
    model = Counted()

    def numbers():
        for number in range(12):
            model.data = number
            yield number

    # multiprocessing pickles a chunk when it has read the chunk's last item.
    expected = [number - number % size + size - 1 for number in range(12)]
    with Pool(2) as pool, Executor(2) as executor:
        assert list(pool.imap(model.method, numbers(), size)) == expected
        assert list(executor.map(model.method, numbers(), chunksize=size)) == expected


@pytest.mark.parametrize("is_enabled", [True, False])
def test_a_map_leaves_the_garbage_collector_as_it_was(pool, is_enabled):
    items = [Order(number, [number] * 1000) for number in range(200)]
    (gc.enable if is_enabled else gc.disable)()
    try:
        results = pool.map(lambda order: (order, gc.isenabled()), items)
        assert all(is_enabled_in_worker for _, is_enabled_in_worker in results)
        assert all(order == item for (order, _), item in zip(results, items, strict=True))
        assert gc.isenabled() == is_enabled
    finally:
        gc.enable()


@pytest.mark.slow
def test_a_class_that_workers_lack_travels_by_value():
    with Pool(2) as pool:

        @dataclasses.dataclass
        class Local:
            number: int

        class Shade(enum.Enum):
            DARK = 1

        items = [(Local(number), Shade.DARK) for number in range(200)]
        assert pool.map(lambda item: (item[0].number, item[1].name), items) == [
            (n, "DARK") for n in range(200)
        ]
