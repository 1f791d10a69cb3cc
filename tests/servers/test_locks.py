"""Locks and elections on real servers keep the promises in promises.toml."""

from __future__ import annotations

import asyncio
import base64
import multiprocessing
import os
import pickle
import shutil
import signal
import subprocess
import sys
import threading
import time
import tomllib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import redis
import urllib3
from kazoo.client import KazooClient
from kazoo.exceptions import LockTimeout

import coterie
import coterie.aio
from coterie.__main__ import main
from coterie._cluster.backends.claims import Ticket
from coterie._cluster.backends.zookeeper.locks import ZookeeperCore
from support.actors.simulation import SIMULATION
from support.programs import output_of
from support.waiting import eventually

Connect = Callable[..., coterie.client.Client]
Server = Any  # the class is in conftest.py, which tests cannot import


# The column of promises.toml for each scheme of an address.
COLUMNS = {
    "coterie": "members",
    "memory": "members",
    "etcd": "etcd",
    "zookeeper": "ZooKeeper",
    "redis": "Redis",
    "file": "`file://`, `shm://`",
    "shm": "`file://`, `shm://`",
}
PROMISES = tomllib.loads(Path(__file__).with_name("promises.toml").read_text(encoding="utf-8"))


def promised(url: str, row: str) -> str:
    """Return the guarantee of the backend at this address."""
    return str(PROMISES[COLUMNS[url.partition(":")[0]]][row])


@pytest.fixture(scope="module")
def members() -> Iterator[coterie.Cluster]:
    """Members, as long as the tests of this file run."""
    with coterie.Cluster(3) as cluster:
        yield cluster


@pytest.fixture(params=[SIMULATION if scheme == "memory" else scheme for scheme in COLUMNS])
def url(request: pytest.FixtureRequest, servers: Callable[[str], Server], tmp_path: Path) -> Iterator[str]:
    """The address of each backend in turn."""
    if request.param == "coterie":
        yield request.getfixturevalue("members").url
    elif request.param == SIMULATION:
        yield "memory:"
    elif request.param == "file":
        yield f"file://{tmp_path}/a%20folder"
    elif request.param == "shm":
        name = f"test-{os.getpid()}-{tmp_path.name}"
        yield f"shm://{name}"
        shutil.rmtree(f"/dev/shm/coterie-{name}", ignore_errors=True)
    else:
        yield servers(request.param).url


@pytest.fixture
def settings(request: pytest.FixtureRequest, url: str) -> dict[str, Any]:
    """The settings that clients need besides the address."""
    return {"secret": request.getfixturevalue("members").secret} if url.startswith("coterie") else {}


@pytest.fixture
def connect(url: str, settings: dict[str, Any]) -> Iterator[Connect]:
    clients = []

    def connect(timeout: float = 5.0) -> coterie.client.Client:
        clients.append(coterie.connect(url, timeout=timeout, **settings))
        return clients[-1]

    yield connect
    for client in clients:
        client.close()


@pytest.mark.ci
def test_one_at_a_time_and_each_holder_has_a_greater_token(connect: Connect) -> None:
    tokens, inside = list[int](), list[int]()

    def work(_: int) -> None:
        client = connect()
        for _ in range(20):
            with client.lock("counter", timeout=30) as lock:
                inside.append(1)
                assert len(inside) == 1
                tokens.append(lock.token)
                inside.pop()

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(work, range(8)))
    assert len(tokens) == 160
    assert tokens == sorted(set(tokens))


def test_waiters_get_the_lock_in_the_documented_order(connect: Connect, url: str) -> None:
    if not promised(url, "order of waiters").startswith("first come"):
        pytest.skip("none is promised")
    served = list[int]()

    def wait(number: int) -> None:
        with connect().lock("queue"):
            served.append(number)

    with connect().lock("queue"):
        waiting = [threading.Thread(target=wait, args=(number,)) for number in range(6)]
        for thread in waiting:
            thread.start()
            time.sleep(0.15)
    for thread in waiting:
        thread.join(20)
    assert served == list(range(6))


