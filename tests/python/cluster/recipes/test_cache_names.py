"""Functions that are cached under one name keep their own results."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import operator
import pickle
import sqlite3
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
from coterie.client import Client
from support.programs import read_program, run_python
from support.waiting import TIMEOUT, eventually


@pytest.fixture
def client() -> Iterator[Client]:
    with coterie.connect("memory:", timeout=TIMEOUT) as client:
        yield client


calls = list[str]()


@pytest.fixture(autouse=True)
def _no_calls() -> None:
    calls.clear()


def price(_article):
    calls.append("price")
    return 3


def stock(_article):
    calls.append("stock")
    return 100


@dataclasses.dataclass
class Shop:
    number: int

    def __call__(self, _article):
        return self.number

    def count(self, _article):
        return self.number


class LockedShop(Shop):
    def __init__(self, number):
        self.number, self.lock = number, threading.Lock()


class PrivateShop:
    def __init__(self, number):
        self._shop = LockedShop(number)

    def count(self, article):
        return self._shop.count(article)


class Scaled:
    def __init__(self, factor, function):
        functools.update_wrapper(self, function)
        self.factor = factor

    def __call__(self, article):
        return self.factor * self.__wrapped__(article)


class SlottedShop:
    __slots__ = ("lock", "number")
    __init__ = LockedShop.__init__
    count = Shop.count


def closure(value, get=lambda value: value):
    def count(_article):
        return get(value)

    return count


def without_wraps(function):
    return lambda article: function(article)  # noqa: PLW0108 - it stands for a decorator


PAIRS = {
    "functions": (price, stock),
    "lambdas": (lambda _: 3, lambda _: 100),
    "closures": (closure(3), closure(100)),
    "closures of dicts": [closure({"n": n}, operator.itemgetter("n")) for n in (3, 100)],
    "closures of unpicklable lists": [
        closure([n, threading.Lock()], operator.itemgetter(0)) for n in (3, 100)
    ],
    "defaults": [lambda _, shop=Shop(n): shop.number for n in (3, 100)],  # noqa: B008 - it binds the value
    "decorated": (without_wraps(price), without_wraps(stock)),
    "decorated by a class": [Scaled(n, closure(1)) for n in (3, 100)],
    "lru_cache": [functools.lru_cache(0)(closure(n)) for n in (3, 100)],
    "partials": [functools.partial(Shop.count, Shop(n)) for n in (3, 100)],
    "bound methods": (Shop(3).count, Shop(100).count),
    "built-in methods": ({"tea": 3}.get, {"tea": 100}.get),
    "unpicklable instances": (LockedShop(3).count, LockedShop(100).count),
    "private and nested attributes": (PrivateShop(3).count, PrivateShop(100).count),
    "slots": (SlottedShop(3).count, SlottedShop(100).count),
    "callable objects": (Shop(3), Shop(100)),
}


@pytest.mark.parametrize("kind", PAIRS)
def test_each_function_gets_and_keeps_its_own_result(client: Client, kind: str) -> None:
    first, second = map(client.cached("shop", ttl=600), PAIRS[kind])
    assert (first("tea"), second("tea")) == (3, 100)
    revision = client.status().revision
    assert (first("tea"), second("tea")) == (3, 100)
    assert client.status().revision == revision


def test_functions_that_differ_only_in_a_connection_keep_their_own_results(client: Client, caplog) -> None:
    def version(database):
        calls.append("version")
        return database.execute("PRAGMA user_version").fetchone()[0]

    for number in 3, 100, 7:
        with contextlib.closing(sqlite3.connect(":memory:")) as database:
            database.execute(f"PRAGMA user_version = {number}")
            cached = client.cached("version", ttl=600)(functools.partial(version, database))
            assert (cached(), cached()) == (number, number)
    assert len(calls) == 3
    assert caplog.text.count("sqlite3.Connection") == 1


def test_functions_that_differ_only_in_a_shared_object_keep_their_own_results(client: Client) -> None:
    shops = client.object("first", lambda: {"tea": 3}), client.object("second", lambda: {"tea": 100})
    assert [client.cached("shop", ttl=600)(shop.get)("tea") for shop in shops] == [3, 100]


def test_locks_the_client_and_decorators_of_libraries_do_not_prevent_sharing(client: Client) -> None:
    def decorate():
        lock, kv = threading.Lock(), client.kv

        @client.cached("shop", ttl=600)
        @contextlib.contextmanager(lambda: (yield))()
        def count(article):
            with lock:
                return price(article) + kv.count(article)

        return count

    assert (decorate()("tea"), decorate()("tea"), calls) == (3, 3, ["price"])


def test_values_that_are_assigned_after_the_decorator_count(client: Client) -> None:
    class Branch:
        def __init__(self, number):
            self.count = client.cached("branch", ttl=600)(self._count)
            self._number = number

        def _count(self):
            calls.append(self._number)
            return self._number

    def counter(number):
        count = client.cached("counter", ttl=600)(lambda: later)
        later = number
        return count

    assert [Branch(number).count() for number in (3, 100, 3)] == [3, 100, 3]
    assert calls == [3, 100]
    assert [counter(number)() for number in (3, 100)] == [3, 100]


def test_a_function_that_is_decorated_again_finds_its_results(client: Client) -> None:
    def decorate():
        @client.cached("shop", ttl=600)
        def count(article):
            seen.append(article)
            return client.kv.count(article)

        return count

    seen = list[str]()
    (first := decorate())("tea")
    assert (decorate()("tea"), first("tea"), seen) == (0, 0, ["tea"])


@pytest.mark.slow
def test_a_script_shares_its_results_with_its_import(tmp_path, monkeypatch) -> None:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    for name in "app", "other":
        (tmp_path / f"shop/{name}.py").write_text(read_program(__file__, "cache_as_script_and_import.py"))
    monkeypatch.chdir(tmp_path)
    ways = ["shop/app.py"], ["-m", "shop.app"], ["-c", "import shop.app"], ["shop/other.py"]
    script, module, imported, other = (int(run_python(*way, "local:store").stdout) for way in ways)
    assert script == module == imported != other


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("invalidator", [0, 1])
def test_invalidate_reaches_all_functions_of_the_name(client: Client, order: int, invalidator: int) -> None:
    functions = [*map(client.cached("shop", ttl=600), (price, stock))]
    for each in functions:
        each("tea")
    functions[invalidator].invalidate("tea")
    for each in functions[::order] * 2:
        each("tea")
    assert sorted(calls) == ["price", "price", "stock", "stock"]


def test_a_function_may_wait_for_another_one_with_the_same_arguments(client: Client) -> None:
    @client.cached("shop", ttl=600)
    def total(article):
        with ThreadPoolExecutor(1) as threads:
            return stock(article) * threads.submit(cached_price, article).result(TIMEOUT)

    cached_price = client.cached("shop", ttl=600)(price)
    assert [total("tea"), cached_price("tea"), total("tea")] == [300, 3, 300]
    assert calls == ["stock", "price"]


def test_a_short_ttl_does_not_expire_the_results_of_another_function(client: Client) -> None:
    lasting = client.cached("shop", ttl=600)(stock)
    brief = client.cached("shop", ttl=1e-6)(price)
    for number in [*range(10)] * 2:
        lasting(number)
        brief(-number - 1)
    assert calls.count("stock") == 10


def test_a_result_of_an_earlier_release_is_used_unless_the_name_is_known_to_be_shared(client: Client) -> None:
    def store_as_earlier_release() -> None:
        client.kv[key] = f"{time.time()}\n".encode() + pickle.dumps(7)

    first = client.cached("old shop", ttl=600)(price)
    first("tea")
    eventually(lambda: client.kv.count("coterie/cached/") == 1)
    [key] = (entry.key for entry in client.kv.range("coterie/cached/"))
    store_as_earlier_release()
    assert first("tea") == 7
    second = client.cached("old shop", ttl=600)(stock)
    assert (first("tea"), second("tea")) == (3, 100)
    store_as_earlier_release()
    assert (first("tea"), second("tea")) == (3, 100)
