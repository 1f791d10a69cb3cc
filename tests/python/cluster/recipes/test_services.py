"""Services and cached functions: outages, invalidation, closing, and a comparison with a plain model."""

from __future__ import annotations

import asyncio
import contextlib
import fractions
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from typing import Any

import pytest

import coterie
import coterie.aio
from coterie import _coterie
from coterie.balance import Hashed, Healthy, RoundRobin, Trusted
from coterie.client import Client
from coterie.ring import Anchor, BoundedLoad, ConsistentHash, Jump, Ketama, Maglev, Rendezvous
from support.ports import free_ports
from support.programs import client_program
from support.waiting import eventually, suspend

# How many seeds the comparison with the model tries.
SEEDS = int(os.environ.get("COTERIE_MODEL_SEEDS", "2"))


def followers() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name == "coterie-follower"}


@pytest.fixture
def client() -> Iterator[Client]:
    with coterie.connect("memory:", timeout=30) as client:
        yield client


@pytest.fixture
def mortal() -> Iterator[coterie.Cluster]:
    """A cluster whose only member the test may kill."""
    with coterie.Cluster(1) as cluster:
        yield cluster


def fail_once(monkeypatch: pytest.MonkeyPatch, target: Any, method: str, error: Exception) -> None:
    original, errors = getattr(target, method), [error]

    def call(*args: Any, **named: Any) -> Any:
        if errors:
            raise errors.pop()
        return original(*args, **named)

    monkeypatch.setattr(target, method, call)


class Removals:
    """Takes the place of a balancer, and records the addresses that it loses."""

    def __init__(self, service: Any) -> None:
        self.backends, self.addresses = list[str](), list[str]()
        self.add = self.backends.append
        service.feed(self)

    def remove(self, address: str) -> None:
        self.backends.remove(address)
        self.addresses.append(address)


