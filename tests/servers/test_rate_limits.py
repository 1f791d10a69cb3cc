"""Rate limits hold on etcd by compare-and-swap, and the backends without expiring keys refuse them."""

from __future__ import annotations

import asyncio
import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
import coterie.aio
from coterie.client import KeyValue
from support.cluster.rate_limits import check_forgetting, check_gathered_callers, check_looks
from support.waiting import eventually


@pytest.mark.ci
def test_clients_of_etcd_take_exactly_the_limit(servers):
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(4) as threads:
        clients = [stack.enter_context(coterie.connect(servers("etcd").url, timeout=60)) for _ in range(4)]
        limits = [client.rate_limit("exact", 25, per=600) for client in clients]
        decisions = list(threads.map(lambda limit: limit.try_acquire("ann"), limits * 15))
    assert sorted(each.remaining for each in decisions if each) == list(range(25))
    assert all(500 < each.retry_after <= 606 for each in decisions if not each)


def test_a_look_on_etcd_says_whether_one_unit_would_pass(servers):
    with coterie.connect(servers("etcd").url) as client:
        check_looks(client, "looks")


def test_a_key_and_a_whole_limit_can_be_forgotten_on_etcd(servers):
    with coterie.connect(servers("etcd").url) as client:
        check_forgetting(client, "forgets")


@pytest.mark.ci
def test_the_tasks_of_one_client_do_not_compete_on_etcd(servers):
    asyncio.run(check_gathered_callers(servers("etcd").url, "gathers"))


def test_the_threads_of_one_client_do_not_compete_on_etcd(servers):
    with coterie.connect(servers("etcd").url) as client, ThreadPoolExecutor(100) as threads:
        limit = client.rate_limit("threads", 1000, per=600)
        decisions = list(threads.map(lambda take: take(), [limit.try_acquire, limit.acquire] * 200))
    assert sorted(each.remaining for each in decisions) == list(range(600, 1000))


def test_a_key_that_expires_during_a_slow_request_is_no_overload(servers, monkeypatch):
    with coterie.connect(servers("etcd").url, timeout=1) as client:
        limit = client.rate_limit("slow", 2, per=0.5)
        swap, key = KeyValue.compare_and_swap, "coterie/rate_limits/slow/500/"

        def swap_late(*arguments, **options):
            monkeypatch.undo()
            eventually(lambda: key not in client.kv and time.monotonic() > late)
            return swap(*arguments, **options)

        assert limit.try_acquire()
        late = time.monotonic() + 1.5
        monkeypatch.setattr(KeyValue, "compare_and_swap", swap_late)
        assert limit.try_acquire()


def test_tasks_wait_for_their_turns_on_etcd_and_leave_nothing_behind(servers):
    async def main():
        async with coterie.aio.connect(servers("etcd").url, timeout=60) as client:
            limit = client.rate_limit("waits", 2, per=0.4)
            await asyncio.gather(*(limit.acquire(timeout=60) for _ in range(7)))

    began = time.monotonic()
    asyncio.run(main())
    assert time.monotonic() - began >= 1.2
    with coterie.connect(servers("etcd").url) as client:
        eventually(lambda: client.kv.count("coterie/rate_limits/waits/") == 0)


@pytest.mark.parametrize("kind", ["redis", "zookeeper"])
def test_a_backend_without_expiring_keys_refuses(servers, kind):
    with coterie.connect(servers(kind).url) as client, pytest.raises(coterie.RequestError, match="expire"):
        client.rate_limit("x", 1, per=1)