@pytest.mark.parametrize("name", ["a/b c", "{tag}*?[x]", "ключ", b"\x00\xff"])
def test_a_lock_can_have_any_name(connect: Connect, name: str | bytes) -> None:
    one, other = connect(), connect()
    with one.lock(name) as lock:
        assert not other.lock(name).acquire(blocking=False)
        assert not lock.lost.is_set()
        assert other.lock("another").acquire(blocking=False)


def test_a_lock_is_renewed_as_long_as_it_is_held(connect: Connect) -> None:
    one, other = connect(), connect()
    with one.lock("long", ttl=4) as lock:  # longer than a busy machine needs for a renewal
        assert not other.lock("long").acquire(timeout=7)
        assert not lock.lost.is_set()
    assert other.lock("long").acquire(blocking=False)


def test_a_waiter_gets_the_lock_as_soon_as_it_is_released(connect: Connect) -> None:
    one, other = connect(), connect()
    held = one.lock("handed")
    held.acquire()
    got = threading.Event()
    waiting = threading.Thread(target=lambda: other.lock("handed").acquire() and got.set())
    waiting.start()
    time.sleep(0.3)
    begun = time.monotonic()
    held.release()
    assert got.wait(5)
    assert time.monotonic() - begun < 2
    waiting.join()


def test_a_lock_that_was_taken_away_is_lost(
    connect: Connect, url: str, servers: Callable[[str], Server]
) -> None:
    client = connect()
    lock = client.lock("taken", ttl=0.6)
    lock.acquire()
    scheme = url.partition(":")[0]
    if scheme in ("file", "shm"):
        assert Path(os.fsdecode(lock.key)).name == "taken.lock"
        Path(os.fsdecode(lock.key)).unlink()
    elif scheme in ("coterie", "memory"):
        assert client.kv.delete(lock.key)
    else:
        servers(scheme).delete(lock.key)
    assert lock.lost.wait(20)
    with pytest.raises(coterie.LockLostError):
        lock.release()


