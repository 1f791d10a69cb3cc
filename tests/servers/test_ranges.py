"""Reads and deletions of ranges spare recipes and locks on every backend, and a closed watch knows its place."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
import coterie.aio
from coterie._cluster.backends.redis.keys import RedisKeys
from coterie._cluster.client import watches_sync
from coterie.client import Client
from support.waiting import eventually

OWN = [b"a", b"c", b"coterie", b"coterie.", b"coterie0", b"cow", b"users/ann", b"\xff"]
RECIPE = b"coterie/object/prices/part"


@pytest.fixture(params=["members", "etcd", "redis", "zookeeper"])
def url(request, servers) -> str:
    if request.param == "members":
        return f"memory:{id(request)}"
    server = servers(request.param)
    server.clear()
    return server.url


@pytest.fixture
def client(url) -> Iterator[Client]:
    """A client whose store has the user's keys, a recipe, a held lock and a leader. All but the first must survive."""
    with coterie.connect(url, timeout=30) as client, client.lock("users") as lock:
        client.kv.put_many(dict.fromkeys([*OWN, RECIPE], "1"))
        election = client.election("cow")
        election.campaign("host-1")
        yield client
        assert client.kv.transaction().require(lock.key, create_revision=lock.token).commit()
        assert election.leader().value == b"host-1"
        election.resign()


def keys(entries) -> list[bytes]:
    return [entry.key for entry in entries]


def test_reads_show_only_the_users_keys(client):
    kv = client.kv
    assert list(kv) == [key for key, _ in kv.items()] == OWN
    assert len(kv) == len(kv.values()) == len(OWN)
    for prefix in (b"", b"c", b"coterie", b"cow", b"users/", b"users"):
        own = [key for key in OWN if key.startswith(prefix)]
        assert kv.count(prefix) == len(own)
        for limit in (None, 0, 1, 3, 5):
            assert keys(kv.range(prefix, limit=limit)) == own[:limit]
            assert keys(kv.range(prefix, limit=limit, descending=True)) == own[::-1][:limit]
    assert keys(kv.range(start="b", end="d")) == OWN[1:6]
    assert keys(kv.range(start="b", end="coterie/p")) == OWN[1:4]


def test_a_prefix_that_names_recipes_has_them(client):
    kv = client.kv
    assert keys(kv.range("coterie/")) == keys(kv.range(start="coterie/o", end="coterie/p")) == [RECIPE]
    assert (kv.count("coterie/"), kv[RECIPE]) == (1, b"1")
    assert kv.delete(prefix="coterie/") == 1
    assert list(kv) == OWN


@pytest.mark.parametrize("prefix", [b"", b"c", b"coterie", b"users/"])
@pytest.mark.parametrize("how", ["alone", "then", "otherwise"])
def test_a_deletion_takes_only_the_users_keys_in_one_revision(client, prefix, how):
    kv = client.kv
    before = kv.range().revision
    if how == "alone":
        count = kv.delete(prefix=prefix)
    else:
        transaction = kv.transaction().require("a", exists=how == "then")
        (transaction if how == "then" else transaction.otherwise).get("a").delete(prefix=prefix).get(RECIPE)
        first, count, last = transaction.commit().results
        assert (first.key, last.key) == (b"a", RECIPE)
    left = kv.range()
    assert keys(left) == [key for key in OWN if not key.startswith(prefix)]
    assert (count, left.revision) == (len(OWN) - len(left), before + 1)
    assert RECIPE in kv


def test_popping_and_clearing_end_at_the_users_keys(client):
    assert [client.kv.popitem()[0] for _ in OWN] == OWN
    with pytest.raises(KeyError, match="no key"):
        client.kv.popitem()
    client.kv.put_many((f"{letter}{number}", "") for letter in "az" for number in range(520))
    client.kv.clear()
    assert (list(client.kv), RECIPE in client.kv) == ([], True)


def test_a_range_around_the_recipes_is_of_one_revision(client):
    stop = threading.Event()

    def write():
        number = 0
        while not stop.is_set():
            number += 1
            client.kv.transaction().put("a", str(number)).put("cow", str(number)).commit()

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for _ in range(20):
            items = dict(client.kv.items())
            assert (list(items), items[b"a"], len(client.kv)) == (OWN, items[b"cow"], len(OWN))
    finally:
        stop.set()
        writer.join()


@pytest.mark.parametrize("url", ["redis"], indirect=True)
def test_a_count_and_a_range_with_a_limit_read_few_keys_beside_a_writer(client, monkeypatch):
    client.kv.put_many((f"z{number}", "") for number in range(1000))
    read = RedisKeys.range
    sizes = []

    def read_beside_a_writer(self, *question):
        client.kv["a"] = "1"
        reply = read(self, *question)
        sizes.append(len(reply[0]))
        return reply

    monkeypatch.setattr(RedisKeys, "range", read_beside_a_writer)
    assert keys(client.kv.range(limit=6)) == OWN[:6]
    assert len(client.kv) == len(OWN) + 1000
    assert sum(sizes) < 100


