"""What a client holds keeps the client alive, and nothing else does."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

import coterie
import coterie.aio
from coterie._cluster.client.connections import open_connections
from support.waiting import TIMEOUT

# Each takes something that excludes a second attempt, and returns whether it could.
ATTEMPTS = {
    "lock": lambda client, name: client.lock(name).acquire(timeout=0.2),
    "rlock": lambda client, name: client.rlock(name).acquire(timeout=0.2),
    "semaphore": lambda client, name: client.semaphore(name, 1).acquire(timeout=0.2),
    "rwlock": lambda client, name: client.rwlock(name).writing().acquire(timeout=0.2),
    "election": lambda client, name: client.election(name).campaign(timeout=0.2),
}


@pytest.fixture
def url(tmp_path):
    with coterie.connect(url := f"local:{tmp_path}/store"):
        yield url


@pytest.fixture(autouse=True)
def _close_kept_clients():
    before = set(open_connections())
    yield
    for connection in set(open_connections()) - before:
        if asyncio.iscoroutine(closing := connection.close()):
            closing.close()


def core_of(client):
    return weakref.ref(client._core)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ATTEMPTS)
def test_a_dropped_client_keeps_what_it_holds(kind, url) -> None:
    assert ATTEMPTS[kind](coterie.connect(url), "job")
    gc.collect()
    with coterie.connect(url) as other:
        assert not ATTEMPTS[kind](other, "job")


@pytest.mark.parametrize("kind", ATTEMPTS)
def test_a_dropped_asyncio_client_keeps_what_it_holds(kind) -> None:
    async def main() -> None:
        client = coterie.aio.connect(f"memory:kept-{kind}")
        assert await ATTEMPTS[kind](client, "job")
        core = core_of(client)
        del client
        gc.collect()
        async with coterie.aio.connect(f"memory:kept-{kind}") as other:
            assert [each.holds for each in await other.locks("job")] == [True]
        await core().close()

    asyncio.run(main())


@pytest.mark.slow
def test_a_dropped_client_keeps_the_keys_of_its_lease(url) -> None:
    core = core_of(client := coterie.connect(url))
    client.lease(10).put("host", "up")
    del client
    gc.collect()
    assert core() is not None
    with coterie.connect(url) as other:
        assert other.kv["host"] == b"up"


@pytest.mark.slow
def test_a_dropped_member_runs_while_it_holds_a_lock(tmp_path) -> None:
    member = coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, segment_bytes=1 << 20)
    lock = member.lock("job")
    assert lock.acquire(timeout=TIMEOUT)
    reference = weakref.ref(member)
    del member
    gc.collect()
    lock.release()
    gc.collect()
    assert reference() is None


@pytest.mark.slow
def test_a_dropped_asyncio_member_runs_while_it_holds_a_lock(tmp_path) -> None:
    async def main() -> None:
        member = await coterie.aio.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, segment_bytes=1 << 20)
        assert await member.lock("job").acquire(timeout=TIMEOUT)
        reference = weakref.ref(member)
        del member
        gc.collect()
        assert not await reference().lock("job").acquire(blocking=False)
        await reference().close()

    asyncio.run(main())


def test_released_locks_leave_only_the_label_of_the_reused_lease() -> None:
    with coterie.connect("memory:") as client:
        for number in range(5):
            for kind in (client.lock, client.rlock, lambda name: client.semaphore(name, 2)):
                with kind(f"order-{number}"):
                    pass
            client.lease(10).release()
        assert not client.locks()
        assert (client.status().keys, client.status().leases) == (1, 1)


@pytest.mark.parametrize("ending", ["release", "resign", "lease", "close"])
def test_a_client_that_holds_nothing_any_more_is_freed(ending) -> None:
    core = core_of(client := coterie.connect("memory:"))
    if ending == "release":
        with client.lock("job"), client.rlock("other"):
            pass
    elif ending == "resign":
        (election := client.election("job")).campaign()
        election.resign()
        del election
    elif ending == "lease":
        client.lease(10).release()
    else:
        assert client.lock("job").acquire()
        client.close()
    del client
    gc.collect()
    assert core() is None


@pytest.mark.unix("refused")
def test_clients_whose_locks_are_lost_do_not_pile_up(tmp_path) -> None:
    cores = []
    for _ in range(200):
        cores.append(core_of(client := coterie.connect(tmp_path.as_uri())))
        assert client.lock("job").acquire(blocking=False)
        (tmp_path / "job.lock").unlink()
    gc.collect()
    assert sum(core() is not None for core in cores) < 100
