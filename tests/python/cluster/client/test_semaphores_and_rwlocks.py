"""Semaphores and read-write locks: who may hold them together, in which order, and what ends a hold."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
import coterie.aio
from coterie import Cluster, RequestError
from support.waiting import TIMEOUT, eventually


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        yield cluster


def queue_length(client: coterie.client.Client, kind: str, name: str) -> int:
    """How many hold or wait: each has a key."""
    return len(client.kv.range(f"\0queue/{kind}/{name}\0"))


@pytest.mark.slow
def test_a_semaphore_never_has_more_holders_than_permits(cluster: Cluster) -> None:
    inside, most, mutex = 0, 0, threading.Lock()

    def work(client: coterie.client.Client) -> None:
        nonlocal inside, most
        for _ in range(20):
            with client.semaphore("uploads", 3, timeout=TIMEOUT):
                with mutex:
                    inside += 1
                    most = max(most, inside)
                eventually(lambda: most >= 3)  # noqa: B023 - the latest value is meant
                time.sleep(0.001)
                with mutex:
                    inside -= 1

    clients = [cluster.connect(timeout=TIMEOUT) for _ in range(6)]
    with ThreadPoolExecutor(len(clients)) as threads:
        list(threads.map(work, clients))
    for client in clients:
        client.close()
    assert most == 3


@pytest.mark.slow
def test_the_permit_of_a_killed_process_goes_to_the_next_one(cluster: Cluster) -> None:
    code = f"""
import coterie, time
client = coterie.connect({cluster.url!r}, secret={cluster.secret!r})
with client.semaphore("killed", 2, ttl=600):
    print("holds", flush=True)
    time.sleep(120)
"""
    with (
        cluster.connect(timeout=TIMEOUT) as client,
        subprocess.Popen([sys.executable, "-c", code], stdout=-1) as process,
    ):
        assert process.stdout is not None
        assert process.stdout.readline() == b"holds\n"
        first, second = client.semaphore("killed", 2), client.semaphore("killed", 2)
        assert first.acquire(blocking=False)
        assert not second.acquire(blocking=False)
        process.kill()
        assert second.acquire(timeout=TIMEOUT)  # long before the lease of ten minutes ends
        assert second.token > first.token


def test_one_object_takes_several_permits_and_gives_back_one_at_a_time() -> None:
    with coterie.connect("memory:") as client:
        semaphore, other = client.semaphore("s", 2), client.semaphore("s", 2)
        with semaphore:
            outer = semaphore.token
            with semaphore:
                assert semaphore.token > outer
                assert not other.acquire(blocking=False)
            assert semaphore.token == outer
            assert other.acquire(blocking=False)
        with pytest.raises(RuntimeError, match="unlocked"):
            semaphore.release()


def test_a_semaphore_in_use_refuses_another_number_of_permits() -> None:
    with coterie.connect("memory:") as client:
        with (
            client.semaphore("uploads", 3),
            pytest.raises(
                RequestError, match=r"'uploads' with 4 permits was refused: .* in use with 3 permits"
            ),
            client.semaphore("uploads", 4),
        ):
            pass
        with client.semaphore("uploads", 4) as semaphore:
            assert semaphore.permits == 4
        with pytest.raises(coterie.ConfigError, match="permits is 0"):
            client.semaphore("uploads", 0)


def test_readers_hold_together_and_do_not_overtake_a_waiting_writer(cluster: Cluster) -> None:
    with (
        cluster.connect(timeout=TIMEOUT) as client,
        cluster.connect(timeout=TIMEOUT) as other,
        ThreadPoolExecutor(2) as threads,
    ):
        table, same = client.rwlock("table"), other.rwlock("table")
        first, second = table.reading(), same.reading()
        assert first.acquire(blocking=False)
        assert second.acquire(blocking=False)
        writer, late = same.writing(), table.reading()
        writing = threads.submit(writer.acquire, timeout=TIMEOUT)
        eventually(lambda: queue_length(client, "writer", "table") == 1)
        assert not table.reading().acquire(blocking=False)
        reading = threads.submit(late.acquire, timeout=TIMEOUT)
        eventually(lambda: queue_length(client, "reader", "table") == 3)
        first.release()
        assert not writing.done()
        second.release()
        assert writing.result(TIMEOUT)
        assert not reading.done()
        assert writer.token > second.token
        writer.release()
        assert reading.result(TIMEOUT)
        assert late.token > writer.token


def test_a_read_write_lock_alone_names_its_two_locks() -> None:
    with (
        coterie.connect("memory:") as client,
        pytest.raises(TypeError, match=r"RWLock\('map'\) .* add \.reading\(\) or \.writing\(\)"),
        client.rwlock("map"),
    ):
        pass


def test_different_kinds_of_locks_with_one_name_are_independent() -> None:
    with (
        coterie.connect("memory:") as client,
        client.lock("x", timeout=TIMEOUT),
        client.semaphore("x", 1, timeout=TIMEOUT),
        client.rwlock("x", timeout=TIMEOUT).writing(),
    ):
        assert client.election("x").campaign(timeout=TIMEOUT)


def test_semaphores_and_read_write_locks_work_in_asyncio() -> None:
    async def main() -> None:
        async with coterie.aio.connect("memory:") as client:
            semaphore = client.semaphore("s", 2)
            async with semaphore, semaphore:
                assert not await client.semaphore("s", 2).acquire(blocking=False)
            table = client.rwlock("t")
            async with table.reading(), table.reading():
                with pytest.raises(coterie.LockTimeoutError):
                    async with client.rwlock("t", timeout=0.05).writing():
                        pass
            async with table.writing() as lock:
                guarded = client.kv.transaction().require(lock.key, create_revision=lock.token)
                assert (await guarded.put("row", "1").commit()).succeeded

    asyncio.run(main())


def test_another_backend_refuses_shared_locks_with_a_reason(tmp_path: object) -> None:
    with coterie.connect(f"file://{tmp_path}") as client:
        for ask in (client.semaphore("s", 2).acquire, client.rwlock("t").reading().acquire):
            with pytest.raises(RequestError, match="not read-write locks and semaphores"):
                ask()