def test_a_watch_of_a_locks_key_reports_the_release_or_is_refused(client, url):
    with client.lock("job") as lock:
        if url.startswith(("redis:", "zookeeper:")):
            with pytest.raises(coterie.RequestError, match="the key of a lock"):
                client.watch(key=lock.key)
            return
        watch = client.watch(key=lock.key, start_revision=lock.token + 1)
    with watch:
        assert next(watch).kind == "delete"


def test_a_watch_reports_recipes_only_if_its_prefix_names_them(client):
    with client.watch() as own, client.watch("coterie/") as recipes:
        client.kv[RECIPE] = "2"
        assert own.next_batch(0.05) == []
        client.kv["a"] = "2"
        assert (next(own).key, next(recipes).key) == (b"a", RECIPE)


def test_a_mirror_has_what_a_range_has(client):
    with client.mirror(b"") as mirror:
        client.kv[RECIPE] = "2"
        with client.lock("other"):
            mirror.wait(client.kv.put("a", "2"))
            assert sorted(mirror) == OWN


@pytest.mark.parametrize("read", [0, 1, 3])
def test_a_closed_watch_is_resumed_at_its_first_unread_event(client, read):
    revisions = [client.kv.put(f"orders/{number}", "") for number in range(3)]
    with client.watch("orders/", revisions[0]) as watch:
        for _ in range(read):
            next(watch)
    revisions.append(client.kv.put("orders/last", ""))
    assert (list(watch), watch.next_batch(0)) == ([], [])
    with client.watch("orders/", watch.next_revision) as resumed:
        assert next(resumed).revision == revisions[read]


@pytest.mark.parametrize(
    "url", ["etcd", "redis", "zookeeper"], indirect=True
)  # members refuse a second reader
def test_threads_that_share_a_watch_get_each_event_once(client, monkeypatch):
    convert = watches_sync.events_of
    seen = []

    def convert_slowly(batch):
        time.sleep(0.01)
        return convert(batch)

    def read():
        while events := watch.next_batch():
            seen.extend([event.revision for event in events])

    monkeypatch.setattr(watches_sync, "events_of", convert_slowly)
    with ThreadPoolExecutor(3) as pool, client.watch("orders/") as watch:
        readers = [pool.submit(read) for _ in range(3)]
        revisions = []
        for number in range(30):
            revisions.append(client.kv.put(f"orders/{number}", ""))
            time.sleep(0.002)
        eventually(lambda: len(seen) >= len(revisions))
    assert [reader.result() for reader in readers] == [None] * 3
    assert sorted(seen) == revisions


@pytest.mark.parametrize("url", ["redis"], indirect=True)
def test_a_watch_that_was_starting_when_its_loop_ended_delays_no_write(url):
    client = coterie.aio.connect(url, timeout=30)

    async def leave():
        client.watch("orders/")
        asyncio.get_running_loop().stop()

    async def write():
        async with client:
            await asyncio.wait_for(client.kv.put("orders/1", "tea"), 30)
            return await client.kv.get("orders/1")

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(leave())
    assert asyncio.run(write()) == b"tea"


def test_a_watch_from_a_revision_that_the_store_has_not_reached_raises(client):
    ahead = client.kv.put("a", "2") + 1000
    with client.watch("", ahead) as watch, pytest.raises(coterie.StoppedError, match="lost data"):
        watch.next_batch(10)


@pytest.mark.parametrize("how", ["timeout", "cancel"])
def test_events_that_arrive_after_a_task_has_stopped_waiting_are_not_skipped(url, how):
    async def main():
        async with coterie.aio.connect(url, timeout=30) as client:
            async with client.watch("orders/") as watch, client.watch("orders/") as witness:
                if how == "timeout":
                    assert await watch.next_batch(0.01) == []
                else:
                    with pytest.raises(TimeoutError):
                        await asyncio.wait_for(anext(watch), 0.01)
                revision = await client.kv.put("orders/1", "")
                await anext(witness)
                await client.kv.put("other", "")
                assert watch.next_revision <= revision
            assert watch.next_revision <= revision

    asyncio.run(main())


def test_a_watch_that_no_task_has_entered_sees_the_clients_next_write(url):
    asyncio.run(write_right_after_watching(url))


def test_no_write_overtakes_a_watch_on_the_way_to_any_member():
    with coterie.Cluster(3) as cluster:
        for address in cluster.url.removeprefix("coterie://").split(","):
            asyncio.run(write_right_after_watching(f"coterie://{address}", secret=cluster.secret))


async def write_right_after_watching(url: str, **options) -> None:
    async with coterie.aio.connect(url, timeout=30, **options) as client:
        for _ in range(20):
            client.watch("dropped/")
            watch = client.watch("orders/")
            revision = await client.kv.put("orders/1", "")
            assert [event.revision for event in await watch.next_batch(10)] == [revision]
            watch.close()