# ── Services ──────────────────────────────────────


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["kill", "pause"])
def test_after_an_outage_a_living_server_stays_listed_and_a_dead_one_leaves(
    failure: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie._cluster.recipes.rosters._REPRIEVE", 600)
    with (
        coterie.Cluster(1, processes=True) as cluster,
        cluster.connect(timeout=30) as front,
        cluster.connect(timeout=30) as worker,
    ):
        # The follower's long `ttl` keeps a busy machine from using up the reprieve.
        web, living = front.service("web", ttl=600), worker.service("web", ttl=1)
        monkeypatch.setattr(web._follower, "probe", lambda asks, look=web._follower.probe: look(asks=True))
        worker.kv.put("coterie/service/web/dead", "dead:80")
        living.register("living:80")
        eventually(lambda: len(web) == 2)
        old = living._follower._own["living:80"]
        getattr(cluster, failure)(0)
        eventually(
            lambda: (
                old.lease.lost.is_set()
                and (
                    web._follower.roster.unsettled_until or web._follower.roster.answer_due < time.monotonic()
                )
            )
        )
        removed = Removals(web)
        (cluster.restart if failure == "kill" else cluster.resume)(0)
        worker.kv.delete("coterie/service/web/dead")
        eventually(
            lambda: (
                old.key not in web._follower.roster.addresses
                and [*web._follower.roster.addresses.values()] == ["living:80"]
            )
        )
        assert removed.addresses == []
        web._follower.roster.reprieved["dead:80"] = time.monotonic()
        eventually(lambda: removed.addresses == ["dead:80"])
        assert list(web) == ["living:80"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", [coterie.UnknownOutcomeError, coterie.RequestError, coterie.QuotaError])
def test_no_error_ends_the_attempts_to_register_again(
    mortal: coterie.Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, kind: Any
) -> None:
    with mortal.connect(timeout=30) as client:
        web = client.service("web", ttl=2)
        web.register("a:80")
        old = web._follower._own["a:80"]
        fail_once(monkeypatch, coterie.client.KeyLease, "put", kind("planted"))
        mortal.kill(0)
        eventually(old.lease.lost.is_set)
        mortal.restart(0)
        eventually(lambda: web._follower._own["a:80"] != old and client.kv.count("coterie/service/web/") == 1)
        assert list(web) == ["a:80"]
    assert "the service 'web' is not up to date" in caplog.text


def test_an_address_whose_removal_has_failed_is_removed_later(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    web = client.service("web")
    web.register("a:80")
    fail_once(monkeypatch, type(client.kv), "delete", coterie.UnavailableError("planted"))
    with pytest.raises(coterie.UnavailableError):
        web.unregister("a:80")
    eventually(lambda: not list(web))


def test_a_deleted_service_stays_empty_until_a_process_registers(client: Client) -> None:
    web, operator = client.service("web"), client.service("web")
    web.register("a:80")
    operator.delete()
    assert not list(operator)
    web.register("a:80")  # perhaps before it has noticed the deletion
    assert list(web) == ["a:80"]
    operator.delete()
    eventually(lambda: not client._registered)
    assert client.status().keys == 0


def test_a_closed_service_leaves_no_threads_or_keys(client: Client) -> None:
    before = followers()
    with client.service("web") as web:
        balancer = RoundRobin(web)
        web.register("a:80")
        assert followers() - before
    web.close()
    assert (client.status().keys, balancer.backends) == (0, [])
    with pytest.raises(coterie.StoppedError, match="'web' is closed"):
        web.register("a:80")
    eventually(lambda: followers() <= before)


def test_a_balancer_keeps_its_last_backend_while_the_list_is_briefly_empty(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie._cluster.recipes.rosters._REPRIEVE", 600)
    web, worker = client.service("web", ttl=600), client.service("web", ttl=600)
    # On a busy machine, a slow read would pass for an outage.
    monkeypatch.setattr(web._follower, "probe", lambda asks, look=web._follower.probe: look(asks=False))
    web._follower.roster.unsettled_until = 0.0
    balancer = RoundRobin(web)
    worker.register("a:80")
    eventually(lambda: balancer.backends)
    worker.unregister("a:80")
    eventually(lambda: not list(web))
    assert Healthy(balancer).pick() == "a:80"
    worker.register("b:80")
    eventually(lambda: balancer.backends == ["b:80"])
    monkeypatch.setattr("coterie._cluster.recipes.rosters._REPRIEVE", 0.05)
    worker.unregister("b:80")
    eventually(lambda: not balancer.backends)


@pytest.mark.parametrize("kind", [BoundedLoad, ConsistentHash, Ketama, Maglev, Rendezvous])
def test_a_hashed_balancer_follows_the_service_of_its_ring(client: Client, kind: Any) -> None:
    web = client.service("web")
    balancer = Healthy(Hashed(kind(web)))
    web.register("a:80")
    eventually(lambda: balancer.backends == ["a:80"])
    web.unregister("a:80")
    assert not balancer.backends
    web.register("b:80")
    eventually(lambda: balancer.backends == ["b:80"])
    assert Hashed(kind(web)).pick("key") == "b:80"


def test_a_balancer_catches_up_with_the_service_and_keeps_other_nodes_of_its_ring(client: Client) -> None:
    with client.service("web") as web:
        web.register("old:80")
        eventually(lambda: list(web))
        ring = ConsistentHash(web)
        ring.add_node("static:80")
        web.register("new:80")
        web.unregister("old:80")
        assert Healthy(Hashed(ring)).backends == ["static:80", "new:80"]
    assert Hashed(ring).backends == ["static:80"]


@pytest.mark.parametrize("kind", [BoundedLoad, ConsistentHash, Ketama, Maglev, Rendezvous])
def test_a_ring_follows_a_service_and_its_copy_does_not(client: Client, kind: Any) -> None:
    web = client.service("web")
    for address in "a:80", "b:80", "c:80":
        web.register(address)
    eventually(lambda: len(web) == 3)
    ring = kind(client.service("web"))
    before = ring.copy()
    web.unregister("a:80")
    web.register("d:80")
    eventually(lambda: ring.nodes == {"b:80", "c:80", "d:80"})
    fixed = kind(["b:80", "c:80", "d:80"])
    assert ring.get_many(range(100)) == [*map(ring.get, range(100))] == fixed.get_many(range(100))
    assert ring.get_n("key", 2) == fixed.get_n("key", 2)
    assert before.nodes == {"a:80", "b:80", "c:80"}


def test_an_address_returns_to_a_ring_with_its_weight(client: Client) -> None:
    web = client.service("web")
    web.register("a:80")
    eventually(lambda: list(web))
    ring = ConsistentHash(web, weights={"a:80": 3})
    web.unregister("a:80")
    assert not ring
    web.register("a:80")
    eventually(lambda: ring.weights == {"a:80": 3})


@pytest.mark.parametrize("kind", [Anchor, Jump])
def test_a_ring_that_depends_on_the_order_of_changes_refuses_a_service(client: Client, kind: Any) -> None:
    with pytest.raises(coterie.ConfigError, match="cannot follow a service"):
        kind(client.service("web"))


# ── Cached functions ──────────────────────────────


def test_invalidation_reaches_all_spellings_of_a_call_and_no_other_call(client: Client) -> None:
    computed = []

    @client.cached("rates", ttl=600)
    def rate(currency: str, day: int = 1000, *more: int, exact: bool = False) -> object:
        computed.append(currency)
        return currency, day, more, exact

    def call_all() -> None:
        assert (
            rate("usd")
            == rate(currency="usd")
            == rate("usd", int("1000"), exact=False)
            == ("usd", 1000, (), False)
        )
        assert [rate("eur", 1000, number)[2] for number in (1, 2)] == [(1,), (2,)]

    call_all()
    rate.invalidate(day=1000, currency="usd")
    call_all()
    assert computed == ["usd", "eur", "eur", "usd"]
    rate.delete()
    assert client.status().keys == 0


@pytest.mark.parametrize("method", ["invalidate", "delete"])
def test_a_result_that_was_begun_before_an_invalidation_is_not_stored(client: Client, method: str) -> None:
    prices = [3]

    @client.cached("price", ttl=600)
    def price() -> int:
        read = prices[0]
        if read == 3:
            prices[0] = 4
            getattr(price, method)()
        return read

    assert [price(), price()] == [3, 4]


def test_equal_arguments_with_other_pickles_have_their_own_results(client: Client) -> None:
    shown = client.cached("shown", ttl=600)(repr)
    values = [1, 1.0, Decimal("1.5"), Decimal("1.50"), {"a": 1, "b": 2}, {"b": 2, "a": 1}]
    assert [*map(shown, values)] == [*map(repr, values)]


def test_a_function_that_fails_is_called_once_and_leaves_no_key(client: Client) -> None:
    calls = []

    @client.cached("broken", ttl=600)
    def broken() -> None:
        calls.append(1)
        raise coterie.UnavailableError("of another cluster")

    with pytest.raises(coterie.UnavailableError, match="of another cluster"):
        broken()
    assert calls == [1]
    eventually(lambda: client.status().keys == 0)


@pytest.mark.slow
def test_a_cached_function_answers_in_an_outage_and_shares_again_after_it(
    mortal: coterie.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie._cluster.recipes.caches.caches_sync._LOCAL_RESULTS", 2)

    def compute(n):
        computed.append(n)
        return answers.pop(n, 2 * n)

    computed, answers, before = [], {7: "shared"}, followers()
    with mortal.connect(timeout=0.3) as client:
        double, closed = (client.cached("double", ttl=600)(compute) for _ in "ab")
        mortal.kill(0)
        assert [double(n) for n in (1, 1, 2, 3, 3, 1)] == [2, 2, 4, 6, 6, 2]
        assert computed == [1, 2, 3, 1], "it keeps the last two results for itself"
        with pytest.raises((coterie.UnavailableError, coterie.UnknownOutcomeError)):
            double.invalidate(1)
        assert closed(1) == 2
        closed.close()
        eventually(lambda: len(followers() - before) == 1)
        with pytest.raises(coterie.StoppedError):
            closed(1)
        mortal.restart(0)
        with mortal.connect(timeout=30) as other:
            assert other.cached("double", ttl=600)(compute)(7) == "shared"
        eventually(lambda: double(7) == "shared")
        eventually(lambda: followers() <= before)


@pytest.mark.slow
def test_an_outage_during_a_computation_holds_up_neither_it_nor_those_who_wait(
    mortal: coterie.Cluster,
) -> None:
    begun, goes_on = threading.Event(), threading.Event()
    with mortal.connect(timeout=0.3) as client, ThreadPoolExecutor(2) as threads:

        @client.cached("work", ttl=600)
        def slow():
            return "second" if begun.is_set() else begun.set() or (goes_on.wait(60) and "first")

        first = threads.submit(slow)
        assert begun.wait(60)
        keys = client.status(timeout=30).keys
        second = threads.submit(client.cached("work", ttl=600)(slow.__wrapped__))
        eventually(lambda: second.done() or client.status(timeout=30).keys > keys)
        mortal.kill(0)
        assert second.result(60) == "second"
        goes_on.set()
        assert first.result(60) == "first"


def test_a_cached_function_answers_when_the_store_is_full() -> None:
    with coterie.Cluster(1, quota=10_000) as cluster, cluster.connect(timeout=30) as client:
        with pytest.raises(coterie.QuotaError):
            client.kv["much"] = bytes(20_000)
        assert client.cached("abs", ttl=600)(abs)(-1) == 1


# ── Both ──────────────────────────────────────────


def test_the_documented_prefixes_hold_all_keys_of_a_name_with_a_colon(client: Client) -> None:
    client.service("shop:prices").register("a:80")
    client.cached("shop:prices", ttl=600)(lambda: client.kv.count("coterie/cached/shop%3Aprices/"))()
    assert [client.kv.count(f"coterie/{kind}/shop%3Aprices/") for kind in ("cached", "service")] == [1, 1]
    assert client.kv.count("coterie/") == 2


def test_the_documented_rights_suffice(mortal: coterie.Cluster) -> None:
    with mortal.connect(timeout=30) as admin:
        homes = ["coterie/service/shop%3Aprices/", "coterie/cached/shop%3Aprices/"]
        admin.roles.grant("ann", read=homes, write=homes, lock=["coterie/lease/", f"coterie/lock/{homes[1]}"])
        secret = _coterie.named_secret("ann", "coterie", mortal.secret).encode()
        admin.roles.enable()
        with coterie.connect(mortal.url, secret=secret, timeout=30) as ann:
            web, absolute = ann.service("shop:prices"), ann.cached("shop:prices", ttl=600)(abs)
            web.register("a:80")
            admin.service("shop:prices").delete()
            eventually(lambda: not ann._registered)
            assert absolute(-1) == absolute(-2) - 1 == 1
            absolute.invalidate(-1)
            absolute.delete()
        assert admin.kv.count("coterie/cached/") == 0


@pytest.mark.slow
def test_a_registered_service_recovers_when_its_right_to_read_returns(mortal: coterie.Cluster) -> None:
    with mortal.connect(timeout=30) as admin:
        home = "coterie/service/web/"
        admin.roles.grant("ann", read=home, write=home, lock="coterie/lease/")
        secret = _coterie.named_secret("ann", "coterie", mortal.secret).encode()
        admin.roles.enable()
        with coterie.connect(mortal.url, secret=secret, timeout=30) as ann:
            web = ann.service("web")
            web.register("a:80")
            admin.roles.revoke("ann", read=home)
            admin.service("web").register("b:80")
            eventually(lambda: web._follower._refusal)
            with pytest.raises(coterie.AuthError):
                list(web)
            admin.roles.grant("ann", read=home)
            eventually(lambda: web._follower._refusal is None)
            assert sorted(web) == ["a:80", "b:80"]


@pytest.mark.slow
def test_the_same_calls_work_in_asyncio(mortal: coterie.Cluster) -> None:
    computed = []

    async def double(number: int) -> int:
        computed.append(number)
        return 2 * number

    async def main() -> None:
        async with (
            coterie.aio.connect(mortal.url, secret=mortal.secret, timeout=30) as client,
            coterie.aio.connect(mortal.url, secret=mortal.secret, timeout=0.2) as hasty,
            asyncio.timeout(90),
        ):
            shared, alone = (each.cached("double", ttl=600)(double) for each in (client, hasty))
            await shared(1)
            await shared.invalidate(1)
            assert (await shared(1), await shared(1), computed) == (2, 2, [1, 1])
            await shared.delete()
            async with await client.service("web") as web:
                await web.register("a:80")
                old = web._follower._own["a:80"]
                await asyncio.to_thread(mortal.kill, 0)
                assert await alone(2) == 4
                await old.lease.lost.wait()
                await alone.close()
                await asyncio.to_thread(mortal.restart, 0)
                while web._follower._own["a:80"] == old:
                    await asyncio.sleep(0.002)
            assert await client.kv.count("coterie/") == 0
            await client.close()
            while len(asyncio.all_tasks()) > 1:
                await asyncio.sleep(0.002)

    asyncio.run(main())


class Process:
    """A client with a service and a cached function, beside the addresses that it should have registered."""

    def __init__(self, cluster: coterie.Cluster, prices: dict[int, int]) -> None:
        self.client, self.addresses = cluster.connect(timeout=30), set[str]()
        self.web = self.client.service("shop:web", ttl=600)
        self.price = self.client.cached("shop:prices", ttl=600)(prices.__getitem__)

    def leases(self) -> list[Any]:
        return [own.lease for own in [*self.web._follower._own.values()]]


class Shop:
    """Processes, and a plain model of what they see. Each step takes a process, an address and an item."""

    def __init__(self, cluster: coterie.Cluster) -> None:
        self.cluster, self.prices, self.cached = cluster, dict.fromkeys(range(4), 0), dict[int, int]()
        self.processes = [Process(cluster, self.prices) for _ in range(3)]
        self.observer = Process(cluster, self.prices)
        self.balancer = Removals(self.observer.web)

    def agrees(self) -> bool:
        expected, everyone = (
            set().union(*(each.addresses for each in self.processes)),
            [*self.processes, self.observer],
        )
        keys = sum(len(each.addresses) for each in everyone)
        for each in everyone:
            if {*each.web._follower._own} != each.addresses or any(
                lease.lost.is_set() for lease in each.leases()
            ):
                return False
            if {*each.web._follower.roster.addresses} != {
                own.key for one in everyone for own in [*one.web._follower._own.values()]
            }:
                return False
        for each in everyone:  # the model has no clock: all are registered again, so the reprieves may end
            with each.web._follower.changed:
                each.web._follower.roster._end_reprieves(
                    [*each.web._follower.roster.reprieved], time.monotonic()
                )
            with each.web._follower.changed:
                each.web._follower.roster.withdraw([], time.monotonic())
        stored = self.observer.client.kv.count("coterie/service/")
        return stored == keys and all(
            {*each.web} == {*self.balancer.backends} == expected for each in everyone
        )

    def register(self, process: Process, address: str, _item: int) -> None:
        process.web.register(address)
        process.addresses.add(address)
        assert address in process.web

    def unregister(self, process: Process, address: str, _item: int) -> None:
        with (
            contextlib.nullcontext() if address in process.addresses else pytest.raises(coterie.RequestError)
        ):
            process.web.unregister(address)
        process.addresses.discard(address)

    def close_service(self, process: Process, *_: object) -> None:
        process.web.close()
        process.web, process.addresses = process.client.service("shop:web", ttl=600), set()

    def close_client(self, process: Process, *_: object) -> None:
        process.client.close()
        self.processes[self.processes.index(process)] = Process(self.cluster, self.prices)

    def delete_service(self, process: Process, *_: object) -> None:
        process.web.delete()
        for each in self.processes:
            each.addresses.clear()

    def call(self, process: Process, _address: str, item: int) -> None:
        assert process.price(item) == self.cached.setdefault(item, self.prices[item])

    def change(self, _process: Process, _address: str, item: int) -> None:
        self.prices[item] += 1

    def invalidate(self, process: Process, _address: str, item: int) -> None:
        process.price.invalidate(item)
        self.cached.pop(item, None)

    def delete_cache(self, process: Process, *_: object) -> None:
        process.price.delete()
        self.cached.clear()

    def compact(self, process: Process, *_: object) -> None:
        process.client.compact(process.client.kv.put("other", "key"))

    def outage(self, process: Process, _address: str, item: int) -> None:
        """Kill the member. Half of the time, its history is compacted while the others connect again."""
        web = self.observer.web
        self.balancer.addresses.clear()
        web._follower.roster.unsettled_until = 0.0
        self.cluster.kill(0)
        eventually(lambda: web._follower.roster.unsettled_until)
        self.cluster.restart(0)
        if item % 2:
            self.compact(process)
        eventually(self.agrees)
        assert not self.balancer.addresses, "a living server has left the list"


STEPS = {
    "register": 6,
    "unregister": 2,
    "close_service": 1,
    "close_client": 1,
    "delete_service": 0.5,
    "call": 10,
}
STEPS |= {"change": 4, "invalidate": 3, "delete_cache": 0.5, "compact": 2, "outage": 1}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_random_calls_outages_and_compactions_agree_with_a_plain_model(
    mortal: coterie.Cluster, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie._cluster.recipes.rosters._REPRIEVE", 600)
    choose, before, shop = random.Random(seed), followers(), Shop(mortal)
    try:
        for step in choose.choices([*STEPS], [*STEPS.values()], k=70):
            number, address, item = choose.randrange(3), f"host:{choose.randrange(5)}", choose.randrange(4)
            print(step, number, address, item)  # noqa: T201 - pytest shows the steps of a seed that fails
            getattr(shop, step)(shop.processes[number], address, item)
            eventually(shop.agrees)
        for each in shop.processes:
            each.web.close()
        shop.observer.price.delete()
        assert shop.observer.client.kv.count("coterie/") == 0
    finally:
        for each in *shop.processes, shop.observer:
            each.client.close()
    eventually(lambda: followers() <= before)


def test_a_result_of_other_parameters_or_of_a_class_that_is_gone_is_computed_again(monkeypatch):
    def cached(version):
        """Cache a lambda as another version of one function."""
        version.__code__ = version.__code__.replace(co_name="price")
        version.__qualname__ = "price"
        return client.cached("price", ttl=600)(version)

    with coterie.connect("memory:", timeout=30) as client:
        assert cached(lambda article, currency="usd": (article, currency))("tea", "usd") == ("tea", "usd")
        assert cached(lambda article, currency="usd": None)("tea") == ("tea", "usd")
        assert cached(lambda article, currency="eur": (article, currency))("tea", "eur") == ("tea", "eur")
        assert cached(lambda currency, article="eur": (article, currency))("tea") == ("eur", "tea")
        assert cached(lambda: fractions.Fraction(1))() == 1
        monkeypatch.delattr(fractions, "Fraction")
        assert cached(lambda: 2)() == 2


def test_a_service_logs_that_its_cluster_was_replaced(tmp_path, caplog) -> None:
    def errors() -> list[str]:
        return [record.getMessage() for record in caplog.records if "no longer followed" in record.msg]

    listen = f"127.0.0.1:{free_ports(1)[0]}"
    with coterie.Member("a", listen=listen, data_dir=tmp_path / "lost") as member:
        with coterie.connect(member.url) as closed:
            balancers = [RoundRobin(closed.service("other"))]
        client = coterie.connect(member.url)
        for number in range(50):
            client.kv["key"] = str(number)
        balancers.append(RoundRobin(client.service("web")))
    with client, coterie.Member("a", listen=listen, data_dir=tmp_path / "new"):
        eventually(errors)
    [error] = errors()
    assert "'web'" in error
    assert "put back to another state" in error


Connect = Callable[[], Client]


def test_balancers_follow_a_service(connect: Connect) -> None:
    web, other = connect().service("web"), connect().service("web")
    web.register("a:80")
    plain, layered = (
        RoundRobin(web),
        Healthy(Trusted(RoundRobin(other), require={"tls": True}, labels=lambda _: {"tls": True})),
    )
    for balancer in (plain, layered):
        eventually(lambda balancer=balancer: balancer.backends == ["a:80"])  # type: ignore[misc]
    other.register("b:80")
    for balancer in (plain, layered):
        eventually(lambda balancer=balancer: balancer.backends == ["a:80", "b:80"])  # type: ignore[misc]
        assert {balancer.pick(), balancer.pick()} == {"a:80", "b:80"}
    web.unregister("a:80")
    plain.add("local")
    for balancer in (plain, layered):
        eventually(lambda balancer=balancer: "a:80" not in balancer.backends)  # type: ignore[misc]
    assert plain.backends == ["b:80", "local"], "a backend of the program's own must stay"
    assert list(web) == ["b:80"]
    with pytest.raises(coterie.RequestError, match="was not registered"):
        web.unregister("b:80")


def test_a_service_goes_on_when_a_function_of_the_program_fails(
    connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    web = connect().service("web")

    def labels(address: str) -> dict[str, bool]:
        if address == "b:80":
            sys.exit("no labels")
        return {"tls": True}

    balancer = Trusted(RoundRobin(web), require={"tls": True}, labels=labels)
    for address in ("a:80", "b:80", "c:80"):
        web.register(address)
    assert list(web) == ["a:80", "b:80", "c:80"]
    assert {balancer.pick() for _ in range(4)} == {"a:80", "c:80"}
    assert "a balancer does not follow the service 'web': 'b:80'" in caplog.text


@pytest.mark.slow
def test_the_address_of_a_killed_process_leaves_the_list(cluster: coterie.Cluster, name: str) -> None:
    code = f"""
        client.service({name!r}).register("killed:80")
        print("ready")
        time.sleep(60)
    """
    with cluster.connect() as client:
        web = client.service(name)
        web.register("here:80")
        with client_program(cluster, code) as process:
            eventually(lambda: list(web) == ["here:80", "killed:80"])
            process.kill()
            eventually(lambda: list(web) == ["here:80"])


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_a_stopped_process_leaves_the_list_and_comes_back_when_it_goes_on(
    cluster: coterie.Cluster, name: str
) -> None:
    code = f"""
        client.service({name!r}, ttl=1).register("stopped:80")
        print("ready")
        time.sleep(60)
    """
    with cluster.connect() as client:
        web = client.service(name)
        with client_program(cluster, code) as process:
            eventually(lambda: list(web) == ["stopped:80"])
            suspend(process.pid)
            eventually(lambda: not list(web))
            process.send_signal(signal.SIGCONT)
            eventually(lambda: list(web) == ["stopped:80"])
