"""Entering a closed client reopens it."""

from __future__ import annotations

import asyncio
import os
import pickle
import uuid
from pathlib import Path

import pytest

import coterie
import coterie.aio
from coterie.balance import RoundRobin
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

KINDS = ["memory", "cluster", "embed", "local"]


@pytest.fixture(params=KINDS)
def new_client(request: pytest.FixtureRequest, tmp_path: Path):
    """A function that returns a client, of `coterie` or of `coterie.aio`."""
    if request.param == "embed":
        options = {"listen": f"127.0.0.1:{free_ports(1)[0]}", "secret": False, "segment_bytes": 1 << 20}
        return lambda package: package.embed("a", data_dir=tmp_path, timeout=TIMEOUT, **options)
    if request.param == "cluster":
        cluster = request.getfixturevalue("cluster")
        return lambda package: package.connect(cluster.url, secret=cluster.secret, timeout=TIMEOUT)
    url = {"memory": "memory:", "local": f"local:{tmp_path}"}[request.param]
    return lambda package: package.connect(url, timeout=TIMEOUT)


@pytest.mark.slow
def test_the_objects_of_a_client_work_in_each_block(new_client) -> None:
    client = new_client(coterie)
    name = uuid.uuid4().hex
    kv, lock, rlock, jobs = client.kv, client.lock(name), client.rlock(f"{name}r"), client.queue(name)
    election, counter, shared = client.election(name), client.counter(name), client.object(name, dict)
    double = client.cached(name, ttl=60)(lambda number: 2 * number)
    keeps_data = "memory" not in repr(client)
    for number in (1, 2):
        with client as entered:
            assert entered is client
            assert kv.get(name) == (b"%d" % (number - 1) if keeps_data and number > 1 else None)
            kv[name] = str(number)
            # The locks are left held, so that closing has to release them.
            assert lock.acquire(timeout=TIMEOUT)
            assert rlock.acquire(timeout=TIMEOUT)
            assert rlock.token > lock.token
            election.campaign("me")
            jobs.put(str(number))
            with jobs.get(timeout=TIMEOUT) as job:
                assert job.value == b"%d" % number
            shared[number] = None
            assert counter.add() == len(shared) == (number if keeps_data else 1)
            assert double(number) == 2 * number
        for use in (lambda: kv.get(name), lock.acquire, jobs.get, lambda: double(1), counter.add):
            with pytest.raises(coterie.StoppedError):
                use()


@pytest.mark.slow
def test_the_objects_of_an_asyncio_client_work_in_each_event_loop(new_client) -> None:
    client = new_client(coterie.aio)
    name = uuid.uuid4().hex
    kv, lock, jobs = client.kv, client.lock(name), client.queue(name)

    @client.cached(name, ttl=60)
    async def double(number):
        return 2 * number

    async def lifespan(number: int) -> None:
        async with client:
            async with lock:
                await kv.put(name, str(number))
            waiting = asyncio.ensure_future(jobs.get(timeout=TIMEOUT))
            assert await double(number) == 2 * number
            await jobs.put(await kv.get(name))
            async with await waiting as job:
                assert job.value == b"%d" % number
        with pytest.raises(coterie.StoppedError):
            await kv.get(name)

    for number in (1, 2):
        asyncio.run(lifespan(number))


def test_an_unpickled_client_is_reopened_within_an_event_loop(cluster: coterie.Cluster) -> None:
    client = pickle.loads(
        pickle.dumps(coterie.aio.connect(cluster.url, secret=cluster.secret, timeout=TIMEOUT))
    )
    name = uuid.uuid4().hex

    async def twice() -> None:
        for _ in range(2):
            async with client, client.lock(name) as lock:
                assert not await lock.lost.wait(0.05)

    for _ in range(2):
        asyncio.run(twice())


def test_a_client_of_files_is_reopened(tmp_path: Path) -> None:
    client = coterie.connect(tmp_path.as_uri())
    lock = client.lock("door")
    with client:
        assert lock.acquire()
    first = lock.token
    with client, lock:
        assert lock.token > first


def test_a_mirror_from_before_says_that_it_has_ended() -> None:
    with coterie.connect("memory:") as client:
        mirror = client.mirror("")
    with client, pytest.raises(coterie.StoppedError, match="closed"):
        mirror.get("color")


def test_a_named_memory_keeps_its_keys_while_another_client_is_open() -> None:
    url = f"memory:{uuid.uuid4()}"
    with coterie.connect(url):
        with coterie.connect(url) as client:
            client.kv["color"] = "red"
        with client:
            assert client.kv["color"] == b"red"
    with client:
        assert "color" not in client.kv
        with pytest.raises(TypeError):
            pickle.dumps(client)


@pytest.mark.unix("fork")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_forked_child_gets_no_memory_of_its_own_by_entering() -> None:
    with coterie.connect("memory:") as client:
        if (child := os.fork()) == 0:
            try:
                with client:
                    client.kv.get("color")
            except coterie.StoppedError:
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.slow
def test_a_client_stays_closed_if_its_member_cannot_start_again(tmp_path: Path) -> None:
    options = {"listen": f"127.0.0.1:{free_ports(1)[0]}", "secret": False, "segment_bytes": 1 << 20}
    with coterie.embed("a", data_dir=tmp_path / "a", timeout=TIMEOUT, **options) as client:
        client.kv["color"] = "red"
    with coterie.Member("b", data_dir=tmp_path / "b", **options), pytest.raises(coterie.ConfigError), client:
        pass
    assert "closed" in repr(client)
    with client:
        assert client.kv["color"] == b"red"


@pytest.mark.slow
def test_a_balancer_follows_its_service_in_each_block_unless_that_was_closed(new_client) -> None:
    name = uuid.uuid4().hex
    with new_client(coterie) as client:
        balancer = RoundRobin(client.service(name))
        with client.service(name) as closed:
            detached = RoundRobin(closed)
    for address in ("first:80", "second:80"):
        with client:
            client.service(name).register(address)
            eventually(lambda address=address: [*balancer.backends] == [address])
            assert not detached.backends


@pytest.mark.slow
def test_a_balancer_follows_its_service_in_each_event_loop(new_client) -> None:
    client = new_client(coterie.aio)
    name = uuid.uuid4().hex

    async def create():
        async with client:
            return RoundRobin(await client.service(name))

    async def lifespan(address: str) -> None:
        async with client:
            await (await client.service(name)).register(address)
            await asyncio.to_thread(eventually, lambda: [*balancer.backends] == [address])

    balancer = asyncio.run(create())
    for address in ("first:80", "second:80"):
        asyncio.run(lifespan(address))
