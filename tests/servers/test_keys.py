"""Keys, transactions and watches work with other backends as they do with members."""

from __future__ import annotations

import asyncio
import contextlib
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Any

import pytest

import coterie
import coterie.aio
import coterie.testing
from coterie._cluster.backends.etcd.server import EtcdServer
from coterie._cluster.backends.server import NoAnswer

Server = Any  # the class is in conftest.py, which tests cannot import

KEYS = ["a", "a/1", "a/2", b"a/\xff", b"\xff", b"\xff\xff1", "b c", "é*?[x]", b"\x00"]
VALUES = [b"", b"1", b"2 3", b"\x00\xff\r\n", "é" * 30, b"10"]


@pytest.fixture
def client(server: Server) -> Iterator[coterie.client.Client]:
    """A client of an empty store. Its time-out is long, because servers restart slowly on a busy machine."""
    server.clear()
    with coterie.connect(server.url, timeout=30) as client:
        yield client


def step(rng: random.Random) -> Callable[[coterie.client.Client], Any]:
    """Draw an operation to do with a client."""
    key, other, value = rng.choice(KEYS), rng.choice(KEYS), rng.choice(VALUES)
    comparison: Any = rng.choice(["==", "!=", "<", ">"])
    what = rng.choice(["value", "version", "create_revision", "mod_revision"])
    expected: Any = rng.choice(VALUES) if what == "value" else rng.randrange(6)
    limit, descending, keys_only = rng.choice([None, 1, 3]), rng.random() < 0.5, rng.random() < 0.3

    def transact(client: coterie.client.Client) -> Any:
        transaction = client.kv.transaction().require(key, comparison=comparison, **{what: expected})
        transaction.put(key, value).get(key).delete(other)
        transaction.otherwise.get(other).delete(prefix="a/").put("c", value)
        return transaction.commit()

    return rng.choice(
        [
            lambda client: client.kv.put(key, value),
            lambda client: client.kv.put(key, value),
            lambda client: client.kv.get(key),
            lambda client: client.kv.entry(key),
            lambda client: client.kv.delete(key),
            lambda client: client.kv.delete(prefix=key),
            lambda client: client.kv.count(key),
            lambda client: client.kv.range(key, limit=limit, descending=descending, keys_only=keys_only),
            lambda client: client.kv.range(start=key, end=other, limit=limit, descending=descending),
            lambda client: client.kv.compare_and_swap(key, rng.choice([None, value]), value),
            lambda client: client.kv.compare_and_swap(key, client.kv.entry(key), None),
            transact,
            transact,
        ]
    )


def done(client: coterie.client.Client, do: Callable[[coterie.client.Client], Any]) -> Any:
    try:
        return do(client)
    except coterie.RequestError as error:
        return type(error)


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(8))
def test_each_operation_comes_out_as_with_members(client: coterie.client.Client, seed: int) -> None:
    with coterie.connect("memory:") as members:
        for number in range(200):
            ours, theirs = (done(each, step(random.Random(f"{seed}/{number}"))) for each in (client, members))
            assert ours == theirs, number
        for watched in ({"prefix": ""}, {"prefix": "a", "previous": True}, {"key": "a"}):
            expected = events_of(members, watched, 0.05)
            assert events_of(client, watched, 10.0, len(expected)) == expected


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(8))
def test_each_operation_comes_out_in_a_simulation_as_with_members(seed):
    def outcomes(client):
        results = [done(client, step(random.Random(f"{seed}/{number}"))) for number in range(200)]
        return results, events_of(client, {"prefix": "", "previous": True}, 0.05)

    with coterie.connect("memory:") as members:
        expected = outcomes(members)

    @coterie.testing.actors(seeds=1, faults=[])
    def test(world):
        actor = world.start(outcomes, world.client)
        world.run()
        assert actor.result == expected

    test()


def events_of(
    client: coterie.client.Client, watched: dict[str, Any], timeout: float, count: int | None = None
) -> list[coterie.client.Event]:
    """All events so far, or the first `count` of them."""
    events: list[coterie.client.Event] = []
    with client.watch(start_revision=1, **watched) as watch:
        while len(events) != count and (more := watch.next_batch(timeout)):
            events += more
    return events


@pytest.mark.parametrize("server", ["zookeeper"], indirect=True)
def test_many_keys_are_read_and_deleted_in_pieces_that_each_have_the_timeout(
    client: coterie.client.Client, server: Server
) -> None:
    client.kv.put_many({f"many/{number:05}": b"x" * 100 for number in range(3000)})
    with coterie.connect(server.url, timeout=2) as impatient:
        assert len(impatient.kv.range("many/")) == 3000
        assert impatient.kv.delete(prefix="many/") == 3000
        assert impatient.kv.count("many/") == 0


def test_the_store_is_a_mapping(client: coterie.client.Client) -> None:
    kv = client.kv
    many = {f"{number:05}": str(number) for number in range(2500)}
    kv.update(many)
    assert len(kv) == 2500
    assert {key.decode(): value.decode() for key, value in dict(kv).items()} == many
    assert kv.pop("00007") == b"7"
    assert kv.setdefault("00007", "8") == b"8"
    kv.clear()
    assert list(kv) == []