@pytest.mark.ci
@pytest.mark.unsimulated
def test_the_lock_of_a_holder_that_is_killed_is_free_as_soon_as_is_promised(
    connect: Connect, url: str, settings: dict[str, Any]
) -> None:
    program = (
        f"import coterie, time; lock = coterie.connect({url!r}, **{settings!r}).lock('dead', ttl=4.0); "
        "lock.acquire(); print(lock.token, flush=True); time.sleep(60)"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        token = int(process.stdout.readline())
        os.kill(process.pid, signal.SIGKILL)
    begun = time.monotonic()
    lock = connect().lock("dead")
    assert lock.acquire(timeout=20)
    at_once = promised(url, "lock of a dead process").startswith("free at once")
    assert time.monotonic() - begun < (2 if at_once else 12)
    assert lock.token > token
    lock.release()


@pytest.mark.unsimulated
def test_a_forked_child_holds_nothing_and_keeps_nothing_held(connect: Connect) -> None:
    one, other = connect(), connect()
    lock = one.lock("forked")
    lock.acquire()
    child = os.fork()
    if not child:
        os._exit(0 if lock.lost.is_set() and not time.sleep(1) else 1)
    lock.release()
    assert other.lock("forked").acquire(blocking=False), "the child lives on"
    assert os.waitpid(child, 0)[1] == 0


@pytest.mark.parametrize("method", ["fork", "spawn"])
@pytest.mark.unsimulated
def test_a_client_goes_to_other_processes_and_its_locks_stay(connect: Connect, url: str, method: str) -> None:
    client, has_keys = connect(30), not url.startswith(("file", "shm"))
    free, held = client.lock(f"free-{method}"), client.lock(f"held-{method}")
    held.acquire()
    check = f"""
assert not client.lock("held-{method}").acquire(blocking=False)
with client.lock("free-{method}", timeout=30):
    if {has_keys}:
        client.kv["{method}"] = str(counter.add())
"""
    names = {"client": client, "counter": client.counter(method) if has_keys else None}
    child = multiprocessing.get_context(method).Process(target=exec, args=(check, names))  # type: ignore[attr-defined]
    child.start()
    child.join()
    assert child.exitcode == 0
    held.release()
    assert free.acquire(timeout=30)
    assert not has_keys or (client.kv[method], client.counter(method).value) == (b"1", 1)


@pytest.mark.parametrize("url", ["etcd", "zookeeper", "redis"], indirect=True)
def test_other_servers_get_no_secret_from_the_environment(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {
        "URL": url,
        "SECRET": "sixteen letters or more",
        "CLUSTER": "blue",
        "TIMEOUT": "30",
    }.items():
        monkeypatch.setenv(f"COTERIE_{name}", value)
    assert main(["put", "from", "a command"]) == 0
    with coterie.connect() as client:
        assert client.kv["from"] == b"a command"
        assert b"sixteen" not in pickle.dumps(client)


@pytest.mark.unsimulated
def test_a_dead_holders_child_keeps_nothing_held(
    connect: Connect, url: str, settings: dict[str, Any]
) -> None:
    program = (
        f"import coterie, os, time; lock = coterie.connect({url!r}, **{settings!r}).lock('orphan', ttl=1.0); "
        "lock.acquire(); child = os.fork(); child and print(child, flush=True); time.sleep(60)"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        child = int(process.stdout.readline())
        os.kill(process.pid, signal.SIGKILL)
        try:
            begun = time.monotonic()
            assert connect().lock("orphan").acquire(timeout=10)
            if promised(url, "lock of a dead process").startswith("free at once"):
                assert time.monotonic() - begun < 1
        finally:
            os.kill(child, signal.SIGKILL)


def test_a_transaction_can_require_that_a_lock_is_held(connect: Connect, url: str) -> None:
    if promised(url, "keys, transactions, watches") == "refused":
        pytest.skip("it has no transactions")
    client, other = connect(), connect()
    with client.lock("guard") as lock:

        def write(token: int) -> bool:
            guarded = other.kv.transaction().require(lock.key, create_revision=token)
            return guarded.put("report", "done").commit().succeeded

        assert write(lock.token)
        assert not write(lock.token - 1)
    assert not write(lock.token)
    lock.acquire()
    assert other.kv.delete(lock.key) == 1
    with other.lock("guard", timeout=5) as later:
        assert later.token > lock.token


@pytest.mark.unsimulated
def test_a_greenlet_that_waits_for_a_lock_does_not_stop_the_others(
    url: str, settings: dict[str, Any]
) -> None:
    program = f"""from gevent import monkey
monkey.patch_all()
import gevent, coterie
one, two = (coterie.connect({url!r}, **{settings!r}) for _ in range(2))
held = one.lock("green")
held.acquire()
gevent.spawn_later(0.2, held.release)
assert two.lock("green").acquire(timeout=10)
"""
    output_of("-c", program)


def test_one_candidate_leads_and_all_read_its_value(connect: Connect, url: str) -> None:
    one, other = connect().election("primary/1"), connect().election("primary/1")
    assert one.leader() is None
    term = one.campaign("host 1: é")
    assert other.campaign(timeout=0.1) is None
    leader = other.leader()
    assert leader is not None
    assert (leader.value.decode(), leader.term) == ("host 1: é", term)
    # In etcd, an election and a lock of the same name are the same thing.
    assert connect().lock("primary/1").acquire(blocking=False) != url.startswith("etcd")
    one.resign()
    assert other.leader() is None
    later = other.campaign(b"2", timeout=5)
    assert later is not None
    assert later > term
    other.resign()


def test_nothing_is_left_of_a_client_that_was_closed(mortal: Server) -> None:
    threads = set(threading.enumerate())
    with coterie.connect(mortal.url) as client, coterie.connect(mortal.url) as other:
        with client.lock("a"):
            assert not other.lock("a").acquire(timeout=0.2)
        assert other.lock("a").acquire()
        assert client.lock("b", ttl=2).acquire()
    until = time.monotonic() + 5
    while mortal.left() or set(threading.enumerate()) - threads:
        assert time.monotonic() < until, (mortal.left(), set(threading.enumerate()) - threads)
        time.sleep(0.05)


def test_an_observer_of_an_election_sees_each_leader(connect: Connect) -> None:
    leaders = connect().election("observed").observe()
    assert next(leaders) is None
    election = connect().election("observed")
    election.campaign("one")
    leader = next(leaders)
    assert leader is not None
    assert leader.value == b"one"
    election.resign()
    assert next(leaders) is None


def test_tasks_lock_as_threads_do(url: str, settings: dict[str, Any]) -> None:
    async def main() -> None:
        async with (
            coterie.aio.connect(url, **settings) as one,
            coterie.aio.connect(url, **settings) as other,
        ):
            lock, same = one.lock("task", ttl=2), other.lock("task", ttl=2)
            async with lock:
                assert not await same.acquire(blocking=False)
                assert not lock.lost.is_set()
                waiting = asyncio.create_task(same.acquire())
                await asyncio.sleep(0.3)
                waiting.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await waiting
            # The cancelled task is no longer in the queue.
            async with one.lock("task", ttl=2, timeout=10) as later:
                assert later.token > lock.token
            election = one.election("tasks", ttl=2)
            term = await election.campaign("host-1", timeout=10)
            observed = other.election("tasks").observe()
            leader = await anext(observed)
            assert leader is not None
            assert (leader.value, leader.term) == (b"host-1", term)
            await election.resign()
            assert await asyncio.wait_for(anext(observed), 10) is None
            await observed.aclose()  # type: ignore[attr-defined]

    asyncio.run(main())


def test_a_feature_that_a_backend_lacks_is_refused_with_a_reason(connect: Connect, url: str) -> None:
    client = connect()
    calls: dict[str, list[Callable[[], Any]]] = {
        "keys, transactions, watches": [
            lambda: client.kv.put("a", "b"),
            client.kv.range,
            client.kv.transaction().get("a").commit,
            lambda: client.watch("x").close(),
        ],
        "`client.status()`, `client.members`, `client.locks()`": [
            client.status,
            lambda: list(client.members),
            client.locks,
        ],
        "semaphores, read-write locks": [
            client.semaphore("s", 2).acquire,
            client.rwlock("t").reading().acquire,
            client.rwlock("u").writing().acquire,
        ],
    }
    reason = "supports .*locks and elections, but not|only Coterie's members list their locks"
    for row, asks in calls.items():
        for ask in asks:
            if promised(url, row) == "refused":
                with pytest.raises(coterie.RequestError, match=reason):
                    ask()
            else:
                ask()


def test_locks_of_etcds_own_clients_and_ours_exclude_each_other(servers: Callable[[str], Server]) -> None:
    server = servers("etcd")
    with coterie.connect(server.url) as client:
        lease = server.ask("lease/grant", {"TTL": "10"})["ID"]
        name = {"name": base64.b64encode(b"job").decode(), "lease": lease}
        theirs = server.ask("lock/lock", name)["key"]
        assert not client.lock("job").acquire(timeout=0.3)
        server.ask("lock/unlock", {"key": theirs})
        with client.lock("job"), pytest.raises(urllib3.exceptions.ReadTimeoutError):
            server.ask("lock/lock", name, timeout=0.3)
        assert "key" in server.ask("lock/lock", name, timeout=5)
        server.ask("lease/revoke", {"ID": lease})
        assert client.lock("job").acquire(timeout=1)


@pytest.mark.parametrize("name", ["etcd", "zookeeper"])
def test_a_waiting_task_does_not_list_the_queue_again_and_again(
    servers: Callable[[str], Server], name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempt, attempts = Ticket.attempt, []
    monkeypatch.setattr(Ticket, "attempt", lambda *arguments: attempts.append(0) or attempt(*arguments))

    async def wait() -> None:
        async with coterie.aio.connect(servers(name).url, timeout=30) as client, client.lock("crowded"):
            assert not await client.lock("crowded").acquire(timeout=2)

    asyncio.run(wait())
    assert len(attempts) == 2


@pytest.mark.parametrize("name", ["etcd", "zookeeper"])
def test_a_closed_client_stops_its_waiters_and_leaves_the_queue(
    servers: Callable[[str], Server], name: str
) -> None:
    url = servers(name).url
    with coterie.connect(url, timeout=30) as holder, ThreadPoolExecutor(30) as threads:
        with holder.lock("left"), coterie.connect(url, timeout=30) as client:
            waits = [threads.submit(client.lock("left", ttl=600).acquire) for _ in range(30)]
            eventually(lambda: len(client._core.renewals._held) == 30)
        assert {type(wait.exception(60)) for wait in waits} == {coterie.StoppedError}
        assert holder.lock("left").acquire(timeout=30)


def test_releases_on_redis_leave_at_most_one_notification(servers: Callable[[str], Server]) -> None:
    url = servers("redis").url
    with coterie.connect(url, timeout=30) as client, redis.Redis.from_url(url) as server:
        lock = client.lock("busy")
        for _ in range(5):
            with lock:
                key = lock.key
            assert lock.acquire()
            client.kv.delete(key)
            with pytest.raises(coterie.LockLostError):
                lock.release()
        assert server.llen(b"coterie:freed:" + key) in (0, 1)


def test_a_free_lock_on_zookeeper_needs_no_separate_listing(
    servers: Callable[[str], Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    with coterie.connect(servers("zookeeper").url, timeout=30) as client:
        monkeypatch.setattr(ZookeeperCore, "waiters", None)
        assert client.lock("quick").acquire(blocking=False)
        assert not client.lock("quick").acquire(blocking=False)


def test_zookeeper_lists_the_queue_again_if_the_first_listing_fails(
    servers: Callable[[str], Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    listing, paths = KazooClient.get_children_async, ["/missing"]
    with coterie.connect(servers("zookeeper").url, timeout=30) as client, client.lock("listed"):
        monkeypatch.setattr(
            KazooClient,
            "get_children_async",
            lambda self, path: listing(self, paths.pop() if paths else path),
        )
        assert not client.lock("listed").acquire(blocking=False)
        assert not paths


def test_kazoos_own_locks_and_ours_exclude_each_other(servers: Callable[[str], Server]) -> None:
    server = servers("zookeeper")
    kazoo = KazooClient(server.url.partition("//")[2])
    kazoo.start(30)
    try:
        with coterie.connect(server.url, timeout=30) as client:
            theirs = kazoo.Lock("/coterie/locks/=job", "me")
            assert theirs.acquire(timeout=30)
            assert not client.lock("job").acquire(timeout=0.5)
            theirs.release()
            with client.lock("job", timeout=30), pytest.raises(LockTimeout):
                theirs.acquire(timeout=0.5)
            assert theirs.acquire(timeout=30)
    finally:
        kazoo.stop()
        kazoo.close()


def test_a_server_that_is_gone_is_unavailable_in_time(mortal: Server) -> None:
    client = coterie.connect(mortal.url, timeout=0.5)
    lock = client.lock("kept", ttl=0.8)
    lock.acquire()
    mortal.stop()
    begun = time.monotonic()
    with pytest.raises(coterie.UnavailableError, match=r"no (server|member) answers"):
        client.lock("other").acquire(blocking=False)
    with (
        pytest.raises(coterie.LockTimeoutError, match=r"no (server|member) answers"),
        client.lock("other", timeout=0.3),
    ):
        pass
    assert time.monotonic() - begun < 2
    assert lock.lost.wait(3)
    client.close()
