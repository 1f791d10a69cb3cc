"""`client.locks()` says who holds a lock, and who waits for it."""

from __future__ import annotations

import asyncio
import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import coterie
import coterie.aio
from coterie import _coterie
from support.waiting import TIMEOUT, eventually


def test_holders_and_waiters_are_listed_with_host_process_and_time() -> None:
    with ThreadPoolExecutor(1) as threads, coterie.connect("memory:", timeout=TIMEOUT) as client:
        before, lock, lease = time.time(), client.lock("door", ttl=600), client.lease(600)
        lock.acquire()
        waiting = threads.submit(client.rlock("door", ttl=600).acquire)
        eventually(lambda: len(client.locks()) == 2)
        holder, waiter = client.locks()
        assert (holder.holds, holder.token, holder.key, waiter.holds) == (True, lock.token, lock.key, False)
        for each in (holder, waiter):
            assert (each.name, each.kind) == (b"door", "lock")
            assert (each.host, each.pid) == (socket.gethostname(), os.getpid())
            assert before - 0.001 <= each.since <= time.time() + 0.001
        lock.release()
        assert waiting.result(TIMEOUT)
        assert client.locks() == [waiter._replace(holds=True)]
        lease.release()


def test_candidates_and_the_clients_of_a_semaphore_have_host_and_process() -> None:
    with ThreadPoolExecutor(2) as threads, coterie.connect("memory:", timeout=TIMEOUT) as client:
        election, seats = client.election("chair", ttl=600), client.semaphore("seats", 1, ttl=600)
        election.campaign("first")
        seats.acquire()
        threads.submit(client.election("chair", ttl=600).campaign, "second")
        threads.submit(seats.acquire)
        eventually(lambda: len(client.locks()) == 4)
        assert [(it.kind, it.holds, it.host, it.pid, it.since) for it in client.locks()] == [
            (kind, holds, socket.gethostname(), os.getpid(), None)
            for kind in ("election", "semaphore")
            for holds in (True, False)
        ]
        assert election.leader().value == b"first"


def test_naming_the_clients_of_a_semaphore_takes_no_write_after_the_first() -> None:
    with coterie.connect("memory:", timeout=TIMEOUT) as client:
        tokens = []
        for _ in range(3):
            with client.semaphore("seats", 1, ttl=600) as permit:
                tokens.append(permit.token)
        assert tokens == [tokens[0], tokens[0] + 2, tokens[0] + 4]


def test_a_role_without_leases_takes_part_in_an_election_unnamed() -> None:
    with coterie.Cluster(1) as cluster, cluster.connect(timeout=TIMEOUT) as client:
        client.roles.grant("ann", lock="jobs/")
        client.roles.grant("bob", lock=["jobs/", "coterie/lease/"])
        client.roles.enable()
        for user, pid in [("ann", None), ("bob", os.getpid())]:
            secret = _coterie.named_secret(user, "coterie", cluster.secret).encode()
            with coterie.connect(cluster.url, secret=secret, timeout=TIMEOUT) as candidate:
                candidate.election(f"jobs/{user}", ttl=600).campaign()
                assert [(it.holds, it.pid) for it in client.locks(f"jobs/{user}")] == [(True, pid)]


def test_all_kinds_are_listed_by_prefix_and_nothing_is_made_up() -> None:
    async def main() -> None:
        async with coterie.aio.connect("memory:", timeout=TIMEOUT) as client:
            table, seats = client.rwlock("a\0/\n", ttl=600), client.semaphore("seats", 2, ttl=600)
            for each in (
                table.reading(),
                table.reading(),
                client.rwlock("a", ttl=600).writing(),
                seats,
                seats,
            ):
                await each.acquire()
            await client.election("chair", ttl=600).campaign("1.5 7 like a label")
            # As earlier releases ask for a lock.
            await client._core.acquire("old", b"", 500, None, TIMEOUT)
            assert [(it.name, it.kind, it.holds, it.pid) for it in await client.locks()] == [
                (b"a", "writer", True, os.getpid()),
                *[(b"a\0/\n", "reader", True, os.getpid())] * 2,
                (b"chair", "election", True, os.getpid()),
                (b"old", "lock", True, None),
                *[(b"seats", "semaphore", True, os.getpid())] * 2,
            ]
            assert [it.name for it in await client.locks("c")] == [b"chair"]

    asyncio.run(main())


def test_a_role_lists_only_the_locks_that_it_may_see() -> None:
    with coterie.Cluster(1) as cluster, cluster.connect(timeout=TIMEOUT) as client:
        client.roles.grant("ann", lock="jobs/")
        client.roles.enable()
        secret = _coterie.named_secret("ann", "coterie", cluster.secret).encode()
        with (
            coterie.connect(cluster.url, secret=secret, timeout=TIMEOUT) as ann,
            client.lock("hidden", ttl=600),
            ann.lock("jobs/1", ttl=600),
        ):
            [own] = ann.locks()
            assert (own.name, own.pid, len(client.locks())) == (b"jobs/1", os.getpid(), 2)
            with pytest.raises(coterie.AuthError):
                ann.kv.delete(own.key)


def test_other_backends_refuse_to_list_their_locks(tmp_path: Path) -> None:
    with (
        coterie.connect(f"file://{tmp_path}") as client,
        pytest.raises(coterie.RequestError, match="members"),
    ):
        client.locks()