@pytest.mark.parametrize(
    ("server", "pause", "times"), [("redis", 0.003, 50), ("zookeeper", 1.5, 10)], indirect=["server"]
)
def test_no_increment_is_lost_when_connections_are_cut(
    client: coterie.client.Client, server: Server, pause: float, times: int
) -> None:
    """A transaction whose answer was lost is sent again, but done once. With etcd, its outcome is unknown."""
    ended, counted = threading.Event(), list[int]()

    def add(_: int) -> None:
        with coterie.connect(server.url, timeout=90) as other:
            for _ in range(times):
                while True:
                    entry = other.kv.entry("count")
                    value = b"0" if entry is None else entry.value
                    if other.kv.compare_and_swap("count", entry, str(int(value) + 1)):
                        counted.append(1)
                        break

    def cut() -> None:
        cuts = 0
        while not ended.wait(pause):
            if cuts <= min(len(counted), times // 2):  # else nobody would ever be connected on a busy machine
                cuts += 1
                server.cut()

    cutting = threading.Thread(target=cut)
    cutting.start()
    try:
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(add, range(4)))
    finally:
        ended.set()
        cutting.join()
    assert client.kv["count"] == b"%d" % (4 * times)
    entry = client.kv.entry("count")
    assert entry is not None
    assert entry.version == 4 * times


def test_many_changes_at_once_all_happen_each_at_a_revision_of_its_own(
    client: coterie.client.Client, server: Server
) -> None:
    with contextlib.ExitStack() as stack:
        others = [stack.enter_context(coterie.connect(server.url, timeout=60)) for _ in range(4)]

        def add(number: int) -> int:
            return others[number % 4].kv.put(f"many/{number}", str(number))

        with ThreadPoolExecutor(200) as threads:
            revisions = list(threads.map(add, range(200)))
    assert len(set(revisions)) == 200
    with client.watch("many/", min(revisions)) as watch:
        seen = [next(watch) for _ in range(200)]
    assert [event.revision for event in seen] == sorted(revisions)
    assert {int(event.value or b""): event.revision for event in seen} == dict(enumerate(revisions))


def test_concurrent_transactions_see_each_other(client: coterie.client.Client) -> None:
    """ZooKeeper commits them together."""

    def append(number: int) -> bool:
        transaction = client.kv.transaction().require("first", version=0)
        transaction.put("first", str(number)).put(f"mine/{number}", "")
        transaction.otherwise.delete(prefix="mine/").put(f"late/{number}", "")
        return transaction.commit().succeeded

    with ThreadPoolExecutor(50) as threads:
        won = list(threads.map(append, range(50)))
    assert won.count(True) == 1
    assert client.kv["first"] == b"%d" % won.index(True)
    assert client.kv.count("mine/") == 0
    assert client.kv.count("late/") == 49


def test_a_watch_sees_everything_in_order_while_connections_are_cut(
    client: coterie.client.Client, server: Server
) -> None:
    seen: list[int] = []
    with client.watch("n") as watch:

        def read() -> None:
            for event in watch:
                seen.append(int(event.value or b""))
                if seen[-1] == 119:
                    return

        reading = threading.Thread(target=read)
        reading.start()
        for number in range(120):
            client.kv.put("n", str(number))
            client.kv.put("other", "")
            if not number % 20:
                server.cut()
        reading.join(60)
    assert seen == list(range(120))


@pytest.mark.parametrize(
    ("server", "history"), [("redis", 10_000), ("zookeeper", 1_000)], indirect=["server"]
)
def test_a_watch_of_compacted_history_raises(client: coterie.client.Client, history: int) -> None:
    client.kv.put_many((f"{number}", "") for number in range(2000))
    first = client.kv.put("last", "")
    with ThreadPoolExecutor(20) as threads:
        list(threads.map(lambda number: client.kv.put("n", str(number)), range(history + 300)))
    with client.watch(start_revision=first) as watch, pytest.raises(coterie.CompactedError) as raised:
        next(watch)
    assert 0 < raised.value.revision - first <= 301
    with client.watch(start_revision=raised.value.revision) as watch:
        revisions = list[int]()
        while len(revisions) < history:
            revisions += [event.revision for event in watch.next_batch(10)]
    assert all(after == before + 1 for before, after in pairwise(revisions))


@pytest.mark.parametrize("server", ["etcd"], indirect=True)
def test_old_revisions_can_be_read_until_etcd_compacts_them(client: coterie.client.Client) -> None:
    first = client.kv.put("a", "1")
    second = client.kv.put("a", "2")
    entry = client.kv.entry("a", revision=first)
    assert entry is not None
    assert entry.value == b"1"
    client.compact(second)
    for ask in (
        lambda: client.kv.entry("a", revision=first),
        lambda: next(client.watch("a", first)),
    ):
        with pytest.raises(coterie.CompactedError) as raised:
            ask()
        assert raised.value.revision == second


def test_closing_a_watch_ends_the_wait_of_its_reader(client: coterie.client.Client) -> None:
    watch = client.watch("never")
    waiting = threading.Thread(target=lambda: list(watch))
    waiting.start()
    time.sleep(0.1)
    watch.close()
    waiting.join(3)
    assert not waiting.is_alive()


def test_tasks_read_write_and_watch_as_threads_do(server: Server) -> None:
    async def main() -> None:
        async with coterie.aio.connect(server.url, timeout=30) as client:
            async with client.watch("task/") as watch:
                await asyncio.gather(*(client.kv.put(f"task/{n}", str(n)) for n in range(20)))
                seen = [await anext(watch) for _ in range(20)]
                assert sorted(event.value for event in seen) == sorted(str(n).encode() for n in range(20))
                assert await watch.next_batch(0.2) == []
                assert await client.kv.delete(prefix="task/") == 20
                assert {event.kind for event in await watch.next_batch(10)} == {"delete"}
            assert await client.kv.get("task/1", "none") == "none"
            with pytest.raises(coterie.RequestError, match="status"):
                await client.status()

    asyncio.run(main())


def test_a_watch_that_is_closed_before_it_has_begun_ends(server: Server) -> None:
    async def main() -> None:
        async with coterie.aio.connect(server.url, timeout=30) as client, asyncio.timeout(10):
            unread, beginning = client.watch("never"), client.watch("never")
            unread.close()
            assert await anext(unread, None) is None
            waiting = asyncio.ensure_future(anext(beginning, None))
            await asyncio.sleep(0)
            beginning.close()
            assert await waiting is None

    asyncio.run(main())


def test_a_cancelled_change_replaces_no_later_one(server: Server) -> None:
    async def main() -> None:
        async with coterie.aio.connect(server.url, timeout=30) as client:
            for number in range(100):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(random.uniform(0, 0.003)):
                        await client.kv.put("state", "old")
                await client.kv.put("state", f"{number}")
                await asyncio.sleep(0.005)
                assert await client.kv.get("state") == b"%d" % number

    asyncio.run(main())


@pytest.mark.parametrize("server", ["redis"], indirect=True)
def test_requests_that_redis_does_not_support_are_refused(client: coterie.client.Client) -> None:
    revision = client.kv.put("a", "1")
    for ask in (
        lambda: client.kv.entry("a", revision=revision),
        lambda: client.kv.range(revision=revision),
        client.status,
        lambda: client.compact(2),
        lambda: list(client.members),
    ):
        with pytest.raises(
            coterie.RequestError, match="supports keys, watches, locks and elections, but not"
        ):
            ask()
    with pytest.raises(TypeError, match="must be bytes or str, not int; encode it first"):
        client.kv.put("a", 5)  # type: ignore[arg-type]


def test_the_error_in_an_outage_says_whether_a_change_may_have_happened(mortal: Server) -> None:
    with coterie.connect(mortal.url, timeout=3) as client:
        client.kv.put("a", "1")
        mortal.stop()
        begun = time.monotonic()
        with pytest.raises(coterie.UnavailableError):
            client.kv.put("a", "2")
        with pytest.raises(coterie.UnavailableError):
            client.kv.get("a")
        assert time.monotonic() - begun < 8


def test_a_fence_works_on_each_backend(client: coterie.client.Client) -> None:
    fence = coterie.Fence(client.kv, "fence")
    assert fence.admits(5)
    assert not fence.admits(4)


@pytest.mark.ci
def test_a_key_expires_after_its_client_is_closed_or_is_refused(server: Server, client: Any) -> None:
    if server.scheme != "etcd":
        with pytest.raises(coterie.RequestError, match="but not keys that expire"):
            client.kv.put("code", "1", ttl=2)
        assert "code" not in client.kv
        return
    with client.watch() as watch:
        with coterie.connect(server.url, timeout=30) as writer:
            writer.kv.put("long", "1", ttl=600)
            writer.kv.put("kept", "1", ttl=1.5)
            writer.kv.put("kept", "2")
            writer.kv.put("code", "1", ttl=2.5)
        assert next(event.key for event in watch if event.kind == "delete") == b"code"
    assert dict(client.kv) == {b"kept": b"2", b"long": b"1"}


@pytest.mark.parametrize("server", ["etcd"], indirect=True)
@pytest.mark.parametrize("ttl", [None, 600])
def test_a_put_whose_answer_is_lost_is_not_sent_to_etcd_again(client, monkeypatch, ttl):
    def post_and_lose_the_answer(self, path, question, *arguments):
        answer = post(self, path, question, *arguments)
        if path == "kv/put" or question.get("success"):
            monkeypatch.undo()
            raise NoAnswer("the connection has ended", sent=True)
        return answer

    post = EtcdServer._post
    monkeypatch.setattr(EtcdServer, "_post", post_and_lose_the_answer)
    with pytest.raises(coterie.UnknownOutcomeError):
        client.kv.put("code", "1", ttl=ttl)
    assert client.kv.entry("code").version == 1
